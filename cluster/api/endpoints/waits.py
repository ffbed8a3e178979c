"""The endpoint that checks many waits in one request."""

from contextlib import suppress
from typing import Final

from timeball.client import messages
from timeball.cluster.api.auth import permissions
from timeball.cluster.api.calls.call import ApiCall
from timeball.cluster.api.calls.spec import Endpoints, Reply
from timeball.cluster.api.endpoints.executions import render_execution
from timeball.cluster.api.views.executions import rendered_size
from timeball.cluster.archive.interface import ArchiveUnavailable
from timeball.cluster.history.lookups import executions_in, may_be_archived, may_see_workflow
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
    its view, if that fits into the response. For any other entry, `GET` the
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
    ready: dict[int, messages.ExecutionView | None] = {}
    absent: dict[int, tuple[int, int]] = {}
    free_bytes = MAX_PAGE_BYTES

    def list_with_view(index: int, execution: Execution) -> None:
        nonlocal free_bytes
        free_bytes -= rendered_size(execution)
        # One that does not fit is still listed, and the client gets its view with a GET.
        if free_bytes >= 0:
            ready[index] = render_execution(call, execution, services.wall_clock_ms())

    for index, target in enumerate(body.waits):
        await services.time_slice.begin()
        # Hidden, unknown and malformed ids are all listed as ready, so nothing is revealed. The
        # client's GET then gets the error.
        identity = _identity(target.execution_id)
        execution = _visible(call, services.state.execution(*identity))
        if execution is not None:
            # A crowded leader lets workers delay their reports, but not those of awaited tasks.
            services.awaited_tasks.note(execution.job)
        if _goes_on(call, target, execution):
            continue
        ready[index] = None
        if target.message_id is not None:
            continue
        if execution is not None:
            list_with_view(index, execution)
        elif may_be_archived(call, identity[0]):
            absent[index] = identity
    with suppress(ArchiveUnavailable):
        while absent and free_bytes > 0:
            page = await services.archive.executions(list(absent.values()))
            for index, archived in zip(list(absent), page, strict=False):
                await services.time_slice.begin()
                # A replay may have brought it back into memory meanwhile.
                is_back = services.state.execution(*absent.pop(index)) is not None
                if archived is not None and not is_back and call.may_see(archived.execution.job):
                    list_with_view(index, executions_in(call, [archived])[0])
    return messages.ReadyWaits([messages.ReadyWait(*each) for each in ready.items()])


def _identity(execution_id: str) -> tuple[int, int]:
    try:
        return decode_execution_id(execution_id)
    except ValueError:
        return 0, 0  # no job has this id


def _visible(call: ApiCall, execution: Execution | None) -> Execution | None:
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
