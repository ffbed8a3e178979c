"""The replicated state machine: it applies committed log entries and returns their results.

It is deterministic: no clock, randomness or I/O. Nodes that apply the same entries hold the same
state, byte for byte (`digest`).
"""

# Compiled with mypyc.

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any, Final

from mypy_extensions import mypyc_attr

from timeball.cluster.state import archived_letters, queries
from timeball.cluster.state.apply import (
    admin,
    budget,
    catchup_budget,
    dead_letters,
    executions,
    job_updates,
    jobs,
    leases,
    outbox,
    queues,
    receipts,
    rewind,
    timetables,
    workers,
)
from timeball.cluster.state.apply.declarations import declare_job, declare_queue
from timeball.cluster.state.apply.durable import checkpoints, children, room, suspension
from timeball.cluster.state.apply.durable.tables import annotate
from timeball.cluster.state.apply.notifications import rules as notification_rules
from timeball.cluster.state.apply.retention import trim
from timeball.cluster.state.apply.workflows import agenda, follow_ups, graphs, lifecycle, scheduled
from timeball.cluster.state.bulk import steps as bulk_steps
from timeball.cluster.state.entry_checks import check_level, check_limits
from timeball.cluster.state.indexes.bulk_actions import BulkActions
from timeball.cluster.state.indexes.declarations import Declarations
from timeball.cluster.state.indexes.durable import DurableIndex, Need
from timeball.cluster.state.indexes.idempotency_keys import IdempotencyKey, IdempotencyKeys
from timeball.cluster.state.indexes.listings import RecurringJobs, SortedNames
from timeball.cluster.state.indexes.memory import MemoryAccount
from timeball.cluster.state.indexes.outbox import RowReceipts
from timeball.cluster.state.indexes.workflows import Workflows
from timeball.cluster.state.model.counts import ConfiguredQueue, Counters, QueueCounts
from timeball.cluster.state.model.events import NO_EVENTS, EventBatch
from timeball.cluster.state.model.records import (
    Execution,
    ExecutionState,
    Job,
    JobState,
    RunDetails,
)
from timeball.cluster.state.model.sizes import Usage
from timeball.cluster.state.model.workflows import Workflow
from timeball.cluster.state.schema import limits, operations
from timeball.cluster.state.schema.api_keys import ApiKey
from timeball.cluster.state.schema.feature_levels import SUPPORTED_LEVEL
from timeball.cluster.state.schema.notifications import NotificationRule
from timeball.cluster.state.schema.operations import Entry, decode_entry
from timeball.cluster.state.schema.results import ChangeStatus, Recorded
from timeball.cluster.state.schema.settings import ClusterSettings
from timeball.cluster.state.schema.workflows import WorkflowResult
from timeball.cluster.state.snapshot import loader, writer
from timeball.cluster.state.store import Store
from timeball.wheel import TimeBuckets


@dataclass
class ApplyResult:
    """The effects of applying one entry.

    `halt` is None, or the reason why this node could not apply the entry and must stop. `results`
    has one result per operation, in order. `touched` lists the records whose timers must be
    recomputed: executions that were scheduled, leased or ended, and jobs whose timetable advanced
    or ended. A record may appear more than once, and shows its state after the whole entry.
    `queues` lists the queues whose settings changed, and `workers` the workers whose instruction
    changed.
    """

    halt: str | None
    results: list[object]
    touched: list[Execution | Job]
    queues: Sequence[str] = ()
    events: EventBatch = NO_EVENTS
    """The entry's events, in order."""
    previous: int = 0
    """The index of the previously applied entry. Entries in between carried no operations."""
    workers: Sequence[str] = ()
    workflows: Sequence[Workflow] = ()
    """The workflows that ended. They are intact until the next entry is applied."""
    deleted_runs: dict[Execution, RunDetails] | None = None
    """The executions of recurring jobs that retention removed, with what their jobs knew."""


def _lead(store: Store, operation: operations.Lead) -> str | None:
    store.staged_letter = ()  # the request that staged it has ended with its leader's term
    settings = operation.settings
    for name in ClusterSettings.__struct_fields__:
        if not 0 <= getattr(settings, name) <= limits.MAX_SETTING:
            return f"{name} must be between 0 and {limits.MAX_SETTING}; settings unchanged"
    store.settings = settings
    return None


