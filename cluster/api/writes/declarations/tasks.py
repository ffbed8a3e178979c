"""Reconciles the tasks that code declares, by the rule of `precedence`.

A declaration belongs to a queue and a name. That of an app's task moves with it to another queue.

It needs only the role `work`, because it starts nothing.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from timeball.client import messages
from timeball.client.errors import InvalidRequest
from timeball.client.messages import DeclarationResult, DeclarationStatus
from timeball.cluster.api.calls.call import ApiCall
from timeball.cluster.api.encoding.payloads import pack_value
from timeball.cluster.api.writes.declarations.precedence import Precedence, Wanted, precedence_for
from timeball.cluster.services.node import all_results
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.declarations import REMOVED, TaskDeclaration
from timeball.cluster.state.schema.operations import DeclareTask
from timeball.cluster.state.schema.results import ChangeStatus

_Step = tuple[DeclarationResult, DeclareTask | None]
_REFUSALS = {
    ChangeStatus.OTHER_VERSION: "another version was declared at the same time",
    ChangeStatus.FULL: "the cluster has too many declared tasks: prune those that are gone",
    ChangeStatus.NO_MEMORY: "the memory budget has no room for it",
    ChangeStatus.INVALID: "it is too large",
}


async def reconcile_tasks(
    call: ApiCall, body: messages.TaskDeclarations, preview: bool = False
) -> list[DeclarationResult]:
    """Plan every task before changing any, so that an invalid one leaves all unchanged."""
    for index, declared in enumerate(body.tasks):
        call.require_access(declared.queue, f"tasks[{index}].")
    call.services.require_level(feature_levels.DECLARED_TASKS, "declaring tasks")
    async with precedence_for(call, body, preview) as rule:
        steps = []
        for index, declared in enumerate(body.tasks):
            await call.services.time_slice.begin()
            steps.append(_plan(rule, declared, f"tasks[{index}].definition"))
        if body.prune:
            steps += _plan_prune(rule, body)
        return await apply_task_steps(rule, steps)


async def apply_task_steps(rule: Precedence, steps: list[_Step]) -> list[DeclarationResult]:
    """Propose the steps' operations, and return what happened."""
    results = [result for result, _ in steps]
    changes = {at: change for at, (_, change) in enumerate(steps) if change and not rule.dry_run}
    for change in changes.values():
        rule.confirm(_wanted(change.declaration))
    await rule.save()
    statuses = await all_results([rule.call.proposer(change) for change in changes.values()])
    for at, status in zip(changes, statuses, strict=True):
        if status in _REFUSALS:
            results[at] = DeclarationResult(results[at].name, "refused", detail=_REFUSALS[status])
    return results


def _plan(rule: Precedence, declared: messages.DeclaredTask, field: str) -> _Step:
    new = TaskDeclaration(declared.name, declared.queue, declared.app, declared.fingerprint)
    known = _predecessor(rule.call, declared)
    if known is not None and (known.queue, known.fingerprint) == (new.queue, new.fingerprint):
        rule.confirm(_wanted(known))
        return DeclarationResult(new.name, "unchanged"), None
    if rejection := rule.rejection(_wanted(replace(new, queue=(known or new).queue)), new.name):
        return rejection, None
    if (definition := declared.definition) is not None:
        try:
            plain = msgspec.json.decode(msgspec.json.encode(definition))
        except (TypeError, ValueError, RecursionError) as error:
            raise InvalidRequest.at(field, f"is not JSON: {error}") from None
        packed = pack_value(plain, field, max_bytes=messages.MAX_TASK_BYTES)
        new = replace(new, definition=packed, sensitive=tuple(sorted(set(definition.sensitive))))
    elif not rule.preview:
        return DeclarationResult(new.name, "undeclared", detail="send its definition"), None
    return plan_task_change(known, new)


def plan_task_change(known: TaskDeclaration | None, new: TaskDeclaration) -> _Step:
    """Plan to replace the declaration in effect. Without a fingerprint, `new` removes it."""
    if known is None:
        return DeclarationResult(new.name, "created"), DeclareTask(new, new.queue, REMOVED)
    status: DeclarationStatus = "changed" if new.fingerprint else "removed"
    return DeclarationResult(new.name, status), DeclareTask(new, known.queue, known.fingerprint)


def _predecessor(call: ApiCall, declared: messages.DeclaredTask) -> TaskDeclaration | None:
    """Return the declaration in effect: in the same queue, or else of the same app."""
    by_queue = call.services.state.declarations.tasks.named(declared.name)
    of_app = (one for one in by_queue.values() if one.app and one.app == declared.app)
    return by_queue.get(declared.queue) or next((x for x in of_app if call.may_use(x.queue)), None)


def _plan_prune(rule: Precedence, body: messages.TaskDeclarations) -> list[_Step]:
    """A task without an app may be another program's, so it stays while a worker has it."""
    names, apps = {one.name for one in body.tasks}, {one.app for one in body.tasks}
    queues, steps = {one.queue for one in body.tasks}, list[_Step]()
    for known in rule.call.services.state.declarations.tasks:
        if known.app not in apps or known.name in names or not rule.call.may_use(known.queue):
            continue
        removal = TaskDeclaration(known.name, known.queue, known.app)
        if known.app or (known.queue in queues and not rule.is_held(_wanted(known).subject)):
            rejection = rule.rejection(_wanted(removal), known.name)
            steps.append((rejection, None) if rejection else plan_task_change(known, removal))
    return steps


def _wanted(task: TaskDeclaration) -> Wanted:
    subject = ("task", task.name, task.queue)
    return Wanted(subject, task.app, task.fingerprint, lambda: replace(task, superseded=()))
