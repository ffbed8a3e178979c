"""Finds which of the `wait_causes` keep the jobs of a queue, or one job, from running.

Only the leader can, because it knows the workers. Jobs are judged in groups that need the same of a
worker or wait in one lane, so the work does not grow with a backlog. Only the first entries of a
long list are examined, and the result then says so.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import cached_property
from itertools import islice
from operator import itemgetter
from typing import NamedTuple

from timeball.client.messages import Severity, clip, outage_warning
from timeball.cluster.dispatch.claims.lanes import Lane, Needs
from timeball.cluster.dispatch.claims.roster import Mismatch, Profile
from timeball.cluster.dispatch.dispatcher import Dispatcher
from timeball.cluster.dispatch.recurring.catchup import undecided_occurrence
from timeball.cluster.dispatch.windows import PackedBacklog
from timeball.cluster.health.wait_causes import NOTICEABLE_MS, Cause
from timeball.cluster.state.indexes import named_limits
from timeball.cluster.state.indexes.key_holders import KeyRight, key_right
from timeball.cluster.state.indexes.named_limits import Obstacle
from timeball.cluster.state.indexes.packed_jobs import is_copy, line_name
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.records import Execution, ExecutionState, Job
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.schema.named_limits import Uses, for_tenant
from timeball.cluster.state.schema.operations import QUIET
from timeball.cluster.state.schema.settings import DEFAULT_QUEUE_SETTINGS, PAUSED, QueueSettings

STALLED_MS = 60_000
"""Workers that have started a job within this time are only busy."""
MAX_EXAMINED = 1_000
"""Of each list of a queue: its groups with equal needs, its lanes, its keys and its paused jobs."""
_MAX_FOLLOWED = 200
"""The executions that are examined to explain the wait of one."""
_LONG_TRY_MS = 70_000
"""A parked run's try that lasts this long has got past its difference, and is in a slow step."""
_MAX_HOLDERS = 10
_SUBJECTS_SHOWN = 3
_MAX_SUBJECT = 400
_RANKS = {cause: place for place, cause in enumerate(Cause)}
_MISMATCHES = {
    "no_worker": (Cause.UNKNOWN_TASK, "{task}"),
    "task": (Cause.UNKNOWN_TASK, "{task}"),
    "version": (Cause.MISSING_VERSION, "{task} ({detail})"),
    "app": (Cause.MISSING_APP, "{task} of app {detail}"),
    "tags": (Cause.MISSING_TAGS, "{detail}"),
    "arguments": (Cause.UNKNOWN_ARGUMENTS, "{detail}"),
    "draining": (Cause.WORKERS_DRAINING, "{task} (those of {detail} are draining)"),
}
"""The cause and the subject for each `Mismatch.reason`."""
ABSENT_WORKER_CAUSES = {
    Cause.NO_WORKER,
    Cause.WORKERS_QUIET,
    *(cause for cause, _ in _MISMATCHES.values()),
}
"""A new leader finds these wrongly until it has heard from every worker."""
# A scaler starts no workers for jobs that wait at a key. With these causes, the key is examined
# first, so that its wait raises no false alarm.
_SCALED_TO_ZERO = (Cause.NO_WORKER, Cause.UNKNOWN_TASK, Cause.MISSING_VERSION, Cause.WORKERS_QUIET)
_LIMIT_CAUSES = {
    named_limits.UNDECLARED: Cause.LIMIT_UNDECLARED,
    named_limits.COST_TOO_HIGH: Cause.LIMIT_TOO_LOW,
    named_limits.TOO_MANY_KEYS: Cause.LIMIT_FULL,
    named_limits.PAUSED: Cause.LIMIT_PAUSED,
    named_limits.HELD: Cause.LIMIT_HELD,
}

_Takes = Callable[[Profile], bool]


