"""The endpoint that checks many waits in one request."""

from __future__ import annotations

from typing import Final

from timeball.client import messages
from timeball.cluster.api.auth import permissions
from timeball.cluster.api.calls.call import ApiCall
from timeball.cluster.api.calls.spec import Endpoints, Reply
from timeball.cluster.api.endpoints.executions import render_execution
from timeball.cluster.api.views.executions import rendered_size
from timeball.cluster.history.lookups import may_see_workflow
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.model.requests import status_of
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.model.workflows import WorkflowState
from timeball.cluster.state.schema.requests import RequestStatus
from timeball.cluster.wire.ids import decode_execution_id, decode_workflow_id
from timeball.cluster.wire.query import MAX_PAGE_BYTES

endpoints: Final = Endpoints("executions")


@endpoints.post(
    "/v1/waits/check",
    summary="Check which of many executions, workflows and requests have ended",
    description="""
    Poll this instead of holding a connection for each `Prefer: wait`. It responds at once.

    `ready` leaves out what the node knows to be unfinished. An execution that has ended comes with
    its view, if it is in memory and fits into the response. For any other entry, `GET` the
    execution, workflow or reply: it may also be unknown, replaced or still unfinished.
    """,
    permission=permissions.READ_OR_SUBMIT,
    kind="read",
    body=messages.WaitCheck,
    replies={200: Reply(messages.ReadyWaits, "The waits that may be over.")},
)
async def check_waits(call: ApiCall) -> messages.ReadyWaits:
    body: messages.WaitCheck = call.body()
    await call.wait_until_fresh()
    services = call.services
    ready = []
    free_bytes = MAX_PAGE_BYTES
    for index, target in enumerate(body.waits):
        await services.time_slice.begin()
        execution = _in_memory(call, target.execution_id)
        view = None
        if execution is not None:
            # A crowded leader lets workers delay their reports, but not those of awaited tasks.
            services.awaited_tasks.note(execution.job)
        if _goes_on(call, target, execution):
            continue
        if execution is not None and target.message_id is None:
            free_bytes -= rendered_size(execution)
            # One that does not fit is still listed, and the client gets its view with a GET.
            if free_bytes >= 0:
                view = render_execution(call, execution, services.wall_clock_ms())
        ready.append(messages.ReadyWait(index, view))
    return messages.ReadyWaits(ready)


def _in_memory(call: ApiCall, execution_id: str) -> Execution | None:
    try:
        execution = call.services.state.execution(*decode_execution_id(execution_id))
    except ValueError:
        return None
    # Hidden, unknown and malformed ids are all listed as ready, so nothing is revealed. The
    # client's GET then finds the execution in the archive, or gets the error.
    return execution if execution is not None and call.may_see(execution.job) else None


def _goes_on(call: ApiCall, target: messages.WaitTarget, execution: Execution | None) -> bool:
    if execution is None:
        # A wait that names no workflow decodes to an id that none has.
        workflow = call.services.state.workflows.get(decode_workflow_id(target.workflow_id))
        return (
            workflow is not None
            and workflow.state is WorkflowState.RUNNING
            and may_see_workflow(call, workflow)
        )
    if target.message_id is not None:
        return status_of(execution, target.message_id) is RequestStatus.PENDING
    return execution.state not in TERMINAL
