"""The replicated state machine: it applies committed log entries and returns their results.

Raft calls `StateMachine.apply` on every node. That looks up the *rule* of each operation in
`_RULES`: a function that changes the `Store`, and returns a result even for invalid input. The
rules of an execution's life are in `apply/`. Each `Feature` brings further ones.

It is deterministic: no clock, randomness or I/O. Nodes that apply the same entries hold the same
state, byte for byte (`digest`). That includes nodes of different releases, and a node that applies
its old journal again. So what an entry does at a released feature level never changes, not even
the order of its steps.

A node that cannot apply an entry *halts*. If it skipped the entry, its state would differ from the
others', and it could grant a lease twice or lose a job without anyone noticing.
"""

# Compiled with mypyc.

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from mypy_extensions import mypyc_attr

from timeball.cluster.state.apply import (
    backfills,
    budget,
    dead_letters,
    deadlines,
    declines,
    deletions,
    early_claims,
    executions,
    job_updates,
    jobs,
    leases,
    limit_usage,
    packing,
    pauses,
    queues,
    receipts,
    rewind,
    timetables,
    waits,
)
from timeball.cluster.state.apply.durable import (
    backpressure,
    deadlocks,
    overdraft,
    pins,
    replies,
    reply_copies,
)
from timeball.cluster.state.apply.durable.tables import annotate
from timeball.cluster.state.apply.durable_operations import checkpoints, children, suspension
from timeball.cluster.state.apply.durable_operations.send_or_start import (
    pass_on_unread,
    send_or_start,
)
from timeball.cluster.state.apply.retention import frees_needed_room, key_limits_ms, trim
from timeball.cluster.state.apply.workflows import agenda, follow_ups, graphs, lifecycle, scheduled
from timeball.cluster.state.archived import continuations
from timeball.cluster.state.archived import dead_letters as archived_letters
from timeball.cluster.state.features import (
    api_keys,
    app_versions,
    audit,
    backups,
    cluster_pause,
    compaction,
    dead_holds,
    declarations,
    ended_schedules,
    erasures,
    identities,
    named_limits,
    notifications,
    outbox,
    reactions,
    task_schedules,
    tenant_pauses,
    workers,
)
from timeball.cluster.state.features import packing as packed_records
from timeball.cluster.state.features.bulk import single as single_actions
from timeball.cluster.state.features.bulk import steps as bulk_steps
from timeball.cluster.state.hooks import Feature, Rule
from timeball.cluster.state.indexes.durable import Need
from timeball.cluster.state.indexes.idempotency_keys import short_fingerprint
from timeball.cluster.state.indexes.named_limits import Obstacle
from timeball.cluster.state.indexes.packed_jobs import Line
from timeball.cluster.state.indexes.packed_keys import ended_among
from timeball.cluster.state.model.events import NO_EVENTS, EventBatch
from timeball.cluster.state.model.long_lines import forget_order
from timeball.cluster.state.model.records import Execution, Job, RunDetails
from timeball.cluster.state.model.sizes import Usage
from timeball.cluster.state.model.workflows import Workflow
from timeball.cluster.state.queries import StateReader
from timeball.cluster.state.schema import bounds, feature_levels, operations
from timeball.cluster.state.schema.definitions import NewJob, Options
from timeball.cluster.state.schema.durable import Checkpoint, SentRequest
from timeball.cluster.state.schema.feature_levels import SUPPORTED_LEVEL
from timeball.cluster.state.schema.operations import (
    NUMBERED_PER_ENTRY,
    Claim,
    CreateJobs,
    Entry,
    RaiseLevel,
    decode_entry,
)
from timeball.cluster.state.schema.results import ChangeStatus, Recorded
from timeball.cluster.state.schema.settings import ClusterSettings
from timeball.cluster.state.schema.workflows import StepDefinition, WorkflowResult
from timeball.cluster.state.snapshot import loader, writer
from timeball.cluster.state.snapshot.sections import SectionTable
from timeball.cluster.state.store import Store