class Delay(NamedTuple):
    """Executions that wait for one cause. `jobs` is 0 if their number is unknown."""

    cause: Cause
    waited_ms: int
    """For a pause, the time since that began."""
    subject: str = ""
    jobs: int = 1
    limit: str = ""
    """The named limit that stops them. `subject` is then one of its keys, or empty."""
    is_partial: bool = False
    """Whether its queue has jobs that were not examined."""
    is_at_rate: bool = False
    """Whether a rate limit stops any of them, so that time alone lets them go on."""

    @property
    def is_stuck(self) -> bool:
        """Whether an operator has to act."""
        return self.cause.severity is not None and self.waited_ms >= self.cause.stuck_after_ms

    @property
    def is_backlog(self) -> bool:
        """Whether the jobs are merely behind."""
        return not (self.is_stuck or self.cause.is_intended)

    @property
    def severity(self) -> Severity:
        """How much attention it needs."""
        if self.is_stuck and self.cause.severity is not None:
            return self.cause.severity
        return "warning" if self.is_backlog else "info"

    @property
    def rank(self) -> tuple[bool, bool, int]:
        """Lower is more serious."""
        return not self.is_stuck, not self.is_backlog, _RANKS[self.cause]

    def describe(self, may_name: Callable[[str], bool] = lambda _: False) -> str:
        """Return a sentence without its full stop. `may_name` says which limits the reader has."""
        subject = clip(self.subject, _MAX_SUBJECT)
        # An API key may see a job without having its limits, and a limit's key may name a customer.
        if self.limit and not may_name(self.limit):
            subject = "A named limit"
        elif self.limit:
            subject = (f"Key {subject!r} of limit " if subject else "Limit ") + repr(self.limit)
        jobs = "1 job" if self.jobs == 1 else f"{self.jobs:,} jobs"
        text = self.cause.text.format(subject=subject, count=f"{self.jobs:,}", jobs=jobs)
        return f"{text}; not all waiting jobs were checked" if self.is_partial else text


