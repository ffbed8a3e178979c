"""`StoreAccess`: how every operation calls the store, with its deadline, stalls and retries.

    attempt ──ends──────────▶ done
       ├──fails─────────────▶ pause, then another attempt
       └──shows no progress─▶ another attempt beside it; the first to end counts

An upload shows no progress until it ends, so a slow one cannot be told from a stalled one. It is
therefore never given up for another. Attempts block in threads, which the caller need not outlast.
"""

import asyncio
import concurrent.futures
import logging
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from contextvars import Context, copy_context
from functools import cached_property, partial
from typing import Any, Literal, NamedTuple

from timeball.client.errors import Unavailable
from timeball.client.runtime.running import WATCH
from timeball.client.store.objects import Store
from timeball.client.transport.flow import Policy
from timeball.client.transport.scopes import PerProcess

log = logging.getLogger("timeball.client")

Operation = Literal["list", "read", "write", "delete", "verify"]

STALL_MS = 5_000
"""An attempt without progress is stalled after this long; an upload gets more for its size."""
_UPLOAD_BYTES_PER_MS = 1_000
_SLOWEST_BYTES_PER_S = 10_000
"""An upload without a deadline may be this slow."""
_OUTAGE_MS = 1_000
"""An operation that has failed for this long is a problem of the store."""
_CHECK_MS = 250
_WARNING_INTERVAL_MS = 30_000
_MAX_ACTIVE = 8
_MAX_THREADS = 128


class StoreUnavailable(Unavailable):
    """The object store, and not the cluster, has failed."""


class StoreAttempt[T]:
    """One request to the store."""

    def __init__(self, work: Callable[[StoreAttempt[T]], T]) -> None:
        self.future: concurrent.futures.Future[T] = concurrent.futures.Future()
        self.steps = 0
        """Rises when it begins, and with its progress."""
        self.is_abandoned = False
        self._work = work

    @cached_property
    def ended(self) -> asyncio.Future[None]:
        """Done when `future` is. All waits share it, since `future` cannot forget a callback."""
        loop = asyncio.get_running_loop()
        ended: asyncio.Future[None] = loop.create_future()

        def wake(_: object) -> None:
            with suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(ended.set_result, None)

        self.future.add_done_callback(wake)
        return ended

    def progress(self) -> None:
        """Note that bytes have arrived. Raises if nothing waits for them any more."""
        if self.is_abandoned:
            raise TimeoutError
        self.steps += 1

    def run(self) -> None:
        """Make the request in this thread, unless it is abandoned."""
        try:
            self.progress()
            self.future.set_result(self._work(self))
        except Exception as error:  # noqa: BLE001 (the caller gets it)
            self.future.set_exception(error)


class _Threads:
    """Runs a few attempts at a time. Those that are stalled or abandoned do not count."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._waiting: deque[StoreAttempt[Any]] = deque()
        self._active: set[StoreAttempt[Any]] = set()
        self._threads = 0

    def start(self, attempt: StoreAttempt[Any]) -> None:
        with self._lock:
            self._waiting.append(attempt)
        self.set_aside(None)

    def set_aside(self, attempt: StoreAttempt[Any] | None, threads: int = 0) -> None:
        with self._lock:
            self._threads += threads
            self._active.discard(attempt)
            if attempt is not None and attempt in self._waiting:
                self._waiting.remove(attempt)
            while (
                self._waiting and len(self._active) < _MAX_ACTIVE and self._threads < _MAX_THREADS
            ):
                self._active.add(first := self._waiting.popleft())
                # A daemon, so that a store that hangs does not keep the process from exiting.
                name = "timeball-store"
                threading.Thread(
                    target=self._run, args=(first,), name=name, daemon=True, context=Context()
                ).start()
                self._threads += 1

    def _run(self, attempt: StoreAttempt[Any]) -> None:
        try:
            attempt.run()
        finally:
            self.set_aside(attempt, -1)


# A forked child has none of its parent's threads, so it must not count them.
_threads = PerProcess(_Threads)


def start_in_thread(attempt: StoreAttempt[Any]) -> None:
    """Start an attempt in one of this process's threads."""
    _threads.get().start(attempt)


async def wait_in_loop(attempts: Sequence[StoreAttempt[Any]], limit_ms: int) -> None:
    """Wait until one of the attempts has ended, or the time has passed."""
    futures = [attempt.ended for attempt in attempts]
    await asyncio.wait(futures, timeout=limit_ms / 1_000, return_when=asyncio.FIRST_COMPLETED)


