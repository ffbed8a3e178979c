"""The endpoint through which workers declare the recurring jobs of their code."""

from __future__ import annotations

from timeball.client import messages
from timeball.client.errors import Conflict, InvalidRequest, PermissionDenied
from timeball.cluster.api.auth import permissions
from timeball.cluster.api.call import Call
from timeball.cluster.api.declarations.reconcile import Reconciler, Step
from timeball.cluster.api.handler import HandlerResult
from timeball.cluster.api.spec import CONFLICT, NOT_FOUND, Endpoints, Reply
from timeball.cluster.state.schema import feature_levels

endpoints = Endpoints("timetables")


@endpoints.declare(
    "POST",
    "/v1/schedules/declare",
    id="declareSchedules",
    summary="Declare the recurring jobs of a program's code",
    permission=permissions.WORK_OR_SUBMIT,
    kind="write",
    body=messages.ScheduleDeclaration,
    replies={200: Reply(messages.SchedulesDeclared, "What happened to each job.")},
    problems=(NOT_FOUND, CONFLICT),
)
async def declare_schedules(call: Call) -> HandlerResult:
    """Plan every job before changing any, so that an invalid one leaves all unchanged."""
    services = call.services
    body: messages.ScheduleDeclaration = call.body()
    _check_names(call, body.jobs)
    reconciler = Reconciler(call, body)
    if (body.force or body.prune or body.submit) and not reconciler.may_write:
        raise PermissionDenied(
            "`force`, `prune` and `submit` need an API key with the role `submit`"
        )
    if services.state.level < feature_levels.DECLARATIONS:
        raise Conflict(
            f"declaring jobs in code needs feature level {feature_levels.DECLARATIONS}, and the"
            f" cluster is at level {services.state.level}: upgrade every node"
        )
    await services.confirm_current()
    services.declaration_holds.enter(services.replica.term)
    await reconciler.find_submitted()
    steps: list[Step] = []
    for index, declared in enumerate(body.jobs):
        await services.time_slice.begin()
        steps.append(reconciler.plan(declared, f"jobs[{index}].job."))
    for module in dict.fromkeys(body.modules):
        await services.time_slice.begin()
        steps += reconciler.plan_undeclared(module)
    results = [await reconciler.apply(step) for step in steps]
    if body.submit:
        for index, declared in enumerate(body.jobs):
            results[index] = reconciler.with_job(results[index], declared.job.queue)
    return HandlerResult(messages.SchedulesDeclared(results))


def _check_names(call: Call, jobs: tuple[messages.DeclaredJob, ...]) -> None:
    seen: set[str] = set()
    for index, declared in enumerate(jobs):
        name, queue = declared.name, declared.job.queue
        call.require_access(queue)
        if name in seen:
            raise InvalidRequest.at(f"jobs[{index}].name", f"{name!r} is declared twice")
        if call.scope is not None and not name.startswith(f"{queue}."):
            raise PermissionDenied(
                "an API key that is limited to queues can only declare job names that begin with"
                f" the job's queue and a dot: use '{queue}.{name}'"
            )
        seen.add(name)
