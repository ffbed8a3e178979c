"""The slots of one queue, the buffer that feeds them, and what happens when a handler ends.

    buffer ──▶ slot ──▶ (last attempt: commit its start) ──▶ handler ──▶ slot free, report
                                                               ├ returned      complete
                                                               ├ raised        fail
                                                               ├ suspended     suspend
                                                               ├ interrupted   release, or fail
                                                               └ void          no outcome

The fetcher calls `add`. `runner` calls the handlers, between `begin` and `end`, and then `finish`.
That part is not compiled, so that the handlers' stacks can be read. A slot is free as soon as its
handler has ended, and does not wait for the report's commit.

A lease has *lapsed* if it has only run out on this worker's clock. The cluster accepts its outcome
until it leases the job again, so that is still reported. An outcome is *void* after a timeout, or
if the cluster has refused the lease, or if the handler may have ended early because of the loss.

One attempt is one start: a job that has only one is not released once its handler has begun.

A `BatchCall` stands for the jobs of a batch, which share one call and one slot.

A job's *weight* is the number of slots that it takes: its task's `slots`, as a rule 1. Leases start
in order, so one that does not fit yet holds back those behind it, and light jobs cannot starve it.
"""

# Compiled with mypyc.

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final

from timeball.client.handlers.context import ExecutionCancelled, ExecutionContext, WorkerAccess
from timeball.client.handlers.error_frames import ERRORS_NOTE
from timeball.client.handlers.error_groups import is_cancellation
from timeball.client.handlers.run_hooks import has_called_failure_hooks
from timeball.client.transport.scopes import clock_of
from timeball.client.worker.heartbeats import LeaseKeeper
from timeball.client.worker.lease import ONLY_START, BatchCall, Lease, Outcome, Route
from timeball.client.worker.prefetch import PrefetchEstimator
from timeball.client.worker.reporter import Reporter
from timeball.client.worker.signals import is_caused_by_closed_pool, is_caused_by_exit

_ANNOUNCE_MS: Final = 25
"""The cluster counts `timeout_ms` of a reserved lease from its first heartbeat. If handlers are
short, that heartbeat waits for the next multiple of this time, so that most need none, and the
others share a request."""


class SlotEnvironment:
    """What the slots of a worker's queues share.

    `lost` gets a lost lease whose outcome is void, when its handler has ended. `on_outcome`
    gets every outcome before it is reported. `needs_pool` gets a lease that was released because
    Python has closed the pools.
    """

    def __init__(
        self,
        keeper: LeaseKeeper,
        reporter: Reporter,
        wall_clock_ms: Callable[[], int],
        access: WorkerAccess,
        lost: Callable[[Lease], None],
        on_outcome: Callable[[Lease, Outcome], None] | None,
        needs_pool: Callable[[Lease], None] | None = None,
    ) -> None:
        self.keeper: Final = keeper
        self.reporter: Final = reporter
        self.wall_clock_ms: Final = wall_clock_ms
        self.access: Final = access
        self.lost: Final = lost
        self.on_outcome: Final = on_outcome
        self.needs_pool: Final = needs_pool


