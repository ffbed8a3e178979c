"""The endpoint by which code declares tasks."""

from __future__ import annotations

from timeball.client import messages
from timeball.client.errors import Conflict
from timeball.cluster.api.auth import permissions
from timeball.cluster.api.calls.call import ApiCall
from timeball.cluster.api.calls.spec import Endpoints, Reply
from timeball.cluster.api.writes.declarations.confirmations import declare
from timeball.cluster.api.writes.declarations.tasks import reconcile_tasks
from timeball.cluster.api.writes.declarations.unapplied import Subjects
from timeball.cluster.services.missing_workers import due_without_worker, unserved_or_left_behind

endpoints = Endpoints("tasks")


def _subjects(body: messages.TaskDeclarations) -> Subjects:
    return {one.name: ("task", one.name, one.queue) for one in body.tasks}


@endpoints.post(
    "/v1/tasks",
    summary="Declare the tasks of a program's code",
    permission=permissions.WORK,
    body=messages.TaskDeclarations,
    replies={200: Reply(messages.SchedulesDeclared, "One result per task, then those pruned.")},
    problems=(Conflict,),
)
async def declare_tasks(call: ApiCall) -> messages.SchedulesDeclared:
    results, _, watched = await declare(call, reconcile_tasks, _subjects)
    due = due_without_worker(call.services) if watched else ()
    kinds = (kind for kind in due if kind[1] in watched and call.may_use(kind[0]))
    return messages.SchedulesDeclared(results, unserved_or_left_behind(call, kinds))
