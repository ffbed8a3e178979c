"""The endpoints of the reconciler: check and apply for files, and declare for code."""

from __future__ import annotations

from timeball.client import messages
from timeball.client.errors import Conflict, NotFound, PermissionDenied
from timeball.cluster.api.auth import permissions
from timeball.cluster.api.calls.call import ApiCall
from timeball.cluster.api.calls.spec import Endpoints, Reply
from timeball.cluster.api.parsing.repeated_steps import require_unique_names
from timeball.cluster.api.writes.declarations.code_reconciler import reconcile_schedules
from timeball.cluster.api.writes.declarations.confirmations import declare
from timeball.cluster.api.writes.declarations.reconciler import Reconciler, check_jobs
from timeball.cluster.api.writes.declarations.unapplied import Subjects

endpoints = Endpoints("timetables")


@endpoints.post(
    "/v1/schedules/check",
    summary="Find out what putting up to 1,000 named jobs would do",
    description="""
    The check includes the cluster's limits. To put only what was checked, pass a result's `version`
    as `If-Match`.
    """,
    permission=permissions.SUBMIT,
    # It is a POST only for its body. It changes nothing, so any node serves it.
    kind="read",
    body=messages.ScheduleCheck,
    replies={200: Reply(messages.ScheduleChecked, "One result per job, in order.")},
)
async def check_schedules(call: ApiCall) -> messages.ScheduleChecked:
    """Predict each put, regardless of who owns its job."""
    body: messages.ScheduleCheck = call.body()
    for named in body.jobs:
        call.require_access(named.job.queue)
    await call.wait_until_fresh()
    applied_index = call.services.applied_index
    # One reconciler plans all puts, since together they may reach a limit. `reserved` counts the
    # jobs that the caller is about to create in other requests.
    reconciler = Reconciler(call, body.reserved)
    results = [(await reconciler.plan(named)).checked for named in body.jobs]
    return messages.ScheduleChecked(results, applied_index)


@endpoints.post(
    "/v1/schedules/apply",
    summary="Put up to 1,000 named jobs, and prune the other jobs of an owner",
    permission=permissions.SUBMIT,
    body=messages.ScheduleApply,
    replies={200: Reply(messages.SchedulesApplied, "What happened to each job.")},
)
async def apply_schedules(call: ApiCall) -> messages.SchedulesApplied:
    """Reconcile the jobs of a schedule file or a crontab, or a part of them."""
    body: messages.ScheduleApply = call.body()
    check_jobs(call, body.jobs)
    if any(named.job.steps for named in body.jobs):
        # The decoder keeps only the last of two steps with one name, so the raw body is checked.
        require_unique_names(call)
    if body.prune is not None:
        call.require_access(body.prune.queue)
        if not call.may(permissions.READ):
            raise PermissionDenied("`prune` lists jobs, so it also needs the role `read`")
    # A congested node refuses new work, but still prunes.
    if body.jobs and not body.dry_run:
        call.services.require_capacity()
    # A job that needs no change gets no log entry, so a deposed leader must not be the judge.
    await call.services.confirm_current()
    return await Reconciler(call, body.reserved).apply(body)


@endpoints.post(
    "/v1/schedules/declare",
    summary="Declare the recurring jobs of a program's code",
    # A worker declares the schedules of its code at its start, with its own key.
    permission=permissions.WORK_OR_SUBMIT,
    body=messages.ScheduleDeclaration,
    replies={200: Reply(messages.SchedulesDeclared, "What happened to each job.")},
    problems=(NotFound, Conflict),
)
async def declare_schedules(call: ApiCall) -> messages.SchedulesDeclared:
    # Workers repeat their declarations, and `declare` reuses a result while nothing has changed.
    # With `reads_jobs`, a change of a recurring job counts too.
    reconciled = await declare(call, reconcile_schedules, _subjects, reads_jobs=True)
    return messages.SchedulesDeclared(reconciled.results)


def _subjects(body: messages.ScheduleDeclaration) -> Subjects:
    return {one.name: ("schedule", one.name, one.job.queue) for one in body.jobs}