class Slots:
    """Passes buffered leases to `launch` as slots become free.

    `route` is None if middleware must see each lease first.

    A thread whose handler has ended takes the next lease, its *successor*, without waiting for the
    event loop. So threads change `buffer` and `running` too, and the thread that removes a lease
    from the buffer owns it. Only the event loop changes `busy`.

    A handler that only waits, as an idle durable run does, may give up its slot and regain one
    later. Once the loop has caught up with the threads, these hold:

    - `busy` is the weight of the leases of `running` that are not `_slotless`.
    - That includes `_regaining`, so `busy` may exceed `concurrency`, and those precede the buffer.

    Example, with one slot: A gives it up (`busy` is 0), and B takes it (1). A wants it back (2),
    and waits. When B ends (1), A goes on, although C is buffered.
    """

    def __init__(
        self,
        concurrency: int,
        route: Route | None,
        launch: Callable[[Lease], None],
        environment: SlotEnvironment,
    ) -> None:
        self.concurrency: Final = concurrency
        self.busy = 0
        """Occupied slots."""
        self.weights: dict[str, int] | None = None
        """The weights above 1 by task, if there are any. Threads then take no successors."""
        self.buffer: Final[deque[Lease]] = deque()
        self.running: Final[dict[Lease, None]] = {}
        """The leases that occupy slots."""
        self.estimator: Final = PrefetchEstimator(concurrency)
        self.finished = 0
        """Handlers that have ended so far."""
        self.on_capacity: Callable[[], None] = lambda: None
        """Called when a lease has left a slot or the buffer."""
        self._route: Final = route
        self._launch: Final = launch
        self._env: Final = environment
        self._loop: Final = asyncio.get_running_loop()
        self._clock: Final = clock_of(self._loop)
        self._awaiting_start: Final[set[Lease]] = set()
        """Last attempts that have a slot, and wait for the commit of their start."""
        self._slotless: Final[set[Lease]] = set()
        """Running leases that have given up their slots."""
        self._regaining: Final[dict[Lease, asyncio.Future[None]]] = {}
        """Those that wait for a slot again, in order."""
        self._regaining_weight = 0

    # --- called by the fetcher and the worker ------------------------------------------------

    def add(self, leases: list[Lease]) -> None:
        """Run these leases in order, as slots become free."""
        self.buffer.extend(leases)
        self._fill()

    def weight(self, lease: Lease) -> int:
        """Return how many slots a lease takes."""
        return 1 if self.weights is None else self.weights.get(lease.delivery.task, 1)

    def next_weight(self) -> int:
        """Return the weight of the lease that is first in line for slots; 0 if none waits."""
        if self._regaining:
            return self.weight(next(iter(self._regaining)))
        try:
            return self.weight(self.buffer[0])
        except IndexError:  # threads take leases too, so a test beforehand would not do
            return 0

    def take_buffer(self) -> list[Lease]:
        """Empty the buffer; from any thread."""
        taken = []
        while (lease := self._pop()) is not None:
            taken += lease.leases()
        return taken

    def interrupt(self, lease: Lease) -> None:
        """End the handler of a lease whose context is interrupted, or keep it from starting."""
        if lease.finished:
            return
        if lease.task is not None and lease.cancellable:
            # A handler that swallows the cancellation and returns has not done all of its work.
            lease.context.forfeit()
            lease.context.note_interruption()
            lease.task.cancel("the execution was interrupted")
        elif lease in self._awaiting_start:
            self._awaiting_start.remove(lease)
            self._env.reporter.release(lease)  # its start may still be committed
            self._free(lease)
        elif lease not in self.running:
            try:
                self.buffer.remove(lease)
            except ValueError:
                return  # a thread has just taken it, and sees the interrupt
            self.report(lease, ExecutionCancelled())
            self._fill()  # it may have held back lighter leases
            self.on_capacity()
        # Any other handler cannot be cancelled. It keeps its slot until it notices the interrupt.

    def start_settled(self, lease: Lease, committed: bool) -> None:
        """Run the handler of a last attempt if the cluster has committed its start."""
        if lease in self._awaiting_start:
            self._awaiting_start.remove(lease)
            if not committed:
                # It is launched all the same: `begin` raises, which frees the slot as usual.
                lease.context.lose("the cluster did not accept its start")
            self._launch(lease)

    def give_up_slot(self, lease: Lease) -> None:
        """Free the slot of a handler that only waits. It may end without `regain_slot`."""
        if lease in self.running and lease not in self._slotless:
            self._slotless.add(lease)
            self._pass_slot_on(lease)

    def regain_slot(self, lease: Lease) -> asyncio.Future[None]:
        """Undo `give_up_slot`. The future is done when the lease has a slot again."""
        regained = self._regaining.get(lease) or self._loop.create_future()
        if lease in self._slotless:
            self._slotless.remove(lease)
            self.busy += self.weight(lease)
            if self.busy > self.concurrency:
                self._regaining[lease] = regained
                self._regaining_weight += self.weight(lease)
        if lease not in self._regaining:
            regained.set_result(None)
        # A repeated call gets the same place in line, so a caller's cancellation must not end it.
        return asyncio.shield(regained)

    # --- called by the runner ----------------------------------------------------------------

    def begin(self, lease: Lease) -> None:
        """Mark the handler as started; from any thread. Raises if it must not start."""
        lease.began_s = self._clock()
        now_ms = int(lease.began_s * 1_000)
        if lease.deadline_ms <= now_ms:  # the keeper's timer may be late, as after a freeze
            lease.expire()
        if lease.expires_ms <= now_ms and not lease.started:  # the job has expired in the buffer
            lease.context.stop()  # so it is released, and the cluster skips it
        if lease.context.must_stop:
            raise ExecutionCancelled
        lease.started = True
        lease.context.worker_access = self._env.access
        lease.started_wall_ms = self._env.wall_clock_ms()
        # A *reserved* lease is a prefetched one, whose attempt the cluster has not seen start.
        if lease.reserved and lease.delivery.timeout_ms:
            # Its time in the buffer does not count. A heartbeat tells the cluster of the start.
            lease.start_timeout(now_ms)
            if self.estimator.handlers_are_short:
                now_ms += _ANNOUNCE_MS - now_ms % _ANNOUNCE_MS
            self._env.keeper.beat_by(lease, now_ms)

    def end(self, lease: Lease) -> float:
        """Record that the handler has ended, and return the time; from any thread."""
        now_s = self._clock()
        self.estimator.record(now_s - lease.slot_taken_s)
        lease.check_timeout(int(now_s * 1_000))  # it may have blocked the timer of its timeout
        return now_s

    def take_successor(self, now_s: float, ended: Lease | None = None) -> Lease | None:
        """Put the next lease into the slot of a handler that has ended; from any thread."""
        if self._regaining:
            return None  # the slot is owed to one of those
        if self._slotless and ended in self._slotless:
            return None  # it has no slot to pass on
        if self.weights is not None and ended is not None:
            return None  # only the event loop knows what fits
        lease = self._pop_fitting()
        while lease is not None and 0.0 < lease.start_by_s < now_s:
            # A limit has counted this job for an earlier time, so a start now could exceed a rate.
            # It has waited until its weight fitted, or the fetcher's timer to release it is late.
            self._loop.call_soon_threadsafe(self._release, lease)
            lease = self._pop_fitting()
        if lease is not None:
            lease.slot_taken_s = now_s
            self.running[lease] = None
            if self._route is not None:
                try:  # noqa: SIM105 (`suppress` takes longer than the routing)
                    lease.handler = self._route(lease.context)
                except Exception:  # noqa: BLE001, S110 (the runner routes again and raises it)
                    pass
        return lease

    def dispatch(self, lease: Lease) -> None:
        """Start a lease that has a slot."""
        if needs_committed_start(lease) and not lease.context.must_stop:
            self._awaiting_start.add(lease)
            self._env.reporter.start(lease)
        else:
            self._launch(lease)

    def leave(self, lease: Lease, outcome: Outcome) -> None:
        """Report a lease whose slot has a successor, and so stays busy."""
        self.running.pop(lease, None)
        if self._slotless and lease in self._slotless:
            # It gave up the slot after its thread had taken the successor. So the slot was passed
            # on twice, and without this the worker would exceed its concurrency for good.
            self._slotless.remove(lease)
            self.busy += 1
        self.report(lease, outcome)
        self.on_capacity()

    def finish(self, lease: Lease, outcome: Outcome) -> None:
        """Report a lease, and free its slot."""
        self.report(lease, outcome)
        self._free(lease)

    def hand_over(self, ended: BatchCall, following: BatchCall) -> None:
        """Start the next call for the jobs of a batch in its slot."""
        del self.running[ended]
        self.report(ended, None)  # this only ends the call, which has no jobs left
        following.slot_taken_s = self._clock()
        self.running[following] = None
        self._launch(following)

    def _release(self, lease: Lease) -> None:
        for one in lease.leases():
            self._env.reporter.release(one)
        self.on_capacity()

    def _pop(self) -> Lease | None:
        """Take the oldest lease in one step: another thread could empty the buffer after a test."""
        try:
            return self.buffer.popleft()
        except IndexError:
            return None

    def _pop_fitting(self) -> Lease | None:
        lease = self._pop()
        if lease is None or self.weights is None:
            return lease
        if self.busy + self.weight(lease) > self.concurrency:
            self.buffer.appendleft(lease)
            return None
        return lease

    def _fill(self) -> None:
        while self.busy < self.concurrency and self.buffer:
            lease = self.take_successor(self._clock())
            if lease is None:
                return
            self.busy += self.weight(lease)
            self.dispatch(lease)

    def _free(self, lease: Lease) -> None:
        self.running.pop(lease, None)
        if self._slotless and lease in self._slotless:
            self._slotless.remove(lease)
            self.on_capacity()
        else:
            self._pass_slot_on(lease)

    def _pass_slot_on(self, lease: Lease) -> None:
        self.busy -= self.weight(lease)
        if self._regaining and lease in self._regaining:
            self._end_regaining(lease)  # it had no slot to pass on
        while self._regaining:
            if self.busy - self._regaining_weight + self.next_weight() > self.concurrency:
                break
            self._end_regaining(next(iter(self._regaining)))
        self._fill()
        self.on_capacity()

    def _end_regaining(self, lease: Lease) -> None:
        self._regaining_weight -= self.weight(lease)
        self._regaining.pop(lease).set_result(None)

    def report(self, lease: Lease, outcome: Outcome) -> None:
        """Report the outcome of a lease, or of each one that a call still stands for."""
        context = lease.context
        if context.must_stop or context.durable is not None or ERRORS_NOTE in context.notes:
            # An error's traceback keeps the job's values in a reference cycle. Its frames are
            # cleared later, when the runner's frame has ended too.
            self._loop.call_soon(self._env.reporter.notifier.free_frames, lease)
        if isinstance(lease, BatchCall):
            lease.finished = True
            lease.task = None
            for job in lease.leases():
                self.report(job, outcome)
            return
        # This comes first, because `_is_void` can turn a lapse into a void outcome.
        has_lapsed_unstarted = not lease.started and context.has_lapsed()
        env = self._env
        is_void = context.loss is not None and self._is_void(lease, outcome)
        if env.on_outcome is not None:
            env.on_outcome(lease, outcome)
        lease.finished = True
        lease.task = None
        lease.call = None
        self.finished += 1
        if has_lapsed_unstarted:
            # If this process was frozen, the cluster may have been too, and still has the lease.
            # A release then saves the attempt.
            env.reporter.release(lease)
        elif is_void:
            env.lost(lease)
        elif not isinstance(outcome, BaseException):
            env.reporter.complete(lease, outcome)
        elif context.suspending:
            env.reporter.suspend(lease)
        elif not is_interruption(outcome, context):
            env.reporter.fail(lease, outcome)
        elif not lease.may_be_released:
            env.reporter.fail(lease, _explained(outcome))
        elif has_called_failure_hooks(context):  # they must not announce a failure that is none
            env.reporter.fail(lease, outcome)
        else:
            env.reporter.release(lease)
            if env.needs_pool is not None and is_caused_by_closed_pool(outcome):
                env.needs_pool(lease)

    def _is_void(self, lease: Lease, outcome: Outcome) -> bool:
        """Decide whether a lease that is lost or has lapsed has nothing to report."""
        context = lease.context
        if isinstance(outcome, BaseException) and is_interruption(outcome, context):
            context.forfeit()  # the handler has only obeyed the interrupt
        if context.is_void():
            return True
        # Claims wait for this report: one could get the same job, and so make the report stale.
        self._env.reporter.on_lapsed_outcome()
        return False


def is_interruption(error: BaseException, context: ExecutionContext) -> bool:
    """Whether a handler that raised this was only interrupted, and has no fault of its own."""
    return is_caused_by_exit(error) or (context.must_stop and is_cancellation(error))


def _explained(interruption: BaseException) -> BaseException:
    """Return the error of a job that an interruption makes a dead letter."""
    if not is_cancellation(interruption):
        return interruption
    return ExecutionCancelled(ONLY_START).with_traceback(interruption.__traceback__)


def needs_committed_start(lease: Lease) -> bool:
    """Whether this is a reserved last attempt, which must wait for the commit of its start.

    The cluster does not count one that it never saw start, so that no job dies in a dead worker's
    buffer. Running it before that could therefore exceed `max_attempts`. Earlier attempts are
    counted at the claim, and need not wait.
    """
    return lease.reserved and lease.delivery.attempt >= lease.delivery.max_attempts
