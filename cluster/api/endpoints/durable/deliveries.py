"""The endpoint that shows what a worker would get for an execution, without leasing it."""

from __future__ import annotations

from timeball.client import messages
from timeball.client.errors import PermissionDenied
from timeball.cluster.api.auth import permissions
from timeball.cluster.api.calls.call import ApiCall
from timeball.cluster.api.calls.spec import Endpoints, Reply
from timeball.cluster.api.encoding.handler_results import asks_for_sensitive, implies_sensitive
from timeball.cluster.api.encoding.masking import without_repeats
from timeball.cluster.api.encoding.payloads import render_value
from timeball.cluster.api.endpoints.audit import record_reveal
from timeball.cluster.api.endpoints.executions import require_execution
from timeball.cluster.api.endpoints.jobs import PREFER_SENSITIVE
from timeball.cluster.api.views.durable import delivered_table, hides_outcomes
from timeball.cluster.api.views.executions import with_schedule
from timeball.cluster.api.views.jobs import has_secrets, masked_call
from timeball.cluster.api.views.parents import StepContexts
from timeball.cluster.search.summaries import marked_payload
from timeball.cluster.state.model.records import retry_of, timeout_of
from timeball.cluster.wire.ids import encode_execution_id

endpoints = Endpoints("durable tasks")


@endpoints.get(
    "/v1/executions/{execution_id}/delivery",
    summary="Get an execution as a worker would, without a lease",
    description="""
    This serves dry replays. The response is 403 if the execution has called or awaited a job that
    the API key may not see. Sensitive arguments are as in `GET /v1/jobs/{job_id}`.
    """,
    permission=permissions.READ,
    parameters=(PREFER_SENSITIVE,),
    replies={200: Reply(messages.Delivery, "The delivery. Its `token` and `lease_ms` are 0.")},
)
async def get_delivery(call: ApiCall) -> messages.Delivery:
    await call.wait_until_fresh()
    execution = await require_execution(call, call.request.parameters["execution_id"])
    state = call.services.state
    form = call.request.response_format
    job = execution.job
    durable = None
    if execution.table is not None:
        # Other views hide such a checkpoint's outcome, but a replay without it would go wrong.
        if hides_outcomes(call, execution.table):
            raise PermissionDenied(
                "it has called or awaited a job in a queue that this API key lacks"
            )
        durable = delivered_table(execution, form, call.services.now_ms(), call)
    step = None
    if (place := state.workflows.steps_by_job.get(job.id)) is not None:
        # A dry replay loads values from the object store itself, so it gets the references.
        step = StepContexts(form, loads_values=True).render(*place)
    execution_id = encode_execution_id(str(job.id), execution.nominal_ms)
    # The mark adds the arguments that the task declares as sensitive to those that the call lists.
    payload = marked_payload(state, execution)
    masked = not (asks_for_sensitive(call.request) or implies_sensitive(call.request))
    if not masked and has_secrets(payload):
        # The audit entry must be committed before a secret leaves. A follower forwards the request.
        await record_reveal(call, job)
    delivery = messages.Delivery(
        execution_id=execution_id,
        job_id=str(job.id),
        queue=job.queue,
        token=0,
        # A worker never sees attempt 0, although this execution may not have started.
        attempt=max(execution.attempts_used, 1),
        max_attempts=retry_of(execution).max_attempts,
        nominal_ms=execution.nominal_ms,
        due_ms=execution.due_ms,
        lease_ms=0,
        timeout_ms=timeout_of(execution),
        idempotency_key=state.identities.key_of(execution, execution_id),
        payload=render_value(masked_call(payload) if masked else payload, form),
        task=job.options.task,
        tenant=job.tenant,
        step=step,
        durable=durable,
    )
    delivery = with_schedule(delivery, execution, place)
    # Keys and headers may repeat a sensitive argument.
    return without_repeats(delivery, payload, form) if masked else delivery
