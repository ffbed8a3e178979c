"""Endpoints that show an execution's checkpoints, its unread messages and what a worker gets."""

from collections.abc import Callable, Sequence
from heapq import merge
from itertools import groupby
from operator import attrgetter
from typing import Literal

from msgspec.structs import replace

from timeball.client import messages
from timeball.client.errors import PermissionDenied
from timeball.cluster.api.auth import permissions
from timeball.cluster.api.calls.call import ApiCall
from timeball.cluster.api.calls.spec import Endpoints, Reply
from timeball.cluster.api.encoding.handler_results import asks_for_sensitive
from timeball.cluster.api.encoding.masking import value_masker, without_repeats
from timeball.cluster.api.encoding.payloads import render_value
from timeball.cluster.api.endpoints.audit import record_reveal
from timeball.cluster.api.endpoints.executions import require_execution
from timeball.cluster.api.endpoints.jobs import PREFER_SENSITIVE
from timeball.cluster.api.views.durable import (
    checkpoint_view,
    delivered_table,
    hides_outcomes,
    message_view,
    words_of,
)
from timeball.cluster.api.views.executions import with_schedule
from timeball.cluster.api.views.jobs import has_secrets, masked_call
from timeball.cluster.api.views.parents import StepContexts
from timeball.cluster.search.summaries import marked_payload
from timeball.cluster.state.model.durable import ExecutionTable, checkpoint_bytes, message_bytes
from timeball.cluster.state.model.run_facts import retry_of, timeout_of
from timeball.cluster.wire.ids import id_of
from timeball.cluster.wire.query import CURSOR, LIMIT, Parameter, count_fitting, encode_cursor

endpoints = Endpoints("durable tasks")
_ORDER = Parameter("order", Literal["oldest", "newest"], "Which come first.", default="oldest")
_SHOW = Parameter(
    "show", Literal["all", "titled"], "`titled` leaves out what only a replay needs.", default="all"
)
_CONTAINS = Parameter("contains", str, "Only those whose name contains this text, in any case.")


@endpoints.get(
    "/v1/executions/{execution_id}/delivery",
    summary="Get an execution as a worker would, without a lease",
    description="""
    This serves dry replays. The response is 403 if the execution has used a job that the API key's
    queues may not include. Sensitive arguments are as in `GET /v1/jobs/{job_id}`.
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
    masked = not asks_for_sensitive(call.request)
    durable = None
    if execution.table is not None:
        # Other views hide such a checkpoint's outcome, but a replay without it would go wrong.
        if call.scope is not None and hides_outcomes(call, execution.table):
            raise PermissionDenied("it has used another job, whose queue this API key may lack")
        mask = value_masker(state, execution) if masked else None
        durable = delivered_table(execution, form, call.services.now_ms(), call, mask)
    step = None
    if (place := state.workflows.steps_by_job.get(job.id)) is not None:
        # A dry replay loads values from the object store itself, so it gets the references.
        step = StepContexts(form, loads_values=True).render(*place)
    execution_id = id_of(execution)
    # The mark adds the arguments that the task declares as sensitive to those that the call lists.
    payload = marked_payload(state, execution)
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


@endpoints.get(
    "/v1/executions/{execution_id}/checkpoints",
    summary="List an execution's checkpoints",
    description="A checkpoint has a `title` for display, unless only a replay needs it.",
    permission=permissions.READ_OR_SUBMIT,
    parameters=(_ORDER, _SHOW, _CONTAINS, LIMIT, CURSOR),
    replies={200: Reply(messages.CheckpointList, "One page of checkpoints.")},
)
async def list_checkpoints(call: ApiCall) -> messages.CheckpointList:
    form = call.request.response_format
    order = call.query.choice("order", ("oldest", "newest")) or "oldest"
    table, mask = await _table(call)
    matches = list(table.checkpoints.values())
    text = call.query.get("contains", "").casefold()
    if call.query.choice("show", ("all", "titled")) == "titled":
        matches = [x for x in matches if (words := words_of(x)) and text in words[1].casefold()]
    elif text:
        matches = [one for one in matches if text in one.name.casefold()]
    found, cursor = _page(
        call,
        kind=f"checkpoints {order}",
        records=matches,
        size_of=checkpoint_bytes,
        backwards=order == "newest",
    )
    return messages.CheckpointList(
        checkpoints=[
            checkpoint_view(call, table, replace(one, value=mask(one.value)), form) for one in found
        ],
        total=len(table.checkpoints),
        generation=table.generation,
        cursor=cursor,
        applied_index=call.services.applied_index,
    )


@endpoints.get(
    "/v1/executions/{execution_id}/messages",
    summary="List an execution's unread messages, oldest first",
    description="""
    A page may skip messages if the execution has received some since the previous page.
    """,
    permission=permissions.READ_OR_SUBMIT,
    parameters=(LIMIT, CURSOR),
    replies={200: Reply(messages.MessageList, "One page of messages.")},
)
async def list_messages(call: ApiCall) -> messages.MessageList:
    table, mask = await _table(call)
    form = call.request.response_format
    # A message that a replay has returned has a later time than those behind it, so do not sort.
    by_name = groupby(table.messages, attrgetter("name"))
    unread = list(merge(*(list(of_name) for _, of_name in by_name), key=attrgetter("sent_ms")))
    found, cursor = _page(call, "messages", unread, message_bytes)
    return messages.MessageList(
        messages=[message_view(replace(one, value=mask(one.value)), form) for one in found],
        total=len(unread),
        cursor=cursor,
        applied_index=call.services.applied_index,
    )


async def _table(call: ApiCall) -> tuple[ExecutionTable, Callable[[bytes], bytes]]:
    """Return the execution's table, and what masks its sensitive arguments in a value."""
    await call.wait_until_fresh()
    execution = await require_execution(call, call.request.parameters["execution_id"])
    return execution.table or ExecutionTable(), value_masker(call.services.state, execution)


def _page[T](
    call: ApiCall,
    kind: str,
    records: Sequence[T],
    size_of: Callable[[T], int],
    backwards: bool = False,
) -> tuple[list[T], str | None]:
    """Return the requested page, and the cursor of the next, which is a position."""
    (start,) = call.query.cursor(kind, 1) or (len(records) if backwards else 0,)
    rest = records[:start][::-1] if backwards else records[start:]
    found = list(rest[: call.query.number(LIMIT)])
    found = found[: count_fitting(map(size_of, found))]
    end = len(rest) - len(found) if backwards else start + len(found)
    return found, encode_cursor(kind, (end,)) if len(found) < len(rest) else None
