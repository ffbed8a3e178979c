"""Reads of the state: its collections, lookups, and pages of jobs, executions and dead letters.

A cursor is the position of the last record seen in a fixed order, so concurrent inserts and deletes
neither repeat nor hide other records. One call scans a bounded number of records: a page may be
short or empty and still have a next page.

A packed job is returned as a copy, which later entries do not change.
"""

# Compiled with mypyc.

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from heapq import merge
from itertools import chain, groupby, islice
from operator import attrgetter
from typing import Final, NamedTuple

from mypy_extensions import mypyc_attr

from timeball.cluster.state.indexes import continued
from timeball.cluster.state.indexes.idempotency_keys import IdempotencyKey
from timeball.cluster.state.indexes.packed_jobs import PackedJob
from timeball.cluster.state.model.counts import ConfiguredQueue, QueueCounts
from timeball.cluster.state.model.dead_reasons import matches_reason
from timeball.cluster.state.model.events import error_type_of
from timeball.cluster.state.model.records import Execution, ExecutionState, Job, JobState
from timeball.cluster.state.model.run_facts import options_of, queue_of
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.schema.api_keys import ApiKey, KeyUse
from timeball.cluster.state.schema.bounds import MAX_TIME_MS
from timeball.cluster.state.schema.declarations import StoreUse
from timeball.cluster.state.schema.feature_levels import ROUNDS
from timeball.cluster.state.schema.settings import PAUSED, ClusterSettings
from timeball.cluster.state.store import Store

MAX_SCANNED = 10_000
"""The maximum number of records that one call scans, whether or not they match."""

QueuePredicate = Callable[[str], bool]
"""Whether the caller may see a queue. Records of other queues are skipped."""


PackedPredicate = Callable[[PackedJob], bool]
"""Whether a packed job may match. The others are skipped, which saves their copies."""


def is_visible(job: Job, visible: QueuePredicate) -> bool:
    """Whether the caller may see a job's queue, and the queues of its steps."""
    # Such a job contains its steps' definitions, and triggering it creates jobs in their queues.
    workflow = job.options.workflow
    return visible(job.queue) and (workflow is None or all(map(visible, workflow.queues)))


class Page[R, C]:
    """A page of records and the cursor of the next page; `next_after` is None at the end."""

    def __init__(self, items: list[R], next_after: C | None) -> None:
        self.items = items
        self.next_after = next_after


class Span(NamedTuple):
    """A half-open time range in epoch milliseconds."""

    from_ms: int = 0
    before_ms: int = MAX_TIME_MS + 1

    def holds(self, instant_ms: int) -> bool:
        """Return whether a time is within the range."""
        return self.from_ms <= instant_ms < self.before_ms


ALWAYS: Final = Span()


@dataclass(frozen=True, kw_only=True)
class DeadFilter:
    """A filter on dead executions. All conditions must match; None matches anything."""

    queue: str | None = None
    task: str | None = None
    job: int | None = None
    error_type: str | None = None
    """The last attempt's error type; "" matches attempts without one."""
    reason: str | None = None
    """A reason or a family of reasons (see `dead_reasons`)."""
    died_after_ms: int = 0
    """Inclusive."""
    died_before_ms: int = MAX_TIME_MS + 1
    """Exclusive."""
    visible: QueuePredicate | None = None

    def admits(self, execution: Execution) -> bool:
        job = execution.job
        return (
            # After a move, it has died in one queue, and is counted and replayed in another.
            self.queue in (None, job.queue, queue_of(execution))
            and (self.visible is None or is_visible(job, self.visible))
            and (self.task is None or options_of(execution).task == self.task)
            and (self.job is None or job.id == self.job)
            and self.died_after_ms <= execution.finished_ms < self.died_before_ms
            and (self.reason is None or matches_reason(execution.reason, self.reason))
            and (self.error_type is None or error_type_of(execution) == self.error_type)
        )


ALL_DEAD: Final = DeadFilter()


def ran_with(execution: Execution, queue: str | None, task: str | None, tag: str | None) -> bool:
    """Return whether an execution's definition matches. None matches anything."""
    # A schedule may have been edited or moved since, so its job's current values would not do.
    options = options_of(execution)
    return (
        (queue is None or queue == queue_of(execution))
        and (task is None or task == options.task)
        and (tag is None or tag in options.tags)
    )