def _raise_level(store: Store, operation: operations.RaiseLevel) -> bool:
    if store.level != operation.current or operation.level <= store.level:
        return False
    store.level = operation.level
    return True


def _apply_once(store: Store, operation: operations.Idempotent) -> Recorded:
    return receipts.apply_once(store, operation, _RULES[type(operation.operation)])


def _apply_audited(store: Store, operation: operations.Audited) -> object:
    return admin.apply_audited(store, operation, _RULES)


def _apply_scoped(store: Store, scoped: operations.Scoped) -> object:
    store.scope = scoped.scope
    result = _RULES[type(scoped.operation)](store, scoped.operation)
    store.scope = ()
    return result


_RULES: Final[dict[type, Callable[[Store, Any], object]]] = {
    operations.CreateJobs: jobs.create_jobs,
    operations.CancelJobs: jobs.cancel_jobs,
    operations.Claim: leases.claim,
    operations.Start: leases.start,
    operations.ReportProgress: leases.report_progress,
    operations.Succeed: leases.succeed,
    operations.Fail: leases.fail,
    operations.Release: leases.release,
    operations.Expire: leases.expire,
    operations.AdvanceTimetables: timetables.advance_timetables,
    operations.Replay: dead_letters.replay,
    operations.Lead: _lead,
    operations.SetBudget: budget.set_budget,
    operations.RaiseLevel: _raise_level,
    operations.PauseJob: timetables.pause_job,
    operations.ResumeJob: timetables.resume_job,
    operations.TriggerJob: timetables.trigger_job,
    operations.BackfillJob: timetables.backfill_job,
    operations.UpdateJob: job_updates.update_job,
    operations.PutJob: job_updates.put_job,
    operations.ParkTimetables: timetables.park_timetables,
    operations.PurgeDead: dead_letters.purge_dead,
    operations.ConfigureQueue: queues.configure_queue,
    operations.SkipExpired: executions.skip_expired,
    operations.InstructWorker: workers.instruct_worker,
    operations.RewindLogTime: rewind.rewind_log_time,
    operations.Idempotent: _apply_once,
    operations.Audited: _apply_audited,
    operations.Scoped: _apply_scoped,
    operations.DeclareJob: declare_job,
    operations.CreateApiKey: admin.create_api_key,
    operations.RevokeApiKey: admin.revoke_api_key,
    operations.UploadGraph: graphs.upload_graph,
    operations.CreateWorkflow: lifecycle.create_workflow,
    operations.CancelWorkflow: lifecycle.cancel_workflow,
    operations.RetryWorkflow: archived_letters.retry_workflow,
    operations.StartWorkflowRuns: scheduled.start_runs,
    operations.ContinueWorkflows: agenda.continue_workflows,
    operations.SucceedWithFollowUps: follow_ups.succeed_with_follow_ups,
    operations.ReplayArchived: archived_letters.replay_archived,
    operations.PurgeArchived: archived_letters.purge_archived,
    operations.StageLetter: archived_letters.stage_letter,
    operations.SendRow: outbox.send_row,
    operations.ReleaseRows: outbox.release_rows,
    operations.StartBulk: bulk_steps.start,
    operations.StepBulk: bulk_steps.step,
    operations.StopBulk: bulk_steps.stop,
    operations.PutNotificationRule: notification_rules.put_rule,
    operations.DeleteNotificationRule: notification_rules.delete_rule,
    operations.SendTestNotification: notification_rules.send_test,
    operations.Notify: notification_rules.notify,
    operations.WriteCheckpoints: checkpoints.write_checkpoints,
    operations.SendMessage: checkpoints.send_message,
    operations.Suspend: suspension.suspend,
    operations.EndSleep: suspension.end_sleep,
    operations.Annotate: annotate,
    operations.DeclareQueue: declare_queue,
    operations.ServeQueues: workers.serve_queues,
}


