"""Virtual time for one event loop: it jumps forward whenever every task is waiting.

The loop keeps its tasks and sockets. Only its clock and its selector's wait are replaced:

    a task can run                          it runs; no time passes
    all wait, and a timer is set            time jumps to that timer
    all wait, with work outside the loop    real time passes (see `elsewhere`)
    that work waits for the cluster too     time jumps, until it has its response
    all wait, and no timer is set           real time passes, as in any loop

So `asyncio.sleep`, timeouts and long polls end immediately, in order, at their exact virtual time.
Time moves in whole microseconds; otherwise rounding errors would add up along a chain of timers.

Only this module uses private parts of asyncio: the loop's `_selector`, and its `_clock_resolution`,
the tolerance within which a timer is due. The default of one nanosecond is below the precision of a
float after 194 days, so a timer would then never become due.
"""

import asyncio
import math
import threading
import time
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from timeball.client.durable.replay.idleness import wake
from timeball.client.runtime.running import EXECUTION, SOFT_TIMEOUT, WATCH, RunningExecution

MAX_WAIT_MS = 24 * 3_600_000
"""The most virtual time that may pass while a test waits without advancing time itself."""
OTHER_LOOP = (
    "the virtual cluster runs in another event loop: give the test and its async fixtures the same "
    "loop_scope"
)
_NUDGE_S = 1e-6
"""Keeps times just above whole milliseconds, so that truncating them gives the intended value."""
_RESOLUTION_S = 2e-6
_OF_LOOP: dict[asyncio.AbstractEventLoop, VirtualTime] = {}


class TimeStood(Exception):
    """A test has waited for a whole day of virtual time for something that never happened."""


@dataclass(eq=False)
class _OutsideWork:
    """Work that the loop cannot see. Unless it waits, it freezes time until the real `until_s`."""

    until_s: float
    execution: RunningExecution | None
    thread: int | None = None
    """The thread of an executor's call. Other work is identified by its execution."""
    calls: list[Future[Any]] = field(default_factory=list)

    @property
    def is_waiting(self) -> bool:
        """Whether it is blocked in a call to the cluster. An interruption ends such a call."""
        is_interrupted = self.execution is not None and self.execution.must_stop
        return not is_interrupted and not all(call.done() for call in self.calls)

    def run[T](self, function: Callable[..., T], *args: Any) -> T:
        self.thread = threading.get_ident()
        try:
            return function(*args)
        finally:
            self.thread = None


def start_from_thread[T](
    call: Coroutine[Any, Any, T], loop: asyncio.AbstractEventLoop
) -> Future[T]:
    """Like `asyncio.run_coroutine_threadsafe`. Virtual time may pass until the call has ended."""
    future = asyncio.run_coroutine_threadsafe(call, loop)
    if (virtual := _OF_LOOP.get(loop)) is not None:
        loop.call_soon_threadsafe(virtual._note_call, future, threading.get_ident())
    return future


@contextmanager
def querying() -> Iterator[None]:
    """Apply `VirtualTime.elsewhere` to the use of a database, if the loop has virtual time."""
    with ExitStack() as stack:
        if (virtual := _OF_LOOP.get(asyncio.get_running_loop())) is not None:
            virtual._queries.append(work := stack.enter_context(virtual._frozen()))
            stack.callback(virtual._queries.remove, work)
        yield


def finish_queries(runner: asyncio.Runner) -> None:
    """Call this before a thread leaves a loop: SQLAlchemy cannot resume a query in another one."""
    if (virtual := _OF_LOOP.get(runner.get_loop())) is not None and virtual._queries:
        runner.run(virtual.rest())