@mypyc_attr(allow_interpreted_subclasses=True)
class StateReader:
    """The side of the state machine that only reads.

    The collections that it exposes (`pending`, `leased` and so on) are read-only to callers.
    Loading a snapshot replaces them, so do not keep references to them.
    """

    def __init__(self, store: Store) -> None:
        self._expose(store)

    def _expose(self, store: Store) -> None:
        """Read from a store that is complete. From then on it replaces none of these objects."""
        self._store = store
        self.counters = store.counters
        """Totals since the start of the log."""
        self.queues: Mapping[str, QueueCounts] = store.queues
        self.configured: Mapping[str, ConfiguredQueue] = store.configured
        """The queues whose settings are not the default, by name; with or without jobs."""
        self.identities = store.identities
        self.audit = store.audit
        self.limits = store.limits
        self.queue_names = store.queue_names
        """The keys of `queues`, sorted."""
        self.configured_names = store.configured_names
        """The keys of `configured`, sorted."""
        self.instructions: Mapping[str, tuple[str, int]] = store.instructions
        """Each worker's instruction and the log time at which it was given, by worker name."""
        self.store_uses: Mapping[tuple[str, str], StoreUse] = store.store_uses
        """By queue and app."""
        self.served: Collection[str] = store.served
        """The queues that have ever had a worker, up to `bounds.MAX_SERVED_QUEUES`."""
        self.worker_profiles = store.worker_profiles
        self.draining_versions: Collection[str] = store.draining_versions
        self.owed_reactions: Collection[object] = store.owed_reactions
        """The reactions to endings that have no job yet."""
        self.pending = store.pending
        """Every scheduled execution by its due time, except those in `packed`."""
        self.tenant_counts = store.tenant_counts
        self.packed = store.packed
        self.deadlines = store.deadlines
        """The executions that will be cancelled unless they end in time."""
        self.timetables = store.timetables
        """Every job with a running timetable, by the due time of its planned occurrence."""
        self.leased: Mapping[int, Execution] = store.leased
        """Every leased or running execution by its token, in the order of the grants."""
        self.retrying: Collection[Execution] = store.retrying
        """Every scheduled execution that has used an attempt."""
        self.dead = store.dead
        """The dead executions in memory, in the order in which they died."""
        self.workflows = store.workflows
        """The workflows, and the step of each job that has one."""
        self.durable = store.durable
        """What is derived from the tables of executions. A table itself is `Execution.table`."""
        self.memory = store.memory
        self.recurring = store.recurring
        """The recurring jobs that have not ended, by name."""
        self.keys = store.keys
        self.declarations = store.declarations
        """What is known about the jobs and queues that are declared in code."""
        self.erasures = store.erasures
        """What the latest erases have deleted."""
        self.row_receipts = store.outbox
        """What the rows of outbox tables have created."""
        self.bulk_actions = store.bulk_actions
        """The running bulk actions, and the latest that have ended."""
        self.notification_rules = store.notification_rules
        self.ended_schedules = store.ended_schedules

    @property
    def settings(self) -> ClusterSettings:
        """The cluster settings, as set by the latest leader."""
        return self._store.settings

    @property
    def level(self) -> int:
        """The cluster's current feature level."""
        return self._store.level

    @property
    def log_time_ms(self) -> int:
        """The log time of the latest entry, epoch milliseconds."""
        return self._store.log_time_ms

    @property
    def applied_index(self) -> int:
        """The index of the latest entry applied; 0 before the first."""
        return self._store.applied_index

    @property
    def last_backup_ms(self) -> int:
        """The log time at which a backup was last confirmed; 0 if none was."""
        return self._store.last_backup_ms

    @property
    def cluster_paused_ms(self) -> int:
        """The log time since which the cluster is paused; 0 if it is not."""
        return self._store.cluster_paused_ms

    def holds_cleanup(self, execution: Execution) -> bool:
        return self._store.holds_cleanup(execution)

    def is_paused(self, queue: str) -> bool:
        """Return whether a pause stops a queue's deliveries: its own, or that of the cluster."""
        if self._store.cluster_paused_ms:
            return True
        configured = self._store.configured.get(queue)
        return configured is not None and configured.settings.state == PAUSED

    def key_limit(self, queue: str) -> int:
        """See `Store.key_limit`."""
        return self._store.key_limit(queue)

    def holds_key_until_end(self, job: Job) -> bool:
        """Return whether a job's end frees its idempotency key."""
        return self._store.keys.kept(job.id) is not None

    @property
    def roster_changes(self) -> int:
        """Rises whenever `worker_profiles` or `draining_versions` changes."""
        return self._store.roster_changes

    @property
    def declaration_changes(self) -> int:
        """Rises whenever a declaration, a version, or a queue's or limit's settings may change."""
        return self._store.declaration_changes

    @property
    def backlog(self) -> int:
        """What `max_pending` limits: scheduled executions, and steps that workflows hold."""
        return self._store.backlog

    def waiter_count(self, job_id: int) -> int:
        """Return an upper bound of how many executions wait for a job that is not their child."""
        return len(self._store.durable.waiters.get(job_id, ()))

    @property
    def has_staged_letter(self) -> bool:
        """Whether parts of a dead letter's record wait for the operation that uses them."""
        # The leader discards staged parts by staging an empty one, which must not count.
        return any(self._store.staged_letter)

    @property
    def paused_timetables(self) -> int:
        return sum(map(len, self._store.paused.values()))

    def paused_count(self, queue: str) -> int:
        return len(self._store.paused.get(queue, ()))

    def paused_by_hand(self, queue: str) -> dict[Job, None]:
        """Return the recurring jobs of a queue that wait for an operator to resume them."""
        return self._store.paused_by_hand.get(queue, {})

    @property
    def parked_timetables(self) -> int:
        """How many timetables are parked because they could not be evaluated."""
        return self._store.parked

    def job(self, job_id: int) -> Job | None:
        """Return a job by id; None if it never existed or retention has removed it."""
        return self._store.jobs.get(job_id)

    def job_object(self, job_id: int) -> Job | None:
        """Like `job`, but return None for a packed job."""
        return self._store.jobs.get_object(job_id)

    def job_objects(self, start: int, limit: int) -> list[Job]:
        """Return the first jobs from this id on that are not packed."""
        return list(islice(self._store.jobs.oldest_first(start), limit))

    def named(self, name: str) -> Job | None:
        """Return the recurring job with this name; None once its timetable has ended."""
        return self._store.names.get(name)

    def unfinished_rounds(self, name: str) -> list[Job]:
        """Return the jobs that keep a name bound after a timetable's end, oldest first."""
        # The index is filled at every level, but the rules use it only from this one.
        return self._store.rounds.undeleted(name) if self._store.level >= ROUNDS else []

    def finishing_schedules(self) -> list[int]:
        """Return the ids of the named jobs that have unfinished runs after their last time."""
        rounds = self._store.rounds.by_name.values()
        return [job.id for jobs in rounds for job in jobs if job.timetable_ended]

    def execution(self, job_id: int, nominal_ms: int) -> Execution | None:
        """Return an execution; None if it never existed or retention has removed it."""
        return self._store.execution(job_id, nominal_ms)

    def debounce_blocker(self, execution: Execution) -> Execution | None:
        """Return the run with the same debounce key that an unfinished execution waits for."""
        return self._store.debounced.blocker_of(execution)

    def executions_of(self, job: Job) -> Sequence[Execution]:
        """Return a job's stored executions by nominal time."""
        return self._store.executions_of(job)

    def continuation_of(self, ended: Execution) -> int:
        """Return the id of the latest job that has continued an execution, or 0."""
        original = ended.job.id, ended.nominal_ms
        return continued.continuation_of(self._store.keys, self._store.log_time_ms, original)

    def key_of(self, job: Job) -> IdempotencyKey | None:
        """Return a job's idempotency key; None if it has none or no longer holds it."""
        return self._store.keys.of_job(job, self._store.log_time_ms)

    @property
    def compaction(self) -> tuple[int, int]:
        """The log index and the log time of the latest compaction."""
        return self._store.compaction

    def oldest_finished(self, limit: int) -> list[Execution]:
        """Return all dead executions, and up to `limit` of the oldest other finished ones."""
        store = self._store
        # The archive holds on to these while it has a gap, because retention deletes them next.
        finished = [one for one in islice(store.finished, limit) if isinstance(one, Execution)]
        return [*store.dead, *finished]

    def api_key(self, digest: bytes) -> ApiKey | None:
        """Return the API key with this SHA-256 digest. It may be revoked or expired."""
        return self._store.api_keys.with_digest(digest)

    def used_api_keys(self) -> list[tuple[ApiKey, KeyUse]]:
        """Return the API keys that expire and have been used."""
        return self._store.api_keys.used()

    def list_api_keys(self, after: str, limit: int) -> list[ApiKey]:
        """Return the first `limit` API keys whose names sort after `after`."""
        return self._store.api_keys.after(after, limit)

    def _newest_first(self, upto: int | None) -> Iterable[Job | PackedJob]:
        objects: Iterable[Job | PackedJob] = self._store.jobs.newest_first(upto)
        if not self.packed.count:
            return objects
        return merge(objects, self.packed.newest_first(upto), key=attrgetter("id"), reverse=True)

    def _oldest_first(self, start: int, limit: int) -> Iterable[Job | PackedJob]:
        """Yield jobs by ascending id. It is complete only for the first `limit` of them."""
        objects: Iterable[Job | PackedJob] = self._store.jobs.oldest_first(start)
        if not self.packed.count:
            return objects
        return merge(objects, self.packed.oldest_first(start, limit), key=attrgetter("id"))

    def _copy_of(self, job_id: int) -> Job:
        job = self.packed.copy_of(job_id)
        assert job is not None
        return job

    def list_jobs(
        self,
        *,
        after: int | None = None,
        limit: int = 100,
        queue: str | None = None,
        state: JobState | None = None,
        tag: str | None = None,
        created: Span = ALWAYS,
        visible: QueuePredicate | None = None,
        task: str | None = None,
        packed: PackedPredicate | None = None,
    ) -> Page[Job, int]:
        """List jobs by descending id, starting below `after`."""
        upto = None if after is None else after - 1

        # Only one nested function: when compiled, two that refer to each other would leave a
        # reference cycle behind on every call.
        def found() -> Iterator[tuple[int, Job | None]]:
            for one in self._newest_first(upto):
                if one.created_ms < created.from_ms:
                    return  # ids and log time rise together
                # A copy takes twenty times as long as this test, so only a match gets one.
                job = one if isinstance(one, Job) else one.line.model
                wanted = (
                    (queue is None or job.queue == queue)
                    and (visible is None or is_visible(job, visible))
                    and (state is None or job.state is state)
                    and (tag is None or tag in job.options.tags)
                    and (task is None or task == job.options.task)
                    and created.holds(one.created_ms)
                    and (packed is None or isinstance(one, Job) or packed(one))
                )
                if wanted and job is not one:
                    job = self._copy_of(one.id)
                yield one.id, job if wanted else None

        return _page(found(), limit)

    def list_executions(
        self,
        *,
        after: tuple[int, int] | None = None,
        limit: int = 100,
        queue: str | None = None,
        state: ExecutionState | None = None,
        tag: str | None = None,
        due: Span = ALWAYS,
        visible: QueuePredicate | None = None,
        task: str | None = None,
    ) -> Page[Execution, tuple[int, int]]:
        """List executions by descending (job id, nominal time), starting below `after`."""

        def found() -> Iterator[tuple[tuple[int, int], Execution | None]]:
            for one in self._newest_first(None if after is None else after[0]):
                if isinstance(one, Job):
                    job = one
                elif _may_match(one, state=state, due=due, queue=queue, task=task, tag=tag):
                    job = self._copy_of(one.id)
                else:
                    if after is None or one.id < after[0]:
                        yield (one.id, 0), None  # the cursor passes the whole job
                    continue
                is_shown = visible is None or is_visible(job, visible)
                for execution in reversed(self._store.executions_of(job)):
                    place = (job.id, execution.nominal_ms)
                    if after is None or place < after:
                        wanted = state in (None, execution.state) and due.holds(execution.due_ms)
                        wanted = wanted and ran_with(execution, queue, task, tag)
                        yield place, execution if is_shown and wanted else None

        return _page(found(), limit)

    def list_unfinished(
        self,
        after: tuple[int, int],
        before_job: int,
        limit: int,
        packed: PackedPredicate | None = None,
    ) -> Page[Execution, tuple[int, int]]:
        """List unfinished executions by ascending (job id, nominal time), starting above `after`.

        It examines up to `limit` records, whether or not they have finished.
        """
        items: list[Execution] = []
        for one in self._oldest_first(after[0], limit + 1):
            # A bulk action passes its own id, so that it spares the jobs created after its start.
            if one.id >= before_job:
                break
            recurrence = one.recurrence if isinstance(one, Job) else None
            if recurrence is not None:
                first_ms = after[1] + 1 if one.id == after[0] else 0
                times = sorted([ms for ms in recurrence.live if ms >= first_ms])
                items += [recurrence.live[ms] for ms in times[:limit]]
                if len(times) > limit:
                    return Page(items, (one.id, times[limit - 1]))
                limit -= len(times)
            elif one.id == after[0]:  # by its id alone, because an edit changes its nominal time
                continue
            elif isinstance(one, Job) or packed is None or packed(one):
                executions = (one if isinstance(one, Job) else self._copy_of(one.id)).executions
                assert isinstance(executions, Execution)
                if executions.state not in TERMINAL:
                    items.append(executions)
            if one.id != after[0]:
                limit -= 1
            if limit <= 0:
                return Page(items, (one.id, MAX_TIME_MS))
        return Page(items, None)

    def list_dead(
        self,
        *,
        after: tuple[int, int] | None = None,
        limit: int = 100,
        wanted: DeadFilter = ALL_DEAD,
    ) -> Page[Execution, tuple[int, int]]:
        """List dead executions by descending (time of death, token), starting below `after`."""

        def found() -> Iterator[tuple[tuple[int, int], Execution | None]]:
            # `store.dead` is ordered by log time; sort only within one millisecond.
            for ended_ms, dead in groupby(
                reversed(self._store.dead), key=lambda one: one.finished_ms
            ):
                if after is not None and ended_ms > after[0]:
                    continue
                if ended_ms < wanted.died_after_ms:
                    return
                for execution in sorted(dead, key=lambda one: one.token, reverse=True):
                    place = (ended_ms, execution.token)
                    if after is None or place < after:
                        yield place, execution if wanted.admits(execution) else None

        return _page(found(), limit)

    def finished_executions(self) -> Iterator[Execution]:
        """Iterate over the finished executions, dead ones included, unaffected by later changes."""
        # A search yields to the event loop as it reads. The iterator of `finished` is unaffected by
        # later entries, but `dead` must be copied.
        return _executions_among(chain(list(self._store.dead), iter(self._store.finished)))


def _may_match(
    packed: PackedJob,
    state: ExecutionState | None,
    due: Span,
    queue: str | None,
    task: str | None,
    tag: str | None,
) -> bool:
    model = packed.line.model
    return (
        state in (None, ExecutionState.SCHEDULED)
        and due.holds(packed.due_ms)
        and queue in (None, model.queue)
        and task in (None, model.options.task)
        and (tag is None or tag in model.options.tags)
    )


def _executions_among(records: Iterable[object]) -> Iterator[Execution]:
    for record in records:
        if isinstance(record, Execution):
            yield record


def _page[R, C](found: Iterable[tuple[C, R | None]], limit: int) -> Page[R, C]:
    """`found` has the place of each record that is scanned, and the record if it matches."""
    assert limit >= 1
    items: list[R] = []
    cursor: C | None = None
    for looked_at, (place, record) in enumerate(found):
        if len(items) == limit or looked_at == MAX_SCANNED:
            return Page(items, cursor)
        # The cursor passes records that do not match too, or a rare filter would never advance.
        cursor = place
        if record is not None:
            items.append(record)
    return Page(items, None)
