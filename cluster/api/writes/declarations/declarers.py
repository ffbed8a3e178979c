"""Knows which of the running workers declare a schedule.

In development, a removed schedule stops without a hold, at the restart. The hold cannot tell the
worker that has just ended from one that still runs, as with another feature flag. So each worker
names itself in its declaration, and its entries in the leader's registry keep the names.
"""

from functools import lru_cache
from urllib.parse import unquote

from timeball.client import messages
from timeball.cluster.api.calls.call import ApiCall
from timeball.cluster.api.encoding.handler_results import preference
from timeball.cluster.dispatch.worker_registry import UNKNOWN, Presence
from timeball.cluster.state.schema.declarations import Declaration, app_of_module


def names_of(body: messages.ScheduleDeclaration) -> frozenset[str]:
    """Return the names of all schedules that a program has."""
    return _shared(frozenset((*(each.name for each in body.jobs), *body.others)))


@lru_cache(maxsize=16)
def _shared(names: frozenset[str]) -> frozenset[str]:
    """The workers of a fleet then share one set."""
    return names


def note_declarer(call: ApiCall, names: frozenset[str]) -> None:
    """Record the schedules of the worker that has sent a request."""
    registry = call.services.dispatcher.workers()
    for entry in registry.of_worker(_worker_of(call)):
        if entry.schedules is not names and call.may_use(entry.queue):
            registry.set_schedules(entry, names)


def has_live_declarer(call: ApiCall, known: Declaration) -> bool:
    """Return whether a running worker other than the caller declares a schedule, or may."""
    registry = call.services.dispatcher.workers()
    caller = _worker_of(call)
    queues = (known.queue, *known.other_queues)
    entries = (entry for queue in queues for entry in registry.of_queue(queue))
    return any(entry.worker != caller and _may_declare(entry, known) for entry in entries)


def _may_declare(entry: Presence, known: Declaration) -> bool:
    if entry.is_stopping:
        return False
    if entry.schedules is not None:
        return known.name in entry.schedules
    # It has yet to declare in this term, or is of a release whose workers do not name themselves.
    app = app_of_module(known.module)
    return not app or entry.profile is UNKNOWN or app in entry.profile.app_names


def _worker_of(call: ApiCall) -> str:
    return unquote(preference(call.request, "declarer"))