class VirtualTime:
    """Controls the time of the running event loop, from construction until `release`.

    `max_freeze_s` is how many real seconds time stays frozen for each piece of work outside the
    loop. Raises RuntimeError if the loop is not asyncio's own or already has virtual time.
    """

    def __init__(self, start_ms: int, max_freeze_s: float) -> None:
        loop: Any = asyncio.get_running_loop()
        selector = getattr(loop, "_selector", None)
        if not isinstance(loop, asyncio.BaseEventLoop) or selector is None:
            raise RuntimeError(
                f"virtual time needs asyncio's own event loop, not {type(loop).__module__}."
                f"{type(loop).__qualname__}: run these tests without uvloop"
            )
        # Only `_take_over` puts this method on the instance.
        if "select" in vars(selector):
            raise RuntimeError(
                "this event loop already has virtual time: use one cluster at a time"
            )
        self._loop: Any = loop
        self._selector = selector
        self._real_select: Callable[[float | None], list[Any]] = selector.select
        self._begin_s = math.ceil(loop.time()) + _NUDGE_S
        self._now_s = self._begin_s
        self._start_ms = start_ms
        self._max_freeze_s = max_freeze_s
        self._outside: list[_OutsideWork] = []
        self._queries: list[_OutsideWork] = []
        self._at_rest: list[asyncio.Future[None]] = []
        self.explain_wait: Callable[[], str] = lambda: ""
        """Returns what `TimeStood` adds to its message."""
        self._asked = 0
        self._waited_s = 0.0
        self._take_over()

    def _take_over(self) -> None:
        loop = self._loop
        _OF_LOOP[loop] = self
        self._selector.select = self._select
        self._resolution_s = loop._clock_resolution
        loop._clock_resolution = _RESOLUTION_S
        self._in_executor = loop.run_in_executor
        loop.run_in_executor = self._run_in_executor
        loop.time = lambda: self._now_s

    def release(self) -> None:
        """Return to real time. The loop's clock continues from its current value."""
        if "select" not in vars(self._selector):
            return
        loop = self._loop
        del _OF_LOOP[loop]
        del self._selector.select
        del loop.run_in_executor
        loop._clock_resolution = self._resolution_s
        really = type(loop).time
        # Pending timers have virtual deadlines, and a loop's clock must never go back.
        ahead_s = self._now_s - really(loop)
        loop.time = lambda: really(loop) + ahead_s
        self._come_to_rest()

    # --- reading -----------------------------------------------------------------------------

    @property
    def now_ms(self) -> int:
        """The wall clock, in epoch milliseconds."""
        return self._start_ms + int((self._now_s - self._begin_s) * 1_000 + 1e-3)

    @property
    def has_outside_work(self) -> bool:
        """Whether work is in flight in a thread or process."""
        return bool(self._outside)

    def check_loop(self) -> None:
        """Raise RuntimeError in any other event loop, which would wait forever."""
        if asyncio.get_running_loop() is not self._loop:
            raise RuntimeError(OTHER_LOOP)

    # --- letting it pass ---------------------------------------------------------------------

    def set_wall_clock(self, instant_ms: int) -> None:
        """Step the wall clock in either direction. The loop's timers are not affected."""
        self._start_ms += instant_ms - self.now_ms

    async def pass_until(self, instant_ms: int) -> None:
        """Advance to a time in epoch milliseconds, and run everything that is due by then."""
        self.check_loop()
        reached = self._loop.create_future()
        at_s = self._begin_s + (instant_ms - self._start_ms) / 1_000
        timer = self._loop.call_at(at_s, wake, reached)
        with self.asked():
            try:
                await reached
            finally:
                timer.cancel()
        await self.rest()

    async def rest(self) -> None:
        """Wait until nothing is left to run at the current time."""
        self.check_loop()
        future = self._loop.create_future()
        self._at_rest.append(future)
        await future

    @contextmanager
    def asked(self) -> Iterator[None]:
        """Lift `MAX_WAIT_MS` while the test is advancing time on purpose."""
        self._asked += 1
        try:
            yield
        finally:
            self._asked -= 1
            self._waited_s = 0.0

    @contextmanager
    def elsewhere(self) -> Iterator[None]:
        """Freeze time for work that the loop cannot see, for at most `max_freeze_s`."""
        with self._frozen():
            yield

    @contextmanager
    def _frozen(self) -> Iterator[_OutsideWork]:
        work = _OutsideWork(real_s() + self._max_freeze_s, EXECUTION.get(None))
        self._outside.append(work)
        try:
            yield work
        finally:
            self._outside.remove(work)

    def _note_call(self, call: Future[Any], thread: int) -> None:
        """Record that a thread waits for a call. This runs with that thread's context variables."""
        if (watch := WATCH.get()) and watch.is_wait and SOFT_TIMEOUT.get(None):
            return  # a thread's soft timeout counts real time, and must come before the hard one
        callers = [work for work in self._outside if work.thread == thread]
        if not callers and (execution := EXECUTION.get(None)) is not None:
            callers = [work for work in self._outside if work.execution is execution]
        if callers:
            work = callers[0]
            work.calls = [each for each in (*work.calls, call) if not each.done()]

    def _run_in_executor(
        self, executor: Any, function: Callable[..., Any], *args: Any
    ) -> asyncio.Future[Any]:
        with ExitStack() as stack:
            work = stack.enter_context(self._frozen())
            if executor is None or type(executor) is ThreadPoolExecutor:  # others may pickle it
                function = partial(work.run, function)
            future: asyncio.Future[Any] = self._in_executor(executor, function, *args)
            frozen = stack.pop_all()
        future.add_done_callback(lambda _: frozen.close())
        return future

    # --- what the loop calls -----------------------------------------------------------------

    def _select(self, timeout: float | None = None) -> list[Any]:
        """Wait as a selector does; `timeout` is how far the next timer is away."""
        # Real I/O that is ready comes first, or its timeout would expire in the jump.
        events = self._real_select(0)
        if events or (timeout is not None and timeout <= 0):
            return events
        if busy_until_s := [work.until_s for work in self._outside if not work.is_waiting]:
            left_s = max(busy_until_s) - real_s()
            if left_s > 0 and (events := self._real_select(left_s)):
                return events
        # Those who wait in `rest` must go on before the time moves.
        if self._come_to_rest():
            return []
        if timeout is None:
            return self._real_select(None)
        self._move(timeout)
        return []

    def _come_to_rest(self) -> bool:
        waiting = self._at_rest
        self._at_rest = []
        for future in waiting:
            wake(future)
        return bool(waiting)

    def _move(self, by_s: float) -> None:
        if not self._asked:
            self._waited_s += by_s
            if self._waited_s * 1_000 > MAX_WAIT_MS:
                self._waited_s = 0.0
                raise TimeStood(
                    f"the test is still waiting after {MAX_WAIT_MS // 3_600_000} hours of virtual "
                    "time; if it waits for a job, check that a worker has the task (`tasks=`); "
                    f"if it needs more time than that, call cluster.advance(){self.explain_wait()}"
                )
        passed_us = round((self._now_s + by_s - self._begin_s) * 1_000_000)
        rounded_s = self._begin_s + passed_us / 1_000_000
        # anyio sets its timer again for as long as the clock is short of the deadline.
        self._now_s = rounded_s if rounded_s > self._now_s else self._now_s + by_s
        for work in self._outside:
            if work.is_waiting:
                # Time spent waiting for the cluster must not use up the freeze that the work needs
                # afterwards.
                work.until_s = real_s() + self._max_freeze_s


def real_s(clock: Callable[[], float] = time.monotonic) -> float:
    """Read the real clock. freezegun does not replace a default argument."""
    return clock()
