"""All replicated records, the indexes derived from them, and lookups.

The rules that change them are in `apply`, `archived` and `features`.
"""

# Compiled with mypyc.

from collections import OrderedDict, deque
from functools import lru_cache
from typing import Final

from msgspec.structs import replace
from mypy_extensions import mypyc_attr

from timeball.cluster.state.indexes.audit_log import AuditLog
from timeball.cluster.state.indexes.deadlines import Deadlines
from timeball.cluster.state.indexes.debounce import DebounceLines
from timeball.cluster.state.indexes.dedup import (
    DedupCache,
    Receipt,
    RememberedClaim,
    RememberedRequest,
)
from timeball.cluster.state.indexes.durable import DurableIndex
from timeball.cluster.state.indexes.ended_schedules import EndedSchedules
from timeball.cluster.state.indexes.erasures import Erasures
from timeball.cluster.state.indexes.fifo import Fifo
from timeball.cluster.state.indexes.idempotency_keys import IdempotencyKey, IdempotencyKeys
from timeball.cluster.state.indexes.identities import Identities
from timeball.cluster.state.indexes.job_map import JobMap
from timeball.cluster.state.indexes.key_costs import KeyCosts
from timeball.cluster.state.indexes.listings import RecurringJobs, SortedNames
from timeball.cluster.state.indexes.memory import AUDIT_PART, BULK_PART, RULES_PART, MemoryAccount
from timeball.cluster.state.indexes.named_limits import NamedLimits
from timeball.cluster.state.indexes.packed_jobs import PackedJobs
from timeball.cluster.state.indexes.registries import (
    ApiKeys,
    BulkActions,
    Declarations,
    RowReceipts,
    WorkerProfiles,
)
from timeball.cluster.state.indexes.rounds import Rounds
from timeball.cluster.state.indexes.tenant_counts import TenantCounts
from timeball.cluster.state.indexes.workflows import Workflows
from timeball.cluster.state.model.counts import (
    ConfiguredQueue,
    Counters,
    QueueCounts,
    add_count,
    discard_from,
    remove_from,
)
from timeball.cluster.state.model.events import EventBatch
from timeball.cluster.state.model.records import (
    Execution,
    ExecutionState,
    Job,
    Recurrence,
    RunDetails,
    Runs,
)
from timeball.cluster.state.model.sizes import (
    execution_bytes,
    is_small,
    job_bytes,
    kept_bytes,
    past_bytes,
)
from timeball.cluster.state.model.start_window import WINDOW_BYTES
from timeball.cluster.state.model.task_schedules import is_paused_by_hand
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.model.workflows import Workflow
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.api_keys import Scope, in_scope
from timeball.cluster.state.schema.declarations import StoreUse
from timeball.cluster.state.schema.defaults import NO_OPTIONS
from timeball.cluster.state.schema.definitions import Options, Reaction, RetryPolicy, Timetable
from timeball.cluster.state.schema.feature_levels import (
    BOUNDED_AUDIT_LOG,
    BOUNDED_REGISTRIES,
    FIRST_LEVEL,
    ROUNDS,
)
from timeball.cluster.state.schema.notifications import RULE_BYTES, NotificationRule
from timeball.cluster.state.schema.operations import NUMBERED_PER_ENTRY
from timeball.cluster.state.schema.settings import ClusterSettings
from timeball.wheel import TimeBuckets

_BUCKET_MS: Final = 1_000
_POLICIES_SHARED: Final = 1_024
_OPTIONS_SHARED: Final = 4_096
_TIMETABLES_SHARED: Final = 4_096
_QUEUE_BYTES: Final = 2_000
"""Includes what the leader and the metrics keep for a queue."""
_SETTING_BYTES: Final = 600
"""The settings of a queue, or the instruction for a worker."""
_DECLARED_QUEUE_BYTES: Final = 4_000
_STORE_USE_BYTES: Final = 1_200
_SERVED_QUEUE_BYTES: Final = 200
_DEAD: Final = ExecutionState.DEAD


@mypyc_attr(acyclic=True)
class EndedJob:
    """A recurring job that ended without executions. Retention treats it like an execution."""

    __slots__ = ("finished_ms", "job")

    def __init__(self, job: Job, finished_ms: int) -> None:
        self.job = job
        self.finished_ms = finished_ms


