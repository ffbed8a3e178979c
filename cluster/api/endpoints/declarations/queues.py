"""Reconciles the queues and named limits that code declares, by the rules of `code_reconciler`.

Another app's declaration withstands a different one for as long as it is held.
"""

from __future__ import annotations

import msgspec

from timeball.client import messages
from timeball.client.errors import InvalidRequest, NotFound
from timeball.client.messages import DeclarationResult
from timeball.cluster.api.auth import permissions
from timeball.cluster.api.calls.call import ApiCall
from timeball.cluster.api.calls.spec import Endpoints, Reply
from timeball.cluster.api.writes.declarations.unapplied import Subjects, reports_unapplied
from timeball.cluster.services.named_limits import overridden_settings
from timeball.cluster.services.node import HOLD_S
from timeball.cluster.services.queues import queue_rate, settings_of, stored_rate
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.declarations import QueueDeclaration
from timeball.cluster.state.schema.named_limits import Allowance, LimitDefinition
from timeball.cluster.state.schema.operations import DeclareLimit, DeclareQueue
from timeball.cluster.state.schema.results import ChangeStatus
from timeball.cluster.state.schema.settings import ACTIVE, DEFAULT_QUEUE_SETTINGS, QueueSettings

endpoints = Endpoints("queues")

_UNTIL_RELEASED = (
    f"this version takes effect {HOLD_S // 60} minutes after its last worker has stopped"
)
_REFUSALS = {
    ChangeStatus.OTHER_VERSION: "other limits were declared at the same time",
    ChangeStatus.FULL: "the cluster has reached its limit of queues with settings, or of limits",
    ChangeStatus.NO_MEMORY: "the memory budget is full",
    ChangeStatus.INVALID: "a limit is out of range",
}


def _subjects(body: messages.QueueDeclarations) -> Subjects:
    limits = {f"limit {one.name}": ("limit", one.name, "") for one in body.limits or ()}
    return {one.queue: ("queue", one.queue, one.queue) for one in body.queues} | limits


@endpoints.post(
    "/v1/queues",
    summary="Declare the queue limits and named limits of a program's code",
    permission=permissions.WORK_OR_SUBMIT,
    body=messages.QueueDeclarations,
    replies={200: Reply(messages.SchedulesDeclared, "What happened to each queue.")},
    problems=(NotFound,),
)
@reports_unapplied(_subjects)
async def declare_queues(
    call: ApiCall, body: messages.QueueDeclarations
) -> messages.SchedulesDeclared:
    """Any of these roles may confirm a declaration. Only `admin` may change a queue."""
    services = call.services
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
    if body.limits is not msgspec.UNSET:
        results += [await _declare_limit(call, body, one) for one in body.limits]
        results += _undeclared_limits(call, body.apps, {one.name for one in body.limits})
    return messages.SchedulesDeclared(results)


def _parse(call: ApiCall, limits: messages.QueueSettings) -> QueueSettings:
    fields = msgspec.to_builtins(limits)
    if rate := limits.rate_limit:
        fields["rate_limit"] = queue_rate(rate, call.services.state.level)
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
        names = known.overridden_in(settings_of(services, queue)[0])
        if not (names and body.force and state.level < feature_levels.LASTING_OVERRIDES):
            return DeclarationResult(queue, "unchanged", detail=_overridden(names))
    elif holds.is_held(hold) and not body.force:
        if known.app == app and limits in known.superseded:
            return _superseded(queue)
        if known.app != app and known.has_limits:
            return _contested(queue, known.app)
    if obstacle := _obstacle(call, feature_levels.DECLARED_QUEUES, "0.12"):
        return DeclarationResult(queue, "refused", detail=obstacle)
    if not body.dry_run:
        holds.confirm(hold)  # first, so that no other request finds it abandoned
        declare = DeclareQueue(queue, app, limits, known.limits, body.force)
        status = await services.propose(call.audited(declare, emits_event=True))
        if status in _REFUSALS:
            return DeclarationResult(queue, "refused", detail=_REFUSALS[status])
    if limits == DEFAULT_QUEUE_SETTINGS:
        return DeclarationResult(queue, "removed")
    names = state.declarations.queues.get(queue, known).overridden_in(
        settings_of(services, queue)[0]
    )
    detail = _overridden(names)
    return DeclarationResult(queue, "changed" if known.has_limits else "created", detail=detail)


async def _declare_limit(
    call: ApiCall, body: messages.QueueDeclarations, declared: messages.DeclaredLimit
) -> DeclarationResult:
    services, name, subject = call.services, declared.name, f"limit {declared.name}"
    if not call.may_use_limit(name):
        return DeclarationResult(subject, "refused", detail="this API key was not given it")
    state, holds = services.state, services.declaration_holds
    rate = None if declared.rate_limit is None else stored_rate(declared.rate_limit, state.level)
    allowance = Allowance(declared.max_concurrency or 0, rate, declared.sensitive)
    known = state.limits.definitions.get(name) or LimitDefinition(name)
    detail = _overridden(overridden_settings(known.override))
    if allowance == known.declared:
        if not body.dry_run:
            holds.confirm(subject)
        return DeclarationResult(subject, "unchanged", detail=detail)
    if known.declared is not None and holds.is_held(subject) and not body.force:
        if known.app != declared.app:
            return _contested(subject, known.app)
        if allowance in known.superseded:
            return _superseded(subject)
    if obstacle := _obstacle(call, feature_levels.NAMED_LIMITS, "0.15"):
        return DeclarationResult(subject, "refused", detail=obstacle)
    if not body.dry_run:
        holds.confirm(subject)
        declare = DeclareLimit(name, declared.app, allowance, known.declared)
        status = await services.propose(call.audited(declare, emits_event=True))
        if status in _REFUSALS:
            return DeclarationResult(subject, "refused", detail=_REFUSALS[status])
    return DeclarationResult(subject, "changed" if known.declared else "created", detail=detail)


def _undeclared_limits(
    call: ApiCall, apps: tuple[str, ...], declared: set[str]
) -> list[DeclarationResult]:
    """A prune deletes none: jobs may still name them, and their keys' settings would be lost."""
    return [
        DeclarationResult(
            f"limit {name}", "undeclared", detail=f"app {app!r} no longer declares it"
        )
        for name, known in call.services.state.limits.definitions.items()
        if (app := known.app) in apps and name not in declared and call.may_use_limit(name)
    ]


def _overridden(names: tuple[str, ...]) -> str:
    return f"an operator has changed {', '.join(names)}" if names else ""


def _superseded(subject: str) -> DeclarationResult:
    detail = f"a later deploy has changed its limits; {_UNTIL_RELEASED}"
    return DeclarationResult(subject, "superseded", detail=detail)


def _contested(subject: str, app: str) -> DeclarationResult:
    detail = f"app {app!r} declares other limits; {_UNTIL_RELEASED}"
    return DeclarationResult(subject, "refused", detail=detail)


def _obstacle(call: ApiCall, level: int, release: str) -> str:
    """Return why the caller cannot change a declaration now, or ""."""
    if call.services.state.level < level:
        return f"its limits are not applied until all nodes run release {release} or later"
    if not call.may(permissions.ADMIN):
        return (
            "its limits are not applied, because this API key lacks the role `admin`; run "
            "`timeball deploy apply MODULE` with a key that has it"
        )
    return ""
