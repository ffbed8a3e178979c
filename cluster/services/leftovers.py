"""Finds the unpinned jobs that only a draining version can take, including those due later.

No worker has seen the arguments of a job that is due later. So their names are compared with the
task's declaration, which is that of the active version.
"""

from __future__ import annotations

from functools import cache, partial
from typing import Any, Final, TypeAlias
from weakref import WeakKeyDictionary

import msgspec

from timeball.cluster.dispatch.claims.lanes import Needs
from timeball.cluster.dispatch.claims.needs import UNLIKE_TAG
from timeball.cluster.dispatch.claims.ready import ReadyWork
from timeball.cluster.dispatch.claims.roster import Roster
from timeball.cluster.search.arguments import django_call, outline_of
from timeball.cluster.services.node import Services
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.records import Execution, payload_of
from timeball.cluster.state.schema.operations import NUMBERED_PER_ENTRY
from timeball.cluster.state.schema.worker_profiles import LEFTOVER

_PAGE: Final = 100
_EXAMPLES: Final = 10
_REUSED_FROM: Final = 10_000
"""The result of a scan is reused for a second per this many executions."""


class Leftovers:
    """The leftovers of one version in one queue."""

    def __init__(self) -> None:
        self.count = 0
        self.examples: list[Execution] = []


ByVersion: TypeAlias = dict[str, dict[str, Leftovers]]
"""By version and queue."""
_scans: WeakKeyDictionary[Roster, tuple[int, dict[str, Leftovers]]] = WeakKeyDictionary()
"""Until when the latest result for a roster is reused, and that result by version."""


async def find_leftovers(services: Services) -> ByVersion:
    """Scan the unfinished jobs, unless the active code accepts all that the draining code does."""
    if (scheduler := services.dispatcher.scheduler) is None:
        return {}
    state, clock = services.state, scheduler.workers.monotonic_ms
    rosters = {queue: x for queue, x in scheduler.ready.rosters.items() if x.replaced}
    if any(one not in _scans or _scans[one][0] <= clock() for one in rosters.values()):
        scanned = await _scan(services, scheduler.ready, rosters)
        until_ms = clock() + len(state.pending) // _REUSED_FROM * 1_000
        _scans.update({one: (until_ms, scanned[queue]) for queue, one in rosters.items()})
    found: ByVersion = {}
    for queue, roster in rosters.items():
        for version, leftovers in _scans[roster][1].items():
            found.setdefault(version, {})[queue] = leftovers
    return found


async def _scan(
    services: Services, ready: ReadyWork, rosters: dict[str, Roster]
) -> dict[str, dict[str, Leftovers]]:
    """Jobs are listed by id, so none is missed if it is leased or retried meanwhile."""
    state, schema_of = services.state, cache(partial(_schema, services.state))

    @cache
    def versions_for(queue: str, needs: Needs, is_misfit: bool) -> set[str]:
        roster = rosters[queue]
        if is_misfit:  # the active code will decline it
            codes = [UNLIKE_TAG + one.code for one in roster.able(needs, roster.active)]
            needs = roster.needs((tuple(sorted({*needs[0], *codes})), needs[1]), "")
        able = roster.able(needs, roster.replaced) if needs[1].endswith(LEFTOVER) else []
        return {x for one in able for x in one.versions if x in state.draining_versions}

    found: dict[str, dict[str, Leftovers]] = {queue: {} for queue in rosters}
    after: tuple[int, int] | None = (0, 0)
    end = (state.applied_index + 1) * NUMBERED_PER_ENTRY
    while after is not None:
        page = state.list_unfinished(after, end, _PAGE)
        for one in page.items:
            queue, options = one.job.queue, one.job.options
            if queue in rosters and options.task and not one.version:
                is_misfit = _is_misfit(one, schema_of(queue, options.task))
                for version in versions_for(queue, ready.needs(one), is_misfit):
                    leftovers = found[queue].setdefault(version, Leftovers())
                    leftovers.count += 1
                    leftovers.examples = [*leftovers.examples, one][:_EXAMPLES]
        after = page.next_after
        await services.time_slice.begin()
    return found


class _Schema(msgspec.Struct, rename="camel"):
    properties: dict[str, msgspec.Raw] = {}
    required: frozenset[str] = frozenset()
    additional_properties: Any = True


class _Definition(msgspec.Struct):
    schema: _Schema | None = None


def _schema(state: StateMachine, queue: str, task: str) -> _Schema | None:
    if (declared := state.declarations.tasks.named(task).get(queue)) is None:
        return None
    try:
        return msgspec.msgpack.decode(declared.definition, type=_Definition).schema
    except msgspec.DecodeError:
        return None


def _is_misfit(execution: Execution, schema: _Schema | None) -> bool:
    """Compare the names of the arguments, as a worker does before it declines a job."""
    payload = None if schema is None else outline_of(payload_of(execution))
    args = payload.get("args", {}) if isinstance(payload, dict) else None
    if schema is None or not isinstance(args, dict) or django_call(args):
        return False
    inputs = args.pop("$inputs", None)
    names = {*args, *(inputs if isinstance(inputs, dict) else ())}
    has_unknown = schema.additional_properties is False and not names.issubset(schema.properties)
    return has_unknown or not names >= schema.required
