"""The leader's timer loop for one term: moves due work from buckets to wheel to ready queues.

    time bucket ──_load──▶ timing wheel ──_fire──▶ ready queue ──source──▶ *bound* to a claim

The buckets are replicated, and have every scheduled execution that is not packed (see `windows`).
Only the next seconds are loaded into the wheel, so a new leader starts quickly however many jobs
wait. An execution that is due at once skips the wheel. A bound one waits for the log entry that
grants or refuses its lease.

The scheduler has three entry points: `applied` after each log entry, `source` when group commit
builds the next entry, and a *tick* of its timer. A tick does one *step* of each kind of work, which
is at most `settings.step` records, so that a burst cannot block requests and Raft's heartbeats.

Everything here is derived from the replicated state and discarded when the term ends. Due times use
the wall clock. Leases and claim deadlines use the monotonic clock, so that a step of the wall clock
ends none of them. One timer wakes the loop for the earliest of them. No execution has its own task
or await.
"""

# Compiled with mypyc.

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from math import ceil
from typing import Any, Final

from timeball.cluster.dispatch.claims.early_claims import EarlyClaims
from timeball.cluster.dispatch.claims.lease_ahead import SchedulerHooks
from timeball.cluster.dispatch.claims.matcher import ClaimMatcher, count_by_lag
from timeball.cluster.dispatch.claims.needs import needs_of
from timeball.cluster.dispatch.claims.queue_limits import QueueLimits
from timeball.cluster.dispatch.claims.ready import ReadyWork
from timeball.cluster.dispatch.deadlines import DeadlineTimer
from timeball.cluster.dispatch.declines import Declines
from timeball.cluster.dispatch.interfaces import Context
from timeball.cluster.dispatch.last_resort import LastResort
from timeball.cluster.dispatch.leases.tracker import HELD, LeaseTracker
from timeball.cluster.dispatch.overdue_backlogs import PASSED_PER_LOADED, OverdueBacklogs
from timeball.cluster.dispatch.packer import Packer
from timeball.cluster.dispatch.paused_tenants import PausedTenants
from timeball.cluster.dispatch.recurring.catchup import is_undecided
from timeball.cluster.dispatch.recurring.planner import Planner
from timeball.cluster.dispatch.rosters import Rosters
from timeball.cluster.dispatch.unclaimed_expiry import Expirer
from timeball.cluster.dispatch.windows import Windows
from timeball.cluster.dispatch.worker_registry import WorkerRegistry
from timeball.cluster.dispatch.workflows import RunStarter
from timeball.cluster.runtime.timers import Handle
from timeball.cluster.state.indexes.packed_jobs import is_copy
from timeball.cluster.state.model.records import Execution, ExecutionState, Job
from timeball.cluster.state.model.timetables import waits
from timeball.cluster.state.schema.bounds import MAX_LOOKAHEAD_MS
from timeball.cluster.state.schema.defaults import NO_OPTIONS
from timeball.wheel import Timer, TimingWheel

type Item = Execution | Job

_SCHEDULED: Final = ExecutionState.SCHEDULED
_LEASED: Final = ExecutionState.LEASED
_RUNNING: Final = ExecutionState.RUNNING
_FEW_RECORDS: Final = 4
"""An entry that touches more records shows that the node is busy; see `_next_due_ms`."""
_MIN_BACKLOG: Final = 32
"""With this many due executions, a claim is worth its cost without waiting for more."""
_PACKING_CHECK_MS: Final = 500


