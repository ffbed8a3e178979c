"""A `SyncClient` whose calls are made by a `Client` in another thread or process.

Handlers in threads and processes use their worker's client this way. They share its connections,
API key and middleware, and it also works in the virtual cluster, which has no address.

    ClientProxy ── Request ──▶ (thread or pipe) ──▶ ProxyTarget, in the worker's event loop
"""

from __future__ import annotations

import asyncio
import copy
import inspect
import itertools
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from typing import Any, Literal, NamedTuple, cast

from timeball.client.api.client import Client
from timeball.client.api.replayable import LOGGED, through_log
from timeball.client.api.sync_client import SyncClient, run_sync
from timeball.client.running import EXECUTION


class Request(NamedTuple):
    """Call a method of the client, or advance or close an iterator that a call has returned.

    "checkpoint" adds a write to the worker's next batch, and "handing_over" asks whether the worker
    wants its durable runs to suspend.
    """

    action: Literal["call", "next", "close", "checkpoint", "handing_over"]
    target: str | int
    args: Sequence[Any] = ()
    kwargs: Mapping[str, Any] = {}


class ProxyTarget:
    """Performs requests with a client, in the event loop in which it was created."""

    def __init__(
        self,
        client: Client,
        write_checkpoint: Callable[[Any], Awaitable[Any]] | None = None,
        is_handing_over: Callable[[], bool] = lambda: False,
    ) -> None:
        self.client = client
        self.write_checkpoint = write_checkpoint
        self.is_handing_over = is_handing_over
        self.loop = asyncio.get_running_loop()
        self._iterators: dict[int, AsyncGenerator[Any, None]] = {}
        self._numbers = itertools.count()

    def scoped(self) -> ProxyTarget:
        """Return a copy for one process's attempt. Iterators that it leaves open end with it."""
        scoped = copy.copy(self)
        scoped._iterators = {}
        return scoped

    def start(self, request: Request) -> Future[Any]:
        """Start a request; from any thread."""
        if not self.loop.is_running():
            raise RuntimeError("the worker has stopped, so its client cannot be used")
        return asyncio.run_coroutine_threadsafe(self._perform(request), self.loop)

    def perform(self, request: Request) -> Any:
        """Perform a request, blocking this thread. Raises RuntimeError in the event loop."""
        try:
            in_loop = asyncio.get_running_loop() is self.loop
        except RuntimeError:
            in_loop = False
        if in_loop:
            raise RuntimeError(
                "context.sync_client would block the worker's event loop: in an async handler, "
                "use context.client and await the call"
            )
        return self.start(request).result()

    async def _perform(self, request: Request) -> Any:
        action, target, args, kwargs = request
        if action == "checkpoint":
            assert self.write_checkpoint is not None
            return await self.write_checkpoint(*args)
        if action == "handing_over":
            return self.is_handing_over()
        if isinstance(target, int):
            if action == "close":
                return await self._iterators.pop(target).aclose()
            try:
                return [await anext(self._iterators[target])]
            except StopAsyncIteration:
                return []
        LOGGED.set(EXECUTION.get(None))  # by `_call`, in the handler's own thread or process
        member = getattr(self.client, target)
        value = member(*args, **kwargs) if callable(member) else member
        if isinstance(value, AsyncGenerator):
            self._iterators[number := next(self._numbers)] = value
            return number
        return await value if inspect.iscoroutine(value) else value


def _call(
    perform: Callable[[Request], Any], method: str, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> Any:
    async def send(args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        return perform(Request("call", method, args, kwargs))

    return run_sync(through_log(method, args, kwargs, send))


class _SteppedProxy:
    """Stands in for `SyncClient.stepped`: a `Client` whose coroutines block and never suspend."""

    def __init__(self, perform: Callable[[Request], Any]) -> None:
        self._perform = perform

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        if not inspect.iscoroutinefunction(getattr(Client, name, None)):
            return self._perform(Request("call", name))

        async def call(*args: Any, **kwargs: Any) -> Any:
            return _call(self._perform, name, args, kwargs)

        return call


class ClientProxy(SyncClient):
    """Passes each call to `perform`. Closing it does nothing: the worker owns the client."""

    def __init__(self, perform: Callable[[Request], Any]) -> None:
        self._perform = perform
        self.stepped = cast("Client", _SteppedProxy(perform))

    @property
    def seen_index(self) -> int:
        return int(self._perform(Request("call", "seen_index")))

    def new_request_id(self) -> str:
        return str(self._perform(Request("call", "new_request_id")))

    def _invoke(
        self, method: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> Any:
        if method is Client.close:
            return None
        return _call(self._perform, method.__name__, args, kwargs)

    def _iterate(
        self, method: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> Iterator[Any]:
        number = self._invoke(method, args, kwargs)
        try:
            while items := self._perform(Request("next", number)):
                yield items[0]
        finally:
            self._perform(Request("close", number))