@mypyc_attr(allow_interpreted_subclasses=True)
class StateMachine:
    """The state of the cluster. Only `apply` and `load` change it.

    The collections that it exposes (`pending`, `leased` and so on) are read-only to callers. `load`
    replaces them, so do not keep references to them.
    """

    def __init__(self, supported_level: int = SUPPORTED_LEVEL) -> None:
        """Create an empty state that supports feature levels up to `supported_level`."""
        self._store = Store()
        self.supported_level = supported_level
        self.halted: str | None = None
        """Why no further entry is applied; None in normal operation."""

    def apply(self, index: int, entry: bytes) -> ApplyResult:
        """Apply the committed entry at `index`. Never raises.

        Indexes increase, with gaps for the entries that Raft writes itself (a new leader's
        barrier). If this node cannot apply an entry exactly as the others do (an unknown operation,
        a repeated index, a bug), it halts permanently: a state that may have diverged must not
        continue.
        """
        if self.halted is None:
            # The only broad catch: any unexpected error halts the state machine.
            try:
                self.halted = self._check_index(index)
                if self.halted is None:
                    return self._apply(index, decode_entry(entry))
            except Exception as error:  # noqa: BLE001
                self.halted = f"entry {index}: {type(error).__name__}: {error}"
        return ApplyResult(self.halted, [], [])

    def _check_index(self, index: int) -> str | None:
        previous = self._store.applied_index
        if index <= previous:
            return f"entry {index} does not follow entry {previous}"
        return None

    def _apply(self, index: int, entry: Entry) -> ApplyResult:
        store = self._store
        self.halted = check_limits(index, entry) or check_level(
            index, entry, store.level, self.supported_level
        )
        if self.halted is not None:
            return ApplyResult(self.halted, [], [])
        previous = store.applied_index
        store.begin_entry(index, entry.log_time_ms)
        results = [_RULES[type(operation)](store, operation) for operation in entry.operations]
        assert store.job_ids_left >= 0, "the entry needs more job ids than it has"
        if store.workflows.graphs:
            agenda.advance(store)
        if store.durable.abandoned:
            children.cancel_abandoned(store)
        trim(store)
        return ApplyResult(
            None,
            results,
            store.touched,
            store.reconfigured,
            store.events,
            previous,
            store.instructed,
            store.ended_workflows,
            store.deleted_runs,
        )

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
    def counters(self) -> Counters:
        """Totals since the start of the log."""
        return self._store.counters

    @property
    def queues(self) -> Mapping[str, QueueCounts]:
        """Each queue's counts, by name."""
        return self._store.queues

    @property
    def configured(self) -> Mapping[str, ConfiguredQueue]:
        """The queues whose settings are not the default, by name; with or without jobs."""
        return self._store.configured

    @property
    def queue_names(self) -> SortedNames:
        """The keys of `queues`, sorted."""
        return self._store.queue_names

    @property
    def configured_names(self) -> SortedNames:
        """The keys of `configured`, sorted."""
        return self._store.configured_names

    @property
    def instructions(self) -> Mapping[str, tuple[str, int]]:
        """Each worker's instruction and the log time at which it was given, by worker name."""
        return self._store.instructions

    @property
    def served(self) -> Collection[str]:
        """The queues that have ever had a worker, up to `limits.MAX_SERVED_QUEUES`."""
        return self._store.served

    @property
    def pending(self) -> TimeBuckets[Execution]:
        """Every scheduled execution by its due time."""
        return self._store.pending

    @property
    def timetables(self) -> TimeBuckets[Job]:
        """Every job with a running timetable, by the due time of its planned occurrence."""
        return self._store.timetables

    @property
    def leased(self) -> Mapping[int, Execution]:
        """Every leased or running execution by its token, in the order of the grants."""
        return self._store.leased

    @property
    def retrying(self) -> Collection[Execution]:
        """Every scheduled execution that has used an attempt."""
        return self._store.retrying

    @property
    def dead(self) -> OrderedDict[Execution, None]:
        """The dead executions in memory, in the order in which they died."""
        return self._store.dead

    def finished_executions(self) -> Iterator[Execution]:
        """Iterate over the finished executions in memory as of now, while the state may change."""
        return queries.finished_executions(self._store)

    @property
    def workflows(self) -> Workflows:
        """The workflows, and the step of each job that has one."""
        return self._store.workflows

    @property
    def durable(self) -> DurableIndex:
        """What is derived from the tables of executions. A table itself is `Execution.table`."""
        return self._store.durable

    @property
    def backlog(self) -> int:
        """What `max_pending` limits: scheduled executions, and steps that workflows hold."""
        return self._store.backlog

    @property
    def memory(self) -> MemoryAccount:
        """The size of the state, and its budget."""
        return self._store.memory

    @property
    def has_staged_letter(self) -> bool:
        """Whether parts of a dead letter's record wait for the operation that uses them."""
        return any(self._store.staged_letter)

    def refusal_of(self, demand: dict[str, Usage]) -> ChangeStatus | None:
        """Return why the budget or a quota would refuse this new work, given by queue."""
        return budget.refusal_of_all(self._store, demand)

    def free_bytes(self, queue: str) -> int:
        """Return how far a queue is below its limit in bytes; negative if it is beyond it."""
        return budget.free_bytes(self._store, queue)

    def capacity(self, execution: Execution, need: Need) -> int:
        """Return how many executions with this need may run at once, if this one is among them."""
        return room.capacity(self._store, execution, need)

    def keyed_workflow(self, scope: str, key: str, fingerprint: bytes) -> WorkflowResult | None:
        """Return the result of creating a workflow with this idempotency key, if it is held."""
        return lifecycle.find_keyed(self._store, scope, key, fingerprint)

    def job(self, job_id: int) -> Job | None:
        """Return a job by id; None if it never existed or retention has removed it."""
        return self._store.jobs.get(job_id)

    def named(self, name: str) -> Job | None:
        """Return the recurring job with this name; None once its timetable has ended."""
        return self._store.names.get(name)

    @property
    def recurring(self) -> RecurringJobs:
        """The recurring jobs that have not ended, by name."""
        return self._store.recurring

    @property
    def paused_timetables(self) -> int:
        """How many timetables are paused."""
        return self._store.paused

    @property
    def parked_timetables(self) -> int:
        """How many timetables are parked because they could not be evaluated."""
        return self._store.parked

    def catch_up_budget(self, now_ms: int) -> int:
        """Return how many catch-up runs the cluster's budget allows at `now_ms`."""
        return catchup_budget.available(self._store, now_ms)

    def execution(self, job_id: int, nominal_ms: int) -> Execution | None:
        """Return an execution; None if it never existed or retention has removed it."""
        return self._store.execution(job_id, nominal_ms)

    def debounce_blocker(self, execution: Execution) -> Execution | None:
        """Return the run with the same debounce key that an unfinished execution waits for."""
        return self._store.debounced.blocker_of(execution)

    def executions_of(self, job: Job) -> Sequence[Execution]:
        """Return a job's stored executions by nominal time."""
        return self._store.executions_of(job)

    def key_of(self, job: Job) -> IdempotencyKey | None:
        """Return a job's idempotency key; None if it has none or no longer holds it."""
        return self._store.keys.of_job(job, self._store.log_time_ms)

    @property
    def keys(self) -> IdempotencyKeys:
        """Every idempotency key."""
        return self._store.keys

    def oldest_finished(self, limit: int) -> list[Execution]:
        """Return the oldest dead executions and the oldest other finished ones, `limit` of each."""
        store = self._store
        finished = [one for one in islice(store.finished, limit) if isinstance(one, Execution)]
        return [*islice(store.dead, limit), *finished]

    @property
    def windowed_keys(self) -> int:
        """How many idempotency keys with a window are in memory."""
        return self._store.keys.windowed

    @property
    def held_keys(self) -> int:
        """How many idempotency keys are held until their jobs end."""
        return self._store.keys.held

    def remembered_claim(self, request_id: str) -> Sequence[tuple[int, int, int]] | None:
        """Return the leases (job, nominal_ms, token) that the claim with this id still holds.

        Returns None for an unknown request id, and an empty list if all its leases have ended.
        """
        return leases.remembered_claim(self._store, request_id)

    def receipt(self, request_id: str) -> Recorded | None:
        """The outcome of the administrative write with this request id, while it is remembered."""
        return receipts.find_receipt(self._store, request_id)

    @property
    def declarations(self) -> Declarations:
        """What is known about the jobs and queues that are declared in code."""
        return self._store.declarations

    @property
    def row_receipts(self) -> RowReceipts:
        """What the rows of outbox tables have created."""
        return self._store.outbox

    @property
    def bulk_actions(self) -> BulkActions:
        """The running bulk actions, and the latest that have ended."""
        return self._store.bulk_actions

    @property
    def notification_rules(self) -> dict[str, NotificationRule]:
        """The notification rules, by name."""
        return self._store.notification_rules

    def api_key(self, digest: bytes) -> ApiKey | None:
        """Return the API key with this SHA-256 digest. It may be revoked or expired."""
        return self._store.api_keys.with_digest(digest)

    def list_api_keys(self, after: str, limit: int) -> list[ApiKey]:
        """Return the first `limit` API keys whose names sort after `after`."""
        return self._store.api_keys.after(after, limit)

    def list_jobs(
        self,
        *,
        after: int | None = None,
        limit: int = 100,
        queue: str | None = None,
        state: JobState | None = None,
        tag: str | None = None,
        created: queries.Span = queries.ALWAYS,
        visible: queries.QueuePredicate | None = None,
        task: str | None = None,
    ) -> queries.Page[Job, int]:
        """List jobs, newest first, starting after the cursor `after`."""
        return queries.list_jobs(
            self._store, after, limit, queue, state, tag, created, visible, task
        )

    def list_executions(
        self,
        *,
        after: tuple[int, int] | None = None,
        limit: int = 100,
        queue: str | None = None,
        state: ExecutionState | None = None,
        tag: str | None = None,
        due: queries.Span = queries.ALWAYS,
        visible: queries.QueuePredicate | None = None,
        task: str | None = None,
    ) -> queries.Page[Execution, tuple[int, int]]:
        """List executions by descending job id, then by descending nominal time."""
        return queries.list_executions(
            self._store, after, limit, queue, state, tag, due, visible, task
        )

    def list_unfinished(
        self, after: tuple[int, int], before_job: int, limit: int
    ) -> queries.Page[Execution, tuple[int, int]]:
        """List unfinished executions, oldest job first, examining up to `limit` records."""
        return queries.list_unfinished(self._store, after, before_job, limit)

    def list_dead(
        self,
        *,
        after: tuple[int, int] | None = None,
        limit: int = 100,
        wanted: queries.DeadFilter = queries.ALL_DEAD,
    ) -> queries.Page[Execution, tuple[int, int]]:
        """List dead executions, most recently dead first."""
        return queries.list_dead(self._store, after, limit, wanted)

    def dump(self) -> writer.SnapshotWriter:
        """Start a snapshot of the current state, as an iterator of chunks.

        Entries may be applied while it is read. Read it to the end or close it. Several snapshots
        may be in progress at once.
        """
        dump = writer.SnapshotWriter(self._store)
        dump.attach()
        return dump

    def is_source_of(self, dump: writer.SnapshotWriter) -> bool:
        """Return whether a snapshot is still readable: no other state was loaded since it began."""
        return dump.reads(self._store)

    def load(self, chunks: Iterable[bytes]) -> None:
        """Replace the state with a snapshot. On an error the state is unchanged.

        Raises `ValueError` if the snapshot is invalid, and `LevelTooHigh` if this release does not
        support its feature level.
        """
        loading = self.loading()
        for chunk in chunks:
            loading.add(chunk)
        for _ in loading.finish():
            pass

    def loading(self) -> loader.Loading:
        """Start loading a snapshot incrementally. The current state stays in use meanwhile."""
        return loader.Loading(self._replace_store, self.supported_level)

    def _replace_store(self, store: Store) -> Store:
        """Switch to another store and return the previous one."""
        self._store, previous = store, self._store
        self.halted = None
        return previous

    def digest(self) -> str:
        """Return the BLAKE2b hash of a snapshot, in hex. Equal states have equal digests."""
        return writer.digest(self._store)