FEATURES: Final[Sequence[Feature]] = (
    api_keys.FEATURE,
    audit.FEATURE,
    backups.FEATURE,
    bulk_steps.FEATURE,
    single_actions.FEATURE,
    cluster_pause.FEATURE,
    compaction.FEATURE,
    dead_holds.FEATURE,
    declarations.FEATURE,
    ended_schedules.FEATURE,
    app_versions.FEATURE,
    erasures.FEATURE,
    identities.FEATURE,
    named_limits.FEATURE,
    notifications.FEATURE,
    outbox.FEATURE,
    packed_records.FEATURE,
    task_schedules.FEATURE,
    tenant_pauses.FEATURE,
    reactions.FEATURE,
    workers.FEATURE,
)
SECTIONS: Final = SectionTable([section for feature in FEATURES for section in feature.sections])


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


def check_level(index: int, entry: Entry, level: int, supported: int) -> str | None:
    """Return why an entry cannot be applied at this feature level or by this release, if so.

    An operation above the cluster's level is a bug in its proposer. Newer releases could apply it
    and older ones could not, so all of them halt.
    """
    for operation in entry.operations:
        # At the highest level every operation that could be decoded is allowed. That saves asking,
        # which would look at each job of a batch.
        needed = level if level >= SUPPORTED_LEVEL else operation.required_level()
        if needed > level:
            return (
                f"entry {index}: {type(operation).__name__} needs feature level {needed}; the"
                f" cluster is at level {level}, and this release supports level {supported}"
            )
        # A raise from another level changes nothing (see `_raise_level`), so it halts no node.
        if (
            isinstance(operation, RaiseLevel)
            and operation.current == level
            and operation.level > supported
        ):
            return (
                f"entry {index} raises the cluster to feature level {operation.level}; this"
                f" release supports level {supported}: upgrade this node"
            )
    return None


def check_limits(index: int, entry: Entry) -> str | None:
    """Return why an entry of known operations cannot be applied, if so."""
    if entry.log_time_ms > bounds.MAX_TIME_MS:
        return f"entry {index}: log time {entry.log_time_ms} is beyond the year 9999"
    # A job id or a token is `index * NUMBERED_PER_ENTRY + position`. With more positions, the next
    # entry would give out the same numbers again.
    created = 0
    claimed = 0
    for operation in entry.operations:
        if isinstance(operation, CreateJobs):
            created += len(operation.jobs)
        elif isinstance(operation, Claim):
            claimed += len(operation.executions)
        elif isinstance(operation, operations.EarlyClaim):
            claimed += 1
    if max(created, claimed) > NUMBERED_PER_ENTRY:
        return (
            f"entry {index} creates {created} jobs and {claimed} leases;"
            f" the limit is {NUMBERED_PER_ENTRY} of each per entry"
        )
    return None


def _lead(store: Store, operation: operations.Lead) -> str | None:
    """Begin a leader's term. Its settings travel in the log, so that all nodes use the same."""
    # A large dead letter returns from the archive in parts. The request that has staged these has
    # ended with its leader's term, so nothing would ever use them.
    store.staged_letter = ()
    identities.adopt(store, operation.identity)
    settings = operation.settings
    for name in ClusterSettings.__struct_fields__:
        if not 0 <= getattr(settings, name) <= bounds.MAX_SETTING:
            return f"{name} must be between 0 and {bounds.MAX_SETTING}; settings unchanged"
    store.settings = settings
    _start_features(store)
    return None


def _raise_level(store: Store, operation: operations.RaiseLevel) -> bool:
    """Raise the feature level, and adapt the state to the rules of each level that this passes."""
    # A repeated or outdated proposal must neither lower the level nor adapt the state twice.
    if store.level != operation.current or operation.level <= store.level:
        return False
    store.level = operation.level
    store.limits.adopt_level(store.level)
    identities.adopt(store, operation.identity)
    if operation.current < feature_levels.RATE_WINDOWS <= operation.level:
        queues.drop_default_bursts(store)
    if operation.current < feature_levels.WAIT_RULES <= operation.level:
        # Below this level, the end of an execution without a table wakes nobody who waits for it.
        # The new rule acts only on later ends, so those who are still waiting are woken here.
        replies.wake_stranded(store)
        deadlocks.fail_existing_cycles(store)
    if operation.current < feature_levels.KEY_HOLDERS_FIRST <= operation.level:
        deadlocks.reorder_lines(store)
    if operation.current < feature_levels.KEY_RIGHTS <= operation.level:
        deadlocks.adopt_key_rights(store)
    # This one is `<`: it came with the level after `COMPACTION`, for limits from before that.
    if operation.current < feature_levels.COMPACTION < operation.level:
        queues.keep_failures(store)
    if operation.current < feature_levels.KEY_COSTS <= operation.level:
        # From this level, the memory budget counts the partition, concurrency, limit and batch keys
        # of unfinished jobs. The existing jobs are charged now, or this node would count less than
        # one that loads a snapshot and counts them all, and the two could admit different jobs.
        budget.charge_keys(store)
    if operation.current < feature_levels.PUNCTUAL_TIMERS <= operation.level:
        # The leader has set aside the timers that wait for an earlier one, and must look again.
        for name in sorted(store.rounds.by_name):
            executions.touch_shared_line(store, store.rounds.by_name[name])
    if operation.current < feature_levels.ONE_PER_KEY <= operation.level:
        deadlocks.check_all_holders(store)
    if operation.current < feature_levels.YIELDING_BACKFILLS <= operation.level:
        backfills.reorder_lines(store)
    _start_features(store)
    return True


