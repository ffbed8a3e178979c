"""The endpoint by which code declares tasks."""

from __future__ import annotations

from timeball.client import messages
from timeball.client.errors import Conflict
from timeball.cluster.api.auth import permissions
from timeball.cluster.api.calls.call import ApiCall
from timeball.cluster.api.calls.spec import Endpoints, Reply
from timeball.cluster.api.writes.declarations.tasks import reconcile_tasks
from timeball.cluster.api.writes.declarations.unapplied import reports_unapplied
from timeball.cluster.services.missing_workers import due_without_worker, unserved_among

endpoints = Endpoints("tasks")


@endpoints.post(
    "/v1/tasks",
    summary="Declare the tasks of a program's code",
    permission=permissions.WORK,
    body=messages.TaskDeclarations,
    replies={200: Reply(messages.SchedulesDeclared, "One result per task, then those pruned.")},
    problems=(Conflict,),
)
@reports_unapplied(lambda body: {x.name: ("task", x.name, x.queue) for x in body.tasks})
async def declare_tasks(
    call: ApiCall, body: messages.TaskDeclarations
) -> messages.SchedulesDeclared:
    results = await reconcile_tasks(call, body)
    watched = set(body.watched or ())
    due = due_without_worker(call.services) if watched else ()
    kinds = (kind for kind in due if kind[1] in watched and call.may_use(kind[0]))
    return messages.SchedulesDeclared(results, unserved_among(call.services, kinds))