class ChangeListener:
    """A snapshot in progress, as the store sees it: it is notified before a record changes.

    This is a base class and not a protocol, so that compiled code calls it directly.
    """

    def __init__(self) -> None:
        self.older: ChangeListener | None = None
        """The next listener in the chain that starts at `Store.dump`."""

    def keep_job(self, job: Job) -> None:
        """A job's record is about to change."""
        raise NotImplementedError

    def keep_execution(self, execution: Execution) -> None:
        """An execution is about to change, and possibly its job."""
        raise NotImplementedError

    def keep_key(self, key: IdempotencyKey) -> None:
        """The name or the time of a key that has a window is about to change."""
        raise NotImplementedError

    def leave_out(self, job_id: int) -> None:
        """A job that was removed earlier is about to be put back."""
        raise NotImplementedError

    def read_ahead(self) -> None:
        """Any record may change without further notice."""
        raise NotImplementedError


class Store:
    """The whole replicated state."""

    # Without slots, the interpreter takes its slow path for an object with over 30 attributes.
    __slots__ = (
        "_next_job", "_next_occurrence", "_next_token", "_options", "_timetables", "api_keys",
        "applied_index", "audit", "bulk_actions", "catch_up_us", "claims", "cluster_paused_ms",
        "compaction", "configured", "configured_names", "counters", "dead", "dead_bytes",
        "deadlines", "debounced", "declaration_changes", "declarations", "deleted_runs",
        "draining_versions", "dump", "durable", "ended_schedules", "ended_workflows", "erasures",
        "events", "finished", "finished_bytes", "full_in_archive", "identities", "instructed",
        "instructions", "jobs", "key_costs", "keys", "last_backup_ms", "leased", "level", "limits",
        "log_time_ms", "memory", "names", "no_longer_finished", "notification_rules", "outbox",
        "owed_bytes", "owed_reactions", "packed", "parked", "paused", "paused_by_hand",
        "paused_tenants", "pending", "policies", "queue_names", "queues", "receipts",
        "reconfigured", "recurring", "requests", "retrying", "roster_changes", "rounds", "scope",
        "served", "settings", "staged_letter", "start_windows", "store_uses", "tenant_counts",
        "timetables", "touched", "worker_profiles", "workflows",
    )  # fmt: skip

    def __init__(self) -> None:
        self.settings = ClusterSettings()
        self.level = FIRST_LEVEL
        self.applied_index = 0
        self.log_time_ms = 0
        self.counters = Counters()
        self.identities = Identities()
        self.jobs = JobMap()
        self.packed = PackedJobs()
        self.keys = IdempotencyKeys()
        self.requests: DedupCache[RememberedRequest] = DedupCache()
        self.claims: DedupCache[RememberedClaim] = DedupCache()
        self.receipts: DedupCache[Receipt] = DedupCache()
        self.finished: Fifo[Execution | EndedJob] = Fifo()
        """Finished records in the order in which they ended, for retention. Excludes dead ones."""
        self.dead: OrderedDict[Execution, None] = OrderedDict()
        """Dead executions in the order in which they died."""
        self.finished_bytes = self.dead_bytes = 0
        """The sizes of `finished` and `dead`, by `sizes.kept_bytes`."""
        self.catch_up_us = 0
        """When the catch-up budget will be full again, in microseconds of log time."""
        self.compaction = (0, 0)
        """The log index and the log time of the latest compaction; see `features.compaction`."""
        self.configured: dict[str, ConfiguredQueue] = {}
        """The queues whose settings are not the default."""
        self.start_windows = 0
        """How many of them have a `StartWindow`."""
        self.instructions: OrderedDict[str, tuple[str, int]] = OrderedDict()
        """Each worker's instruction and the log time at which it was given, oldest first."""
        self.store_uses: dict[tuple[str, str], StoreUse] = {}
        self.served: dict[str, None] = {}
        """The queues that have ever had a worker; see `features.workers`."""
        self.worker_profiles = WorkerProfiles()
        self.roster_changes = 0
        """Counts the changes of the profiles and the draining versions. It is not stored."""
        self.declaration_changes = 0
        """Counts the operations in `machine.DECLARING`. It is not stored."""
        self.draining_versions: dict[str, None] = {}
        """The versions whose workers get only their pinned runs, oldest first."""
        self.api_keys = ApiKeys()
        self.audit = AuditLog()
        self.last_backup_ms = 0
        """The log time at which a backup was last confirmed; 0 if none was."""
        self.cluster_paused_ms = 0
        """The log time since which the cluster is paused; 0 if it is not."""
        self.paused_tenants: dict[str, int] = {}
        """Each with the log time of its pause. It is replaced, so that a reader may keep it."""
        self.erasures = Erasures()
        self.declarations = Declarations()
        self.ended_schedules = EndedSchedules()
        self.outbox = RowReceipts()
        self.bulk_actions = BulkActions()
        self.notification_rules: dict[str, NotificationRule] = {}
        self.owed_reactions: deque[tuple[Reaction, bytes]] = deque()
        """The reactions that have no job yet, each with its payload, oldest first."""
        self.owed_bytes = 0
        self.staged_letter: tuple[bytes, ...] = ()
        """The parts of a dead letter that is about to be replayed from the archive."""
        self.scope: Scope = ()
        """The queues of the API key whose request is being applied. Other jobs cannot be changed.

        Tables and workflows store it for the effects that follow later. It is empty otherwise.
        """
        self.full_in_archive: tuple[str, ...] = ()
        """The queues of the `WithFullArchive` that is being applied."""
        self.memory = MemoryAccount()
        self.limits = NamedLimits(self.memory)
        self.workflows = Workflows(self.memory)
        # Derived from the records:
        self.pending: TimeBuckets[Execution] = TimeBuckets(_BUCKET_MS)
        """The scheduled executions, except those in `packed`."""
        self.tenant_counts = TenantCounts()
        self.timetables: TimeBuckets[Job] = TimeBuckets(_BUCKET_MS)
        self.leased: dict[int, Execution] = {}
        """Leased and running executions by token, that is, in the order of their grants."""
        self.retrying: dict[Execution, None] = {}
        """The pending executions that have used an attempt."""
        self.key_costs = KeyCosts(self.memory)
        self.debounced = DebounceLines()
        self.deadlines = Deadlines()
        self.durable = DurableIndex(self.memory)
        self.names: dict[str, Job] = {}
        """Recurring jobs by name, until their timetable ends."""
        self.rounds = Rounds()
        self.recurring = RecurringJobs()
        self.paused: dict[str, dict[Job, None]] = {}
        """The paused recurring jobs, by queue. No value is empty."""
        self.paused_by_hand: dict[str, dict[Job, None]] = {}
        """The jobs in `paused` that an operator may forget; see `is_paused_by_hand`."""
        self.parked = 0
        """The number of parked timetables. They may be paused too."""
        self.queues: dict[str, QueueCounts] = {}
        self.queue_names = SortedNames()
        self.configured_names = SortedNames()
        """The keys of `queues` and of `configured`."""
        self.policies: dict[RetryPolicy, RetryPolicy] = {}
        """Interned retry policies. Most jobs use one of a few."""
        self._options: dict[Options, Options] = {}
        self._timetables: dict[Timetable, Timetable] = {}
        self.dump: ChangeListener | None = None
        """The newest snapshot in progress. It is notified before each change, and notifies older
        ones.
        """
        # Only within one entry:
        self.touched: list[Execution | Job] = []
        self.reconfigured: list[str] = []
        """Queues whose settings changed."""
        self.instructed: list[str] = []
        """Workers whose instruction changed."""
        # `finished` is a FIFO that must be rebuilt for such a removal, so they are removed
        # together.
        self.no_longer_finished: list[Execution] = []
        """Those that retention has yet to take out of `finished`; see `durable.overdue`."""
        self.ended_workflows: list[Workflow] = []
        # The archive writes its rows after the entry, when the job has forgotten these details.
        self.deleted_runs: dict[Execution, RunDetails] = {}
        self.events = EventBatch()
        self._next_job = 0
        self._next_token = 0
        self._next_occurrence = 0

    def outline(self) -> Store:
        """Return a store without jobs, for a node that has unloaded this one.

        It has what the node needs for its status, its archive, and the API keys of requests.
        """
        outline = Store()
        outline.settings = self.settings
        outline.level = self.level
        outline.applied_index = self.applied_index
        outline.log_time_ms = self.log_time_ms
        outline.counters = self.counters
        outline.identities = self.identities
        outline.memory.set_budget(self.memory.budget)
        outline.cluster_paused_ms = self.cluster_paused_ms
        outline.last_backup_ms = self.last_backup_ms
        outline.compaction = self.compaction
        outline.configured = self.configured
        outline.erasures = self.erasures
        outline.api_keys = self.api_keys
        return outline

    def begin_entry(self, index: int, log_time_ms: int) -> None:
        """Start applying the entry at `index`. Log time never decreases here."""
        self.applied_index = index
        # A new leader's clock may be behind that of the previous one.
        self.log_time_ms = max(self.log_time_ms, log_time_ms)
        self.touched = []
        self.reconfigured = []
        self.instructed = []
        self.ended_workflows = []
        self.deleted_runs = {}
        self.keys.of_deleted.clear()
        self.durable.shortages.clear()
        self.durable.keys.freed.clear()
        self.limits.changed.clear()
        self.recurring.defined.clear()
        self.events = EventBatch()
        # Numbers derive from the index, so they rise with the log and need no stored counter.
        self._next_job = self._next_token = index * NUMBERED_PER_ENTRY
        self._next_occurrence = self._next_job

    def add_job(self, job: Job) -> None:
        """Add a job without executions, creating its queue if necessary. Its size is set."""
        counts = self.queues.get(job.queue)
        if counts is None:
            counts = self.add_queue(job.queue)
        counts.jobs += 1
        if job.options is not NO_OPTIONS:
            counts.count_options(job.options, 1)
        # All jobs of a queue then share one string, in place of a decoded copy each.
        job.queue = counts.name
        self.jobs.add(job)
        recurrence = job.recurrence
        if recurrence is not None and not recurrence.ended:
            self.plan(job)
            self.recharge_schedule(job)
            self.recurring.add(job)
            if recurrence.name:
                self.names[recurrence.name] = job
                self.ended_schedules.forget(recurrence.name)
                self.index_round(job)

    def add_queue(self, name: str) -> QueueCounts:
        counts = self.queues[name] = QueueCounts(name)
        self.queue_names.add(name)
        return counts

    def add_pending(self, execution: Execution) -> None:
        """Index a scheduled execution by its due time."""
        self.pending.add(execution.due_ms, execution)
        if execution.job.tenant:
            self.tenant_counts.add(execution, self.log_time_ms)

    def discard_pending(self, execution: Execution) -> None:
        """Undo `add_pending`. Call this before changing the due time."""
        if self.pending.discard(execution.due_ms, execution) and execution.job.tenant:
            self.tenant_counts.remove(execution)

    def count_for_tenant(self, job: Job, one: int) -> None:
        """Remove (-1) a job from `tenant_counts` before its queues change, or add it again (1)."""
        if not job.tenant:
            return
        for execution in self.executions_of(job):
            if execution.state is not ExecutionState.SCHEDULED:
                continue
            if one > 0:
                self.tenant_counts.add(execution, self.log_time_ms)
            else:
                self.tenant_counts.remove(execution)

    def set_tenant(self, job: Job, tenant: str) -> None:
        self.count_for_tenant(job, -1)
        job.tenant = tenant
        self.count_for_tenant(job, 1)

    def key_limit(self, queue: str) -> int:
        """Return how many jobs with one concurrency key may run at once; 0 for no limit."""
        configured = self.configured.get(queue)
        if configured is not None and configured.settings.max_concurrency_per_key:
            return configured.settings.max_concurrency_per_key
        return 1 if self.level >= feature_levels.ONE_PER_KEY else 0

    def drop_if_empty(self, counts: QueueCounts) -> None:
        """A queue exists only while it has jobs. Its settings are stored apart, and stay."""
        if counts.jobs == 0:
            del self.queues[counts.name]
            self.queue_names.remove(counts.name)

    def index_round(self, job: Job) -> None:
        """Update `rounds` when a timetable begins or ends, or an ended one gains or loses a run."""
        recurrence = job.recurrence
        if recurrence is not None and recurrence.name:
            self.rounds.update(job, self.names.get(recurrence.name))

    def latest_round(self, name: str) -> Job | None:
        """Return the newest job of a name that a delete would end, or the copy of it."""
        latest = self.names.get(name) or self.ended_schedules.by_name.get(name)
        if latest is not None or self.level < ROUNDS:
            return latest
        return next(reversed(self.rounds.undeleted(name)), None)

    def plan(self, job: Job) -> None:
        """Index a job's timetable by the time of its next advance."""
        if job.timetable_advances:
            self.timetables.add(job.next_advance_ms, job)
        self._count_stopped(job, 1)

    def unplan(self, job: Job) -> None:
        """Undo `plan`. Call this before changing anything that `plan` reads."""
        if job.timetable_advances:
            self.timetables.discard(job.next_advance_ms, job)
        self._count_stopped(job, -1)

    def _count_stopped(self, job: Job, one: int) -> None:
        recurrence = job.recurrence
        if recurrence is not None and not (recurrence.moves or recurrence.ended):
            if recurrence.paused_ms and one > 0:
                self.paused.setdefault(job.queue, {})[job] = None
            elif recurrence.paused_ms:
                remove_from(self.paused, job.queue, job)
            self.parked += one if recurrence.parked else 0
            self.index_pause(job)

    def index_pause(self, job: Job) -> None:
        """Update `paused_by_hand` after a change of a job's pause or owner."""
        if job in self.paused.get(job.queue, ()) and is_paused_by_hand(job):
            self.paused_by_hand.setdefault(job.queue, {})[job] = None
        else:
            discard_from(self.paused_by_hand, job.queue, job)

    def end_timetable(self, job: Job) -> None:
        """End a job's timetable, so that it creates no further occurrence."""
        recurrence = job.recurrence
        if recurrence is not None and not recurrence.ended:
            self.unplan(job)
            recurrence.ended = True
            self.recharge_job(job)
            self.names.pop(recurrence.name, None)
            self.index_round(job)
            self.recurring.remove(job)
            self.touched.append(job)
            # Retention deletes a job with its last execution, so one without any needs its own
            # entry.
            if not job.executions:
                self.finished.append(EndedJob(job, self.log_time_ms))
                self.finished_bytes += kept_bytes(job)
                self.memory.finished += job.size

    def reopen_timetable(self, job: Job, recurrence: Recurrence) -> None:
        """Undo `end_timetable` for a job whose name is free. The caller measures the job again."""
        recurrence.ended = False
        self.recurring.add(job)
        if recurrence.name:
            self.names[recurrence.name] = job
            self.ended_schedules.forget(recurrence.name)
            self.index_round(job)
        self.plan(job)

    def count_other_bytes(self) -> None:
        """Update `memory.other`. Call it at the end of an entry, and after loading a snapshot."""
        self.memory.other = (
            self.keys.size
            + self.requests.size
            + WINDOW_BYTES * self.start_windows
            + (self.limits.counted_bytes if self.limits.size else 0)
            + self.claims.size
            + self.erasures.size
            + self.receipts.size
            + self.declarations.size
            + self.declarations.tasks.size
            + self.declarations.versions.size
            + _DECLARED_QUEUE_BYTES * len(self.declarations.queues)
            + _SERVED_QUEUE_BYTES * (len(self.served) + len(self.draining_versions))
            + _STORE_USE_BYTES * len(self.store_uses)
            + self.worker_profiles.size
            + self.ended_schedules.size
            + self.outbox.size
            + self.owed_bytes
            + self.durable.keys.dead_size
            + self.api_keys.size
            + _QUEUE_BYTES * len(self.queues)
            + _SETTING_BYTES * len(self.paused_tenants)
            + _SETTING_BYTES * (len(self.configured) + len(self.instructions))
        )
        if self.notification_rules:
            self._count_part(
                RULE_BYTES * len(self.notification_rules), RULES_PART, BOUNDED_REGISTRIES
            )
        if self.bulk_actions.size:
            self._count_part(self.bulk_actions.size, BULK_PART, BOUNDED_REGISTRIES)
        if self.audit.size:
            self._count_part(self.audit.size, AUDIT_PART, BOUNDED_AUDIT_LOG)
        for part in self.staged_letter:
            self.memory.other += len(part)

    def _count_part(self, size: int, part: int, from_level: int) -> None:
        """Count at most a part of the budget, so that these records cannot keep jobs out.

        They exceed it if the budget has shrunk. The audit log also does by its summaries.
        """
        if self.level >= from_level:
            size = min(size, self.memory.limit // part)
        self.memory.other += size

    def charge(self, execution: Execution) -> None:
        """Measure an execution, and add it to the total for its state."""
        execution.size = execution_bytes(execution)
        self._add_bytes(execution, execution.size)
        if execution.state not in TERMINAL:
            self.charge_key(execution, self.queues[execution.job.queue])

    def charge_key(self, execution: Execution, counts: QueueCounts) -> None:
        """Count the key of an unfinished execution; see `key_costs`."""
        if self.level >= feature_levels.KEY_COSTS:
            self.key_costs.add(execution, counts)

    def refund(self, execution: Execution) -> None:
        """Undo `charge`. Call it before the execution changes its state."""
        self._add_bytes(execution, -execution.size)
        self.key_costs.discard(execution)

    def recharge(self, execution: Execution) -> None:
        """Measure an execution again after its content has changed."""
        self.refund(execution)
        self.charge(execution)

    def _add_bytes(self, execution: Execution, size: int) -> None:
        if execution.state not in TERMINAL:
            self.queues[execution.job.queue].size += size
            self.memory.jobs += size
        elif execution.state is _DEAD:
            self.memory.dead += size
            self.queues[execution.job.queue].dead_size += size
        else:
            self.memory.finished += size

    def recharge_schedule(self, job: Job) -> None:
        """Measure a schedule again after its history has changed."""
        recurrence = job.recurrence
        assert recurrence is not None
        size = 0 if recurrence.ended else job.size + past_bytes(recurrence)
        self.queues[job.queue].size += size - recurrence.size
        self.memory.jobs += size - recurrence.size
        recurrence.size = size

    def recharge_job(self, job: Job) -> None:
        """Measure a job and its executions again after an edit, or when its timetable ends."""
        job.size = job_bytes(job)
        if job.recurrence is not None:
            self.recharge_schedule(job)
        for execution in self.executions_of(job):
            self.recharge(execution)

    def number_job(self) -> int:
        self._next_job += 1
        return self._next_job - 1

    @property
    def next_job_id(self) -> int:
        """The lowest id that a later job can get."""
        return self._next_job

    @property
    def job_ids_left(self) -> int:
        """How many more job ids this entry can allocate."""
        return (self.applied_index + 1) * NUMBERED_PER_ENTRY - self._next_job

    @property
    def backlog(self) -> int:
        """What `max_pending` limits: scheduled executions, and steps that workflows hold."""
        return self.pending.count + self.packed.count + self.workflows.held

    def number_occurrence(self) -> int:
        """Allocate a sequence number for an occurrence of a recurring job.

        It only breaks ties between due times, so occurrences beyond an entry's range share its last
        number.
        """
        highest = (self.applied_index + 1) * NUMBERED_PER_ENTRY - 1
        self._next_occurrence = min(self._next_occurrence + 1, highest)
        return self._next_occurrence

    def number_tokens(self, count: int) -> int:
        """Allocate `count` consecutive fencing tokens and return the first."""
        first = self._next_token
        self._next_token += count
        return first

    def share_policy(self, policy: RetryPolicy) -> RetryPolicy:
        # These tables only save memory, so they may be dropped, and may differ between nodes.
        if len(self.policies) >= _POLICIES_SHARED:
            self.policies.clear()
        return self.policies.setdefault(policy, policy)

    def share_options(self, options: Options) -> Options:
        """Intern the options of a task's job, unless they probably differ from job to job."""
        if not options.task:
            return options
        # Options that are unique would fill the table, and so push out those that are shared.
        if options.concurrency_key or options.expires_ms or options.debounce:
            return _with_shared_names(options)
        for use in options.limits:
            if use.key or use.cost != 1:
                return _with_shared_names(options)
        if len(self._options) >= _OPTIONS_SHARED:
            self._options.clear()
        return self._options.setdefault(options, options)

    def share_timetable(self, timetable: Timetable) -> Timetable:
        """Intern a timetable, unless it is large: the table may outlast its jobs."""
        if not is_small(timetable):
            return timetable
        if len(self._timetables) >= _TIMETABLES_SHARED:
            self._timetables.clear()
        return self._timetables.setdefault(timetable, timetable)

    def execution(self, job_id: int, nominal_ms: int) -> Execution | None:
        """Look up an execution for reading."""
        job = self.jobs.get(job_id)
        if job is None:
            return None
        executions = job.executions
        if type(executions) is Execution:
            return executions if executions.nominal_ms == nominal_ms else None
        assert isinstance(executions, Runs)
        return executions.get(nominal_ms)

    def job_to_change(self, job_id: int) -> Job | None:
        """Look up a job in `scope` whose own record is about to change."""
        job = self.jobs.get(job_id)
        # The API has checked the queue too, but the job may have moved since.
        if self.scope and job is not None and not in_scope(self.scope)(job.queue):
            return None
        # A snapshot is written while entries are applied. A change that bypasses these lookups and
        # `will_change` would leak into a snapshot of an earlier position.
        if self.dump is not None and job is not None:
            self.dump.keep_job(job)
        return job

    def execution_to_change(self, job_id: int, nominal_ms: int) -> Execution | None:
        """Look up an execution in `scope` that is about to change, together with its job."""
        execution = self.execution(job_id, nominal_ms)
        if self.scope and execution is not None and not in_scope(self.scope)(execution.job.queue):
            return None
        if self.dump is not None and execution is not None:
            self.dump.keep_execution(execution)
        return execution

    def is_still(self) -> bool:
        """Return whether the cluster's pause holds its idle leases and its clean-ups."""
        return self.cluster_paused_ms > 0 and self.level >= feature_levels.STILL_PAUSE

    def is_held_by_tenant(self, execution: Execution) -> bool:
        """Whether its tenant is paused. A clean-up passes, so that a cancellation can finish."""
        if not self.paused_tenants:
            return False
        return execution.job.tenant in self.paused_tenants and not execution.cancel_requested

    def holds_cleanup(self, execution: Execution) -> bool:
        """Return whether the time for a waiting execution's clean-up stands still."""
        return self.is_still() and execution in self.durable.cleaning_up

    def will_change(self, execution: Execution) -> None:
        """Call this before changing an execution that was not looked up for a change."""
        if self.dump is not None:
            self.dump.keep_execution(execution)

    def held(self, job_id: int, nominal_ms: int, token: int) -> Execution | None:
        """Look up an execution for a change, if it is currently leased under `token`."""
        # A worker sends all three values, so the token may belong to another execution.
        execution = self.leased.get(token)
        if (
            execution is not None
            and execution.nominal_ms == nominal_ms
            and execution.job.id == job_id
        ):
            if self.dump is not None:
                self.dump.keep_execution(execution)
            return execution
        return None

    def executions_of(self, job: Job) -> list[Execution]:
        """Return a job's stored executions by nominal time."""
        executions = job.executions
        return list(executions.values()) if isinstance(executions, Runs) else [executions]


def count_key(counts: QueueCounts, job: Job, one: int) -> None:
    """Count the start (1) or end (-1) of a lease under its job's concurrency key or workflow."""
    if job.options.workflow is not None:
        counts.leased_to_workflows += one
    key = job.options.concurrency_key
    if key:
        add_count(counts.leased_by_key, key, one)


def is_idle(job: Job) -> bool:
    """Return whether a job has no current or future execution. It may have been deleted."""
    executions = job.executions
    if type(executions) is Execution:
        return executions.state in TERMINAL
    recurrence = job.recurrence
    return recurrence is None or (recurrence.ended and not recurrence.live)


def _with_shared_names(options: Options) -> Options:
    """Intern the names of an app and its task. Decoding gives each job its own copies."""
    if not options.app:
        return options
    task, app = _shared_names(options.task, options.app)
    return replace(options, task=task, app=app)


@lru_cache(maxsize=_OPTIONS_SHARED)
def _shared_names(task: str, app: str) -> tuple[str, str]:
    return task, app