def _start_features(store: Store) -> None:
    # This runs at every new leader and every raise of the level, so a hook must be safe to repeat.
    for feature in FEATURES:
        if feature.on_start is not None:
            feature.on_start(store)


def _apply_once(store: Store, operation: operations.Idempotent) -> Recorded:
    """Apply an operation that is wrapped with a request id. A repeat gets the first result."""
    return receipts.apply_once(store, operation, _RULES[type(operation.operation)])


def _rewind_log_time(store: Store, operation: operations.RewindLogTime) -> int:
    """Set log time back after a leader's clock was ahead, with the times that features store."""
    from_ms = store.log_time_ms
    rewound_ms = rewind.rewind_log_time(store, operation)
    for feature in FEATURES:
        if rewound_ms and feature.rewind is not None:
            feature.rewind(store, from_ms)
    return rewound_ms


def _apply_scoped(store: Store, scoped: operations.Scoped) -> object:
    """Apply an operation so that its effects stay within the queues of its API key."""
    # No `finally` is needed: a rule that raises halts the node.
    store.scope = scoped.scope
    result = _RULES[type(scoped.operation)](store, scoped.operation)
    store.scope = ()
    return result


def _apply_with_full_archive(store: Store, wrapper: operations.WithFullArchive) -> object:
    store.full_in_archive = wrapper.queues
    result = _RULES[type(wrapper.operation)](store, wrapper.operation)
    store.full_in_archive = ()
    return result


def _apply_counted(rule: Rule, store: Store, operation: object) -> object:
    store.declaration_changes += 1
    return rule(store, operation)


DECLARING: Final = (
    operations.DeclareJob,
    operations.SetStopped,
    operations.DeclareTask,
    operations.DeclareQueue,
    operations.DeclareLimit,
    operations.RecordVersion,
    operations.DrainVersion,
    operations.ConfigureQueue,
    operations.ConfigureLimit,
    operations.DeleteLimit,
    operations.RaiseLevel,
)
"""The operations after which the same declaration may get another result.

They are counted, because the API reuses the result of a declaration only while that count stands.
"""

_RULES: Final[dict[type, Rule]] = {
    operations.CreateJobs: jobs.create_jobs,
    operations.CancelJobs: deletions.cancel_jobs,
    operations.Claim: leases.claim,
    operations.EarlyClaim: early_claims.claim_early,
    operations.Start: leases.start,
    operations.ReportProgress: leases.report_progress,
    operations.Succeed: leases.succeed,
    operations.Fail: leases.fail,
    operations.Release: leases.release,
    operations.Decline: declines.decline,
    operations.MoveRuns: pins.move_runs,
    operations.Expire: leases.expire,
    operations.AdvanceTimetables: timetables.advance_timetables,
    operations.Replay: dead_letters.replay,
    operations.Lead: _lead,
    operations.SetBudget: budget.set_budget,
    operations.RaiseLevel: _raise_level,
    operations.PauseJob: timetables.pause_job,
    operations.ResumeJob: timetables.resume_job,
    operations.SkipNext: timetables.skip_next,
    operations.Unskip: timetables.unskip,
    operations.AdjustTimetables: timetables.adjust_timetables,
    operations.TriggerJob: timetables.trigger_job,
    operations.BackfillJob: backfills.backfill_job,
    operations.UpdateJob: job_updates.update_job,
    operations.PutJob: job_updates.put_job,
    operations.ParkTimetables: timetables.park_timetables,
    operations.PurgeDead: dead_letters.purge_dead,
    operations.ConfigureQueue: queues.configure_queue,
    operations.SkipExpired: executions.skip_expired,
    operations.CancelOverdue: deadlines.cancel_overdue,
    operations.LetThrough: overdraft.let_through,
    operations.SetPaused: pauses.set_paused,
    operations.RewindLogTime: _rewind_log_time,
    operations.Idempotent: _apply_once,
    operations.Scoped: _apply_scoped,
    operations.WithFullArchive: _apply_with_full_archive,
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
    operations.WriteCheckpoints: checkpoints.write_checkpoints,
    operations.SendMessage: checkpoints.send_message,
    operations.ExpectReply: reply_copies.expect_reply,
    operations.SendOrStart: send_or_start,
    operations.Suspend: suspension.suspend,
    operations.EndSleep: suspension.end_sleep,
    operations.Annotate: annotate,
    operations.ContinueExecution: continuations.continue_execution,
}
for _feature in FEATURES:
    _RULES.update(_feature.rules)
    # A wrapper applies the operation inside it. It is given the rules, as it cannot import them.
    _RULES.update({kind: partial(rule, _RULES) for kind, rule in _feature.wrappers.items()})
