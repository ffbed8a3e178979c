"""Converts executions, attempts and granted leases to API responses.

The state keeps one `Attempt` record for each lease, but only the latest ones. A lease that ends in
a suspension is resumed by the next, so several records may be one attempt to a user. A *step* is
passed as its subgraph and its place in that. An execution's *table* has its checkpoints and
messages; most executions have none.
"""

# Compiled with mypyc.

from collections.abc import Callable
from typing import Any, Final

from msgspec.structs import replace

from timeball.client import messages
from timeball.cluster.api.encoding.payloads import render_result, render_value
from timeball.cluster.api.views.durable import (
    Caller,
    cleanup_deadline,
    continued_from,
    delivered_table,
    parent_id,
    parked_view,
    pause_of,
    stream_lengths,
    wait_state,
    waits_of,
    warnings_of,
)
from timeball.cluster.api.views.parents import StepContexts
from timeball.cluster.dispatch.leases.tracker import Lease
from timeball.cluster.http.messages import Format
from timeball.cluster.state.indexes.deadlines import deadline_of
from timeball.cluster.state.indexes.identities import Identities
from timeball.cluster.state.model.attempts import Attempt, Outcome
from timeball.cluster.state.model.batches import batch_size
from timeball.cluster.state.model.durable import parked_bytes
from timeball.cluster.state.model.expiry import expires_ms
from timeball.cluster.state.model.previous_success import previous_success_of
from timeball.cluster.state.model.records import Execution, ExecutionState, Origin
from timeball.cluster.state.model.run_facts import (
    definition_of,
    limits_of,
    options_of,
    origin_of,
    payload_of,
    queue_of,
    retry_of,
    timeout_of,
)
from timeball.cluster.state.model.scheduled_times import scheduled_of
from timeball.cluster.state.model.timetables import time_zone_of
from timeball.cluster.state.model.workflows import Subgraph, workflow_id_of
from timeball.cluster.state.schema.bounds import ATTEMPTS_KEPT
from timeball.cluster.state.schema.defaults import DEFAULT_POLICY, NO_OPTIONS
from timeball.cluster.state.schema.definitions import AttemptError
from timeball.cluster.wire.ids import (
    api_names,
    encode_execution_id,
    encode_workflow_id,
    execution_state,
)
from timeball.cluster.wire.timestamps import render_optional, render_timestamp

# The API has no outcome for a suspension. It is `released`, with the flag `suspended`.
_OUTCOME_NAMES: Final[dict[Outcome, Any]] = api_names(Outcome, messages.OutcomeName) | {
    Outcome.SUSPENDED: "released"
}
# Module constants: an attribute of another module would be looked up on each use.
DEFAULT_PRIORITY: Final[int] = messages.DEFAULT_PRIORITY
_Delivery: Final = messages.Delivery
_NO_ERROR: Final = AttemptError()
_ORIGIN_NAMES: Final = api_names(Origin, messages.OriginName)

_ATTEMPT_BYTES: Final = 256
"""The size of an attempt's view without its error, progress and output."""


def attempt_views(attempts: tuple[Attempt, ...], form: Format) -> list[messages.AttemptView]:
    """Render the kept leases. The missing ones were suspensions, unless none was left to drop.

    Example: the leases 1 (failed), 4 (suspended) and 5 are kept. So 2 and 3 were suspensions, and
    both 4 and 5 resume the second attempt.
    """
    views: list[messages.AttemptView] = []
    number = suspensions = 0
    if len([one for one in attempts if one.outcome is not Outcome.SUSPENDED]) >= ATTEMPTS_KEPT - 1:
        number = attempts[0].number - 1  # those before the first may have been real attempts
    for attempt in attempts:
        new_suspensions = attempt.number - number - 1  # the leases that are missing before it
        if views and views[-1].suspended:
            new_suspensions += 1
        number = attempt.number
        suspensions += new_suspensions
        views.append(_attempt_view(attempt, form, suspensions, new_suspensions > 0))
    return views


def _attempt_view(
    attempt: Attempt, form: Format, suspensions: int, resumes: bool
) -> messages.AttemptView:
    error = attempt.error or _NO_ERROR
    return messages.AttemptView(
        number=attempt.number,
        worker=attempt.worker,
        token=attempt.token,
        outcome=_OUTCOME_NAMES[attempt.outcome],
        claimed_at=render_timestamp(attempt.claimed_ms),
        started_at=render_optional(attempt.started_ms),
        finished_at=render_optional(attempt.finished_ms),
        error_type=error.error_type,
        message=error.message,
        backtrace=error.backtrace,
        progress=render_value(attempt.progress, form),
        output=attempt.output.decode("utf-8", "replace"),
        suspended=attempt.outcome is Outcome.SUSPENDED,
        attempt=attempt.number - suspensions,
        resumption=suspensions if resumes else 0,
    )


