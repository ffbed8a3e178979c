"""A `SyncClient` whose calls are made by a `Client` in another thread or process.

Handlers in threads and processes use their worker's client this way. They share its connections,
API key and middleware, and it also works in the virtual cluster, which has no address.

    SyncClient ── Request ──▶ (thread or pipe) ──▶ ProxyTarget, in the worker's event loop
"""

import asyncio
import copy
import inspect
import itertools
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import aclosing
from functools import partial
from typing import Any, Literal, NamedTuple, cast

from timeball.client.api.base import Forwarder, Origin
from timeball.client.api.blocking_waits import HOLDS_WORKER_LOOP, is_in_worker_loop
from timeball.client.api.client import Client
from timeball.client.api.facts import LOGGED, items_through_log, through_log
from timeball.client.api.running_job import calling_job
from timeball.client.api.sync_client import SyncClient
from timeball.client.api.task_waits import WAITER
from timeball.client.runtime.running import WATCH, result_of, watching
from timeball.client.transport.http1 import ClientClosed
from timeball.client.transport.scopes import ContextValue, can_wait_for, current_loop

_METHODS = [
    (name, inspect.isasyncgenfunction(method))
    for name, method in inspect.getmembers(Client)
    if inspect.iscoroutinefunction(method) or inspect.isasyncgenfunction(method)
    # A handler must not close the client that it shares with its worker.
    if name != "close" and not name.startswith("__")
]
"""The name of each method that may make requests, and whether it is an iterator."""


Handover = Literal["", "stopping", "paused"]
"""Why a durable run should start no further checkpoint: its worker stops, or its job is paused."""


class Request(NamedTuple):
    """Call a method of the client, or advance or close an iterator that a call has returned.

    "checkpoint" adds a write to the worker's next batch, and "handover" asks whether the durable
    run of a token should suspend.
    """

    action: Literal["call", "next", "close", "checkpoint", "handover"]
    target: str | int
    args: Sequence[Any] = ()
    kwargs: Mapping[str, Any] = {}


class ProxyTarget:
    """Performs requests with a client, in `loop` or else in the one in which it was created."""

    def __init__(
        self,
        client: Client,
        write_checkpoint: Callable[[Any], Awaitable[Any]] | None = None,
        handover_of: Callable[[int], Handover] = lambda _: "",
        loop: asyncio.AbstractEventLoop | None = None,
    ) -> None:
        self.client = client
        self.write_checkpoint = write_checkpoint
        self.handover_of = handover_of
        self.loop = loop or asyncio.get_running_loop()
        self.waits: dict[str, Any] = {}
        """By queue, the `TaskWaits` of a worker."""
        self._iterators: dict[int, AsyncGenerator[Any]] = {}
        self._numbers = itertools.count()

    @property
    def urls(self) -> Sequence[str]:
        return self.client.connection_settings.urls

    def scoped(self) -> ProxyTarget:
        """Return a copy for one process's attempt. Iterators that it leaves open end with it."""
        scoped = copy.copy(self)
        scoped._iterators = {}
        return scoped

    def start(self, request: Request) -> Future[Any]:
        """Start a request; from any thread."""
        if not can_wait_for(self.loop):
            raise ClientClosed("the worker has stopped, so its client cannot be used")
        # A pool's thread knows its execution from no context variable, so the loop would not.
        with ContextValue(WAITER, calling_job() or WAITER.get()):
            return self.client.surroundings.start_from_thread(self._perform(request), self.loop)

    def perform(self, request: Request) -> Any:
        """Perform a request, blocking this thread. Raises RuntimeError in the event loop."""
        if current_loop() is self.loop:
            raise RuntimeError(
                "context.sync_client would block the worker's event loop: in an async handler, "
                "use context.client and await the call"
            )
        with ContextValue(HOLDS_WORKER_LOOP, is_in_worker_loop()):
            started = self.start(request)
        return result_of(started, may_cancel=True)

    async def _perform(self, request: Request) -> Any:
        action, target, args, kwargs = request
        WATCH.set(None)  # the caller's thread does the watching
        if action == "checkpoint":
            assert self.write_checkpoint is not None
            return await self.write_checkpoint(*args)
        if action == "handover":
            return self.handover_of(*args)
        LOGGED.set(calling_job())  # by `_call`, in the handler's own thread or process
        if isinstance(target, int):
            if action == "close":
                items = self._iterators.pop(target)
                # It still runs if its reader was interrupted, and ends when that is cancelled.
                return None if items.ag_running else await items.aclose()  # type: ignore[attr-defined]
            try:
                # A list tells an item from the end, which is an empty list.
                return [await anext(self._iterators[target])]
            except StopAsyncIteration:
                return []
        member = getattr(self.client, target)
        value = member(*args, **kwargs) if callable(member) else member
        if isinstance(value, AsyncGenerator):
            # A generator cannot pass through a pipe, so the caller gets a number for it.
            self._iterators[number := next(self._numbers)] = value
            return number
        return await value if inspect.iscoroutine(value) else value


def forwarded_methods(
    call: Callable[..., Awaitable[Any]], iterate: Callable[..., AsyncIterator[Any]]
) -> dict[str, Callable[..., Any]]:
    """Return the `methods` of a `Forwarder` of all calls. Both functions get the name first."""
    return {name: partial(iterate if is_iterator else call, name) for name, is_iterator in _METHODS}


class _Proxy(Forwarder):
    """Passes each call to `perform`. Its coroutines block, and never suspend."""

    def __init__(self, perform: Callable[[Request], Any]) -> None:
        self._perform = perform
        self.origin = cast(Origin, _Attributes(perform))
        self.methods = forwarded_methods(self._call, self._iterate)
        self.methods["new_request_id"] = partial(perform, Request("call", "new_request_id"))

    async def _call(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        async def send(args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
            return self._perform(Request("call", name, args, kwargs))

        # The log that lets a replay skip a change is in the handler's process, so it applies here.
        return await through_log(name, args, kwargs, send)

    async def _iterate(self, name: str, /, *args: Any, **kwargs: Any) -> AsyncIterator[Any]:
        async with (
            aclosing(self._items(Request("call", name, args, kwargs))) as live,
            aclosing(items_through_log(name, args, kwargs, live)) as items,
        ):
            async for item in items:
                yield item

    async def _items(self, call: Request) -> AsyncGenerator[Any]:
        number = self._perform(call)
        try:
            while items := self._perform(Request("next", number)):
                yield items[0]
        finally:
            # The task's watch raises once its call is given up, but the iterator must still be
            # closed.
            with watching(None):
                self._perform(Request("close", number))


class _Attributes:
    """Reads the attributes of the target's client."""

    __slots__ = ("_perform",)

    def __init__(self, perform: Callable[[Request], Any]) -> None:
        self._perform = perform

    def __getattr__(self, name: str) -> Any:
        # Probes of `copy`, `pickle` and the like must not become requests to the worker.
        if name.startswith("__"):
            raise AttributeError(name)
        return self._perform(Request("call", name))


def client_proxy(perform: Callable[[Request], Any]) -> SyncClient:
    """Return a client that passes each call to `perform`. Closing it does nothing."""
    return SyncClient(transport=_Proxy(perform))
