"""Endpoints by which code and files declare schedules, queues, named limits and tasks."""

from timeball.client import messages
from timeball.client.errors import Conflict, NotFound, PermissionDenied
from timeball.cluster.api.auth import permissions
from timeball.cluster.api.calls.call import ApiCall
from timeball.cluster.api.calls.spec import Endpoints, Reply, prefer
from timeball.cluster.api.parsing.repeated_steps import require_unique_names
from timeball.cluster.api.writes.declarations.code_reconciler import reconcile_schedules
from timeball.cluster.api.writes.declarations.confirmations import declare
from timeball.cluster.api.writes.declarations.limits import allowance_of, reconcile_limits
from timeball.cluster.api.writes.declarations.reconciler import Reconciler, check_jobs
from timeball.cluster.api.writes.declarations.tasks import reconcile_tasks
from timeball.cluster.api.writes.declarations.unapplied import Subjects
from timeball.cluster.services.missing_workers import due_without_worker, unserved_or_left_behind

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
    parameters=(prefer("`declarer=NAME`: the percent-encoded name of the worker that declares."),),
    replies={200: Reply(messages.SchedulesDeclared, "What happened to each job.")},
    problems=(NotFound, Conflict),
)
async def declare_schedules(call: ApiCall) -> messages.SchedulesDeclared:
    # Workers repeat their declarations, and `declare` reuses a result while nothing has changed.
    # With `reads_jobs`, a change of a recurring job counts too.
    reconciled = await declare(call, reconcile_schedules, _schedule_subjects, reads_jobs=True)
    return messages.SchedulesDeclared(reconciled.results)


def _schedule_subjects(body: messages.ScheduleDeclaration) -> Subjects:
    return {one.name: ("schedule", one.name, one.job.queue) for one in body.jobs}


def _limit_subjects(body: messages.QueueDeclarations) -> Subjects:
    limits = {f"limit {one.name}": ("limit", one.name, "") for one in body.limits or ()}
    return {one.queue: ("queue", one.queue, one.queue) for one in body.queues} | limits


@endpoints.post(
    "/v1/queues",
    summary="Declare the queue limits and named limits of a program's code",
    tag="queues",
    permission=permissions.WORK_OR_SUBMIT,
    body=messages.QueueDeclarations,
    replies={200: Reply(messages.SchedulesDeclared, "What happened to each queue.")},
    problems=(NotFound, Conflict),
)
async def declare_queues(call: ApiCall) -> messages.SchedulesDeclared:
    """Any of these roles may confirm a declaration. Changing one needs `work`."""
    reconciled = await declare(call, reconcile_limits, _limit_subjects)
    return messages.SchedulesDeclared(reconciled.results)


def _task_subjects(body: messages.TaskDeclarations) -> Subjects:
    return {one.name: ("task", one.name, one.queue) for one in body.tasks}


@endpoints.post(
    "/v1/tasks",
    summary="Declare the tasks of a program's code",
    tag="tasks",
    permission=permissions.WORK,
    body=messages.TaskDeclarations,
    replies={200: Reply(messages.SchedulesDeclared, "One result per task, then those pruned.")},
    problems=(Conflict,),
)
async def declare_tasks(call: ApiCall) -> messages.SchedulesDeclared:
    reconciled = await declare(call, reconcile_tasks, _task_subjects)
    watched = reconciled.watched
    due = due_without_worker(call.services) if watched else ()
    kinds = (kind for kind in due if kind[1] in watched and call.may_use(kind[0]))
    return messages.SchedulesDeclared(reconciled.results, unserved_or_left_behind(call, kinds))


@endpoints.post(
    "/v1/declarations/check",
    summary="Find out what a program's declarations would change",
    tag="tasks",
    description="""
    Takes the bodies of the three requests that declare, each optional, and changes nothing. It
    returns the results that an admin of the key's queues would get. Tasks need no `definition`. The
    costs of `schedules` are compared with the limits in `queues`.
    """,
    # A deploy can be checked with a key that cannot change anything.
    permission=permissions.READ,
    # Which declaration applies depends on the running workers, which only the leader knows.
    kind="leader",
    body=messages.DeclarationsCheck,
    replies={200: Reply(messages.SchedulesDeclared, "The results of each part, in order.")},
    problems=(NotFound, Conflict),
)
async def check_declarations(call: ApiCall) -> messages.SchedulesDeclared:
    body: messages.DeclarationsCheck = call.body()
    results = []
    if body.schedules is not None:
        limits = body.queues.limits if body.queues else ()
        # A dry run stores no limit, but the schedules' costs must fit those of the same deploy.
        planned = {one.name: allowance_of(one) for one in limits or ()}
        results += await reconcile_schedules(call, body.schedules, True, planned)
    if body.queues is not None:
        results += await reconcile_limits(call, body.queues, preview=True)
    if body.tasks is not None:
        results += await reconcile_tasks(call, body.tasks, preview=True)
    return messages.SchedulesDeclared(results)