def execution_view(
    caller: Caller,
    execution: Execution,
    form: Format,
    now_ms: int,
    step: tuple[Subgraph, int] | None = None,
) -> messages.ExecutionView:
    """Render an execution with its attempts, and the workflow step that it runs, if any."""
    job = execution.job
    origin = None if job.recurrence is None else _ORIGIN_NAMES[origin_of(execution)]
    scheduled = execution.state is ExecutionState.SCHEDULED
    workflow_id = workflow_id_of(execution) if step is None else step[0].workflow.id
    result, result_types = render_result(execution.result, form)
    table = execution.table
    run = scheduled_of(execution)
    return messages.ExecutionView(
        execution_id=encode_execution_id(str(job.id), execution.nominal_ms),
        job_id=str(job.id),
        queue=queue_of(execution),
        task=options_of(execution).task,
        tenant=job.tenant or None,
        state=execution_state(execution),
        reason=execution.reason,
        origin=origin,
        nominal_at=render_timestamp(execution.nominal_ms),
        due_at=render_timestamp(execution.due_ms),
        due=scheduled and execution.due_ms <= now_ms,
        finished_at=render_optional(execution.finished_ms),
        attempts_used=execution.attempts_used,
        max_attempts=retry_of(execution).max_attempts,
        cancel_requested=execution.cancel_requested,
        result=result,
        result_types=result_types,
        attempts=attempt_views(execution.attempts, form),
        expires_at=render_expiry(expires_ms(execution)),
        workflow_id=encode_workflow_id(workflow_id) if workflow_id else None,
        step=None if step is None else step[0].name_of(step[1]),
        waiting_for=None if table is None else waits_of(caller, execution),
        checkpoints=0 if table is None else len(table.checkpoints) - table.internal_records,
        internal_records=0 if table is None else table.internal_records,
        continued_from=None if table is None else continued_from(table),
        unread_messages=0 if table is None else table.unread,
        parent_id=None if table is None else parent_id(caller, table),
        warnings=() if table is None else warnings_of(execution),
        cleanup_until_at=None if table is None else cleanup_deadline(execution),
        streams=None if table is None else stream_lengths(table),
        pinned_to=execution.version or None,
        deadline_at=render_optional(deadline_of(execution)),
        paused=None if table is None else pause_of(table),
        parked=None if table is None else parked_view(table),
        scheduled_at=None if run is None else render_timestamp(run.time_ms),
        time_zone=None if run is None else run.time_zone or None,
        previous_success_at=None if run is None else render_optional(run.previous_success_ms or 0),
        wait_state=None if table is None else wait_state(execution),
    )


def deliveries(
    leases: list[Lease],
    form: Format,
    steps_by_job: dict[int, tuple[Subgraph, int]],
    identities: Identities,
    now_ms: Callable[[], int],
    caller: Caller | None = None,
    loads_values: bool = False,
    limits_keys: bool = True,
) -> list[messages.Delivery]:
    """Render granted leases for their worker. Consecutive ones usually share time and policy."""
    rendered: list[messages.Delivery] = []
    contexts = StepContexts(form, loads_values) if steps_by_job else None
    groups: dict[object, int] = {}
    nominal_ms = -1
    id_ending = ""
    policy = DEFAULT_POLICY
    max_attempts = DEFAULT_POLICY.max_attempts
    for lease in leases:
        execution = lease.execution
        if execution.nominal_ms != nominal_ms:
            nominal_ms = execution.nominal_ms
            id_ending = encode_execution_id("", nominal_ms)
        if retry_of(execution) is not policy:
            policy = retry_of(execution)
            max_attempts = policy.max_attempts
        job_id = str(execution.job.id)
        execution_id = job_id + id_ending
        options = execution.job.options
        step = steps_by_job.get(execution.job.id) if steps_by_job else None
        table = execution.table
        batch = None if options is NO_OPTIONS else _shared_batch(execution)
        # By position, because keywords cost time in a struct that is built for every job.
        delivery = _Delivery(
            execution_id,
            job_id,
            execution.job.queue,
            lease.token,
            lease.attempt,
            max_attempts,
            nominal_ms,
            execution.due_ms,
            lease.lease_ms,
            timeout_of(execution),
            identities.key_of(execution, execution_id),
            render_value(payload_of(execution), form),
            "" if options is NO_OPTIONS else options.task,
            None if contexts is None or step is None else contexts.render(step[0], step[1]),
            policy.non_retryable_errors,
            None if table is None else delivered_table(execution, form, now_ms(), caller),
            batch,
            0 if batch is None else _batch_group(execution, groups),
            time_zone_of(execution),
            previous_success_of(execution),
            None,
            0,
            execution.job.tenant,
            definition_of(execution).priority,
            execution.job.partition_key,
        )
        is_repeat = table is not None and table.repeats_ms > 0
        if step is not None or is_repeat or (options is not NO_OPTIONS and options.scheduled):
            delivery = with_schedule(delivery, execution, step)
        if options is not NO_OPTIONS and options.concurrency_key:
            delivery = replace(delivery, concurrency_key=options.concurrency_key)
        # The clean-up of a cancelled job must not wait for a limit.
        if (
            options is not NO_OPTIONS
            and options.hold_key
            and options.concurrency_key
            and not (limits_keys or execution.cleans_up)
        ):
            delivery = replace(delivery, lacks_key_limit=True)
        rendered.append(delivery)
    return rendered