async def wait_in_thread(attempts: Sequence[StoreAttempt[Any]], limit_ms: int) -> None:
    """Like `wait_in_loop`, but it blocks instead of suspending."""
    futures = [attempt.future for attempt in attempts]
    concurrent.futures.wait(futures, limit_ms / 1_000, concurrent.futures.FIRST_COMPLETED)
    if (watch := WATCH.get()) is not None:
        # This raises if the calling task was interrupted, which cannot otherwise wake its thread.
        watch.check()


class Runner(NamedTuple):
    """How a client starts attempts, waits for them and pauses."""

    policy: Policy
    start: Callable[[StoreAttempt[Any]], None]
    wait: Callable[[Sequence[StoreAttempt[Any]], int], Awaitable[None]]
    pause: Callable[[int], Awaitable[None]]
    is_in_real_loop: bool


class StoreHealth:
    """What fails at present, as one client has seen it."""

    def __init__(self) -> None:
        self.problems: dict[Operation, str] = {}
        self.on_change: Callable[[], None] = lambda: None
        """Called in any thread."""
        self._quiet_until_ms: int | None = None

    def set(self, operation: Operation, problem: str) -> None:
        """Record that an operation fails, or with "" that it works."""
        was_failing = self.problems.pop(operation, None) is not None
        if problem:
            self.problems[operation] = problem
        if was_failing != bool(problem):
            self.on_change()

    def warn(self, problem: object, now_ms: int) -> None:
        """Log a failure at once, but only one in an interval, however many transfers wait."""
        if self._quiet_until_ms is None or now_ms >= self._quiet_until_ms:
            self._quiet_until_ms = now_ms + _WARNING_INTERVAL_MS
            log.warning("retrying a request for large values: %s", problem)


class GiveUpPolicy(NamedTuple):
    """When a caller gives up. By default it never does."""

    by_ms: int | None = None
    """The deadline of all its operations together, on the client's clock."""
    each_ms: int | None = None
    """The time limit of each operation."""
    retries_refusals: bool = True
    check: Callable[[bool], object] = lambda _: None
    """Called during a wait, with whether the store has a problem. It raises to give up."""


