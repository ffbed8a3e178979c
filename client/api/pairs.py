"""Gives one client both forms, asynchronous and blocking, for use in any thread or event loop."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Future
from typing import Any

from timeball.client.api.client import Client
from timeball.client.api.proxy import ClientProxy, ProxyTarget, Request
from timeball.client.api.sync_client import SyncClient, blocking, iterating, run_sync
from timeball.client.messages import JobCreated, NewJob
from timeball.client.transport.scopes import PerProcess, current_loop

_WAITS = ("wait", "wait_for_workflow")


class Pair:
    """A `SyncClient` and a `Client` of one cluster. Without a `Client`, threads stand in for it."""

    def __init__(self, sync_client: SyncClient, client: Client | None = None) -> None:
        self.sync_client = sync_client
        self._client = client or ThreadedClient(sync_client)

    @property
    def client(self) -> Client:
        """The client for the running event loop."""
        return self._client


class LoopPair(Pair):
    """A `Client`, and a blocking form that runs its calls in an event loop of another thread.

    That is normally a background loop, because the client's own loop may be waiting for the caller.
    A client with a custom transport, as in the virtual cluster, works only in its own loop.

    Args:
        client: The client. Its own loop is the one that is running now, if any.
        is_worker: Its own loop runs jobs, so a blocking wait for a result there may never end.
    """

    def __init__(self, client: Client, *, is_worker: bool = False) -> None:
        super().__init__(ClientProxy(self._perform), client)
        self._loop = current_loop()
        self._own = None if self._loop is None else ProxyTarget(client)
        self._pid = os.getpid()
        self._background = PerProcess(lambda: _background_target(client))
        self.is_worker = is_worker

    @property
    def client(self) -> Client:
        if self._client.direct_urls or self._loop is None or current_loop() in (self._loop, None):
            return self._client
        return ThreadedClient(self.sync_client)

    @property
    def is_running(self) -> bool:
        """Whether the client's own loop is running."""
        return self._loop is not None and self._loop.is_running()

    def _perform(self, request: Request) -> Any:
        is_direct = bool(self._client.direct_urls)
        if self._own is not None and os.getpid() == self._pid:
            if current_loop() is self._loop:
                self._check_may_block(request, is_direct)
            elif not is_direct:
                return self._own.perform(request)
        return self._background.get().perform(request)

    def _check_may_block(self, request: Request, is_direct: bool) -> None:
        if not is_direct:
            raise RuntimeError(
                "a blocking call such as enqueue() would stop the event loop that runs the virtual "
                "cluster: use `await task.aenqueue(...)`, or call it with asyncio.to_thread"
            )
        if self.is_worker and request.target in _WAITS and request.kwargs.get("wait_ms") != 0:
            raise RuntimeError(
                "waiting for a result would block the worker's event loop, which may have to run "
                "that job: use `job = await task.aenqueue(...)` and `await job.result()`"
            )


class ThreadedClient(Client):
    """A `Client` whose calls are made by a `SyncClient` in threads. Closing it does nothing."""

    def __init__(self, sync_client: SyncClient) -> None:
        self._sync_client = sync_client

    @property
    def seen_index(self) -> int:
        return self._sync_client.seen_index

    @seen_index.setter
    def seen_index(self, index: int) -> None:
        self._sync_client.stepped.seen_index = index

    def new_request_id(self) -> str:
        return self._sync_client.new_request_id()

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self)["_sync_client"].stepped, name)

    async def _create_one(self, request_id: str | None, job: NewJob) -> JobCreated:
        create = self._sync_client.stepped._create_one
        return await asyncio.to_thread(lambda: run_sync(create(request_id, job)))

    async def close(self) -> None:
        """Leave the `SyncClient` to its owner."""


class SharedClient(Client):
    """A client of the whole process. Closing it, as `async with` would, does nothing."""

    async def close(self) -> None:
        """Keep the connections. Each event loop closes its own when it ends."""


class SharedSyncClient(SyncClient):
    """A blocking client of the whole process. Closing it, as `with` would, does nothing."""

    close = blocking(SharedClient.close)  # type: ignore[arg-type]


def _in_thread(name: str) -> Callable[..., Any]:
    async def call(self: ThreadedClient, /, *args: Any, **kwargs: Any) -> Any:
        return await asyncio.to_thread(getattr(self._sync_client, name), *args, **kwargs)

    return call


def _iterated_in_thread(name: str) -> Callable[..., Any]:
    async def iterate(self: ThreadedClient, /, *args: Any, **kwargs: Any) -> AsyncIterator[Any]:
        items, end = getattr(self._sync_client, name)(*args, **kwargs), object()
        try:
            while (item := await asyncio.to_thread(next, items, end)) is not end:
                yield item
        finally:
            if not items.gi_running:
                await asyncio.to_thread(items.close)

    return iterate


for _name, _method in vars(SyncClient).items():
    if isinstance(_method, blocking | iterating) and _name != "close":
        _wrap = _in_thread if isinstance(_method, blocking) else _iterated_in_thread
        setattr(ThreadedClient, _name, _wrap(_name))


class _BackgroundLoop:
    """An event loop in a daemon thread, which starts on first use and never ends."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._loop: Future[asyncio.AbstractEventLoop] | None = None

    def get(self) -> asyncio.AbstractEventLoop:
        with self._lock:
            if self._loop is None:
                started: Future[asyncio.AbstractEventLoop] = Future()
                loop = asyncio.new_event_loop()
                loop.call_soon(started.set_result, loop)
                threading.Thread(
                    target=_run_loop, args=(loop, started), name="timeball-client", daemon=True
                ).start()
                self._loop = started
        return self._loop.result()


def _run_loop(loop: asyncio.AbstractEventLoop, started: Future[asyncio.AbstractEventLoop]) -> None:
    if current_loop() is None:
        loop.run_forever()
    else:  # this thread is a greenlet
        loop.close()
        why = "a blocking call cannot run beside an event loop in a process that gevent has patched"
        started.set_exception(RuntimeError(f"{why}: await the async form, or do not patch it"))


_background_loop = PerProcess(_BackgroundLoop)


def _background_target(client: Client) -> ProxyTarget:
    async def create() -> ProxyTarget:
        return ProxyTarget(client)

    return asyncio.run_coroutine_threadsafe(create(), _background_loop.get().get()).result()
