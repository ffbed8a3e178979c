"""Reads executions with their workflows, from memory or the archive."""

from collections.abc import AsyncIterator, Iterable
from typing import NamedTuple

from timeball.cluster.archive.interface import Archived
from timeball.cluster.history.letter_records import read_archived
from timeball.cluster.services.scope import ScopedCall
from timeball.cluster.state.model.records import Execution

Identity = tuple[int, int]
"""A job and a nominal time."""


class Record(NamedTuple):
    """An execution, and the workflow of which it is a step (0: none)."""

    execution: Execution
    workflow: int


def of_memory(call: ScopedCall, execution: Execution) -> Record:
    """Return the record of an execution that is in memory."""
    step = call.services.state.workflows.steps_by_job.get(execution.job.id)
    return Record(execution, 0 if step is None else step[0].workflow.id)


def of_archive(archived: Archived) -> Record:
    """Return the record of an archived execution."""
    return Record(archived.execution, 0 if archived.step is None else archived.step[0])


async def find_all(
    call: ScopedCall, named: Iterable[Identity]
) -> AsyncIterator[tuple[Identity, Record]]:
    """Yield those that exist. A one-shot job in memory is found whatever its nominal time.

    A finished execution is read from the archive if possible: it remembers the workflow for longer.
    """
    state = call.services.state
    finished = {}
    for identity in named:
        job = state.job(identity[0])
        # A reschedule changes the nominal time, and a parent's checkpoint still has the old one.
        is_one_shot = job is not None and job.recurrence is None
        execution = state.executions_of(job)[0] if job and is_one_shot else None
        execution = execution or state.execution(*identity)
        # A replayed letter must be seen as unfinished, whatever the archive has.
        if execution is not None and not execution.finished_ms:
            yield identity, of_memory(call, execution)
        else:
            # This is the fallback, as the archive may be off, or keep less than memory does.
            finished[identity] = None if execution is None else of_memory(call, execution)
    async for identity, archived in read_archived(call, list(finished)):
        if record := (finished[identity] if archived is None else of_archive(archived)):
            yield identity, record