_RULES.update({kind: partial(_apply_counted, _RULES[kind]) for kind in DECLARING})


@mypyc_attr(allow_interpreted_subclasses=True)
class StateMachine(StateReader):
    """The state of the cluster. Only `apply` and `load` change it. Tests may subclass it."""

    def __init__(self, supported_level: int = SUPPORTED_LEVEL) -> None:
        """Create an empty state that supports feature levels up to `supported_level`."""
        super().__init__(Store())
        self.supported_level = supported_level
        self.halted: str | None = None
        """Why no further entry is applied; None in normal operation."""
        self.max_budget = 0
        """The largest budget that this node's memory allows; 0 if that is unknown."""
        self.is_unloaded = False
        """Whether it has no jobs only because it waits for a snapshot; see `unload`."""
        self.unloads = 0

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
                previous = self._store.applied_index
                if index > previous:  # applying an entry twice would repeat its effects
                    return self._apply(index, decode_entry(entry))
                self.halted = f"entry {index} does not follow entry {previous}"
            except Exception as error:  # noqa: BLE001
                self.halted = f"entry {index}: {type(error).__name__}: {error}"
                self._store.packed.is_applying = False
        return ApplyResult(self.halted, [], [])

    def _apply(self, index: int, entry: Entry) -> ApplyResult:
        store = self._store
        # The whole entry is checked first, so a node that halts here has applied no part of it.
        self.halted = check_limits(index, entry) or check_level(
            index, entry, store.level, self.supported_level
        )
        if self.halted is not None:
            return ApplyResult(self.halted, [], [])
        previous = store.applied_index
        store.begin_entry(index, entry.log_time_ms)
        packed = store.packed
        packed.is_applying = True
        if packed.changed:
            packed.changed.clear()
        results = [_RULES[type(operation)](store, operation) for operation in entry.operations]
        if store.durable.left_over:
            pass_on_unread(store)  # before any later work takes the entry's job ids
        assert store.job_ids_left >= 0, "the entry needs more job ids than it has"
        # The rest is the work that operations leave behind. The state has no timer, so it happens
        # here, and large work is spread over entries. For a plain job, only `trim` is called.
        if store.workflows.graphs:
            agenda.advance(store)  # releases the steps whose parents have ended
        if store.reconfigured:
            deadlocks.check_reconfigured(store)  # a lower limit per key may close a cycle of waits
        if store.durable.keys.has_holders:
            deadlocks.check_touched(store)  # so may a run that now needs a key from its holder
        if store.durable.abandoned:
            children.cancel_abandoned(store)  # those that their parents no longer want
        if store.durable.stopped:
            children.resume_stopped(store)  # those still stopping when their parents were replayed
        if store.owed_bytes:
            reactions.create_owed(store)  # with the job ids that this entry has left
        if store.workflows.ended_runs:
            scheduled.restore_unused_steps(store)  # those made dead for a replay that never started
        trim(store)  # retention comes last, and removes more the more the entry has touched
        if packed.looked_up:
            packing.pack_looked_up(store)
        packed.is_applying = False
        # By position, because a dataclass's constructor is interpreted, and keywords cost there.
        return ApplyResult(
            None,  # halt
            results,
            store.touched,
            store.reconfigured,  # queues
            store.events,
            previous,
            store.instructed,  # workers
            store.ended_workflows,
            store.deleted_runs,
        )

    # These reads call the code of the rules, so the leader and the API judge as `apply` will.

    def refusal_of(self, demand: dict[str, Usage]) -> ChangeStatus | None:
        """Return why the budget or a quota would refuse this new work, given by queue."""
        return budget.refusal_of_all(self._store, demand)

    def free_bytes(self, queue: str) -> int:
        """Return how far a queue is below its limit in bytes; negative if it is beyond it."""
        return budget.free_bytes(self._store, queue)

    def is_full(self, queue: str) -> bool:
        """Return whether a queue has no room for a further job, however small."""
        return budget.refusal(self._store, queue, jobs=1, size=1) is not None

    def capacity(self, execution: Execution, need: Need) -> int:
        """Return how many executions with this need may run at once, if this one is among them."""
        return backpressure.capacity(self._store, execution, need)

    def needed_by(self, waiting: list[Execution]) -> list[Execution]:
        """Return these executions, and all that they wait for."""
        return overdraft.needed_by(self._store, waiting)

    def root_of(self, execution: Execution) -> Execution:
        """Return the topmost ancestor that waits for an execution, or else the execution itself."""
        return overdraft.root_of(self._store, execution)

    def limit_obstacles(self, execution: Execution, now_ms: int) -> list[Obstacle]:
        """Return the keys of named limits that do not allow a scheduled execution's next lease."""
        return limit_usage.obstacles_of(self._store, execution, now_ms)

    def awaited_by(self, execution: Execution) -> list[Execution]:
        """Return the unfinished executions whose end or reply an execution waits for."""
        return waits.awaited_executions(self._store, execution)

    def waits_of(self, execution: Execution) -> Iterator[waits.Wait]:
        """Yield the calls of an execution, or else its turn."""
        return waits.waits_of(self._store, execution)

    def wait_of(self, call: Checkpoint) -> waits.Wait:
        """Return what a pending checkpoint waits for."""
        return waits.wait_of(self._store, call)

    def is_stuck_behind(
        self, waiting: Execution, other: Execution, polled: deadlocks.Polled
    ) -> bool:
        """Return whether `waiting` cannot go on before `other` does."""
        return deadlocks.is_stuck_behind(self._store, waiting, other, polled)

    def may_pack(self, execution: Execution) -> bool:
        return packing.may_pack(self._store, execution)

    def room_to_unpack(self, line: Line, is_stalled: bool = False) -> int:
        return packing.room_to_unpack(self._store, line, is_stalled)

    def ended_keys(self, start: bytes, limit: int, now_ms: int) -> tuple[list[bytes], bytes]:
        """Return those of `limit` packed keys that a sweep would remove, and the next `start`."""
        heads, following = self.keys.packed.page(start, limit)
        default_ms, max_ms = key_limits_ms(self._store)
        return ended_among(heads, now_ms, default_ms, max_ms), following

    def has_room_for_version(self) -> bool:
        """Return whether the name of another version of an app can be recorded."""
        return app_versions.has_room_for_version(self._store)

    def copied_replies(self, job_id: int, nominal_ms: int, message_id: str) -> list[SentRequest]:
        """Return the copies of an execution's reply that its askers have."""
        return reply_copies.copies_of(self._store, job_id, nominal_ms, message_id)

    def reuses_key(self, new: NewJob) -> bool:
        """Return whether a different request holds this job's idempotency key."""
        # The API normalises a task's arguments, but an older node has stored a call as it was
        # spelled. On a conflict, the API tries that spelling, so that a repeat is not refused.
        holder = jobs.holder_of_key(self._store, new) if new.idempotency_key else None
        return holder is not None and holder.fingerprint != short_fingerprint(new.fingerprint)

    def debounced_app(self, queue: str, options: Options) -> str:
        """Return the app of the job into which a submit with these options would be merged."""
        waiting = self._store.debounced.find_open(queue, options)
        return "" if waiting is None else waiting.job.options.app

    def has_debounced(self, queue: str, options: Options) -> bool:
        """Return whether an unfinished job has the debounce key of these options."""
        return self._store.debounced.has_line(queue, options)

    def keyed_workflow(
        self, scope: str, key: str, fingerprint: bytes, steps: Sequence[StepDefinition]
    ) -> WorkflowResult | None:
        """Return the result of creating a workflow with this idempotency key, if it is held."""
        return lifecycle.find_keyed(self._store, scope, key, fingerprint, steps)

    def next_expiry_ms(self) -> int | None:
        """Return when the next finished record in memory outlives its queue's own retention."""
        return compaction.next_expiry_ms(self._store)

    def frees_needed_room(self, now_ms: int) -> bool:
        """Return whether memory is scarce, and any entry at `now_ms` would free some."""
        return frees_needed_room(self._store, now_ms)

    def catch_up_budget(self, now_ms: int) -> int:
        """Return how many catch-up runs the cluster's budget allows at `now_ms`."""
        return timetables.catch_up_available(self._store, now_ms)

    def remembered_claim(self, request_id: str) -> Sequence[tuple[int, int, int]] | None:
        """Return the leases (job, nominal_ms, token) that the claim with this id still holds.

        Returns None for an unknown request id, and an empty list if all its leases have ended.
        """
        return leases.remembered_claim(self._store, request_id)

    def request_bytes_of(self, queue: str) -> int:
        """Return the size of the request ids of a queue's creates."""
        return self._store.requests.size_by_queue.get(queue, 0)

    def receipt(self, request_id: str) -> Recorded | None:
        """The outcome of the administrative write with this request id, while it is remembered."""
        return receipts.find_receipt(self._store, request_id)

    def dump(self) -> writer.SnapshotWriter:
        """Start a snapshot of the current state, as an iterator of chunks.

        Entries may be applied while it is read: the store copies each record for it just before
        changing that record. So read it to the end or close it, or that copying never stops.
        Several snapshots may be in progress at once.
        """
        dump = writer.SnapshotWriter(self._store, SECTIONS)
        dump.attach()
        return dump

    def records(self) -> writer.SnapshotWriter:
        """Like `dump`, but yield each encoded record whole, for a search of its bytes."""
        records = writer.SnapshotWriter(self._store, SECTIONS, whole_records=True)
        records.attach()
        return records

    def is_source_of(self, dump: writer.SnapshotWriter) -> bool:
        """Return whether a snapshot is still readable: no other state was loaded since it began."""
        # Backups and digests yield between chunks, and the leader's snapshot may arrive meanwhile.
        return dump.reads(self._store) and not self.is_unloaded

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

    def loading(self) -> loader.SnapshotLoader:
        """Start loading a snapshot incrementally. The current state stays in use meanwhile."""
        return loader.SnapshotLoader(SECTIONS, self._replace_store, self.supported_level)

    def fits_beside(self, snapshot_bytes: int) -> bool:
        """Return whether memory surely holds this state and that of a snapshot of this size.

        It has room for two budgets. Packed bytes count half, so this state takes at most twice its
        size, and the other at most a budget and as much as its file.
        """
        return not self.max_budget or 2 * self.memory.used + snapshot_bytes <= self.max_budget

    def unload(self) -> Iterable[None]:
        """Give up the state, to make room for a snapshot. Iterate over the result to free it."""
        previous = self._replace_store(self._store.outline())
        self.is_unloaded = True
        self.unloads += 1
        return loader.dismantle(previous)

    def _replace_store(self, store: Store) -> Store:
        """Switch to another store and return the previous one."""
        previous = self._store
        # The reader's public attributes refer to parts of the store, so they are all bound again.
        self._expose(store)
        if store.packed.lines:
            packing.follow_lookups(store)
        self.halted = None  # nothing remains of the state that may have diverged
        self.is_unloaded = False
        return previous

    @property
    def paused_tenants(self) -> dict[str, int]:
        return self._store.paused_tenants

    def is_held_by_tenant(self, execution: Execution) -> bool:
        return self._store.is_held_by_tenant(execution)

    def set_due_outside_log(self, execution: Execution, due_ms: int) -> None:
        """Move a scheduled execution. This is safe only without peers and without a journal."""
        self._store.discard_pending(execution)
        execution.due_ms = due_ms
        forget_order(execution.job)
        self._store.add_pending(execution)

    def digest(self) -> str:
        """Return the BLAKE2b hash of a snapshot, in hex. Equal states have equal digests."""
        return writer.digest(self._store, SECTIONS)
