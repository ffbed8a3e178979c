"""Finds children by what their parents have made of them, in memory and in the archive.

A child whose failure its parent has handled must not run again: the parent has gone on without it,
and has perhaps undone its other steps. The children of a parent that has ended go on.
"""

from collections.abc import AsyncIterator, Iterable
from contextlib import suppress

from timeball.client.errors import Unavailable
from timeball.cluster.history.letter_records import read_archived
from timeball.cluster.services.scope import ScopedCall
from timeball.cluster.state.model.records import Execution, ExecutionState
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.schema.durable import CheckpointStatus

_Identity = tuple[int, int]
"""The job id and the nominal time of an execution."""


async def handled_among(
    call: ScopedCall, letters: Iterable[Execution], *, use_archive: bool = True
) -> set[Execution]:
    """Return the dead children whose failure an ancestor has handled, or is about to handle."""
    handled: set[Execution] = set()
    open_questions = [(letter, letter) for letter in letters]  # each with its dead ancestor
    while open_questions:
        by_parent: dict[_Identity, list[tuple[Execution, Execution]]] = {}
        for letter, dead in open_questions:
            if dead.table is not None and (link := dead.table.parent) is not None:
                by_parent.setdefault((link.job, link.nominal_ms), []).append((letter, dead))
        open_questions = []
        async for identity, parent in _find(call, list(by_parent), use_archive):
            for letter, dead in by_parent[identity]:
                verdict = _has_handled(parent, dead)
                if verdict:
                    handled.add(letter)
                elif verdict is None and parent is not None:
                    open_questions.append((letter, parent))
        if open_questions:
            await call.services.time_slice.wait_for_time()
    return handled


def _has_handled(parent: Execution | None, child: Execution) -> bool | None:
    """Return None if the parent has died without handling it, so that its own parent decides."""
    assert child.table is not None
    assert child.table.parent is not None
    name = child.table.parent.checkpoint
    # If the parent is gone, or has dropped the call, only the child's own record can tell.
    if parent is None or parent.table is None:
        return child.table.failure_reported
    stored = parent.table.checkpoints.get(name)
    # A replay of the parent may have given the same call a new child.
    if stored is None or not stored.child or stored.child[0] != child.job.id:
        return child.table.failure_reported
    has_failed = stored.status is CheckpointStatus.FAILED
    # A parent that has the failure and has not died of it has gone on, or is about to.
    if parent.state is not ExecutionState.DEAD:
        return has_failed
    # A replay of the dead parent makes its recent failed calls again, but not the earlier ones.
    if has_failed and name not in parent.table.recent_failures:
        return True
    return None


async def _find(
    call: ScopedCall, named: list[_Identity], use_archive: bool
) -> AsyncIterator[tuple[_Identity, Execution | None]]:
    """Yield each execution, or None for one that cannot be read."""
    missing: dict[_Identity, None] = {}
    for identity in named:
        if (execution := call.services.state.execution(*identity)) is None:
            missing[identity] = None
        else:
            yield identity, execution
    if missing and use_archive and call.services.archive.status().state != "off":
        # Both callers can do without: a child's own record tells, or a descendant goes unnamed.
        with suppress(Unavailable):
            async for identity, archived in read_archived(call, list(missing)):
                del missing[identity]
                yield identity, None if archived is None else archived.execution
    for identity in missing:
        yield identity, None


async def unfinished_children(call: ScopedCall, executions: Iterable[Execution]) -> list[int]:
    """Return the job ids of the visible descendants that go on although these have ended."""
    state = call.services.state
    found = []
    ended = [one for one in executions if one.state in TERMINAL]
    while ended:
        calls = [one for each in ended if each.table for one in each.table.checkpoints.values()]
        ended = []
        gone = []
        for stored in calls:
            if stored.child is None:
                continue
            job = call.job(stored.child[0])
            if job is None:
                if stored.status is CheckpointStatus.FAILED:
                    gone.append(stored.child)
                continue
            # A child is a one-time job. Its nominal time may have changed, so it is found by its
            # job.
            child = state.executions_of(job)[0]
            if child.state in TERMINAL:
                ended.append(child)
            elif not child.cancel_requested:
                found.append(job.id)
        # A failed child that has left memory may have children of its own that still run.
        async for _, dead in _find(call, gone, use_archive=True):
            if dead is not None and call.may_see(dead.job) and dead.table and dead.table.children:
                ended.append(dead)
        await call.services.time_slice.wait_for_time()
    return found
