"""Keeps a schedule's `Backfills` in step with its runs.

A run is for a time, and a time may have several runs. The first has that time as its nominal time.
A later one is a *repeat*: a backfilled run with a nominal time of its own, and so with its own id
and idempotency key. `run_facts.time_of` returns the time of either.
"""

# Compiled with mypyc.

from bisect import bisect_left, insort

from timeball.cluster.state.model import long_lines
from timeball.cluster.state.model.records import (
    Backfills,
    EndedRun,
    Execution,
    ExecutionState,
    Recurrence,
    Runs,
)
from timeball.cluster.state.model.run_facts import is_backfilled, time_of
from timeball.cluster.state.schema.bounds import BACKFILLED_TIMES_KEPT
from timeball.cluster.state.schema.feature_levels import REPEATS, YIELDING_BACKFILLS


def backfills_of(recurrence: Recurrence) -> Backfills:
    """Return a schedule's `Backfills`, creating them if necessary."""
    if recurrence.backfills is None:
        recurrence.backfills = Backfills()
        recurrence.backfills.others = {one.nominal_ms: one for one in recurrence.live.values()}
    return recurrence.backfills


def add_live(recurrence: Recurrence, run: Execution) -> None:
    """Add a run to the unfinished ones. Its origin and its time must be set."""
    if recurrence.asked and is_backfilled(run):
        backfills = backfills_of(recurrence)
        if run.token:
            backfills.begun[run.nominal_ms] = run
        else:
            insort(backfills.waiting, run, key=_turn)
        if time_of(run) != run.nominal_ms:
            backfills.repeats.setdefault(time_of(run), []).append(run)
    elif recurrence.backfills is not None:
        recurrence.backfills.others[run.nominal_ms] = run
    recurrence.live.add(run)
    if recurrence.long_line is not None:
        long_lines.add_run(recurrence.long_line, run)


def note_first_lease(backfills: Backfills, run: Execution) -> None:
    """Move a backfilled run from `waiting` to `begun`."""
    if is_backfilled(run):
        _stop_waiting(backfills, run)
        backfills.begun[run.nominal_ms] = run


def remove_live(recurrence: Recurrence, run: Execution) -> None:
    """Undo `add_live`."""
    recurrence.live.remove(run)
    if recurrence.long_line is not None:
        long_lines.remove_run(recurrence.long_line, run)
        if len(recurrence.live) <= long_lines.LONG:
            recurrence.long_line = None
    backfills = recurrence.backfills
    if backfills is None:
        return
    if not is_backfilled(run):
        del backfills.others[run.nominal_ms]
    elif run.token:
        del backfills.begun[run.nominal_ms]
    else:
        _stop_waiting(backfills, run)
    time_ms = time_of(run)
    if time_ms != run.nominal_ms:
        backfills.repeats[time_ms].remove(run)
        if not backfills.repeats[time_ms]:
            del backfills.repeats[time_ms]


def _stop_waiting(backfills: Backfills, run: Execution) -> None:
    del backfills.waiting[bisect_left(backfills.waiting, _turn(run), key=_turn)]
    backfills.has_turn = False


def _turn(run: Execution) -> tuple[int, int]:
    return run.sequence, run.nominal_ms


def note_end(recurrence: Recurrence, run: Execution, level: int) -> None:
    """Record the end of a run that is no longer live, and drop `Backfills` that say nothing."""
    backfills = recurrence.backfills
    assert backfills is not None
    if level >= REPEATS:
        _record_end(backfills, run)
    if not (backfills.begun or backfills.waiting) and backfills.stored() is None:
        recurrence.backfills = None


def _record_end(backfills: Backfills, run: Execution) -> None:
    """Make a run that has ended the latest of its time, if a backfill has had that time."""
    time_ms = time_of(run)
    earlier = backfills.ended.get(time_ms)
    if earlier is None and not is_backfilled(run):
        return
    # A run that never began leaves its time as it was. A cancelled one has used up the time's id.
    if not run.token and (time_ms != run.nominal_ms or run.state is ExecutionState.SKIPPED):
        return
    has_succeeded = run.state is ExecutionState.SUCCEEDED
    if earlier is not None:
        has_succeeded = has_succeeded or earlier.has_succeeded
        del backfills.ended[time_ms]  # so that it becomes the newest entry
    backfills.ended[time_ms] = EndedRun(run.nominal_ms, run.state, has_succeeded)


def trim_ended(backfills: Backfills, deleted: Execution, kept: Runs) -> None:
    """If too many times are known, forget the oldest whose run has left memory, like `deleted`."""
    latest = backfills.ended.get(time_of(deleted))
    is_latest = latest is not None and latest.nominal_ms == deleted.nominal_ms
    if is_latest and len(backfills.ended) > BACKFILLED_TIMES_KEPT:
        for time_ms, ended in backfills.ended.items():
            if ended.nominal_ms not in kept:
                del backfills.ended[time_ms]
                return


def affects_health(run: Execution, level: int) -> bool:
    """Return whether a run says how its schedule does now. A backfill of an older time does not."""
    if level < YIELDING_BACKFILLS or not is_backfilled(run):
        return True
    recurrence = run.job.recurrence
    assert recurrence is not None
    return recurrence.backfills is not None and recurrence.backfills.latest_ms == time_of(run)
