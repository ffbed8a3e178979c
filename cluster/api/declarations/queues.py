"""Reconciles the queue limits that code declares, by the rules for its jobs (see `code`).

Another app's declaration withstands a different one for as long as it is held.
"""

from __future__ import annotations

import msgspec

from timeball.client import messages
from timeball.client.errors import InvalidRequest, NotFound
from timeball.client.messages import DeclarationResult
from timeball.cluster.api.auth import permissions
from timeball.cluster.api.call import ApiCall
from timeball.cluster.api.spec import Endpoints, Reply
from timeball.cluster.services.node import HOLD_S
from timeball.cluster.services.queues import stored_rate
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.declarations import QueueDeclaration
from timeball.cluster.state.schema.operations import Audited, DeclareQueue
from timeball.cluster.state.schema.results import ChangeStatus
from timeball.cluster.state.schema.settings import (
    ACTIVE,
    DEFAULT_QUEUE_SETTINGS,
    QueueSettings,
)

endpoints = Endpoints("queues")

_UNTIL_RELEASED = (
    f"this version takes effect {HOLD_S // 60} minutes after its last worker has stopped"
)
_REFUSALS = {
    ChangeStatus.OTHER_VERSION: "other limits were declared at the same time",
    ChangeStatus.FULL: "the cluster has reached its limit of queues with settings",
    ChangeStatus.INVALID: "a limit is out of range",
}


@endpoints.post(
    "/v1/queues",
    summary="Declare the queue limits of a program's code",
    permission=permissions.WORK_OR_SUBMIT,
    body=messages.QueueDeclarations,
    replies={200: Reply(messages.SchedulesDeclared, "What happened to each queue.")},
    problems=(NotFound,),
)
async def declare_queues(call: ApiCall) -> messages.SchedulesDeclared:
    """Any of these roles may confirm a declaration. Only `admin` may change a queue."""
    services = call.services
    body: messages.QueueDeclarations = call.body()
    for index, declared in enumerate(body.queues):
        call.require_access(declared.queue)
        services.require_queue(declared.queue, f"queues[{index}].")
        if declared.limits.state != ACTIVE:
            raise InvalidRequest.at(f"queues[{index}].limits.state", "code declares only limits")
    await services.confirm_current()
    services.declaration_holds.enter(services.replica.term)
    results = [
        await _declare(call, body, one.queue, one.app, _parse(call, one.limits))
        for one in body.queues
    ]
    for queue in filter(call.visible, body.others):
        known = services.state.declarations.queues.get(queue)
        if known is None or known.app not in body.apps:
            continue
        if body.prune or not known.has_limits:
            results.append(await _declare(call, body, queue, known.app, DEFAULT_QUEUE_SETTINGS))
        else:
            detail = f"app {known.app!r} no longer declares it, but its limits still apply"
            results.append(DeclarationResult(queue, "undeclared", detail=detail))
    return messages.SchedulesDeclared(results)


def _parse(call: ApiCall, limits: messages.QueueSettings) -> QueueSettings:
    fields = msgspec.to_builtins(limits)
    if rate := limits.rate_limit:
        fields["rate_limit"] = stored_rate(rate, call.services.state.level)
    return QueueSettings(**fields)


async def _declare(
    call: ApiCall, body: messages.QueueDeclarations, queue: str, app: str, limits: QueueSettings
) -> DeclarationResult:
    services = call.services
    state, holds, hold = services.state, services.declaration_holds, f"queue {queue}"
    known = state.declarations.queues.get(queue) or QueueDeclaration(queue)
    if limits == known.limits:
        if known.app and not body.dry_run:
            holds.confirm(hold)
        configured = state.configured.get(queue)
        names = known.overridden_in(configured.settings if configured else DEFAULT_QUEUE_SETTINGS)
        if not (names and body.force):
            detail = f"an operator has changed {', '.join(names)}" if names else ""
            return DeclarationResult(queue, "unchanged", detail=detail)
    elif holds.is_held(hold) and not body.force:
        if known.app == app and limits in known.superseded:
            detail = f"a later deploy has changed its limits; {_UNTIL_RELEASED}"
            return DeclarationResult(queue, "superseded", detail=detail)
        if known.app != app and known.has_limits:
            detail = f"app {known.app!r} declares other limits; {_UNTIL_RELEASED}"
            return DeclarationResult(queue, "refused", detail=detail)
    if obstacle := _obstacle(call):
        return DeclarationResult(queue, "refused", detail=obstacle)
    if not body.dry_run:
        holds.confirm(hold)  # first, so that no other request finds it abandoned
        declare = DeclareQueue(queue, app, limits, known.limits, body.force)
        audited = Audited(call.key_name, "declareQueues", queue, queue, declare)
        status = await services.propose(audited if call.key_name else declare)
        if status in _REFUSALS:
            return DeclarationResult(queue, "refused", detail=_REFUSALS[status])
    if limits == DEFAULT_QUEUE_SETTINGS:
        return DeclarationResult(queue, "removed")
    return DeclarationResult(queue, "changed" if known.has_limits else "created")


def _obstacle(call: ApiCall) -> str:
    """Return why the caller cannot change a declaration now, or ""."""
    if call.services.state.level < feature_levels.DECLARED_QUEUES:
        return "its limits are not applied until all nodes run release 0.12 or later"
    if not call.may(permissions.ADMIN):
        return (
            "its limits are not applied, because this API key lacks the role `admin`; run "
            "`timeball schedule declare MODULE` with a key that has it"
        )
    return ""
