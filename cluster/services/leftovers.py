"""Finds the unpinned jobs that only a draining version can take, including those due later.

No worker has seen the arguments of a job that is due later. So their names are compared with the
task's declaration, which is that of the active version.
"""

import asyncio
from collections.abc import AsyncIterator
from functools import cache, partial
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

import msgspec

from timeball.cluster.dispatch.claims.lanes import Needs
from timeball.cluster.dispatch.claims.needs import UNLIKE_TAG
from timeball.cluster.dispatch.claims.ready import ReadyWork
from timeball.cluster.dispatch.claims.roster import Roster
from timeball.cluster.runtime.eager_task import shielded
from timeball.cluster.search.arguments import django_call, outline_of
from timeball.cluster.services.node import Services
from timeball.cluster.state.indexes.listings import listing_key
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.records import Execution, Job
from timeball.cluster.state.model.run_facts import payload_of
from timeball.cluster.state.model.workflows import WAITING
from timeball.cluster.state.schema.definitions import NewJob
from timeball.cluster.state.schema.operations import NUMBERED_PER_ENTRY
from timeball.cluster.state.schema.worker_profiles import LEFTOVER
from timeball.cluster.state.schema.workflows import decode_steps

_PAGE: Final = 100
_EXAMPLES: Final = 10
_REUSED_FROM: Final = 10_000
"""The result of a scan is reused for a second per this many executions."""


class Leftovers:
    """The leftovers of one version in one queue."""

    def __init__(self) -> None:
        self.count = 0
        self.examples: list[Execution] = []


type ByVersion = dict[str, dict[str, Leftovers]]
"""By version and queue."""


class _Scan(NamedTuple):
    """Requests share it, and it outlasts them: with millions of jobs, the first ones time out."""

    reused_until_ms: int
    task: asyncio.Task[dict[str, dict[str, Leftovers]]]
    """Its result is by queue and version."""


# A scan holds only for its rosters, and is dropped when a change of the workers replaces those.
_scans: WeakKeyDictionary[Roster, _Scan] = WeakKeyDictionary()


async def find_leftovers(services: Services) -> ByVersion:
    """Scan the unfinished jobs, unless the active code accepts all that the draining code does."""
    if (scheduler := services.dispatcher.scheduler) is None:
        return {}
    state = services.state
    clock = scheduler.workers.monotonic_ms
    rosters = {queue: x for queue, x in scheduler.ready.rosters.items() if x.replaced}
    if any(one not in _scans or _scans[one].reused_until_ms <= clock() for one in rosters.values()):
        until_ms = clock() + state.backlog // _REUSED_FROM * 1_000
        task = asyncio.create_task(_scan(services, scheduler.ready, rosters))
        _scans.update(dict.fromkeys(rosters.values(), _Scan(until_ms, task)))
    found: ByVersion = {}
    for queue, roster in rosters.items():
        scanned = await shielded(_scans[roster].task)
        for version, leftovers in scanned[queue].items():
            found.setdefault(version, {})[queue] = leftovers
    return found


async def _scan(
    services: Services, ready: ReadyWork, rosters: dict[str, Roster]
) -> dict[str, dict[str, Leftovers]]:
    """Steps come before jobs, and jobs are listed by id, so none is missed if it moves on."""
    state = services.state
    schema_of = cache(partial(_schema, state))

    @cache
    def versions_for(queue: str, needs: Needs, is_misfit: bool) -> set[str]:
        roster = rosters[queue]
        if is_misfit:  # the active code will decline it
            codes = [UNLIKE_TAG + one.code for one in roster.able(needs, roster.active)]
            # This asks who is left once each active code has declined it, which adds such a tag.
            needs = roster.needs((tuple(sorted({*needs[0], *codes})), needs[1]))
        able = roster.able(needs, roster.replaced) if needs[1].endswith(LEFTOVER) else []
        return {x for one in able for x in one.versions if x in state.draining_versions}

    found: dict[str, dict[str, Leftovers]] = {queue: {} for queue in rosters}

    def count(queue: str, task: str, needs: Needs, payload: bytes, *examples: Execution) -> None:
        for version in versions_for(queue, needs, _is_misfit(payload, schema_of(queue, task))):
            leftovers = found[queue].setdefault(version, Leftovers())
            leftovers.count += 1
            leftovers.examples = [*leftovers.examples, *examples][:_EXAMPLES]

    async for step in _future_steps(services, set(rosters)):
        if step.queue in rosters and (options := step.options) and options.task:
            own = (options.requires, options.task)
            needs = ready.unpinned_needs(step.queue, own, options.app)
            count(step.queue, options.task, needs, step.payload)
    after: tuple[int, int] | None = (0, 0)
    # Job ids derive from log indexes. This bound lets the scan end while new jobs keep arriving.
    end = (state.applied_index + 1) * NUMBERED_PER_ENTRY
    while after is not None:
        page = state.list_unfinished(after, end, _PAGE, lambda x: x.line.model.queue in rosters)
        for one in page.items:
            # Pinned runs are left out, because `versions_of` counts them itself.
            if one.job.queue in rosters and (task := one.job.options.task) and not one.version:
                count(one.job.queue, task, ready.needs(one), payload_of(one), one)
        after = page.next_after
        await services.time_slice.begin()
    return found


async def _future_steps(services: Services, queues: set[str]) -> AsyncIterator[NewJob]:
    """Yield the steps that have no job yet, of the workflows that use one of the queues."""
    state = services.state
    time_slice = services.time_slice
    after = ""
    while jobs := state.recurring.after(after, _PAGE):
        after = listing_key(jobs[-1])
        for job in jobs:
            stored = job.options.workflow
            if stored and not queues.isdisjoint(stored.queues) and _has_next_run(job):
                for step in decode_steps(stored.steps):
                    yield step.job
                    await time_slice.begin()
        await time_slice.begin()
    # These are copies, because entries are applied during each wait.
    for workflow in list(state.workflows.by_id.values()):
        if workflow.counts[WAITING] and not queues.isdisjoint(workflow.queues):
            for subgraph in list(workflow.subgraphs.values()):
                for place, step in enumerate(subgraph.graph.steps):
                    if subgraph.states[place] == WAITING:
                        yield step.job
                    await time_slice.begin()


def _has_next_run(job: Job) -> bool:
    # An execution without a token has never been leased, so its steps have yet to be created.
    return job.recurrence is not None and any(not x.token for x in job.recurrence.live.values())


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


def _is_misfit(packed: bytes, schema: _Schema | None) -> bool:
    """Compare the names of the arguments, as a worker does before it declines a job."""
    payload = None if schema is None else outline_of(packed)
    # A reaction carries the arguments of the task that has ended, not those of its own.
    is_own_call = isinstance(payload, dict) and "ending" not in payload
    args = payload.get("args", {}) if payload and is_own_call else None
    if schema is None or not isinstance(args, dict) or django_call(args):
        return False
    # These name the arguments of a workflow step that its parents' results will fill.
    inputs = args.pop("$inputs", None)
    names = {*args, *(inputs if isinstance(inputs, dict) else ())}
    has_unknown = schema.additional_properties is False and not names.issubset(schema.properties)
    return has_unknown or not names >= schema.required
