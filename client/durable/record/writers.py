"""How a durable run writes its checkpoints, from a worker's process or from a handler's own."""

import asyncio
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from functools import partial
from typing import Any, NamedTuple

from timeball._system.clocks import monotonic_lag_s
from timeball.client.api.proxy import Handover, ProxyTarget, Request
from timeball.client.durable.observed.timers import WRITING
from timeball.client.durable.record.calls import DurableCall
from timeball.client.errors import TimeballError
from timeball.client.handlers.context import ExecutionContext
from timeball.client.messages import CheckpointResult, CheckpointWrite
from timeball.client.runtime.lasting_pool import LastingPool
from timeball.client.transport.scopes import ContextValue, PerProcess

# A process builds a new writer for each job, so these values must outlast the writer.
_UNSTORED_IN_PROCESS: OrderedDict[str, Any] = OrderedDict()
_sender = PerProcess(partial(LastingPool, 1, "timeball-stream"))
"""Its thread starts with the first item, and serves all later handlers of the process."""


class RunWriter(NamedTuple):
    """Writes one checkpoint, from an event loop or blocking."""

    awaited: Callable[[CheckpointWrite], Awaitable[CheckpointResult]]
    blocking: Callable[[CheckpointWrite], CheckpointResult]
    may_block_loop: bool = False
    """For a plain task that an async test runs in its own thread."""
    may_stay: Callable[[ExecutionContext], bool] = lambda _: False
    """Whether an execution may keep its slot during a short sleep."""
    handover_of: Callable[[int], Handover] = lambda _: ""
    """Takes the token of a lease."""
    clock: Callable[[], float] = time.monotonic
    unstored: OrderedDict[str, Any] | None = None
    """The values for which the cluster had no room, by checkpoint key, until their runs resume."""
    background: Callable[[CheckpointWrite], Future[CheckpointResult]] | None = None
    """Writes without blocking its caller, in any thread. A test's inline worker has none."""
    is_in_order: Callable[[], bool] = lambda: False
    """Whether writes return to the caller's event loop in the order in which they are stored."""
    can_watch: bool = False
    """Whether it takes writes with `watch`. A test's inline worker has no slots to free."""
    can_hold: bool = False
    """Whether it takes a `HeldWatch`. A run in a process would keep that process from its child."""
    task_of: Callable[[ExecutionContext], asyncio.Task[Any] | None] = lambda _: None
    """Returns the task in which the worker runs an async handler."""
    began_s: Callable[[ExecutionContext], float | None] = lambda _: None
    """Returns when a handler began on `clock`, which may be long before its first durable call."""
    is_dry: bool = False
    """Whether it needs only the name and kind of a call, so no function runs; see `dry_replay`."""
    on_call: Callable[[DurableCall], None] | None = None
    """Gets each call once it has its numbered name and its hash."""
    clock_lag_s: float = 0.0
    """How old a reading of `clock` may be. A wait adds this, so that it never ends early."""

    def start(self, item: CheckpointWrite) -> Future[CheckpointResult]:
        """Begin a write. The future gets any error."""
        future: Future[CheckpointResult] = Future()
        try:
            if self.background is not None:
                return self.background(item)
            future.set_result(self.blocking(item))
        # A closed loop or pool raises RuntimeError.
        # `StreamWriter` handles all errors in one callback.
        except (TimeballError, RuntimeError) as error:
            future.set_exception(error)
        return future


def writer_of(target: ProxyTarget) -> RunWriter:
    """Return the writer for handlers in a worker's own process."""

    def start(item: CheckpointWrite) -> Future[CheckpointResult]:
        return target.start(Request("checkpoint", "", (item,)))

    async def write(item: CheckpointWrite) -> CheckpointResult:
        if asyncio.get_running_loop() is target.loop and target.write_checkpoint is not None:
            written = target.write_checkpoint(item)
        else:  # a plain handler runs a loop of its own
            written = asyncio.wrap_future(start(item))
        # A timer that the write sets in the handler's task must not be taken for a time limit.
        with ContextValue(WRITING, True):
            result: CheckpointResult = await written
        return result

    blocking = partial(_write_through, target.perform)
    return RunWriter(
        write,
        blocking,
        handover_of=target.handover_of,
        unstored=OrderedDict(),
        background=start,
        can_watch=True,
    )


def writer_over(perform: Callable[[Request], Any]) -> RunWriter:
    """Return the writer for a handler in a process, which uses the pipe to its worker."""
    write = partial(_write_through, perform)
    awaited = partial(asyncio.to_thread, write)
    # The pipe blocks, and `run.write` must not, so a thread sends the items of streams.
    background = partial(_sender.get().submit, write)
    return RunWriter(
        awaited,
        write,
        handover_of=lambda token: perform(Request("handover", "", (token,))),
        unstored=_UNSTORED_IN_PROCESS,
        background=background,
        clock_lag_s=monotonic_lag_s(),
        can_watch=True,
    )


def _write_through(perform: Callable[[Request], Any], item: CheckpointWrite) -> CheckpointResult:
    result: CheckpointResult = perform(Request("checkpoint", "", (item,)))
    return result
