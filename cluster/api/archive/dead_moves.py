"""Replays and purges dead letters, in memory or in the archive (see `state.archived_letters`)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple, TypeGuard, cast

from msgspec.structs import replace

from timeball.client.errors import OutcomeUnknown, Overloaded, TimeballError, Unavailable
from timeball.cluster.api.archive.children import handled_among
from timeball.cluster.api.archive.dead_pages import Letter, dead_page, some_left_memory
from timeball.cluster.api.archive.letter_records import (
    add_warning,
    children_of,
    exclusive_letters,
    may_replay_run,
    record_of,
)
from timeball.cluster.api.archive.lookups import find_execution, may_be_archived, may_see, required
from timeball.cluster.api.archive.workflows import may_see_workflow
from timeball.cluster.api.call import NO_JOB, Call, ScopedCall
from timeball.cluster.api.encoding.ids import encode_execution_id
from timeball.cluster.api.idempotency import Write
from timeball.cluster.api.job_errors import no_room_among
from timeball.cluster.api.pagination import PagePosition
from timeball.cluster.api.prefer import prefers_deferring
from timeball.cluster.api.services import PARTLY_APPLIED
from timeball.cluster.archive.interface import Archived
from timeball.cluster.raft.errors import ConsensusError
from timeball.cluster.state.archived_letters import PART_BYTES, LettersMoved, letters_moved
from timeball.cluster.state.model.records import Execution, ExecutionState
from timeball.cluster.state.model.workflows import workflow_id_of
from timeball.cluster.state.queries import DeadFilter
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.operations import (
    AdminOperation,
    PurgeArchived,
    PurgeDead,
    Replay,
    ReplayArchived,
)
from timeball.cluster.state.schema.results import NO_ROOM, ChangeStatus, ItemResult

Action = type[Replay] | type[PurgeDead]
MAX_ARCHIVED: Final = 100
"""How many letters one operation takes from the archive. Every node decodes them in one step."""
MAX_RECORD_BYTES: Final = PART_BYTES
"""An operation ends with the letter whose record makes it this large."""
_READS: Final = 5
"""How often a request reads again after its operation was out of date."""
_LEFT_ALONE: Final = (
    "children whose parents have handled their failure were left alone (handled_by_parent): to run"
    " one all the same, replay it by its id"
)


class _Target(NamedTuple):
    """An execution to act on. `dead` is None unless it was found to be a dead letter."""

    job_id: int
    nominal_ms: int
    dead: Execution | None = None
    archived: Archived | None = None


_Propose = Callable[[bool], Awaitable[LettersMoved]]
"""Reads and proposes. The argument says that the previous read was out of date."""


async def move_by_id(
    call: Call, action: Action, named: Sequence[tuple[int, int]], from_checkpoint: str = ""
) -> list[ItemResult]:
    """Act on executions given as (job id, nominal time), and return a result for each.

    It may take several operations. Each has its own receipt, named by its first position, so a
    retry of the request continues after the last one that was applied.
    """
    verdicts: list[ItemResult] = []
    while len(verdicts) < len(named):
        try:
            start = len(verdicts)
            verdicts += await _move_some(call, action, named[start:], start, from_checkpoint)
        except (TimeballError, ConsensusError) as error:
            if verdicts:
                raise OutcomeUnknown(f"{PARTLY_APPLIED} ({error})") from error
            raise
    unknown = [place for place, one in enumerate(verdicts) if one is ItemResult.UNKNOWN]
    with suppress(Unavailable):  # the request has taken effect
        for start in range(0, len(unknown), MAX_ARCHIVED):
            places = unknown[start : start + MAX_ARCHIVED]
            found = await asyncio.gather(*(find_execution(call, *named[at]) for at in places))
            for place, execution in zip(places, found, strict=True):
                if execution is not None and execution.state is not ExecutionState.DEAD:
                    verdicts[place] = ItemResult.NOT_DEAD
                elif execution is not None and execution.job.id in (call.archived_steps or ()):
                    verdicts[place] = ItemResult.IN_WORKFLOW
                elif action is Replay and await _is_usable_run(call, execution):
                    verdicts[place] = ItemResult.IN_WORKFLOW  # `may_replay_run` refused it
    return verdicts


def _only_memory(call: Call) -> bool:
    """Whether letters that have left memory are out of reach."""
    is_off = call.services.archive.status().state == "off"
    return is_off or call.services.state.level < feature_levels.ARCHIVED_DEAD_LETTERS


async def _move_some(
    call: Call, action: Action, named: Sequence[tuple[int, int]], start: int, from_checkpoint: str
) -> list[ItemResult]:
    services = call.services
    write = _write(call, start)
    read: list[_Target] = []

    def submit(operation: AdminOperation) -> Awaitable[LettersMoved]:
        if from_checkpoint:
            operation = replace(operation, from_checkpoint=from_checkpoint)
        return write.propose(operation)

    if _only_memory(call):
        targets = [
            _Target(call.accessible_id(job), at_ms, services.state.execution(job, at_ms))
            for job, at_ms in named
        ]
        await _warn_of_handled(call, action, targets)
        targets = await _without_refused_runs(call, action, targets)
        await _warn_of_lost_children(call, action, targets)
        operation = action([(one.job_id, one.nominal_ms, 0) for one in targets])
        return _verdicts(call, await submit(operation), targets)

    async def propose(again: bool) -> LettersMoved:
        await services.confirm_current()
        moved = letters_moved(services.state.counters)
        read[:] = await _look_up(call, named, again)
        await _warn_of_handled(call, action, read)
        operation, _ = await _operation(call, action, moved, read)
        return await submit(operation)

    return await _until_current(call, write, propose, read)


async def move_matching(
    call: Call, action: Action, wanted: DeadFilter, after: PagePosition | None, limit: int
) -> tuple[list[ItemResult], str | None, list[str]]:
    """Act on one page of the leader's dead letters. Return the results, cursor and deferred ids.

    Pages go from new to old, but the newest payload of a debounce key must run last. So a client
    may have those letters left alone, and replay them by id after its last page.
    """
    services = call.services
    write = _write(call, 0)
    read: list[_Target] = []
    has_level = services.state.level >= feature_levels.DEFERRED_REPLAYS
    defers = action is Replay and has_level and prefers_deferring(call.request)

    def is_deferred(letter: Execution) -> bool:
        return defers and letter.job.options.debounce is not None

    async def propose(again: bool) -> LettersMoved:
        await services.confirm_current()
        moved = letters_moved(services.state.counters)
        complete = services.archive.status().has_all_dead_letters
        page = await dead_page(call, wanted, after, limit, MAX_ARCHIVED if complete else 0)
        if after is None and page.history is None:
            services.require_known_queue(wanted.queue)
        handled = await _handled(call, action, [one.execution for one in page.letters])
        if handled:
            add_warning(call, _LEFT_ALONE)
        targets = [
            _Target(NO_JOB, 0)
            if is_deferred(one) or one in handled
            else _Target(one.job.id, one.nominal_ms, one, archived)
            for one, _, archived, _ in page.letters
        ]
        operation: AdminOperation
        if _only_memory(call):
            targets = await _without_refused_runs(call, action, targets)
            await _warn_of_lost_children(call, action, targets)
            operation = action([_death(one) for one in targets])
        else:
            if again and targets:
                targets = await _with_records(call, targets[:MAX_ARCHIVED])
            operation, count = await _operation(call, action, moved, targets)
            read[:] = targets[:count]
            page = page.first(max(count, 1))
        deferred = [one.execution for one in page.letters if is_deferred(one.execution)]
        ids = [encode_execution_id(str(one.job.id), one.nominal_ms) for one in deferred]
        write.context = " ".join([page.cursor or "", *ids])
        # An empty page needs a receipt too: a delayed attempt must not move anything later.
        if not targets and not write.gets_receipt:
            return []
        return await write.propose(operation)

    verdicts = await _until_current(call, write, propose, read)
    cursor, *deferred_ids = write.context.split(" ")
    return verdicts, cursor or None, deferred_ids


async def replay_of(
    call: ScopedCall, moved: int, letters: Sequence[Letter], *, again: bool
) -> Sequence[tuple[int, int, int, bytes]]:
    """Return as many leading letters as fit in one operation, as `ReplayArchived` has them."""
    targets = [
        _Target(one.job.id, one.nominal_ms, one, archived) for one, _, archived, _ in letters
    ]
    if again:
        targets = await _with_records(call, targets)
    operation, _ = await _operation(call, Replay, moved, targets)
    assert isinstance(operation, ReplayArchived)
    return operation.executions


async def _handled(call: Call, action: Action, letters: list[Execution]) -> set[Execution]:
    return await handled_among(call, letters) if action is Replay else set()


async def _warn_of_handled(call: Call, action: Action, targets: Sequence[_Target]) -> None:
    """A child that is named by its id is replayed all the same."""
    visible = [one.dead for one in targets if one.dead and may_see(call, one.dead.job)]
    letters = [one for one in visible if one.state is ExecutionState.DEAD]
    handled = await _handled(call, action, letters)
    for dead in filter(handled.__contains__, letters):
        execution_id = encode_execution_id(str(dead.job.id), dead.nominal_ms)
        detail = "has handled its failure, and will not get its result"
        add_warning(call, f"the parent of {execution_id} {detail}")


async def _warn_of_lost_children(call: Call, action: Action, targets: Sequence[_Target]) -> None:
    """Without an archive, a child that has left memory is gone."""
    for job_id, _, dead, _ in targets:
        if action is Replay and job_id != NO_JOB and dead and dead.state is ExecutionState.DEAD:
            await children_of(call, dead.table)


def _write(call: Call, part: int) -> Write[LettersMoved]:
    return Write(call, cast("Any", LettersMoved), part)


async def _until_current(
    call: Call, write: Write[LettersMoved], propose: _Propose, read: list[_Target]
) -> list[ItemResult]:
    """Propose until the read was current. Requests take turns, or they would outdate each other.

    `propose` leaves its targets in `read`.
    """
    async with exclusive_letters(call.services):
        for attempt in range(_READS):
            result = await write.run(lambda: propose(attempt > 0))  # noqa: B023 — awaited here
            if result is not ChangeStatus.OUTDATED:
                return _verdicts(call, result, read)
    raise Overloaded("the dead letters kept changing during this request: retry", status=503)


def _verdicts(call: Call, result: LettersMoved, targets: Sequence[_Target]) -> list[ItemResult]:
    if not isinstance(result, list):
        queues = [one.dead.job.queue for one in targets if one.dead and may_see(call, one.dead.job)]
        status = result if result in NO_ROOM else ChangeStatus.FULL
        raise no_room_among(call.services.state, status, queues)
    return result


async def _look_up(call: Call, named: Sequence[tuple[int, int]], again: bool) -> list[_Target]:
    """Find the leading executions, of which at most `MAX_ARCHIVED` are in the archive."""
    state = call.services.state
    elsewhere = some_left_memory(state)
    targets: list[_Target] = []
    unknown: list[int] = []
    for job_id, nominal_ms in named:
        execution = state.execution(job_id, nominal_ms)
        dead = execution if execution and execution.state is ExecutionState.DEAD else None
        missing = execution is None and elsewhere and may_be_archived(call, job_id)
        if missing or (again and dead is not None):
            if len(unknown) == MAX_ARCHIVED:
                break
            unknown.append(len(targets))
        targets.append(_Target(job_id, nominal_ms, dead))
    found = await _with_records(call, [targets[place] for place in unknown])
    for place, target in zip(unknown, found, strict=False):
        targets[place] = target
        if target.dead is None:
            _require_complete(call)
    return targets if len(found) == len(unknown) else targets[: unknown[len(found)]]


async def _with_records(call: ScopedCall, targets: Sequence[_Target]) -> list[_Target]:
    """Return the leading targets that fit in a read, with the records of archived dead letters."""
    archive = call.services.archive
    if any(one.dead is not None for one in targets) and not archive.status().has_all_dead_letters:
        return list(targets)
    found = await required(archive.executions([(one.job_id, one.nominal_ms) for one in targets]))
    return [
        target._replace(dead=archived.execution, archived=archived)
        if archived is not None and archived.execution.state is ExecutionState.DEAD
        else target
        for target, archived in zip(targets, found, strict=False)
    ]


async def _operation(
    call: ScopedCall, action: Action, moved: int, targets: Sequence[_Target]
) -> tuple[AdminOperation, int]:
    """Build the operation for as many leading targets as fit, and return how many that are."""
    if any(one.archived is not None for one in targets):
        _require_complete(call)
    targets = await _without_refused_runs(call, action, targets)
    targets = [_unless_hidden(call, one) for one in targets]
    if action is PurgeDead:
        purged = [(*_death(one), one.dead.job.queue if one.dead else "") for one in targets]
        return PurgeArchived(moved, purged), len(purged)
    letters: list[tuple[int, int, int, bytes]] = []
    size = 0
    for target in targets:
        if target.archived is not None and target.archived.step is not None:
            letters.append((target.job_id, target.nominal_ms, 0, b""))  # it cannot run on its own
            continue
        dead = target.dead
        record, length = (b"", 0) if dead is None else await record_of(call, dead, target.archived)
        letters.append((*_death(target), record))
        size += length
        if size >= MAX_RECORD_BYTES:
            break
    return ReplayArchived(moved, letters), len(letters)


def _unless_hidden(call: ScopedCall, target: _Target) -> _Target:
    if target.dead is None:
        return _Target(call.accessible_id(target.job_id), target.nominal_ms)
    return target if may_see(call, target.dead.job) else _Target(NO_JOB, target.nominal_ms)


async def _without_refused_runs(
    call: ScopedCall, action: Action, targets: Sequence[_Target]
) -> list[_Target]:
    """Hide the scheduled workflow runs that the caller may not replay, or that it should retry."""
    if action is not Replay:
        return list(targets)
    kept = list(targets)
    for place, (_, nominal_ms, dead, _) in enumerate(targets):
        if _is_dead_run(dead) and not (
            await _may_use_queues(call, dead) and await may_replay_run(call, dead)
        ):
            kept[place] = _Target(NO_JOB, nominal_ms)
    return kept


async def _is_usable_run(call: Call, execution: Execution | None) -> bool:
    return _is_dead_run(execution) and await _may_use_queues(call, execution)


def _is_dead_run(execution: Execution | None) -> TypeGuard[Execution]:
    if execution is None or execution.state is not ExecutionState.DEAD:
        return False
    return execution.job.options.workflow is not None


async def _may_use_queues(call: ScopedCall, dead: Execution) -> bool:
    """Check the run that a replay would resume, and the job's latest steps, which it may start.

    An archived letter has its job's steps as they were when it died.
    """
    if call.scope is None:
        return True
    if not may_see(call, dead.job):
        return False
    services = call.services
    run = services.state.workflows.get(workflow_id_of(dead))
    if run is not None and not may_see_workflow(call, run):
        return False
    job = services.state.job(dead.job.id) or await required(services.archive.job(dead.job.id))
    return may_see(call, job or dead.job)


def _require_complete(call: ScopedCall) -> None:
    """Refuse to rely on an archive that may have missed a replay, a purge or a death."""
    status = call.services.archive.status()
    if not status.has_all_dead_letters:
        raise Unavailable(
            f"dead letters that have left memory cannot be changed while the history of the leader,"
            f" {call.services.me.name}, is {status.state}: {status.detail}"
        )


def _death(target: _Target) -> tuple[int, int, int]:
    """Identify this death by its token, so that a later one of the same execution is left alone."""
    return target.job_id, target.nominal_ms, 0 if target.dead is None else target.dead.token
