"""The endpoint by which code declares queue limits and named limits."""

from __future__ import annotations

from timeball.client import messages
from timeball.client.errors import Conflict, NotFound
from timeball.cluster.api.auth import permissions
from timeball.cluster.api.calls.call import ApiCall
from timeball.cluster.api.calls.spec import Endpoints, Reply
from timeball.cluster.api.writes.declarations.confirmations import declare
from timeball.cluster.api.writes.declarations.limits import reconcile_limits
from timeball.cluster.api.writes.declarations.unapplied import Subjects

endpoints = Endpoints("queues")


def _subjects(body: messages.QueueDeclarations) -> Subjects:
    limits = {f"limit {one.name}": ("limit", one.name, "") for one in body.limits or ()}
    return {one.queue: ("queue", one.queue, one.queue) for one in body.queues} | limits


@endpoints.post(
    "/v1/queues",
    summary="Declare the queue limits and named limits of a program's code",
    permission=permissions.WORK_OR_SUBMIT,
    body=messages.QueueDeclarations,
    replies={200: Reply(messages.SchedulesDeclared, "What happened to each queue.")},
    problems=(NotFound, Conflict),
)
async def declare_queues(call: ApiCall) -> messages.SchedulesDeclared:
    """Any of these roles may confirm a declaration. Changing one needs `work`."""
    reconciled = await declare(call, reconcile_limits, _subjects)
    return messages.SchedulesDeclared(reconciled.results)