def with_schedule(
    delivery: messages.Delivery, execution: Execution, step: tuple[Subgraph, int] | None
) -> messages.Delivery:
    """Add the fields that describe a run of a schedule, if the execution has its time from one."""
    # A step that was created below feature level 24 does not have them itself.
    scheduled = scheduled_of(execution) if step is None else step[0].workflow.scheduled
    if scheduled is None:
        return delivery
    return replace(
        delivery,
        # Commands and webhooks read this field. For a step, they have `step.nominal_ms`.
        nominal_ms=scheduled.time_ms if step is None else delivery.nominal_ms,
        time_zone=scheduled.time_zone,
        previous_success_ms=scheduled.previous_success_ms,
        scheduled_ms=scheduled.time_ms,
    )


def _batch_group(execution: Execution, groups: dict[object, int]) -> int:
    """Number the sets of limit keys in one response, so that a worker batches only equal ones."""
    keys = tuple([(use.limit, use.key) for use in limits_of(execution)])
    return groups.setdefault(keys, len(groups))


def _shared_batch(execution: Execution) -> messages.Batch | None:
    batch = options_of(execution).batch
    # The size shrinks after lost attempts, until a job that may crash its worker runs alone.
    if batch is None or (size := batch_size(execution)) == 1:
        return None
    return messages.Batch(size, 0, batch.key)


def expiries(leases: list[Lease]) -> tuple[int, ...]:
    """Return the field `expiries` of the response that grants these leases."""
    for lease in leases:
        # A first attempt has no earlier ones, so most responses need no count.
        if lease.attempt > 1:
            counts = tuple([len(_lost_attempts(one.execution)) for one in leases])
            return counts if any(counts) else ()
    return ()


def repeated_expiries(leases: list[Lease], counts: tuple[int, ...]) -> tuple[int, ...]:
    """Return the field `repeated_expiries`, given the field `expiries`."""
    # These were claimed and released since they expired, so a worker does not log the loss again.
    tokens: list[int] = []
    for place, lease in enumerate(leases):
        attempts = lease.execution.attempts
        if counts[place] and len(attempts) > 1 and attempts[-2].outcome is Outcome.RELEASED:
            tokens.append(lease.token)
    return tuple(tokens)


def with_lost_token(delivery: messages.Delivery, execution: Execution) -> messages.Delivery:
    """Set `lost_token`, if the execution has just lost a worker."""
    lost = _lost_attempts(execution)
    return replace(delivery, lost_token=lost[0]) if lost else delivery


def _lost_attempts(execution: Execution) -> list[int]:
    """Return the tokens of the latest attempts that ended without a report, skipping releases."""
    # Workers use their number to suspect a job of having crashed its previous worker.
    tokens: list[int] = []
    number = 0
    for attempt in execution.attempts:
        if attempt.number != number + 1:  # only a suspension is dropped from the middle
            tokens = []
        number = attempt.number
        outcome = attempt.outcome
        # A timeout has an error if a worker has reported it.
        is_timeout = outcome is Outcome.TIMED_OUT
        if outcome is Outcome.LEASE_EXPIRED or (is_timeout and attempt.error is None):
            tokens.append(attempt.token)
        elif is_timeout or outcome is Outcome.FAILED or outcome is Outcome.SUSPENDED:
            tokens = []
    return tokens


def render_expiry(expires_ms: int) -> str | None:
    """Render an expiry time; None if there is none or it is too late to represent."""
    if not 0 < expires_ms <= messages.MAX_INSTANT_MS:
        return None
    return render_timestamp(expires_ms)


def rendered_size(execution: Execution) -> int:
    """Estimate the size of an execution's view."""
    attempts = execution.attempts
    errors = [attempt.error for attempt in attempts if attempt.error is not None]
    texts = sum(len(one.error_type) + len(one.message) + len(one.backtrace) for one in errors)
    rest = sum(_ATTEMPT_BYTES + len(one.progress) + len(one.output) for one in attempts)
    table = execution.table
    waits = 0 if table is None else _ATTEMPT_BYTES * len(table.waiting_for) + table.warning_bytes
    waits += 0 if execution.parked is None else parked_bytes(execution.parked)
    names = 0 if table is None else sum(map(len, stream_lengths(table) or ()))
    return len(execution.result) + texts + rest + waits + names
