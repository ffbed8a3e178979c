"""Which declaration is in effect for a subject, and which version of an app is in charge."""

from typing import NamedTuple

import msgspec

from timeball.client.definitions.canonical import digest
from timeball.cluster.services.scope import ScopedCall
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema.declarations import REMOVED, Subject, Variant, app_of_module
from timeball.cluster.state.schema.named_limits import Allowance
from timeball.cluster.state.schema.settings import DEFAULT_QUEUE_SETTINGS, QueueSettings


class InEffect(NamedTuple):
    """The declaration in effect, in terms that all kinds share. It has no operator's edits."""

    app: str = ""
    fingerprint: str = REMOVED
    superseded: tuple[str, ...] = ()


def in_effect(state: StateMachine, subject: Subject) -> InEffect:
    """Look up a subject of any kind."""
    (kind, name, queue) = subject
    known = state.declarations
    # Access is checked by the subject's queue, so a namesake in another queue must not show.
    if kind == "schedule" and (job := known.get(name)) and job.queue == queue:
        return InEffect(app_of_module(job.module), job.fingerprint, job.superseded)
    if kind == "task" and (task := known.tasks.named(name).get(queue)):
        return InEffect(task.app, task.fingerprint, task.superseded)
    if kind == "queue" and (one := known.queues.get(name)):
        return InEffect(
            one.app, fingerprint_of(one.limits), tuple(map(fingerprint_of, one.superseded))
        )
    if kind == "limit" and (limit := state.limits.definitions.get(name)) and limit.declared:
        superseded = tuple(map(fingerprint_of, limit.superseded))
        return InEffect(limit.app, fingerprint_of(limit.declared), superseded)
    return InEffect()


def fingerprint_of(limits: QueueSettings | Allowance) -> str:
    """Hash the values that are set. It is stored, so a new optional field must not change it."""
    # Code that declares no limits for a queue is like code that has removed them.
    if limits == DEFAULT_QUEUE_SETTINGS:
        return REMOVED
    values = {name: value for name, value in msgspec.structs.asdict(limits).items() if value}
    return digest(msgspec.msgpack.encode(values, order="sorted"))


def may_use_subject(call: ScopedCall, subject: Subject) -> bool:
    """Return whether a subject is within the caller's queues and limits."""
    kind, name, queue = subject
    return call.may_use_limit(name) if kind == "limit" else call.may_use(queue)


def versions_in_charge(call: ScopedCall) -> list[str]:
    """Return each app's latest version that is neither draining nor replaced by another's."""
    state = call.services.state
    found = []
    known = state.declarations.versions
    for app, order in known.order.items():
        # A variant without a fingerprint is a removal.
        variants = [
            x for x in known.of_app(app) if x.fingerprint and may_use_subject(call, x.subject)
        ]
        candidates = {name for one in variants for name in one.versions}
        # A version is not in charge if any one of its declarations has given way to other code.
        candidates -= {name for x in variants if _is_replaced(state, app, x) for name in x.versions}
        found += [x for x in order if x in candidates and x not in state.draining_versions][:1]
    return found


def _is_replaced(state: StateMachine, app: str, variant: Variant) -> bool:
    """A limit that an operator has deleted, or that another app has taken over, does not count."""
    current = in_effect(state, variant.subject)
    return current.app == app and current.fingerprint != variant.fingerprint
