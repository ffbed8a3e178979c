"""Gives one client both forms, asynchronous and blocking, for use in any thread or event loop."""

import asyncio
import os
import threading
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Future
from contextvars import Context
from typing import Any

from timeball.client.api.base import Forwarder
from timeball.client.api.client import Client
from timeball.client.api.connection import ConnectionSettings
from timeball.client.api.proxy import ProxyTarget, Request, client_proxy, forwarded_methods
from timeball.client.api.sync_client import SyncClient
from timeball.client.transport.scopes import PerProcess, current_loop, loop_and_thread

BACKGROUND_THREAD = "timeball-client"
# A `_ThreadedClient` deletes its own values of these, so that `__getattr__` forwards them.
_SETTINGS = (
    "connection_settings", "direct_urls", "timeout_ms", "attempt_timeout_ms", "read_your_writes",
)  # fmt: skip


class Pair:
    """A `SyncClient` and a `Client` of one cluster. Without a `Client`, threads stand in for it."""

    is_only_for_tasks = False
    """Whether it is current only in the threads of tasks."""

    def __init__(self, sync_client: SyncClient, client: Client | None = None) -> None:
        self.sync_client = sync_client
        self._client = client or _ThreadedClient(sync_client, sync_client.stepped)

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
        super().__init__(client_proxy(self._perform), client)
        self._loop = current_loop()
        self._own = None if self._loop is None else ProxyTarget(client)
        self._pid = os.getpid()
        # A forked child lacks its parent's threads, so it needs a background loop of its own.
        self._background = PerProcess(lambda: _background_target(client))
        self.is_worker = is_worker
        if is_worker:
            self.sync_client._worker_loop = loop_and_thread()

    @property
    def client(self) -> Client:
        # Only a client with a custom transport has no `direct_urls`, and is bound to its loop.
        if self._client.direct_urls or self._loop is None or current_loop() in (self._loop, None):
            return self._client
        return _ThreadedClient(self.sync_client, self._client)

    @property
    def is_running(self) -> bool:
        """Whether the client's own loop is running."""
        return self._loop is not None and self._loop.is_running()

    def _perform(self, request: Request) -> Any:
        if self._client.direct_urls or self._own is None or os.getpid() != self._pid:
            return self._background.get().perform(request)
        if current_loop() is self._loop:
            raise RuntimeError(
                "a blocking call would stop the event loop that runs the virtual cluster: await "
                "its async form, such as `aenqueue` for `enqueue` or `aresult` for an ending's "
                "`result`, or call it with asyncio.to_thread"
            )
        return self._own.perform(request)


class _InThreads(Forwarder):
    """Has a `SyncClient` make each call in a thread."""

    def __init__(self, sync_client: SyncClient) -> None:
        self._sync_client = sync_client
        self.origin = sync_client.stepped._origin or sync_client.stepped
        self.methods = forwarded_methods(self._call, self._iterate)
        self.methods["new_request_id"] = sync_client.new_request_id

    def _start(self, name: str, args: Any, kwargs: Any, run_private: Callable[..., Any]) -> Any:
        if name.startswith("_"):  # a `SyncClient` wraps only the public methods
            return run_private(getattr(Client, name), args, kwargs)
        return getattr(self._sync_client, name)(*args, **kwargs)

    async def _call(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        return await asyncio.to_thread(self._start, name, args, kwargs, self._sync_client._invoke)

    async def _iterate(self, name: str, /, *args: Any, **kwargs: Any) -> AsyncIterator[Any]:
        items = self._start(name, args, kwargs, self._sync_client._iterate)
        end = object()
        try:
            while (item := await asyncio.to_thread(next, items, end)) is not end:
                yield item
        finally:
            # After a cancellation `next` may still run in its thread, and `close` would then raise.
            if not items.gi_running:
                await asyncio.to_thread(items.close)


class _ThreadedClient(Client):
    """A client whose calls `sync_client` makes in threads.

    It reads its settings on request from the client that sends the calls, which may be in another
    process. `like` has what cannot leave a process.
    """

    def __init__(self, sync_client: SyncClient, like: Client) -> None:
        transport = _InThreads(sync_client)
        super().__init__(rng=like.rng, transport=transport, surroundings=like.surroundings)
        for name in _SETTINGS:
            delattr(self, name)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._origin, name) if name in _SETTINGS else self.__getattribute__(name)


def shared_pair(settings: ConnectionSettings, **options: Any) -> Pair:
    """Return clients for the whole process. Closing them, as `with` would, does nothing."""

    # All threads share these clients, so one user's `with` block must not close them for the
    # others.
    async def keep_open() -> None:
        """Each event loop closes its own connections when it ends."""

    pair = Pair(SyncClient(settings, **options), Client(settings, **options))
    # A read through either client must see the writes of the other.
    pair.client._share_state(pair.sync_client.stepped)
    for client in (pair.client, pair.sync_client.stepped):
        client._forward({"close": keep_open})
    return pair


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
                    target=_run_loop,
                    args=(loop, started),
                    name=BACKGROUND_THREAD,
                    daemon=True,
                    context=Context(),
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
    return ProxyTarget(client, loop=_background_loop.get().get())
