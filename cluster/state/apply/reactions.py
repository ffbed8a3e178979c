"""Records the reaction that each ending is owed, for `features.reactions` (decision 0052).

An entry may end more executions than it has job ids, so no job is created here. The record has all
that the job needs. It does not refer to the ended job, which may be deleted or replayed meanwhile.

A reaction's payload is the ended job's call with another `task`, and one more key, `ending`. Its
arguments therefore stay where searches, masks and the object store look for them.
"""

# Compiled with mypyc.

from typing import Any, Final

from msgspec import Raw, msgpack
from msgspec.structs import replace

from timeball.cluster.state.model.expiry import EXPIRED
from timeball.cluster.state.model.records import Execution, ExecutionState, Job
from timeball.cluster.state.model.run_facts import definition_of, options_of, payload_of
from timeball.cluster.state.model.scheduled_times import scheduled_of
from timeball.cluster.state.model.sizes import reaction_bytes
from timeball.cluster.state.model.workflows import ID_PREFIX, SKIPPED, Subgraph
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.definitions import NewJob, Options, Reaction
from timeball.cluster.state.store import Store

_MAX_MESSAGE_CHARS: Final = 500
_DEFAULT_PRIORITY: Final = NewJob("", b"").priority
_COPIED: Final = ("args", "headers", "types", "sensitive")
_FIRST_KEY: Final = msgpack.encode("ending")
_decode_map: Final = msgpack.Decoder(dict[str, Raw]).decode


def execution_ended(store: Store, execution: Execution, reaction: Reaction) -> None:
    """Owe a reaction, unless the execution is a run that its schedule has never let happen."""
    job = execution.job
    # Many skipped times have no execution, and reactions to the rest would fill a full queue
    # further.
    if job.recurrence is not None and not execution.token and not _was_offered(store, execution):
        return
    state = execution.state.name.lower()
    ending = _ending(store, job.queue, options_of(execution), state, execution.reason)
    ending["execution_id"] = f"{job.id}-{execution.nominal_ms}"
    scheduled = scheduled_of(execution)
    ending["nominal_ms"] = execution.nominal_ms if scheduled is None else scheduled.time_ms
    step = store.workflows.steps_by_job.get(job.id)
    if step is not None:
        ending["workflow_id"] = f"{ID_PREFIX}{step[0].workflow.id}"
    # The latest error wins. The last attempt may have none, as when its lease has expired.
    for attempt in execution.attempts:
        if attempt.error is not None and execution.state is not ExecutionState.SUCCEEDED:
            ending["error_type"] = attempt.error.error_type
            ending["message"] = attempt.error.message[:_MAX_MESSAGE_CHARS]
    payload = _payload(reaction, payload_of(execution), ending)
    priority = definition_of(execution).priority
    owe(store, _inheriting(store, reaction, job, priority), payload)


def _was_offered(store: Store, run: Execution) -> bool:
    """Whether a run was due, and no rule of its schedule has skipped it."""
    is_skipped_by_rule = run.state is ExecutionState.SKIPPED and run.reason != EXPIRED
    return run.due_ms <= store.log_time_ms and not is_skipped_by_rule


def step_ended(store: Store, subgraph: Subgraph, place: int, reason: str) -> None:
    """Owe a reaction, if it has one, for a step that has ended without getting a job."""
    new = subgraph.graph.steps[place].job
    if new.options is None or new.options.on_end is None:
        return
    state = "skipped" if subgraph.states[place] == SKIPPED else "cancelled"
    ending = _ending(store, new.queue, new.options, state, reason)
    ending["workflow_id"] = f"{ID_PREFIX}{subgraph.workflow.id}"
    reaction = _inheriting(store, new.options.on_end, new, new.priority)
    owe(store, reaction, _payload(reaction, new.payload, ending))


def _inheriting(store: Store, reaction: Reaction, ended: Job | NewJob, priority: int) -> Reaction:
    """Give a reaction the ended job's tenant, and its priority and key unless it has its own."""
    if store.level < feature_levels.TENANTS:
        return reaction
    # Another priority would change its place among the jobs of its concurrency key.
    keeps_priority = "priority" in reaction.stated or reaction.options.hold_key
    if reaction.priority == _DEFAULT_PRIORITY and not keeps_priority:
        reaction = replace(reaction, priority=priority)
    if not reaction.partition_key and "partition_key" not in reaction.stated:
        reaction = replace(reaction, partition_key=ended.partition_key)
    return replace(reaction, tenant=ended.tenant)


def owe(store: Store, reaction: Reaction, payload: bytes) -> None:
    """Add a reaction to those that await their jobs."""
    store.owed_reactions.append((reaction, payload))
    # No limit refuses a reaction, because its job was charged for it when it was created.
    store.owed_bytes += reaction_bytes(reaction) + len(payload)


def is_reaction(job: Job) -> bool:
    """Return whether the cluster has created a job for an ending, or it is a copy of such a job."""
    # `_payload` writes `ending` first, after the one byte that starts a small MessagePack map.
    return bool(job.options.task) and job.payload.startswith(_FIRST_KEY, 1)


def ended_id(payload: bytes) -> str:
    """Return the id of the execution that an owed reaction is for; "" if the step had no job."""
    ending = msgpack.decode(_decode_map(payload)["ending"])
    return str(ending.get("execution_id", ""))


def _ending(store: Store, queue: str, options: Options, state: str, reason: str) -> dict[str, Any]:
    return {
        "task": options.task,
        "app": options.app,
        "queue": queue,
        "state": state,
        "reason": reason,
        "finished_ms": store.log_time_ms,
    }


def _payload(reaction: Reaction, ended: bytes, ending: dict[str, Any]) -> bytes:
    payload: dict[str, Any] = {"ending": ending, "task": reaction.options.task, "args": {}}
    try:
        # The values stay encoded, so the arguments are copied byte for byte.
        call = _decode_map(ended)
    except ValueError, RecursionError:  # an update has replaced the call with other data
        return msgpack.encode(payload)
    for key in _COPIED:
        if key in call:
            payload[key] = call[key]
    return msgpack.encode(payload)