class Scheduler(SchedulerHooks):
    """The dispatch state of one leader term, from `start` to `close`.

    Once loading has caught up, a scheduled execution is in exactly one of these places:

        where                                   in `_places`
        only in its bucket                      no; it is due from `_loaded_to_ms` on
        in the wheel                            with its timer
        ready, or waiting for a limit or room   with None; `limits.discard` finds it
        bound to a claim, or kept by `withhold` with None; `limits.discard` does not find it
        due, but not allowed to run             no; see `_is_withheld` and `_is_held_back`

    The state *touches* an execution whenever its place may change, and `applied` then moves it.
    Only a bound one stays where it is, or two claims could get it.
    """

    def __init__(self, context: Context, wall_clock_ms: Callable[[], int]) -> None:
        self._state = context.state
        self._commit = context.commit
        self._wall_clock_ms = wall_clock_ms
        self._timers = context.timers
        self._settings = context.settings
        self._instruments = context.instruments
        self._failed = context.failed
        # A wheel accepts no negative start time.
        self._wheel: TimingWheel[Execution] = TimingWheel(max(self.now_ms(), 0))
        self._places: dict[Execution, Timer | None] = {}
        """The loaded executions, each with its timer while it is in the wheel."""
        self._loaded_to_ms = 0
        """Due times before this are in the wheel or queued for loading; later ones are not."""
        self._looked_ahead_to_ms = 0
        """Executions due up to this time have been considered for lease-ahead."""
        self._ended_at_ms = 0
        """When a small entry last ended an execution. 0 on a busy node, which needs its full
        lookahead.
        """
        self._firing_to_ms: int | None = None
        """Set while executions due by this time are made ready in several steps. Claims wait for
        the last step.
        """
        self._to_load: deque[Iterator[Item]] = deque()
        self._backlogs = OverdueBacklogs(context.settings.step)
        self._undecided: dict[Job, Execution] = {}
        """Due occurrences that wait for the catch-up decision."""
        self._wakeup: Handle | None = None
        self._wake_at_ms = 0
        self._closed = False
        self.workers = WorkerRegistry(context.timers.monotonic_ms)
        self.ready = ReadyWork(context.state)
        self.tenants = PausedTenants(context.state)
        self.last_resort = LastResort(context, self.ready.without_room)
        self.leases = LeaseTracker(context)
        self.limits = QueueLimits(
            context.state,
            self.ready,
            step=context.settings.step,
            now_ms=self.now_ms,
            on_work_ready=self._on_work_ready,
            has_claim=self._has_claim,
            has_unlike_workers=self._has_unlike_workers,
            earlier=self._wake_at,
            wake=self._wake_now,
        )
        self.limits.gates.max_batch_wait_ms = context.settings.max_batch_wait_ms
        self.claims = ClaimMatcher(
            self.ready, limits=self.limits, leases=self.leases, context=context, scheduler=self
        )
        self._to_refile: dict[str, Iterator[Execution]] = {}
        """By queue, the executions that `_refile` has yet to look at."""
        self.rosters = Rosters(
            context.state,
            workers=self.workers,
            ready=self.ready,
            refile=self._refile,
            renew=self.claims.renew,
        )
        self.declines = Declines(self.ready, self.rosters, max(self.now_ms(), 0), self.reschedule)
        self.early = EarlyClaims(context.state, self.claims, self.ready, self.limits)
        self.expirer = Expirer(
            context,
            now_ms=max(self.now_ms(), 0),
            remove=self._remove_expired,
            reschedule=self.reschedule,
        )
        self._deadlines = DeadlineTimer(context, self._wake_now)
        self.planner = Planner(context, reschedule=self._schedule_timetable, wake=self._wake_now)
        self._runs = RunStarter(context, reschedule=self.reschedule)
        self.windows = Windows(context, context.settings.packing, self.now_ms)
        self._packer = Packer(context, context.settings.packing, self.now_ms)
        self._packing_check_ms = 0
        self.is_packing = False
        self._withheld: set[int] = set()
        """The ids of the jobs that `withhold` keeps. One may be unpacked meanwhile."""

    def now_ms(self) -> int:
        """Return the time for due checks: the wall clock, but never earlier than log time.

        A job that is due at once has log time as its due time. It must not wait for a slow clock.
        """
        return max(self._state.log_time_ms, self._wall_clock_ms())

    @property
    def is_loading(self) -> bool:
        """Whether due executions may still be missing from the ready queues."""
        # The API delays its count of a queue's work meanwhile: one that is too low would stop
        # workers.
        return self._has_steps_left() or self._firing_to_ms is not None

    def _has_steps_left(self) -> bool:
        is_loading = self._to_load or self._backlogs.set_aside
        return bool(is_loading or self._to_refile or self.tenants.swept)

    def count_items(self) -> int:
        """Count container items, by which the node paces its garbage collection.

        An execution that has left the wheel counts twice, because it is in a ready queue too.
        """
        return 2 * len(self._places) - len(self._wheel)

    def start(self) -> None:
        """Rebuild from the state in bounded steps: leases first, then work that is due soon."""
        # The rosters come first, because they decide under what a loaded execution is filed.
        self.rosters.reload()
        # A copy, because entries are applied between the steps.
        self._to_load.append(iter(list(self._state.leased.values())))
        self.windows.start()
        self._tick()

    def close(self) -> None:
        """End the term and discard all derived state."""
        self._closed = True
        if self._wakeup is not None:
            self._wakeup.cancel()
            self._wakeup = None
        self.claims.close()
        self.limits.close()
        self.planner.close()
        self._runs.close()
        self.windows.close()
        self._packer.close()
        self.expirer.close()
        self._deadlines.close()
        self.last_resort.close()
        self.leases.close()  # a former leader expires no lease: the next one times them again
        self._to_load.clear()
        self._backlogs.set_aside.clear()
        self._to_refile.clear()
        self._places.clear()
        self.ready.clear()
        self._undecided.clear()

    def applied(self, touched: Sequence[Item], queues: Iterable[str] = ()) -> None:
        """Update timers and ready queues for the records and queue settings an entry changed."""
        now_ms = self.now_ms()
        monotonic_ms = self._timers.monotonic_ms()
        log_time_ms = self._state.log_time_ms
        leases = self.leases
        places = self._places
        scheduled: dict[Execution, None] = {}  # an entry may touch one more than once
        expirer = self.expirer if self.expirer else None  # few jobs expire, so check once
        for record in touched:
            if type(record) is not Execution:
                assert isinstance(record, Job)
                self.planner.moved(record)
                self._schedule_timetable(record, now_ms)
                # The timetable has moved, so the catch-up rule may have decided by now.
                undecided = self._undecided.pop(record, None) if self._undecided else None
                if undecided is not None and undecided.state is _SCHEDULED:
                    scheduled[undecided] = None
                continue
            state = record.state
            if expirer is not None:
                expirer.forget(record)
            if state is _SCHEDULED:
                if record.token:  # else it was never leased
                    leases.drop(record)
                scheduled[record] = None
            elif state is _LEASED or state is _RUNNING:
                if record in places:
                    self._remove(record)
                leases.track(record, monotonic_ms, log_time_ms)
            elif leases.drop(record):  # it has ended under a lease
                self._ended_at_ms = now_ms if len(touched) <= _FEW_RECORDS else 0
            else:  # it has ended while it waited
                self._withdraw(record)
        if self.declines.waits:
            self.declines.applied(touched)
        if self.limits.order.places:
            self.limits.order.discard(touched)
        if self.tenants.held:
            self.tenants.forget(touched)
        if self.tenants.known is not self._state.paused_tenants:
            self.tenants.follow_state(now_ms)
        self._place(scheduled, now_ms)
        self.limits.applied(touched, queues)
        if self.last_resort.queues or self._state.durable.shortages:  # some queue is short of room
            self.last_resort.applied(touched)
            self.ready.without_room.applied(touched, leases.release)
            self._unblock(monotonic_ms)
        self.claims.deliver_due(now_ms)
        self._arm(now_ms, monotonic_ms)

    def follow_packing(self, touched: Sequence[Item]) -> None:
        """Call this for an entry, before `applied`."""
        self.windows.applied(touched)
        if self.is_packing:
            self._packer.wake()

    def cluster_resumed(self) -> None:
        """Serve the claims that have waited during the cluster's pause."""
        self.limits.cluster_resumed()
        self._commit.wake()

    def _unblock(self, monotonic_ms: int) -> None:
        """Make the executions ready that have waited for room, and have it now."""
        self.limits.push(self.ready.without_room.take_unblocked(monotonic_ms))
        self.last_resort.advance(monotonic_ms)

    def source(self, log_time_ms: int, room: int) -> Iterator[tuple[Any, int, Any]]:
        """Yield claim operations for the entry being built, with at most `room` executions.

        Each comes with its number of executions, and the receiver of its result. Due work gets
        the room first, then the job that this entry creates, then the work that is due soon.

        Example: the entry has the log time 1000, and the lookahead is 20 ms. The claims A, B and C
        wait on one queue, and the wheel has three of its executions.

            due at   what happens
            998      It fires here, without waiting for a tick, and is bound to A.
            1015     It is leased ahead to B, whose response is held until 1015.
            1030     It stays in the wheel. C remains for a job that may be due at once.
        """
        if self._closed:
            return
        wall_ms = self._wall_clock_ms()
        expected = self.early.take()  # before any return, because a guess is for this entry only
        # The clock may have moved on since the entry was stamped. The state judges by the stamp.
        now_ms = min(max(self._state.log_time_ms, wall_ms), log_time_ms)
        self.claims.deliver_due(now_ms)
        if self._firing_to_ms is None:  # or else the ticks are firing a burst, step by step
            self._fire(now_ms)
        if not self._all_due_are_ready(now_ms):
            # The wheel knows no priorities. A claim that was bound now could get a low priority,
            # while a higher one with the same due time has yet to fire.
            self._wake_now()
            return
        self._firing_to_ms = None
        if self.expirer:  # the state would refuse what has expired by this entry's time
            self.expirer.advance(log_time_ms, self._settings.step)
        if self._state.cluster_paused_ms:
            return  # the state would refuse every claim; see `cluster_resumed`
        room = min(room, self._settings.executions_per_entry)

        for bound in self.claims.bind(now_ms, room):
            room -= bound[1]  # its number of executions
            yield bound

        # While buckets are loading, an early claim could overtake due jobs that are not ready yet.
        if expected is not None and room > 0 and not self._to_load:
            yield from self.early.bind(expected, now_ms)
            room -= 1

        # While log time is ahead of the clock, real due times are unknown.
        if wall_ms >= log_time_ms and self.claims.waiters.count:
            ahead = self.claims.ahead
            until_ms = now_ms + ahead.lookahead_ms()
            span_ms = ahead.span_ms()
            # A span that reaches beyond `until_ms` is left for a later entry, which looks again.
            self._looked_ahead_to_ms = until_ms - span_ms
            # A worker that accepts executions ahead takes a batch, which may begin a batch later.
            upcoming = self._upcoming(now_ms, until_ms + 2 * ahead.batch_ms())
            yield from self.claims.bind_ahead(
                upcoming, now_ms=now_ms, until_ms=until_ms, span_ms=span_ms, room=room
            )

    def _upcoming(self, now_ms: int, until_ms: int) -> Iterator[list[Execution]]:
        """Yield the executions that may be leased ahead and are due by `until_ms`, per due time."""
        first_ms = self._wheel.next_expiry()
        if first_ms is None or first_ms <= now_ms:
            return  # upcoming work must not take the claims from overdue work
        level = self._state.level
        for due_ms in range(first_ms, until_ms + 1):
            instant = [item for item in self._wheel.at(due_ms) if _may_lease_ahead(item, level)]
            # Only the way through the ready queue asks whether there is room for an execution,
            # and whether a decline or the queue's other workers restrict who may take it.
            short_queues = self.ready.without_room.short_queues
            if short_queues:
                instant = [one for one in instant if one.job.queue not in short_queues]
            if self._state.paused_tenants:
                instant = [one for one in instant if not self._state.is_held_by_tenant(one)]
            if self.ready.rosters or self.ready.unlike:
                instant = [x for x in instant if self.ready.needs(x) == needs_of(x, x.version)]
            elif self.ready.owners:
                instant = [x for x in instant if not self._needs_app_tag(x.job)]
            if instant:
                yield instant

    def _needs_app_tag(self, job: Job) -> bool:
        return self.ready.needs_app_tag(job.queue, job.options.task, job.options.app)

    def allows_gathering(self, queue: str) -> bool:
        """Whether a worker that delays its next claim delays only jobs that were just enqueued.

        A busy worker does that to *gather* more jobs in one claim. But a scheduled job needs a
        waiting claim before it is due, to be leased ahead. And under a limit, each completion may
        admit a job that has waited already.
        """
        if self.limits.limiter(queue) is not None or self.ready.depth(queue) >= _MIN_BACKLOG:
            return False
        first_ms = self._wheel.next_expiry()
        if first_ms is None:
            return True
        until_ms = self.now_ms() + MAX_LOOKAHEAD_MS
        # Each millisecond and each execution counts toward one step. A search that would take more
        # ends with the cautious result.
        left = self._settings.step - max(until_ms - first_ms, 0)
        if left <= 0:
            return False
        for due_ms in range(first_ms, until_ms + 1):
            for execution in self._wheel.at(due_ms):
                left -= 1
                if execution.job.queue == queue or not left:
                    return False
        return True

    def reserve(self, executions: Sequence[Execution]) -> None:
        """Take executions out of the wheel: a claim in flight has them before they are due."""
        for execution in executions:
            timer = self._places[execution]
            assert timer is not None
            self._wheel.cancel(timer)
            self._places[execution] = None

    def _place(self, executions: Iterable[Execution], now_ms: int) -> None:
        """Put each scheduled execution in the ready queue or the wheel, if it is due soon."""
        places = self._places
        wheel = self._wheel
        loaded_to_ms = self._loaded_to_ms
        due: list[Execution] = []
        if self._state.packed.was_used:
            executions = self._without_copies(executions)
        for execution in executions:
            if execution in places and not self._remove(execution):
                continue  # a claim has it, and reschedules it if the lease is refused
            due_ms = execution.due_ms
            if due_ms <= now_ms:
                if self._is_withheld(execution, now_ms):
                    continue
                if execution.job.recurrence is None or not self._is_held_back(execution, now_ms):
                    due.append(execution)
            elif due_ms < loaded_to_ms:  # a later one is found when its bucket is loaded
                places[execution] = wheel.insert(due_ms, execution)
        if due:
            self._make_ready(due)

    def _without_copies(self, executions: Iterable[Execution]) -> list[Execution]:
        """An object that was packed still looks scheduled, and so does a copy of a packed job."""
        found: list[Execution] = []
        for execution in executions:
            if is_copy(execution) or execution.job.id in self._withheld:
                self._withdraw(execution)
            else:
                found.append(execution)
        return found

    def _is_withheld(self, execution: Execution, now_ms: int) -> bool:
        """Whether a due execution has expired, is paused, or waits for its debounce key.

        The state would refuse its lease, and the leader would bind it again and again. The state
        touches it when it may run. If it expires later, a timer is set for that.
        """
        is_plain = execution.job.options is NO_OPTIONS and execution.table is None
        if is_plain:
            # An expiry and a debounce are options, and its own pause is in the table.
            return bool(self.tenants.known) and self.tenants.hold(execution)
        if self._state.holds_cleanup(execution):
            return True  # the cluster is paused, and a clean-up must not expire meanwhile
        blocker = self._state.debounce_blocker(execution)
        if blocker is not None or self.expirer.watch(execution, now_ms):
            return True
        is_paused = execution.is_paused or self.tenants.hold(execution)
        if is_paused and execution.job.options.hold_key and not waits(execution, self._state.level):
            # The jobs of such a key run in order, so the later ones must wait for the paused one.
            self.limits.order.add(execution)
        return is_paused

    def _is_held_back(self, execution: Execution, now_ms: int) -> bool:
        """Whether a due occurrence must wait for the overlap rule or the catch-up rule.

        It is reconsidered later: the state touches the execution when the overlap rule releases it,
        and touches the job whenever its timetable advances or stops. An occurrence that passes both
        rules and starts a workflow is proposed here, and never becomes ready.
        """
        if waits(execution, self._state.level):
            return True
        if is_undecided(execution, now_ms, self._settings.catch_up_grace_ms):
            self._undecided[execution.job] = execution
            return True
        if execution.job.options.workflow is not None:
            self._runs.due(execution)
            return True
        return False

    def _make_ready(self, executions: Sequence[Execution]) -> None:
        self._places.update(dict.fromkeys(executions))
        self.limits.push(executions)

    def _withdraw(self, item: Execution) -> None:
        """Remove an item from the wheel or the ready queue, if it is there."""
        if item in self._places:
            self._remove(item)

    def _remove(self, item: Execution) -> bool:
        """Remove a loaded item. Return False if a claim has it; the claim's result then decides."""
        timer = self._places[item]
        if timer is not None:
            self._wheel.cancel(timer)
        elif not self.limits.discard(item):
            return False
        del self._places[item]
        return True

    def _remove_expired(self, execution: Execution) -> bool:
        """Remove an expired execution from the ready queue. Return False if a claim has it."""
        return execution not in self._places or self._remove(execution)

    def withhold(self, executions: Sequence[Execution]) -> list[Execution]:
        """Keep scheduled executions from claims until `restore`. Returns those that none has."""
        executions = [self._current(one) for one in executions]
        # Callers are about to move these, and a worker of the old queue must not get one
        # afterwards.
        free = [one for one in executions if one not in self._places or self._remove(one)]
        for execution in free:
            self._places[execution] = None
            if execution.job.recurrence is None:
                self._withheld.add(execution.job.id)
        return free

    def restore(self, executions: Sequence[Execution]) -> None:
        """Undo `withhold`."""
        self.unbind(executions)
        self._withheld.difference_update([one.job.id for one in executions])
        self.reschedule([self._current(one) for one in executions])

    def _current(self, execution: Execution) -> Execution:
        """Return the object of a copy's job, if that has been unpacked since."""
        job = self._state.job_object(execution.job.id) if is_copy(execution) else None
        return execution if job is None else self._state.executions_of(job)[0]

    def unbind(self, executions: Sequence[Execution]) -> None:
        """Forget executions whose claim now has its result."""
        if not self._closed:
            for execution in executions:
                del self._places[execution]

    def reschedule(self, executions: Sequence[Execution]) -> None:
        """Schedule executions again according to their current state."""
        self.applied(executions)

    def move_up(self, execution: Execution, in_line_ms: int) -> None:
        """Let a due execution stand in line as if it had come due earlier, until it is refiled."""
        entry = self.limits.gates.entries.get(execution)
        filed_ms = execution.due_ms if entry is None else entry.order[1]
        if in_line_ms < filed_ms and execution in self._places:
            self.ready.moved_up[execution] = in_line_ms
            self.reschedule([execution])
            self.ready.moved_up.clear()

    def _refile(self, queue: str) -> bool:
        """Begin to make a queue's due executions ready again. Return False if it has none.

        A ready queue files each execution under what a claim must offer for it. That can depend on
        the queue's workers, its *roster*, which has just changed.
        """
        if not self.ready.depth(queue):
            return False
        self._to_refile[queue] = iter(list(self._places))
        self._wake_now()
        return True

    def _refile_step(self) -> None:
        queue = next(iter(self._to_refile))
        places = self._places
        items = list(islice(self._to_refile[queue], self._settings.step))
        own = [one for one in items if one.job.queue == queue]
        self.reschedule([one for one in own if one in places and one.state is _SCHEDULED])
        if not items:
            del self._to_refile[queue]
            self.rosters.refiled(queue)

    def _schedule_timetable(self, job: Job, now_ms: int) -> None:
        """Give a recurring job to the planner, unless a bucket that is yet to be loaded has it."""
        if job.timetable_advances and job.next_advance_ms < max(self._loaded_to_ms, now_ms + 1):
            self.planner.watch(job, now_ms)

    def _fire(self, now_ms: int) -> bool:
        """Move due items out of the wheel. Return True if more are due.

        Everything due at the first of several steps becomes ready before claims get any of it, so
        that priorities hold. Items that come due in the meantime do not extend that wait, or a
        steady stream of them would starve the claims.
        """
        fired = self._wheel.advance(now_ms, self._settings.step)
        due: list[Execution] = []
        for item in fired:
            assert item.state is _SCHEDULED, "a timer fired for an unscheduled execution"
            assert item.due_ms <= now_ms, "never early"
            if self._is_withheld(item, now_ms) or (
                item.job.recurrence is not None and self._is_held_back(item, now_ms)
            ):
                del self._places[item]
            else:
                due.append(item)
        if due:
            self._make_ready(due)
            for lag_ms, count in count_by_lag([now_ms - execution.due_ms for execution in due]):
                self._instruments.observe_wheel(lag_ms, count)
        more = len(fired) >= self._settings.step
        if self._firing_to_ms is None:
            self._firing_to_ms = now_ms if more else None
        elif self._all_due_are_ready(now_ms):
            self._commit.wake()  # `source` has let the claims wait for this step
        return more

    def _all_due_are_ready(self, now_ms: int) -> bool:
        """Whether all executions that compete for the next claims are in the ready queues."""
        if self._firing_to_ms is None:
            return True
        first_ms = self._wheel.next_expiry()
        # After a clock step back, do not wait for items that are no longer due.
        return first_ms is None or first_ms > min(self._firing_to_ms, now_ms)

    def _tick(self) -> None:
        self._wakeup = None
        if self._closed:
            return
        try:
            self._advance()
        except Exception as error:  # noqa: BLE001
            # Executions may have been lost on their way, so the scheduler is built again.
            self._failed(error)

    def _advance(self) -> None:
        """Do one bounded round of work and set the timer for the next."""
        now_ms = self.now_ms()
        monotonic_ms = self._timers.monotonic_ms()
        step = self._settings.step
        self._enqueue_near_buckets(now_ms)
        self._load(now_ms, monotonic_ms)
        # Before all near buckets are loaded, the first job of a concurrency key may be missing.
        if not (self.limits.order.is_loaded or self._to_load):
            self.limits.order.finish_loading()
        if self.ready.rosters:
            self.rosters.advance(monotonic_ms)
        if self._to_refile:
            self._refile_step()
        if self.tenants.swept:
            self.reschedule(self.tenants.sweep(now_ms, step))
        # This precedes `claims.expire`, which would release a late response instead of sending it.
        self.claims.deliver_due(now_ms)
        more = self._fire(now_ms)
        more |= self.limits.advance(now_ms)
        if self.last_resort.queues:
            self._unblock(monotonic_ms)
        self.planner.step(now_ms)
        self._deadlines.advance(now_ms)
        unpack_ms = self.windows.next_ms
        if unpack_ms is not None and unpack_ms <= now_ms:
            self.windows.advance(now_ms)
        if monotonic_ms >= self._packing_check_ms and self._settings.packs:
            self._packing_check_ms = monotonic_ms + _PACKING_CHECK_MS
            self.is_packing = self._packer.check()
        more |= self.expirer.advance(now_ms, step)
        more |= self.declines.advance(now_ms, step)
        more |= self.leases.advance(monotonic_ms, step)
        more |= self.claims.expire(monotonic_ms, step)
        self._arm(now_ms, monotonic_ms, soon=more)

    def _enqueue_near_buckets(self, now_ms: int) -> None:
        """Queue the buckets within the horizon for loading."""
        if now_ms + self._settings.horizon_ms < self._loaded_to_ms:
            return
        pending = self._state.pending
        timetables = self._state.timetables
        width_ms = pending.width_ms
        assert timetables.width_ms == width_ms, "both indexes must have the same bucket width"
        last_ms = pending.start_of(now_ms + self._settings.horizon_ms)
        from_ms = self._loaded_to_ms or None  # a new leader also loads all that is overdue
        self._to_load.append(_items(pending.upto(last_ms, from_ms=from_ms)))
        self._to_load.append(_items(timetables.upto(last_ms, from_ms=from_ms)))
        self._loaded_to_ms = last_ms + width_ms

    def _load(self, now_ms: int, monotonic_ms: int) -> None:
        """Load up to one step of the queued records."""
        if not self._has_steps_left():
            return
        room = self._settings.step
        backlogs = self._backlogs
        while self._to_load and room > 0:
            records = list(islice(self._to_load[0], room))
            if not records:
                self._to_load.popleft()
            kept = [one for one in records if not backlogs.sets_aside(one, now_ms)]
            room -= len(kept) + ceil((len(records) - len(kept)) / PASSED_PER_LOADED)
            self._adopt(kept, now_ms, monotonic_ms)
        if not self._to_load:
            self._adopt(backlogs.take(room), now_ms, monotonic_ms)
        self.limits.order.set_incomplete(backlogs.ordered_queues())

    def _adopt(self, records: Iterable[Item], now_ms: int, monotonic_ms: int) -> None:
        """Start tracking records from an earlier leader or from a newly loaded bucket.

        A record may have changed since it was queued for loading, so its present state decides.
        """
        scheduled: list[Execution] = []
        log_time_ms = self._state.log_time_ms
        taken_over = 0
        for record in records:
            if type(record) is not Execution:
                assert isinstance(record, Job)
                self._schedule_timetable(record, now_ms)
            elif record.state in HELD:
                self.leases.track(record, monotonic_ms, log_time_ms, now_ms=now_ms)
                taken_over += 1
            elif record.state is _SCHEDULED:
                scheduled.append(record)
        if taken_over:
            self._instruments.count_leases("taken_over", taken_over)
        self._place(scheduled, now_ms)

    def _arm(self, now_ms: int, monotonic_ms: int, *, soon: bool = False) -> None:
        """Set the timer for the next tick."""
        if soon or self._has_steps_left() or self.planner.has_due:
            self.wake_by(monotonic_ms)
            return
        if self._wakeup is not None and self._wake_at_ms <= monotonic_ms + 1:
            return  # no future work can be due sooner, so a busy node skips the search below
        # The timer runs on the monotonic clock, and would sleep through a step of the wall clock.
        at_ms = monotonic_ms + self._settings.max_sleep_ms
        for due_ms in (
            self._next_due_ms(now_ms),
            self.claims.ahead.held.next_due_ms(),
            self.limits.next_due_ms(),
            self.planner.next_ms(),
            self.expirer.next_ms(),
            self._deadlines.next_ms(),
            self.windows.next_ms,
        ):
            if due_ms is not None:
                at_ms = min(at_ms, monotonic_ms + due_ms - now_ms)
        for expiry_ms in (self.leases.next_expiry_ms(), self.claims.waiters.next_deadline_ms()):
            if expiry_ms is not None:
                at_ms = min(at_ms, expiry_ms)
        self.wake_by(at_ms)

    def _next_due_ms(self, now_ms: int) -> int | None:
        """Return when the wheel next needs attention. Wakes group commit if it can lease ahead.

        An execution needs attention twice: a lookahead before its due time, to be leased ahead,
        and at its due time, to fire if no claim has taken it.

        Example: one is due at 1000. The lookahead is 20 ms and the span 1 ms, which leaves 19 ms.

            now   situation                           result
            900   -                                   981
            975   a small entry ended a job at 970    990, to share the entry of the next report
            981   a claim waits                       1000, and group commit calls `source`
            985   `source` has passed it over         1000, without waking group commit again
        """
        due_ms = self._wheel.next_expiry()
        if due_ms is None or due_ms <= self._looked_ahead_to_ms:
            return due_ms
        # Wait one span, so that nearby due times are leased together.
        lookahead_ms = max(self.claims.ahead.lookahead_ms() - self.claims.ahead.span_ms(), 0)
        look_ms = due_ms - lookahead_ms
        if look_ms < self._ended_at_ms + lookahead_ms:
            # At a low rate, entries are most of a node's CPU time. The next report probably comes
            # within half the lookahead, and the lease can share its entry. A busy node does not
            # wait: its commits need the whole lookahead, or jobs would be late.
            look_ms += lookahead_ms // 2
        if look_ms > now_ms:
            return look_ms
        if self.claims.waiters.count:
            self._commit.wake()
        return due_ms

    def retry_lease_ahead(self) -> None:
        """Reconsider upcoming executions that were passed over because no claim was waiting."""
        self._looked_ahead_to_ms = 0
        due_ms = self._next_due_ms(self.now_ms())
        if due_ms is not None:
            self._wake_at(due_ms)

    def _on_work_ready(self, queue: str) -> None:
        self.claims.on_work_ready(queue)

    def _has_claim(self, execution: Execution) -> bool:
        requires, task = self.ready.needs(execution)
        return self.claims.waiters.wants(execution.job.queue, requires, "", task)

    def _has_unlike_workers(self, queue: str) -> bool:
        return self.workers.count_profiles(queue) > 1

    def _wake_at(self, due_ms: int) -> None:
        """Run a tick no later than `due_ms` on the due-time clock."""
        self.wake_by(self._timers.monotonic_ms() + due_ms - self.now_ms())

    def _wake_now(self) -> None:
        self.wake_by(self._timers.monotonic_ms())

    def wake_by(self, at_ms: int) -> None:
        """Run a tick no later than `at_ms` on the monotonic clock."""
        if self._closed:
            return
        if self._wakeup is not None:
            if self._wake_at_ms <= at_ms:
                return
            self._wakeup.cancel()
        delay_ms = at_ms - self._timers.monotonic_ms()
        self._wake_at_ms = at_ms
        if delay_ms <= 0:
            self._wakeup = self._timers.call_soon(self._tick)
        else:
            self._wakeup = self._timers.call_later(delay_ms, self._tick)


def _may_lease_ahead(execution: Execution, level: int) -> bool:
    """Whether a worker may have an execution once it is due, whatever is submitted until then."""
    job = execution.job
    # Only an execution with a table can be either, and that test saves the others two calls.
    if execution.table is not None and (execution.suspended or execution.is_paused):
        return False  # a lease would end a suspension while a message can still come in time
    options = job.options
    if options is not NO_OPTIONS and options.batch is not None:
        return False  # a batch is collected from due jobs
    if job.recurrence is None:
        return options is NO_OPTIONS or options.debounce is None  # a submit may still postpone it
    # No worker gets an occurrence that starts a workflow, or one that its overlap rule blocks.
    return options.workflow is None and not waits(execution, level)


def _items(buckets: Iterable[tuple[int, Sequence[Item]]]) -> Iterator[Item]:
    for _, items in buckets:
        yield from items