class StoreAccess:
    """The operations of a store for one caller. Each raises `StoreUnavailable` at its limit."""

    def __init__(
        self, store: Store, runner: Runner, health: StoreHealth, give_up: GiveUpPolicy
    ) -> None:
        self.store = store
        self._backend = store.backend
        self._runner = runner
        self._health = health
        self._give_up = give_up

    def with_policy(self, give_up: GiveUpPolicy) -> StoreAccess:
        """Return an access to the same store with another policy."""
        return StoreAccess(self.store, self._runner, self._health, give_up)

    async def put(self, new_key: Callable[[], str], data: memoryview) -> bool:
        """Write an object, under a key for each attempt. Return what `Backend.put` does."""
        by_ms = self._deadline()
        now_ms = self._runner.policy.now_ms
        limit_s = 120 + len(data) / _SLOWEST_BYTES_PER_S
        if by_ms is not None:
            limit_s = max(by_ms - now_ms(), 0) / 1_000
        put = self._backend.put
        # An abandoned attempt may still be writing,
        # and a sweep relies on no key being written twice.
        return await self._call("write", lambda _: put(new_key(), data, limit_s), len(data))

    async def confirm(self, key: str) -> None:
        """Make an object durable that another process may have only just written."""
        await self._call("list", lambda _: self._backend.confirm(key))

    async def get(self, key: str) -> memoryview | None:
        """Read an object. Return None if it does not exist."""

        def get(attempt: StoreAttempt[Any]) -> memoryview | None:
            try:
                return self._backend.get(key, attempt.progress)
            except FileNotFoundError:
                return None

        return await self._call("read", get)

    async def keys(self, folder: str = "", after: str = "") -> list[str]:
        """List one page, as `Backend.keys` does."""
        return await self._call("list", lambda _: self._backend.keys(folder, after))

    async def delete(self, key: str) -> None:
        """Delete an object, if it exists."""
        await self._call("delete", lambda _: self._backend.delete(key))

    async def compute[T](self, work: Callable[[], T]) -> T:
        """Hash or decode a large value outside the event loop and its pool, which may be full."""
        if not self._runner.is_in_real_loop:
            return work()
        call = _without_references(partial(copy_context().run, work))
        attempt = StoreAttempt(lambda _: call())
        start_in_thread(attempt)
        await asyncio.wait([attempt.ended])
        return attempt.future.result().pop()

    def _deadline(self) -> int | None:
        by_ms = self._give_up.by_ms
        each_ms = self._give_up.each_ms
        return by_ms if each_ms is None else self._runner.policy.now_ms() + each_ms

    async def _call[T](
        self, operation: Operation, work: Callable[[StoreAttempt[Any]], T], size: int = 0
    ) -> T:
        runner = self._runner
        policy = self._runner.policy
        by_ms = self._deadline()
        began_ms = active_ms = retry_ms = policy.now_ms()
        # A short deadline must leave time for another attempt after a stall.
        stall_ms = STALL_MS if by_ms is None else min(STALL_MS, max((by_ms - began_ms) // 3, 100))
        stall_ms += size // _UPLOAD_BYTES_PER_MS
        attempts: list[StoreAttempt[list[T]]] = []
        latest: StoreAttempt[list[T]] | None = None
        failures = steps = 0
        cause: OSError | None = None
        problem = ""
        is_outage = False
        try:
            while True:
                now_ms = policy.now_ms()
                if by_ms is not None and now_ms >= by_ms:
                    raise StoreUnavailable(problem or self._too_slow(operation)) from cause
                if latest is None and now_ms >= retry_ms:
                    attempts.append(latest := StoreAttempt(_without_references(work)))
                    runner.start(latest)
                if not any(each.future.done() for each in attempts):
                    until_ms = now_ms + _CHECK_MS if latest else min(now_ms + _CHECK_MS, retry_ms)
                    wait_ms = min(until_ms, by_ms or until_ms) - now_ms
                    await (runner.wait(attempts, wait_ms) if attempts else runner.pause(wait_ms))
                    now_ms = policy.now_ms()
                for ended in [each for each in attempts if each.future.done()]:
                    attempts.remove(ended)
                    error = ended.future.exception()
                    # A backend raises OSError for each failure of the store.
                    # `result` raises any other error.
                    if not isinstance(error, OSError):
                        self._health.set(operation, "")
                        return ended.future.result().pop()
                    cause = error
                    problem = f"the store {self.store.name} failed: {error}"
                    # A sweep goes on with other objects.
                    # It recognizes a refusal by the `__cause__`.
                    if isinstance(error, PermissionError) and not self._give_up.retries_refusals:
                        raise StoreUnavailable(problem) from cause
                    is_outage |= now_ms - began_ms >= _OUTAGE_MS
                    self._report(operation, problem, is_outage)
                    if ended is latest:
                        retry_ms = now_ms + max(policy.backoff.draw_ms(failures, policy.rng), 1)
                        latest = None
                        failures += 1
                made = sum(each.steps for each in attempts)
                # An attempt without steps still waits for a thread, which is no stall of the store.
                if made != steps or latest is None or not latest.steps:
                    steps = made
                    active_ms = now_ms
                elif now_ms - active_ms >= stall_ms:
                    cause = None
                    is_outage = True
                    problem = f"the store {self.store.name} has stalled: a {operation} has made "
                    problem += f"no visible progress for {stall_ms / 1_000:.1f} s"
                    self._report(operation, problem, is_outage)
                    _threads.get().set_aside(latest)
                    latest = None
                    # The link may only be slow, and each further attempt would make it slower.
                    stall_ms *= 2
                self._give_up.check(is_outage or operation in self._health.problems)
        finally:
            for each in attempts:
                each.is_abandoned = True
                _threads.get().set_aside(each)

    def _report(self, operation: Operation, problem: str, is_outage: bool) -> None:
        self._health.warn(problem, self._runner.policy.now_ms())
        if is_outage and operation != "delete":  # no job waits for a deletion
            self._health.set(operation, problem)

    def _too_slow(self, operation: Operation) -> str:
        return (
            f"the store {self.store.name} has not finished a {operation} within the time limit; "
            "if the value is large or the link is slow, raise the client's timeout"
        )


def _without_references[T](work: Callable[..., T]) -> Callable[..., list[T]]:
    """Wrap `work` for one call in a thread. The caller pops the result from the returned list.

    A thread refers to its function and its result until it next runs after waking the caller. On a
    busy machine, it would keep a large buffer while the caller allocates the next one.
    """
    pending = [work]
    return lambda *args: [pending.pop()(*args)]