class Diagnosis:
    """Judges as of `now_ms`. Use one for many queues, because it reads some lists only once."""

    def __init__(
        self, state: StateMachine, dispatcher: Dispatcher, now_ms: int, *, finds_stalls: bool = True
    ) -> None:
        """To tell stalled workers from busy ones, it may have to read all leases."""
        self._state = state
        assert dispatcher.scheduler is not None, "only a leader diagnoses"
        self._dispatcher = dispatcher
        self._scheduler = dispatcher.scheduler
        self._now_ms = now_ms
        self._finds_stalls = finds_stalls
        self._workers: dict[str, dict[Profile, int | None]] = {}
        self._quiet: dict[str, set[Profile]] = {}
        self.examined = 0
        """The groups so far, for callers that work in slices."""
        self.partial_queues: set[str] = set()
        """The queues so far that have jobs that were not examined."""

    def queues_without_jobs(self) -> list[str]:
        """Return the queues that have a fault although they are empty."""
        return [queue for queue in self._failing_stores if queue not in self._state.queues]

    def of_queue(self, queue: str, ignored: Mapping[str, int] | None = None) -> list[Delay]:
        """Return a queue's delays, the most serious first. `ignored` counts due jobs by task."""
        if self._dispatcher.scheduler is not self._scheduler:  # the term ended between two slices
            return []
        found = [*self._of_not_due(queue), *self._of_due(queue, Counter(ignored))]
        found += self._of_packed(queue, {one.cause for one in found})
        found += self._of_full(queue)
        found += self._of_parked_runs(queue)
        if waiting := self._scheduler.planner.waiting.by_queue.get(queue):
            # Runs that the limit has just let through are overdue even with idle workers.
            if self._scheduler.ready.depth(queue) <= self._state.settings.catch_up_per_s:
                found = [one for one in found if one.cause is not Cause.WORKERS_BUSY]
            found.append(self._at_catch_up_limit(next(iter(waiting)))._replace(jobs=len(waiting)))
        # The list has an item for each worker, the longest failure first.
        for store, error, failed_ms in self._failing_stores.get(queue, ())[:1]:
            found.append(Delay(Cause.STORE_FAILING, failed_ms, f"{store} ({error})", 0))
        self.examined += len(found)
        return [one._replace(is_partial=queue in self.partial_queues) for one in _merge(found)]

    def of_execution(self, execution: Execution) -> Delay | None:
        """Return None if it runs, has ended, or waits for a time, a message or another job."""
        if execution.state in TERMINAL:
            return None
        # Its next try may lack a worker too, but would only park it again.
        if parked := next(of_parked(execution, self._now_ms), None):
            return parked
        table = execution.table
        found = list(self._of_pause_or_tickets(execution))
        if table is not None and table.warnings:
            for store, _, failed_ms in self._failing_stores.get(execution.job.queue, ()):
                if outage_warning(store) in table.warnings:
                    found.append(Delay(Cause.STORE_FAILING, failed_ms, store))
        full = self._scheduler.ready.without_room.short_queues.get(execution.job.queue)
        if full is not None and (execution in full.blocked or execution in full.needs):
            found += self._of_full(execution.job.queue)
        is_due = execution.state is ExecutionState.SCHEDULED and execution.due_ms <= self._now_ms
        if is_due and not found and (delay := self._of_due_execution(execution)):
            found.append(delay)
        return min(found, key=lambda one: one.rank, default=None)

    def trace(
        self, execution: Execution, may_see: Callable[[Job], bool] = lambda _: True
    ) -> tuple[Execution, Delay] | None:
        """Return the most serious delay among an execution and those that it waits for."""
        reached = [execution]
        delays = dict[Execution, Delay]()
        for one in reached:  # which grows
            others = []
            if (delay := self.of_execution(one)) is None:
                others = self._state.awaited_by(one)
            else:
                delays[one] = delay
                if delay.cause is Cause.QUEUE_LIMIT:
                    others = self._ahead(*_key_of(one))
            others = others[: _MAX_FOLLOWED - len(reached)]
            reached += [x for x in others if x not in reached and may_see(x.job)]
        return min(delays.items(), key=lambda one: one[1].rank, default=None)

    def of_next_run(self, job: Job, *, expects_scaler: bool) -> Delay | None:
        """Return the missing worker for a run of a schedule that has none waiting.

        With `expects_scaler`, the workers that have scaled to zero count too.
        """
        queue = job.queue
        options = job.options
        rosters = self._scheduler.rosters
        # A run is pinned to a version only by its first lease, so the next one needs none.
        own = options.requires, options.task
        needs = self._scheduler.ready.unpinned_needs(queue, own, options.app)
        # The leader starts a scheduled workflow itself, so that run needs no worker.
        if options.workflow is not None or (mismatch := rosters.mismatch(queue, needs)) is None:
            return None
        if expects_scaler and (roster := rosters.of(queue)).any_takes(needs, roster.active):
            return None
        return self._of_mismatch(queue, needs, mismatch, NOTICEABLE_MS)

    def _first[T](self, queue: str, entries: Collection[T], lists: int = 1) -> list[T]:
        """Return the entries to examine of one of several `lists` that share `MAX_EXAMINED`."""
        first = list(islice(entries, max(MAX_EXAMINED // lists, 1)))
        if len(first) < len(entries):
            self.partial_queues.add(queue)
        return first

    # Due executions.

    def _of_due(self, queue: str, ignored: Counter[str]) -> Iterator[Delay]:
        ready = self._scheduler.ready
        now_ms = self._now_ms
        if (depth := ready.depth(queue) - ignored.total()) <= 0:
            return
        if paused := _of_queue_pause(self._state, queue, ready.oldest_due_ms(queue) or 0, now_ms):
            yield paused._replace(jobs=depth)
            return
        sets = ready.sets_of(queue)
        lanes = ready.lanes.get(queue)
        by_limit = [] if lanes is None else list(filter(None, lanes.waiting.values()))
        for waiting in by_limit:
            yield from filter(None, map(self._of_lane, self._first(queue, waiting, len(by_limit))))
        if sets is None:
            return
        groups = self._first(queue, sets.by_needs())
        for needs, count in groups:
            offers = {} if lanes is None else lanes.offers.get(needs, {})
            # `count` has only the head of each lane, so lanes are taken out here and added whole.
            jobs = count - len(offers) - ignored[needs[1]]
            for lane in self._first(queue, offers, len(groups)):
                if delay := self._of_lane(lane):
                    yield delay
                else:
                    jobs += lane.size
            due_ms = sets.oldest_due_of(*needs)
            if jobs <= 0 or not (delay := self._of_ready(queue, needs, due_ms)):
                continue
            # Only a claim moves jobs into the lane of their key.
            if delay.cause in _SCALED_TO_ZERO:
                keys = ready.keyed.get(queue, {}).get(needs, {})
                for (key, right), of_key in self._first(queue, keys.items(), len(groups)):
                    if at_key := self._at_key(queue, key, right, due_ms):
                        jobs -= of_key
                        yield at_key._replace(jobs=of_key)
            if jobs > 0:
                yield delay._replace(jobs=jobs)

    def _of_due_execution(self, execution: Execution) -> Delay | None:
        queue = execution.job.queue
        ready = self._scheduler.ready
        due_ms = execution.due_ms
        if not execution.suspended and self._state.awaited_by(execution):
            return None  # its turn has not come
        if paused := _of_queue_pause(self._state, queue, due_ms, self._now_ms):
            return paused
        job = execution.job
        if is_copy(execution):  # it waits for the same as the first of its line
            name = line_name(job, due_ms)
            for packed in self._scheduler.windows.backlogs(queue):
                first = packed.first
                is_own = line_name(first.job, first.due_ms) == name
                if is_own and (packed.lacks_room or not is_copy(first)):
                    return self._of_backlog(packed)
        if (
            job in self._scheduler.planner.waiting.priorities
            and undecided_occurrence(job) is execution
        ):
            return self._at_catch_up_limit(job)
        if (entry := self._scheduler.limits.gates.entries.get(execution)) is not None:
            delay = self._at_gates(execution, entry.lane)
            if delay is not None or not entry.lane.is_offered:
                return delay
        delay = self._of_ready(queue, ready.needs(execution), due_ms, noticeable_ms=0)
        if delay is not None and delay.cause in _SCALED_TO_ZERO:
            return self._at_key(*_key_of(execution), due_ms) or delay
        return delay

    def _of_packed(self, queue: str, causes: Collection[Cause]) -> Iterator[Delay]:
        """Add the due packed jobs to the `causes` that were found for their windows."""
        for packed in self._first(queue, self._scheduler.windows.backlogs(queue)):
            delay = self._of_backlog(packed)
            if delay is not None and (packed.lacks_room or delay.cause in causes):
                yield delay._replace(jobs=packed.count)

    def _of_backlog(self, packed: PackedBacklog) -> Delay | None:
        job = packed.first.job
        due_ms = packed.first.due_ms
        paused = _of_tenant_pause(self._state, job.tenant, self._now_ms)
        paused = paused or _of_queue_pause(self._state, job.queue, due_ms, self._now_ms)
        if paused or not packed.lacks_room:
            return paused or (None if is_copy(packed.first) else self.of_execution(packed.first))
        jobs = f"jobs of {job.options.task}" if job.options.task else "jobs"
        subject = f"the memory for started {jobs}, such as those that will retry"
        return Delay(Cause.QUEUE_FULL, self._now_ms - due_ms, subject)

    def _at_catch_up_limit(self, job: Job) -> Delay:
        rate = f"{self._state.settings.catch_up_per_s:,}"
        return Delay(Cause.CATCH_UP_LIMIT, self._now_ms - job.next_advance_ms, rate)

    def _of_full(self, queue: str) -> Iterator[Delay]:
        """A queue can be stalled without due jobs, if writes are refused again and again."""
        blocked = self._scheduler.ready.without_room
        stalled_ms = self._dispatcher.stalled_for_ms(queue)
        due_ms = blocked.oldest_due_ms(queue)
        if (stalled_ms or due_ms) and not self._state.is_paused(queue):
            cause = Cause.FULL_QUEUE_STALLED if stalled_ms else Cause.QUEUE_FULL
            waited_ms = stalled_ms or self._now_ms - (due_ms or 0)
            yield Delay(cause, waited_ms, bound_of(self._state, queue), blocked.depth(queue))

    def _of_lane(self, lane: Lane) -> Delay | None:
        self.examined += 1
        delay = None if lane.head is None else self._at_gates(lane.head.execution, lane)
        return delay and delay._replace(jobs=lane.size)

    def _at_gates(self, execution: Execution, lane: Lane) -> Delay | None:
        """A lane stays offered until a claim comes, even if its limit has been paused since."""
        obstacles = self._state.limit_obstacles(execution, self._now_ms)
        if obstacles or (lane.gate is not None and lane.gate.is_named):
            return _of_limits(self._state, obstacles, execution.due_ms, self._now_ms)
        if lane.gate is not None and lane.gate is lane.key_gate:
            return self._at_key(*_key_of(execution), execution.due_ms, is_taken=True)
        return None  # it is offered, or its batch is still gathering

    def _at_key(
        self, queue: str, key: str, right: KeyRight, due_ms: int, *, is_taken: bool = False
    ) -> Delay | None:
        """Judge a concurrency key. The jobs behind an intended wait share it."""
        limiter = self._scheduler.limits.limiter(queue)
        state = self._state
        places = state.key_limit(queue)
        if limiter is None or not (key and places):
            return None
        self.examined += 1
        keys = state.durable.keys
        dead = [one for one in keys.rivals(queue, key, right) if one in keys.dead]
        if len(dead) >= places:
            job_id, nominal_ms = dead[0]
            subject = f"{job_id}-{nominal_ms}"  # its execution id
            return Delay(Cause.KEY_HELD_BY_DEAD, max(self._now_ms - due_ms, NOTICEABLE_MS), subject)
        ahead = []
        for one in self._ahead(queue, key, right):
            obstacles = state.limit_obstacles(one, self._now_ms)
            since_ms = min(one.due_ms, self._now_ms)
            at_limits = _of_limits(state, obstacles, since_ms, self._now_ms)
            ahead.append(next(self._of_pause_or_tickets(one), at_limits))
            is_taken |= places == 1 and bool(obstacles)
        if len(ahead) >= places and all(one.cause.is_intended for one in ahead):
            return ahead[0]
        if is_taken or not limiter.key_capacity(key, right):
            subject = f"limit of {places} running per key"
            return Delay(Cause.QUEUE_LIMIT, self._now_ms - due_ms, subject)
        return None

    def _ahead(self, queue: str, key: str, right: KeyRight) -> list[Execution]:
        """Return the waiting executions that hold a concurrency key, or have to get it first."""
        found = self._state.durable.keys.rivals(queue, key, right)
        if not found and right is None and self._state.key_limit(queue) == 1:
            found = self._scheduler.limits.order.first(queue, key)
        found = [one for one in found if one not in self._state.durable.keys.dead]
        return [x for one in found[:_MAX_HOLDERS] if (x := self._state.execution(*one))]

    def _of_ready(
        self, queue: str, needs: Needs, due_ms: int, noticeable_ms: int = NOTICEABLE_MS
    ) -> Delay | None:
        """Judge executions that only a claim, or a limit of their queue, keeps from running."""
        waited_ms = self._now_ms - due_ms
        at_limit = self._at_queue_limit(queue, waited_ms)
        if waited_ms < noticeable_ms:
            return at_limit
        roster = self._scheduler.rosters.in_effect(queue)
        workers = self._latest_claims(queue)
        if (mismatch := roster.mismatch(needs, workers)) is None:
            return at_limit or self._of_workers(queue, lambda x: roster.takes(x, needs), waited_ms)
        # A scaler starts no workers for jobs that a limit stops.
        if at_limit is not None and mismatch.reason in ("no_worker", "version"):
            return at_limit
        delay = self._of_mismatch(queue, needs, mismatch, waited_ms)
        if delay.cause is Cause.NO_WORKER:  # a worker with a long lease may not be listed
            return self._of_workers(queue, None, waited_ms)
        return delay

    def _of_mismatch(self, queue: str, needs: Needs, mismatch: Mismatch, waited_ms: int) -> Delay:
        if self._scheduler.rosters.in_effect(queue).any_takes(needs, self._quiet_profiles(queue)):
            return Delay(Cause.WORKERS_QUIET, waited_ms)
        reason, task, detail = mismatch
        if reason == "no_worker" and not task:
            return Delay(Cause.NO_WORKER, waited_ms)
        if reason == "arguments":
            detail = self._scheduler.declines.message_of(queue, task)
        cause, subject = _MISMATCHES[reason]
        return Delay(cause, waited_ms, subject.format(task=task, detail=detail).strip())

    def _at_queue_limit(self, queue: str, waited_ms: int) -> Delay | None:
        reasons = self._scheduler.limits.reasons(queue)
        if "max_concurrency" in reasons:
            limit = f"limit of {self._settings(queue).max_concurrency} running"
            limiter = self._scheduler.limits.limiter(queue)
            # A claim that is being committed is a start that the state does not show yet.
            is_starting = limiter is not None and limiter.bound > 0
            if not is_starting and (stalled_ms := self._stalled_ms(queue, None, waited_ms)):
                return Delay(Cause.WORKERS_STALLED, stalled_ms, f"At its {limit}")
            return Delay(Cause.QUEUE_LIMIT, waited_ms, limit)
        if "rate_limit" in reasons:
            return Delay(Cause.QUEUE_LIMIT, waited_ms, "rate limit", is_at_rate=True)
        return None

    def _of_workers(self, queue: str, takes: _Takes | None, waited_ms: int) -> Delay:
        """Judge executions that a listed worker `takes`, or (None) that none does.

        A worker with a free slot keeps claiming, so only the latest claim matters.
        """
        counts = self._state.queues[queue]
        silent_ms = waited_ms
        if takes is not None:
            claims_ms = self._latest_claims(queue)
            claimed_ms = claims_ms[next(filter(takes, claims_ms))]
            if claimed_ms is not None:
                silent_ms = min(waited_ms, self._scheduler.workers.monotonic_ms() - claimed_ms)
        is_idle = not (counts.leased or self._scheduler.claims.waiters.depth(queue))
        if is_idle and (silent_ms >= NOTICEABLE_MS or takes is None):
            return Delay(Cause.NO_WORKER, silent_ms)
        if stalled_ms := self._stalled_ms(queue, takes, silent_ms):
            return Delay(Cause.WORKERS_STALLED, stalled_ms, Cause.WORKERS_BUSY.text)
        return Delay(Cause.WORKERS_BUSY, waited_ms)

    def _latest_claims(self, queue: str) -> dict[Profile, int | None]:
        """Return when the workers of each profile last claimed, without the quiet ones.

        The latest is first, so that a search stops early if each worker has a tag of its own.
        """
        if queue not in self._workers:
            entries = self._scheduler.workers.one_per_profile(queue, self._state.instructions)
            entries.sort(key=lambda one: one.claimed_ms or 0, reverse=True)
            claims_ms: dict[Profile, int | None] = {}
            for one in entries:
                claims_ms.setdefault(one.profile, one.claimed_ms)  # `UNKNOWN` may equal another
            self._workers[queue] = claims_ms
        return self._workers[queue]

    def _quiet_profiles(self, queue: str) -> set[Profile]:
        """A worker that was told to terminate is left out, because it cannot be resumed."""
        instructions = self._state.instructions
        if queue not in self._quiet:
            entries = self._scheduler.workers.of_queue(queue) if instructions else []
            instructed = [one for one in entries if one.worker in instructions]
            self._quiet[queue] = {
                one.profile for one in instructed if instructions[one.worker][0] == QUIET
            }
        return self._quiet[queue]

    def _stalled_ms(self, queue: str, takes: _Takes | None, max_ms: int) -> int:
        """Return for how long these workers (None: all) have started nothing; 0 if not for long."""
        if max_ms < STALLED_MS or not self._finds_stalls:
            return 0
        for profile, started_ms in self._latest_starts.get(queue, ()):
            if takes is None or (profile is not None and takes(profile)):
                stalled_ms = min(self._now_ms - started_ms, max_ms)
                return stalled_ms if stalled_ms >= STALLED_MS else 0
        return 0

    @cached_property
    def _latest_starts(self) -> dict[str, list[tuple[Profile | None, int]]]:
        """By queue, each profile with the time of its newest lease, the latest first.

        The profile is None if the worker is gone or quiet.
        """
        found: dict[str, dict[Profile | None, int]] = {}
        for execution in self._state.leased.values():
            queue = execution.job.queue
            attempt = execution.latest
            holder = self._scheduler.workers.entry(attempt.worker, queue)
            profile = None
            if holder is not None and holder.worker not in self._state.instructions:
                profile = holder.profile
            starts = found.setdefault(queue, {})
            starts[profile] = max(starts.get(profile, 0), attempt.claimed_ms)
        self.examined += len(self._state.leased) // 10
        return {
            queue: sorted(starts.items(), key=itemgetter(1), reverse=True)
            for queue, starts in found.items()
        }

    def _settings(self, queue: str) -> QueueSettings:
        configured = self._state.configured.get(queue)
        return DEFAULT_QUEUE_SETTINGS if configured is None else configured.settings

    # Executions that are in no ready queue.

    def _of_not_due(self, queue: str) -> Iterator[Delay]:
        paused = self._first(queue, self._state.durable.paused.get(queue, {}))
        for execution in dict.fromkeys(paused + self._first(queue, self._acquiring.get(queue, []))):
            yield from self._of_pause_or_tickets(execution)
        for tenant, jobs in self._first(
            queue, self._scheduler.tenants.counts.get(queue, {}).items()
        ):
            if delay := _of_tenant_pause(self._state, tenant, self._now_ms):
                yield delay._replace(jobs=jobs)
        for job in self._first(queue, self._state.paused_by_hand(queue)):
            if recurrence := job.recurrence:
                yield Delay(Cause.SCHEDULE_PAUSED, self._now_ms - recurrence.paused_ms, str(job.id))

    def _of_parked_runs(self, queue: str) -> Iterator[Delay]:
        """Those that are not examined count too, because all have the same cause."""
        parked = self._state.durable.parked.get(queue, {})
        found = [x for one in islice(parked, MAX_EXAMINED) for x in of_parked(one, self._now_ms)]
        yield from found
        if found and len(parked) > MAX_EXAMINED:
            yield found[0]._replace(jobs=len(parked) - MAX_EXAMINED)

    @cached_property
    def _acquiring(self) -> dict[str, list[Execution]]:
        found: dict[str, list[Execution]] = {}
        for execution in self._scheduler.limits.gates.tickets:
            found.setdefault(execution.job.queue, []).append(execution)
        return found

    def _of_pause_or_tickets(self, execution: Execution) -> Iterator[Delay]:
        """A ticket is the place in line of a running task that acquires a named limit."""
        now_ms = self._now_ms
        yield from _of_pause(execution, now_ms)
        is_packed = is_copy(execution) and execution.due_ms <= now_ms
        if is_packed or execution in self._scheduler.tenants.held:
            yield from filter(None, [_of_tenant_pause(self._state, execution.job.tenant, now_ms)])
        for ticket in self._scheduler.limits.gates.tickets.get(execution, {}).values():
            obstacles = _obstacles(self._state, ticket.uses, now_ms)
            yield _of_limits(self._state, obstacles, ticket.order[1], now_ms)

    @cached_property
    def _failing_stores(self) -> dict[str, list[tuple[str, str, int]]]:
        """By queue, each worker's store, its error, and for how long it has failed."""
        workers = self._scheduler.workers
        found = dict[str, list[tuple[str, str, int]]]()
        for store, errors in workers.failing_stores().items():
            for entry, error in errors.items():
                failed_ms = workers.monotonic_ms() - entry.store_failed_ms
                found.setdefault(entry.queue, []).append((store, error, failed_ms))
        return {queue: sorted(each, key=lambda one: -one[2]) for queue, each in found.items()}


def bound_of(state: StateMachine, queue: str) -> str:
    """Name the bound that a full queue has reached."""
    configured = state.configured.get(queue)
    quota = 0 if configured is None else configured.settings.max_bytes
    # A queue that is full far below its quota was stopped by the cluster's budget.
    if quota and 2 * state.memory.of_queue(queue, state.queues.get(queue)).size >= quota:
        return f"its quota of {quota:,} bytes"
    return "its share of the memory budget"


def of_record(execution: Execution, now_ms: int) -> Delay | None:
    """Return the delay that an execution's own record shows. Any node can find it."""
    found = [*of_parked(execution, now_ms), *_of_pause(execution, now_ms)]
    return min(found, key=lambda one: one.rank, default=None)


def of_parked(execution: Execution, now_ms: int) -> Iterator[Delay]:
    """Yield the delay of a parked run."""
    if (parked := execution.parked) is None:
        return
    is_tried = execution.state is not ExecutionState.SCHEDULED
    if is_tried and now_ms - execution.latest.claimed_ms > _LONG_TRY_MS:
        return
    # Only the calls are named. The message may quote a stored value.
    subject = execution.job.options.task or f"job {execution.job.id}"
    if parked.stored and parked.new:
        subject += f": {parked.new} in place of {parked.stored}"
    yield Delay(Cause.PARKED, max(now_ms - parked.since_ms, NOTICEABLE_MS), subject)


def _of_pause(execution: Execution, now_ms: int) -> Iterator[Delay]:
    table = execution.table
    if table is not None and table.pause is not None:
        yield Delay(Cause.JOB_PAUSED, now_ms - table.pause.since_ms, str(execution.job.id))


def of_settings(state: StateMachine, job: Job, due_ms: int, now_ms: int) -> Delay | None:
    """Return the setting that stops every run of a job. Any node can find it."""
    if paused := _of_queue_pause(state, job.queue, due_ms, now_ms):
        return paused
    if paused := _of_tenant_pause(state, job.tenant, now_ms):
        return paused
    uses = for_tenant(job.options.limits, job.tenant)
    delay = _of_limits(state, _obstacles(state, uses, now_ms), due_ms, now_ms)
    # These pass with time, so they do not stop every run.
    return None if delay.is_backlog or delay.cause is Cause.KEY_AT_RATE else delay


def of_cluster_pause(state: StateMachine, now_ms: int) -> Delay | None:
    """Return the delay of every due job, if the cluster is paused."""
    paused_ms = state.cluster_paused_ms
    return Delay(Cause.CLUSTER_PAUSED, max(now_ms - paused_ms, 0)) if paused_ms else None


def _of_queue_pause(state: StateMachine, queue: str, due_ms: int, now_ms: int) -> Delay | None:
    if paused := of_cluster_pause(state, now_ms):
        return paused
    configured = state.configured.get(queue)
    if configured is None or configured.settings.state != PAUSED:
        return None
    return Delay(Cause.QUEUE_PAUSED, now_ms - (configured.paused_ms or due_ms))


def _of_tenant_pause(state: StateMachine, tenant: str, now_ms: int) -> Delay | None:
    paused_ms = state.paused_tenants.get(tenant)
    return None if paused_ms is None else Delay(Cause.TENANT_PAUSED, now_ms - paused_ms, tenant)


def _obstacles(state: StateMachine, uses: Uses, now_ms: int) -> Iterator[Obstacle]:
    for use in uses:
        if obstacle := state.limits.obstacle(use, now_ms):
            yield obstacle
        elif state.limits.lacks_memory(use):
            yield Obstacle(use.limit, use.key, named_limits.TOO_MANY_KEYS)


def _of_limits(
    state: StateMachine, obstacles: Iterable[Obstacle], due_ms: int, now_ms: int
) -> Delay:
    """A job that a pause stops is no backlog, even if another of its limits is busy."""
    found = [Delay(Cause.NAMED_LIMIT, now_ms - due_ms)]
    reasons = set()
    for limit, key, reason, _ in obstacles:
        reasons.add(reason)
        is_key_rate = key and reason == named_limits.RATE_LIMIT
        if cause := Cause.KEY_AT_RATE if is_key_rate else _LIMIT_CAUSES.get(reason):
            pauses = state.limits.paused_ms.get(limit, {}) if cause is Cause.LIMIT_PAUSED else {}
            since_ms = min((pauses[x] for x in (None, key) if x in pauses), default=due_ms)
            is_whole = None in pauses or cause in (Cause.LIMIT_UNDECLARED, Cause.LIMIT_FULL)
            found.append(Delay(cause, now_ms - since_ms, "" if is_whole else key, 1, limit))
    worst = min(found, key=lambda one: (_RANKS[one.cause], -one.waited_ms))
    return worst._replace(is_at_rate=reasons == {named_limits.RATE_LIMIT})


def _key_of(execution: Execution) -> tuple[str, str, KeyRight]:
    return execution.job.queue, execution.job.options.concurrency_key, key_right(execution)


def _merge(delays: Iterable[Delay]) -> list[Delay]:
    """Join the delays of each cause and limit, and name the subjects that have waited longest."""
    groups: dict[tuple[Cause, str, bool], list[Delay]] = {}
    for delay in sorted(delays, key=lambda one: -one.waited_ms):
        groups.setdefault((delay.cause, delay.limit, delay.is_stuck), []).append(delay)
    merged = []
    for group in groups.values():
        subjects = dict.fromkeys(one.subject for one in group)
        # `describe` quotes the subject of a limit as one key.
        subject = ", ".join(islice(subjects, 1 if group[0].limit else _SUBJECTS_SHOWN))
        jobs = sum(one.jobs for one in group)
        is_at_rate = any(one.is_at_rate for one in group)
        merged.append(group[0]._replace(subject=subject, jobs=jobs, is_at_rate=is_at_rate))
    return sorted(merged, key=lambda one: one.rank)
