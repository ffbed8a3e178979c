"""Finds the first of a schedule's many waiting runs, as after a catch-up, without reading them all.

A `LongLine` is built when it is first needed, and may be dropped at any time. It changes no result.
Backfilled runs are not in it, because `Backfills` keeps those in order.
"""

# Compiled with mypyc.

from bisect import bisect_left, insort
from typing import Final

from timeball.cluster.state.model.records import (
    Execution,
    ExecutionState,
    Job,
    LongLine,
    Recurrence,
)
from timeball.cluster.state.model.run_facts import is_backfilled

LONG: Final = 8
"""A schedule with more unfinished runs gets a `LongLine`."""


def front_of(recurrence: Recurrence) -> list[Execution]:
    """Return the scheduled and triggered runs that may be the first of them in line."""
    line = recurrence.long_line
    if line is None:
        line = recurrence.long_line = LongLine()
        for run in recurrence.live.values():
            add_run(line, run)
    # The first may be the planned run, which lets all others pass while a backfill waits.
    return [*line.begun.values(), *line.waiting[:2]]


def add_run(line: LongLine, run: Execution) -> None:
    """Add a run that has become unfinished."""
    if is_backfilled(run):
        return
    # The replay of a dead letter may hold its key without ever having had a lease.
    holds_key = run.table is not None and run.table.holds_key
    # A run is leased before it gets its token.
    if run.token or holds_key or run.state is ExecutionState.LEASED:
        line.begun[run.nominal_ms] = run
    else:
        insort(line.waiting, run, key=_turn)


def remove_run(line: LongLine, run: Execution) -> None:
    """Undo `add_run`."""
    if not is_backfilled(run) and line.begun.pop(run.nominal_ms, None) is None:
        del line.waiting[bisect_left(line.waiting, _turn(run), key=_turn)]


def note_first_lease(line: LongLine, run: Execution) -> None:
    """Move a run from `waiting` to `begun`."""
    if not is_backfilled(run):
        remove_run(line, run)
        line.begun[run.nominal_ms] = run


def forget_order(job: Job) -> None:
    """Call this when the due time of a run changes that may never have had a lease."""
    if job.recurrence is not None:
        job.recurrence.long_line = None


def _turn(run: Execution) -> tuple[int, int, int]:
    return run.due_ms, run.sequence, run.nominal_ms
