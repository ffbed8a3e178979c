"""Checks the promises of the manual that hold for any job, whatever its options and its fate.

The evidence is what the tasks report, and each execution's record as the first node applies an
entry.

What must hold:

- Every job ends, and then no key, place or byte is held.
- The jobs of a key never overlap, and none begins while another holds its key.
- Each job gets its whole deadline, and fails only of its program or an outage.
- A step keeps its `checkpoint_key` through replays.
- A batch call has at most `size` jobs, with one key and the same keys of limits. Each job gets its
  own result.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from support.sim.checks.reactions import ReactionsChecker
from support.sim.checks.requests import RequestsChecker
from support.sim.checks.run_times import RunTimesChecker
from support.sim.clients.base import MIXED_QUEUES, Environment
from support.sim.mixed.draws import APP, BATCH_SIZE, ENTITIES, KEYS, LIMITS, Program
from support.sim.mixed.programs import UNDO
from timeball.client import ExecutionContext, messages
from timeball.client.worker.lease import ONLY_START
from timeball.cluster.state.apply.retention import RETENTION
from timeball.cluster.state.machine import ApplyResult, StateMachine
from timeball.cluster.state.model.attempts import Outcome
from timeball.cluster.state.model.events import EventKind
from timeball.cluster.state.model.records import Execution, ExecutionState, Job
from timeball.cluster.state.model.run_facts import limits_of, payload_of, retry_of
from timeball.cluster.state.schema.durable import Checkpoint, CheckpointStatus
from timeball.cluster.state.schema.feature_levels import DEAD_HOLDS, WAITING_STREAMS
from timeball.cluster.state.schema.workflows import ON_SUCCESS

_LOST = (Outcome.LEASE_EXPIRED, Outcome.TIMED_OUT)
_EXPECTED_ERRORS = {
    *("PlannedFailure", "NonRetryable", "ChildFailed"),  # of the program
    *("NotCaughtUp", "OutcomeUnknown", "StorageFull", "Unavailable"),  # of an outage
    # reference/protocol/workflows.md
    *("FollowUpsRefused", "WorkflowRefused", "WorkflowCancelled", "WorkflowFailed"),
}


@dataclass(eq=False)
class Tracked:
    """What is known of one execution."""

    id: str
    execution: Execution
    work: str
    """What it does for the user. A child or a step that is created again has the same."""
    parent: Tracked | None
    token: int = 0
    started_token: int = 0
    failed_token: int = 0
    """Its latest lease, the latest whose function was called, and the latest that has failed."""
    position: int = -1
    ended_ms: int = 0
    was_replayed: bool = False
    is_rewound: bool = False
    """An operator has asked for its steps to run again."""
    holds_key: bool = False
    step: tuple[int, str] | None = None
    """Its workflow and its name there. The new job of a retried step has the same."""
    continues: str = ""
    """The execution whose continuation it is."""
    streams_wait: bool = False
    """Whether its latest lease began at a feature level at which items wait for memory."""

    @property
    def job_id(self) -> str:
        return str(self.execution.job.id)

    @property
    def current_id(self) -> str:
        """It differs from `id` if the execution was moved, and is followed under its new id."""
        return f"{self.execution.job.id}-{self.execution.nominal_ms}"

    @property
    def payload(self) -> Any:
        packed = payload_of(self.execution)
        return msgspec.msgpack.decode(packed) if packed else None

    @property
    def entity(self) -> str:
        key = self.execution.job.idempotency_key
        return key if key in ENTITIES else ""

    @property
    def line(self) -> object:
        """What it shares with the jobs that must run before or after it; false if there is none."""
        job, options = self.execution.job, self.execution.job.options
        debounce = options.debounce
        return self.entity or (debounce and (job.queue, options.concurrency_key, debounce.digest))

    def with_ancestors(self) -> list[Tracked]:
        return [self, *(self.parent.with_ancestors() if self.parent else ())]

    def pending_waits(self) -> list[Checkpoint]:
        stored = self.execution.table.checkpoints.values() if self.execution.table else ()
        return [one for one in stored if one.status is CheckpointStatus.PENDING]

    def __repr__(self) -> str:
        one, options = self.execution, self.execution.job.options
        waits = [
            (x.name, x.child or (x.awaited and x.awaited.job) or x.message)
            for x in self.pending_waits()
        ]
        state = "IDLE" if one.is_idle else "SUSPENDED" if one.suspended else one.state.name
        key = options.concurrency_key and f"key={options.concurrency_key}/{options.hold_key}"
        flags = [x for x in ("holds_key", "overdraws") if getattr(one.table, x, False)]
        facts = [self.id, one.job.queue, state, one.reason, self.entity, key, *flags, waits]
        return f"<{' '.join(map(str, filter(None, facts)))}>"


class MixedChecker:
    """Follows the executions of the mixed workload."""

    def __init__(self, around: Environment) -> None:
        self.around, self._violated = around, around.violated
        self.counts: Counter[str] = Counter()
        self.state = StateMachine()
        self.runs: dict[str, Tracked] = {}
        self.requests = RequestsChecker(self)
        self.reactions = ReactionsChecker(self)
        self.times = RunTimesChecker(self)
        self.progress = 0
        """Grows when an execution gets further than it has been."""
        self._index = 0
        self._unfinished: dict[str, Tracked] = {}
        self._dead_holders: dict[str, Tracked] = {}
        """The dead letters that must keep new work of their keys from beginning."""
        self._retried_workflows: set[int] = set()
        self._done_once: set[tuple[str, str]] = set()
        self._charges: dict[tuple[str, str], tuple[Tracked, str]] = {}

    def unfinished(self) -> list[Tracked]:
        return list(self._unfinished.values())

    def schedules(self) -> list[Job]:
        return [job for key in KEYS if (job := self.state.named(f"mixed-{key}"))]

    def has_work(self) -> bool:
        has_workflows = any(map(self.state.workflows.oldest_of, MIXED_QUEUES))
        has_reactions = self.reactions.are_pending(self.state)
        return bool(self._unfinished or has_workflows or has_reactions or self.held_by_dead())

    def held_by_dead(self) -> list[str]:
        """Return the ids of the dead letters for which the cluster keeps a key."""
        holds = self.state.durable.keys.dead.items()
        return [f"{job}-{at_ms}" for (job, at_ms), hold in holds if hold.queue in MIXED_QUEUES]

    # --- what clients and tasks report ---------------------------------------------------------

    def acknowledged(self, created: messages.JobCreated) -> None:
        known = (run.job_id for run in self.runs.values())
        if created.job_id and created.job_id not in known:
            self._violated(f"job_lost: {created.job_id} was acknowledged, and never existed")

    def reached(self, execution_id: str, position: int, kind: str) -> bool:
        """Return whether an execution begins this step for the first time."""
        if is_new := position > (run := self.runs[execution_id]).position:
            run.position = position
            self.progress += 1
            self.counts[f"step {kind}"] += 1
        return is_new

    def is_first_time(self, execution_id: str, name: str) -> bool:
        is_first = (step := (self.runs[execution_id].work, name)) not in self._done_once
        self._done_once.add(step)
        return is_first

    def returned(self, execution_id: str, found: int, expected: int) -> None:
        if found != expected:
            self._violated(f"job_result: {execution_id} has the result {found}, not {expected}")

    def charged(self, execution_id: str, name: str, key: str) -> None:
        """A step has one `checkpoint_key`, through retries, replays and retries of its workflow."""
        run = self.runs[execution_id]
        earlier, its_key = self._charges.get((run.work, name), (run, key))
        self._charges[run.work, name] = run, key
        pairs = zip(earlier.with_ancestors(), run.with_ancestors(), strict=True)
        if key != its_key and not any(self._may_start_over(*pair) for pair in pairs):
            self._violated(f"repeated_charge: {run} has another key for {name!r} than {earlier}")

    def _may_start_over(self, earlier: Tracked, later: Tracked) -> bool:
        """Work that has failed resumes, unless it was undone (reference/edge-cases/time-limits.md)
        or has left memory (reference/protocol/workflows.md). Steps that an operator runs again get
        new keys (guides/clean-up.md).
        """
        if earlier is later or earlier.is_rewound:
            return earlier.is_rewound
        one, record = earlier.execution, self.around.history.records[earlier.id]
        has_failed = one.state is ExecutionState.DEAD or one.missed_deadline
        is_gone = record.facts is None or self.around.history.may_have_left_memory(record)
        is_undone = one.table is not None and UNDO in one.table.checkpoints
        return not has_failed or is_gone or is_undone

    def batch_called(self, jobs: Sequence[ExecutionContext], items: list[Program]) -> None:
        self.counts["batch calls of several jobs"] += len(items) > 1
        uses = [limits_of(self.runs[job.execution_id].execution) for job in jobs]
        keys = {frozenset((use.limit, use.key) for use in each) for each in uses}
        if len(items) > BATCH_SIZE or len({item.key for item in items}) > 1:
            self._violated(f"batch_call: one call has {items}")
        if len(keys) > 1:
            self._violated(f"batch_limits: one call has jobs with {uses}")

    # --- what the cluster commits --------------------------------------------------------------

    def applied(self, index: int, state: StateMachine, applied: ApplyResult) -> None:
        """Process an entry when the first node has applied it."""
        if index <= self._index:
            return
        self._index, self.state = index, state
        found = [state.execution(*map(int, name.split("-"))) for name in self._unfinished]
        found += [one for one in applied.touched if isinstance(one, Execution)]
        found += [one for job in self.schedules() for one in job.recurrence.live.values()]
        runs = [self._track(x) for x in dict.fromkeys(found) if x and x.job.queue in MIXED_QUEUES]
        self._unfinished = {
            run.id: run
            for run in runs
            if not (one := run.execution).finished_ms
            and state.execution(one.job.id, one.nominal_ms)
        }
        # One entry may cancel a child and resume it with its parent. It gives up its key then.
        cancelled = {f"{x[3]}-{x[4]}" for x in applied.events if x[0] == EventKind.CANCELLED}
        self._follow_dead_holders(applied)
        for run in runs:
            run.holds_key &= run.id not in cancelled
            self.requests.follow(run)
            self._follow(run)
        self.reactions.applied(state, applied)

    def _track(self, one: Execution) -> Tracked:
        name = f"{one.job.id}-{one.nominal_ms}"
        if name not in self.runs:
            work, parent = name, None
            if link := one.table and one.table.parent:
                parent = self.runs[f"{link.job}-{link.nominal_ms}"]
                work = f"{parent.work}/{link.checkpoint}"
            elif (step := self.state.workflows.steps_by_job.get(one.job.id)) and _is_root(*step):
                work = f"workflow {step[0].workflow.id}"
            self.runs[name] = Tracked(name, one, work, parent)
            self._note_origin(self.runs[name])
            self.times.created(self.runs[name])
            options = {k: v for k, v in msgspec.structs.asdict(one.job.options).items() if v}
            self.around.log("job", self.runs[name], work, options, self.runs[name].payload)
        self.runs[name].execution = one
        return self.runs[name]

    def _note_origin(self, run: Tracked) -> None:
        one = run.execution
        if step := self.state.workflows.steps_by_job.get(one.job.id):
            run.step = step[0].workflow.id, step[0].name_of(step[1])
        if origin := one.table and one.table.checkpoints.get("$continued"):
            run.continues = msgspec.msgpack.decode(origin.value)["from"]
        for dead in list(self._dead_holders.values()):
            is_retry = run.step is not None and run.step == dead.step
            if (is_retry or run.continues == dead.id) and _share_key(run, dead):
                self._pass_key(dead, run)

    def _follow_dead_holders(self, applied: ApplyResult) -> None:
        for kind, _, _, job, nominal_ms, workflow, *_, why in applied.events:
            name = f"{job}-{nominal_ms}"
            if kind == EventKind.REPLAYED and name in self._dead_holders:
                self._pass_key(self.runs[name], self.runs[name])
            elif kind == EventKind.WORKFLOW_RETRIED:
                self._retried_workflows.add(workflow)
            elif kind == EventKind.PURGED and why != RETENTION:
                self._dead_holders.pop(name, None)
        for dead in list(self._dead_holders.values()):
            if self._is_dropped_by_retry(dead) or _is_handled(dead):
                del self._dead_holders[dead.id]

    def _pass_key(self, dead: Tracked, heir: Tracked) -> None:
        """A dead letter's replay, continuation or retried step is first (guides/unique-jobs.md)."""
        del self._dead_holders[dead.id]
        heir.holds_key = bool(heir.execution.job.options.hold_key)
        self.counts["keys kept by a replay" if heir is dead else "keys passed on"] += 1

    def _follow(self, run: Tracked) -> None:
        one = run.execution
        run.was_replayed |= run.ended_ms not in (0, one.finished_ms)
        if one.token != run.token and one.token in self.state.leased:
            self._check_lease(run)
            self.times.leased(run)
            run.streams_wait = self.state.level >= WAITING_STREAMS
        run.token = one.token
        if one.table is not None and UNDO in one.table.checkpoints:
            self._forget_charges(run)
        if one.state is not ExecutionState.DEAD:
            # A success counts even after its lease has expired (reference/protocol/workers.md).
            self._dead_holders.pop(run.id, None)
        elif run.holds_key and one.job.options.hold_key is True and self.state.level >= DEAD_HOLDS:
            self._dead_holders[run.id] = run
        if one.finished_ms or one.job.queue != MIXED_QUEUES[0]:
            run.holds_key = False
        elif run.started_token == one.token and one.token in self.state.leased:
            run.holds_key = bool(one.job.options.hold_key and one.job.options.concurrency_key)
        if one.token > run.failed_token and one.latest.outcome is Outcome.FAILED:
            run.failed_token = one.token
            if one.latest.error and not self._may_fail(run):
                self._violated(f"job_error: {run} has failed with {one.latest.error}")
        if one.finished_ms not in (0, run.ended_ms):
            self.progress += 1
            self.counts[f"jobs {one.state.name.lower()}"] += 1
            self.around.log("ended", run)
            self._check_end(run)
        run.ended_ms = one.finished_ms

    def _may_fail(self, run: Tracked) -> bool:
        one = run.execution
        error = one.latest.error
        if error.error_type == "StreamOutOfMemory":
            # Otherwise its items wait for memory (reference/protocol/durable-tasks.md).
            cannot_wait = one.cancel_requested or not run.streams_wait
            return cannot_wait and self.around.limits.max_state_bytes > 0
        if error.message == ONLY_START:  # a worker's stop has cut it off (guides/retries.md)
            return retry_of(one).max_attempts == 1
        return error.error_type in _EXPECTED_ERRORS

    def _forget_charges(self, undone: Tracked) -> None:
        """A child whose parent is replayed during its clean-up starts over under its own id."""
        for step, (run, _) in list(self._charges.items()):
            if undone in run.with_ancestors():
                del self._charges[step]

    def _check_lease(self, run: Tracked) -> None:
        """The jobs of a key do not overlap, and none begins while another holds its key.

        A child may borrow the key, and a job that has begun may pass a holder in a full queue
        (reference/protocol/durable-tasks.md). A replay waits behind the unfinished jobs of its line
        (reference/protocol/jobs.md).
        """
        job = run.execution.job
        is_new_work = not (run.token or run.parent or run.holds_key)
        is_new_work = is_new_work and job.queue == MIXED_QUEUES[0]
        for other in self._unfinished.values():
            if other is run:
                continue
            its = other.execution
            is_active = its.token in self.state.leased or not (other.was_replayed or other.ended_ms)
            if run.line and run.line == other.line and its.token and is_active:
                self._violated(f"key_overlap: {run} is leased before {other} has ended")
        holders = [one for one in self._unfinished.values() if one.holds_key]
        for other in [*holders, *self._dead_holders.values()] if is_new_work else ():
            has_died = other.was_replayed or other.ended_ms
            if _share_key(run, other) and not (has_died and self._follows_death(run, other)):
                self._violated(f"key_held: {run} begins while {other} holds its key")

    def _follows_death(self, run: Tracked, dead: Tracked) -> bool:
        """A dead letter's reaction and clean-up steps may pass it (guides/unique-jobs.md)."""
        if run.payload.get("ending", {}).get("execution_id") == dead.id:
            return True
        steps = self.state.workflows.steps_by_job
        step, dead_step = steps.get(run.execution.job.id), steps.get(dead.execution.job.id)
        if step is None or dead_step is None or step[0].workflow is not dead_step[0].workflow:
            return False
        return step[0].graph.steps[step[1]].when != ON_SUCCESS

    def _is_dropped_by_retry(self, dead: Tracked) -> bool:
        """A retry starts the steps after a failed one from the top (guides/workflows.md)."""
        workflows = self.state.workflows
        if dead.step is None or dead.execution.job.id in workflows.steps_by_job:
            return False
        return dead.step[0] in self._retried_workflows

    def _check_end(self, run: Tracked) -> None:
        one, options = run.execution, run.execution.job.options
        if one.state is ExecutionState.SUCCEEDED and one.job.recurrence is None:
            number = run.payload["args"]["program"]["number"]
            self.returned(run.id, msgspec.msgpack.decode(one.result), number)
        if options.batch and one.job.recurrence is None:
            self._check_blame(run)
        if one.missed_deadline:
            self._check_time_allowed(run, options.deadline_ms)
        elif one.state is ExecutionState.SKIPPED and not options.expires_ms:
            # A job also expires if its next attempt would be too late (reference/protocol/jobs.md).
            is_retry_too_late = one.token and one.latest.finished_ms == one.finished_ms
            if not is_retry_too_late:
                self._check_time_allowed(run, options.expires_after_ms)

    def _check_time_allowed(self, run: Tracked, allowed_ms: int) -> None:
        """A deadline and an expiry count from when the earlier jobs of the key have ended.

        An edit or a replay may start them at another time (reference/protocol/jobs.md).
        """
        one = run.execution
        for other in self.runs.values() if run.line and one.job.version == 1 else ():
            its = other.execution
            if other.id != other.current_id:
                continue
            is_ahead = other.line == run.line and its.job.id < one.job.id and its.token
            if is_ahead and not (other.was_replayed or run.was_replayed):
                had_ms = one.finished_ms - (its.finished_ms or one.finished_ms)
                if had_ms < allowed_ms:
                    self._violated(f"job_time: {run} had {had_ms} of {allowed_ms} ms after {other}")

    def _check_blame(self, run: Tracked) -> None:
        """A good item of a batch dies only of an attempt that it lost alone, or of its only one
        (reference/edge-cases/batches.md, guides/retries.md).
        """
        one, kind = run.execution, run.payload["args"]["program"]["steps"][-1][0]
        outcomes = [attempt.outcome for attempt in one.attempts]
        if one.state is ExecutionState.SUCCEEDED and kind in ("die", "fail"):
            self._violated(f"job_result: {run} has succeeded, although its item fails")
        may_be_halved = retry_of(one).max_attempts > 1
        if one.state is ExecutionState.DEAD and kind not in ("die", "fail") and may_be_halved:
            was_alone = sum(x in _LOST for x in outcomes) >= 3 or len(outcomes) < one.latest.number
            if not (was_alone and outcomes[-1] in _LOST):
                self._violated(f"batch_blame: {run} has died of {[x.name for x in outcomes]}")

    # --- the end -------------------------------------------------------------------------------

    def blocked_keys(self) -> list[Tracked]:
        """Return the jobs that wait for their turn, although their key has no other job."""
        keys = Counter(run.entity for run in self.unfinished())
        alone = [run for run in self.unfinished() if run.entity and keys[run.entity] == 1]
        return [run for run in alone if run.execution.suspended and not run.token]

    def _sizes(self) -> Iterator[tuple[int, int]]:
        for queue in MIXED_QUEUES:
            if queue in self.state.queues:
                yield self.state.queues[queue].size, self.state.configured[queue].settings.max_bytes

    def cluster_is_full(self) -> bool:
        """Without half of the cluster's room, a queue may stay stalled (reference/memory.md)."""
        limits, memory = self.around.limits, self.state.memory
        if len(self._unfinished) >= limits.max_pending * limits.queue_share_pct // 200:
            return True
        share = limits.max_state_bytes * min(limits.queue_share_pct, 50) // 100
        return 0 < share < memory.used

    def is_below_quotas(self) -> bool:
        """Whether there is a quota of bytes, and no queue has reached its own."""
        return {size < quota for size, quota in self._sizes() if quota} == {True}

    def describe_unfinished(self) -> str:
        return f"with sizes and quotas of {list(self._sizes())}, {self.unfinished()} do not end"

    def check_nothing_is_held(self) -> None:
        """Once all jobs have ended, they hold no key, no place and no byte."""
        state, durable, jobs = (
            self.state,
            self.state.durable,
            {int(x.job_id) for x in self.runs.values()},
        )
        executions = [run.execution for run in self.runs.values()]
        debounced = [one.job for one in executions if one.job.options.debounce]
        held = {
            "idempotency keys": [x for x in ENTITIES if state.keys.find(x, state.log_time_ms)],
            "concurrency keys": [
                x
                for queue in MIXED_QUEUES
                for x in KEYS
                if durable.keys.capacity(queue, x, None, 1, 0) != 1
            ],
            "debounce keys": [
                x.id for x in debounced if state._store.debounced.has_line(x.queue, x.options)
            ],
            "places": [limit.name for limit in LIMITS if state.limits.leased_of(limit.name)],
            "bytes": [size for size, _ in self._sizes() if size],
            "bytes of workflows": [x for x in MIXED_QUEUES if x in state.memory.held],
            "debts": [queue for queue in MIXED_QUEUES if queue in durable.debts],
            "overdrafts": [one.job.id for one in durable.holders if one.job.id in jobs],
            "waits": sorted(jobs.intersection([*durable.waiters, *durable.awaiting])),
            "versions": [version for version in durable.pinned if version.startswith(APP)],
        }
        for kind, found in held.items():
            if found:
                self._violated(f"still_held: all jobs have ended, but there are {kind}: {found}")


def _share_key(run: Tracked, other: Tracked) -> bool:
    job, its = run.execution.job, other.execution.job
    return (job.queue, job.options.concurrency_key) == (its.queue, its.options.concurrency_key)


def _is_handled(dead: Tracked) -> bool:
    """Whether the parent of a dead letter, or of its dead parent, has gone on without it.

    That frees its key (reference/edge-cases/durable-tasks.md).
    """
    if dead.parent is None:
        return False
    parent = dead.parent.execution
    link = dead.execution.table.parent
    if parent.state is ExecutionState.SUCCEEDED or parent.table is None:
        return True
    if link.checkpoint not in parent.table.recent_failures:
        return True
    return parent.state is ExecutionState.DEAD and _is_handled(dead.parent)


def _is_root(graph: Any, position: int) -> bool:
    """Whether this is a workflow's first step. A retry runs those after a failure from the top."""
    return graph.name_of(position).endswith(":root")
