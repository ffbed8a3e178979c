"""Reconciles the tasks that code declares, by the rules of `code_reconciler`.

A declaration belongs to a queue and a name. That of an app's task moves with it to another queue.
"""

from __future__ import annotations

import msgspec

from timeball.client import messages
from timeball.client.errors import Conflict, InvalidRequest
from timeball.client.messages import DeclarationResult, DeclarationStatus
from timeball.cluster.api.auth import permissions
from timeball.cluster.api.calls.call import ApiCall
from timeball.cluster.api.calls.spec import Endpoints, Reply
from timeball.cluster.api.encoding.payloads import pack_value
from timeball.cluster.api.writes.declarations.unapplied import reports_unapplied
from timeball.cluster.services.node import HOLD_S, all_results
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.declarations import REMOVED, TaskDeclaration
from timeball.cluster.state.schema.operations import DeclareTask
from timeball.cluster.state.schema.results import ChangeStatus

endpoints = Endpoints("tasks")

_Step = tuple[DeclarationResult, DeclareTask | None]
_UNTIL_RELEASED = (
    f"this version takes effect {HOLD_S // 60} minutes after its last worker has stopped"
)
_REFUSALS = {
    ChangeStatus.OTHER_VERSION: "another version was declared at the same time",
    ChangeStatus.FULL: "the cluster has too many declared tasks: prune those that are gone",
    ChangeStatus.NO_MEMORY: "the memory budget has no room for it",
    ChangeStatus.INVALID: "it is too large",
}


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
    """Plan every task before changing any, so that an invalid one leaves all unchanged."""
    services = call.services
    for index, declared in enumerate(body.tasks):
        call.require_access(declared.queue, f"tasks[{index}].")
    services.require_level(feature_levels.DECLARED_TASKS, "declaring tasks")
    await services.confirm_current()
    services.declaration_holds.enter(services.replica.term)
    steps = []
    for index, declared in enumerate(body.tasks):
        await services.time_slice.begin()
        steps.append(_plan(call, body, declared, f"tasks[{index}].definition"))
    if body.prune:
        steps += _plan_prune(call, body)
    results = [result for result, _ in steps]
    changes = {at: change for at, (_, change) in enumerate(steps) if change and not body.dry_run}
    statuses = await all_results([call.proposer(change) for change in changes.values()])
    for at, status in zip(changes, statuses, strict=True):
        if status in _REFUSALS:
            results[at] = DeclarationResult(results[at].name, "refused", detail=_REFUSALS[status])
    return messages.SchedulesDeclared(results)


def _plan(
    call: ApiCall, body: messages.TaskDeclarations, declared: messages.DeclaredTask, field: str
) -> _Step:
    def leave(status: DeclarationStatus, detail: str = "") -> _Step:
        return DeclarationResult(declared.name, status, detail=detail), None

    holds, known = call.services.declaration_holds, _predecessor(call, declared)
    if known is not None:
        if (known.queue, known.fingerprint) == (declared.queue, declared.fingerprint):
            if not body.dry_run:
                holds.confirm(_hold(known))
            return leave("unchanged")
        if holds.is_held(_hold(known)) and not body.force:
            if declared.fingerprint in known.superseded:
                return leave("superseded", f"a later deploy has changed it; {_UNTIL_RELEASED}")
            if known.app and declared.app not in ("", known.app):
                return leave("refused", f"app {known.app!r} declares it too; {_UNTIL_RELEASED}")
    if (definition := declared.definition) is None:
        return leave("undeclared", "send its definition")
    try:
        plain = msgspec.json.decode(msgspec.json.encode(definition))
    except (TypeError, ValueError, RecursionError) as error:
        raise InvalidRequest.at(field, f"is not JSON: {error}") from None
    packed = pack_value(plain, field, max_bytes=messages.MAX_TASK_BYTES)
    name, queue, sensitive = declared.name, declared.queue, tuple(sorted(set(definition.sensitive)))
    new = TaskDeclaration(name, queue, declared.app, declared.fingerprint, packed, sensitive)
    if not body.dry_run:
        holds.confirm(_hold(new))  # first, so that no other request finds it abandoned
    if known is None:
        return DeclarationResult(name, "created"), DeclareTask(new, queue, REMOVED)
    return DeclarationResult(name, "changed"), DeclareTask(new, known.queue, known.fingerprint)


def _predecessor(call: ApiCall, declared: messages.DeclaredTask) -> TaskDeclaration | None:
    """Return the declaration in effect: in the same queue, or else of the same app."""
    by_queue = call.services.state.declarations.tasks.named(declared.name)
    of_app = (one for one in by_queue.values() if one.app and one.app == declared.app)
    return by_queue.get(declared.queue) or next((x for x in of_app if call.may_use(x.queue)), None)


def _plan_prune(call: ApiCall, body: messages.TaskDeclarations) -> list[_Step]:
    """A task without an app may be another program's, so it stays while a worker has it."""
    names, apps = {one.name for one in body.tasks}, {one.app for one in body.tasks}
    queues, holds = {one.queue for one in body.tasks}, call.services.declaration_holds
    return [
        (
            DeclarationResult(known.name, "removed"),
            DeclareTask(TaskDeclaration(known.name, known.queue), known.queue, known.fingerprint),
        )
        for known in call.services.state.declarations.tasks
        if known.app in apps and known.name not in names and call.may_use(known.queue)
        if known.app or (known.queue in queues and not holds.is_held(_hold(known)))
    ]


def _hold(declaration: TaskDeclaration) -> str:
    return f"task {declaration.queue} {declaration.name}"
