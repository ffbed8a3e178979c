"""The overlap rule: what happens to an occurrence that becomes due while another is active.

Backfilled runs and catch-up runs keep their place in line: no rule skips them, and they do not
count as buffered. `model.timetables` has the order of the line.

A backfill costs the schedule no run. So the rule ignores backfilled runs, and the scheduled runs
that they delay wait in line until the schedule has caught up.

A run waits for those of its name's other rounds that are in its line, and is never skipped for
them: a timer, or the immediate run of a new subscription, has no later run to make up for it.
"""

# Compiled with mypyc.

from collections.abc import Iterable
from typing import Final

from timeball.cluster.state.apply import cancellation
from timeball.cluster.state.apply.durable import deadlocks, tables
from timeball.cluster.state.apply.executions import skip_as_expired, skip_occurrence
from timeball.cluster.state.model.expiry import expires_by
from timeball.cluster.state.model.records import (
    Execution,
    ExecutionState,
    Origin,
    OutcomeKind,
    Recurrence,
)
from timeball.cluster.state.model.run_facts import is_backfilled, origin_of
from timeball.cluster.state.model.timetables import (
    first_in_line,
    is_ahead,
    line_of,
    place_in_line,
    runs_in_line,
    waits,
)
from timeball.cluster.state.model.transitions import TransitionEvent
from timeball.cluster.state.schema import bounds, feature_levels
from timeball.cluster.state.schema.definitions import BUFFER_ALL, BUFFER_ONE, CANCEL_RUNNING, SKIP
from timeball.cluster.state.store import Store

OVERLAP: Final = "overlap"
SUPERSEDED: Final = "superseded"
"""Why the overlap rule dropped an occurrence: another was active, or a newer one became due."""
BUFFER_FULL: Final = "buffer_full"
"""Why `buffer_all` skipped an occurrence."""
_SCHEDULED: Final = ExecutionState.SCHEDULED


def apply_overlap_rule(store: Store, execution: Execution) -> None:
    """Apply the overlap rule to an occurrence that has become due and was never leased."""
    recurrence = execution.job.recurrence
    assert recurrence is not None
    # A run that has had a lease, perhaps ahead of its due time, is never skipped for another.
    if recurrence.allows_overlap or execution.state is not _SCHEDULED or execution.token:
        return
    # Expired occurrences must not block this one.
    _skip_expired_if_any(store, recurrence, runs_in_line(recurrence, store.level))
    if execution.state is not _SCHEDULED:
        return
    if recurrence.asked or waits(execution, store.level):  # usually none is triggered or ahead
        _resolve_overlap(store, recurrence, execution)


def _resolve_overlap(store: Store, recurrence: Recurrence, execution: Execution) -> None:
    """Skip or buffer an occurrence that meets other runs, or supersede the earlier ones."""
    rule = recurrence.timetable.overlap
    place = place_in_line(execution, store.level)
    job = execution.job
    if rule in (SKIP, BUFFER_ONE) and _note_delay(store, recurrence, execution):
        rule = BUFFER_ALL
    # Only `cancel_running` acts on earlier rounds. Under the other rules, a run waits for them.
    if rule == CANCEL_RUNNING:
        runs = line_of(job, store.level)
    else:
        runs = runs_in_line(recurrence, store.level)
    if store.level >= feature_levels.YIELDING_BACKFILLS:
        runs = [one for one in runs if not is_backfilled(one)]
    line = sorted(runs, key=lambda one: place_in_line(one, store.level))
    ahead = [other for other in line if place_in_line(other, store.level) < place]
    # A late timetable may create this occurrence in front of a run that was triggered meanwhile.
    behind = [other for other in line[len(ahead) + 1 :] if origin_of(other) is Origin.TRIGGER]
    if store.level < feature_levels.OVERLAP_WITH_TRIGGERS:
        behind = []
    if not (ahead or behind):
        first = first_in_line(job, store.level)
        if first is not None and (first.job is not job or is_backfilled(first)):
            _wait_behind(store, first, [execution])
    elif rule == SKIP:
        skip_occurrence(store, execution, OutcomeKind.SKIPPED, OVERLAP)
    elif rule == CANCEL_RUNNING:
        superseded = [*ahead, execution] if behind else ahead  # only the newest remains
        for other in superseded:
            _supersede(store, other)
    else:
        # The first in line is the active run, and so is not buffered.
        buffered = sum(not _keeps_place(other) for other in (ahead + behind)[1:])
        if buffered >= (1 if rule == BUFFER_ONE else bounds.MAX_BUFFERED):
            reason = OVERLAP if rule == BUFFER_ONE else BUFFER_FULL
            skip_occurrence(store, execution, OutcomeKind.SKIPPED, reason)
        elif ahead and store.level >= feature_levels.WAIT_RULES:
            _wait_behind(store, ahead[0], [execution])
            if rule == BUFFER_ONE and ahead[0].token and origin_of(execution) is Origin.TIMETABLE:
                _give_backfill_a_turn(store, recurrence)


def _give_backfill_a_turn(store: Store, recurrence: Recurrence) -> None:
    """A schedule whose runs outlast its interval is always busy, and would starve its backfill."""
    backfills = recurrence.backfills
    if backfills is not None and store.level >= feature_levels.YIELDING_BACKFILLS:
        backfills.has_turn = bool(backfills.waiting) and not backfills.at_once


def _note_delay(store: Store, recurrence: Recurrence, due: Execution) -> bool:
    """Record and return whether a scheduled run has to wait only because of a backfill.

    Example: an hourly run takes 50 minutes, and a backfilled one is active until 10:40. The run of
    10:00 then lasts until 11:30, and delays that of 11:00, which delays that of 12:00.
    """
    backfills = recurrence.backfills
    if backfills is None or store.level < feature_levels.YIELDING_BACKFILLS:
        return False
    if origin_of(due) is not Origin.TIMETABLE:
        return False
    first = first_in_line(due.job, store.level)
    is_delayed = False
    if first is not None and first.token:
        # A run that outlasts its interval would have overlapped anyway, and never catches up.
        took_ms = store.log_time_ms - first.attempts[0].claimed_ms
        is_quick = took_ms < due.nominal_ms - backfills.delayed_ms
        is_delayed = is_backfilled(first) or (first.nominal_ms <= backfills.delayed_ms and is_quick)
    backfills.delayed_ms = due.nominal_ms if is_delayed else 0
    return is_delayed


def line_up(store: Store, recurrence: Recurrence, runs: list[Execution]) -> None:
    """Let catch-up runs wait for their turns. They have become due, and are sorted by time."""
    if recurrence.allows_overlap or not runs:
        return
    options = runs[0].job.options
    # A long catch-up takes hundreds of steps, and each search reads the whole line.
    if options.expires_ms or options.expires_after_ms:
        skip_expired_of(store, recurrence)
    runs = [one for one in runs if one.state is _SCHEDULED]
    if not runs:
        return
    if recurrence.timetable.overlap == CANCEL_RUNNING:
        for other in sorted(line_of(runs[0].job, store.level), key=lambda one: one.nominal_ms):
            if not _keeps_place(other) and is_ahead(other, runs[0], store.level):
                _supersede(store, other)
    # A catch-up run has no mark of its own. `_keeps_place` recognises it by this time.
    recurrence.caught_up_ms = runs[-1].nominal_ms
    if (first := first_in_line(runs[0].job, store.level)) is not None:
        _wait_behind(store, first, runs)


def _keeps_place(execution: Execution) -> bool:
    """Whether it is a backfilled run, a catch-up run, or one that catch-up runs wait behind."""
    recurrence = execution.job.recurrence
    assert recurrence is not None
    origin = origin_of(execution)
    if origin is Origin.TIMETABLE:
        return execution.nominal_ms <= recurrence.caught_up_ms
    return origin is Origin.BACKFILL


def _wait_behind(store: Store, first: Execution, runs: list[Execution]) -> None:
    for execution in runs:
        store.will_change(execution)
        # A deadline does not count while a run waits for its turn, and this call records that.
        tables.start_deadline(store, execution)
    # The first run may be waiting for one of those that now wait behind it.
    deadlocks.fail_deadlocked_calls(store, first)


def skip_expired_of(store: Store, recurrence: Recurrence) -> None:
    """Skip the occurrences of a job that have expired, or will have when they are due."""
    _skip_expired_if_any(store, recurrence, recurrence.live.values())


def _skip_expired_if_any(store: Store, recurrence: Recurrence, among: Iterable[Execution]) -> None:
    live = recurrence.live
    if any(_will_expire(store, execution) for execution in among):
        # Skipping changes `live`, and all nodes must emit the events in the same order.
        for execution in [live[nominal_ms] for nominal_ms in sorted(live)]:
            if _will_expire(store, execution):
                skip_as_expired(store, execution, TransitionEvent.SKIP)


def _will_expire(store: Store, execution: Execution) -> bool:
    is_waiting = execution.state is _SCHEDULED and not execution.cancel_requested
    return is_waiting and expires_by(execution, max(execution.due_ms, store.log_time_ms))


def _supersede(store: Store, execution: Execution) -> None:
    """Skip or cancel an occurrence because a newer one has become due."""
    # A catch-up run that has begun is cancelled too: its task may never end by itself.
    has_begun = execution.token > 0 and origin_of(execution) is Origin.TIMETABLE
    if _keeps_place(execution) and not has_begun:
        return
    if execution.state is not _SCHEDULED:
        if not execution.cancel_requested:
            store.will_change(execution)
            cancellation.cancel(store, execution, SUPERSEDED)
    elif execution.token:
        store.will_change(execution)
        # A missed deadline stays the reason, because it makes the end count as a failure.
        if not execution.missed_deadline:
            execution.reason = SUPERSEDED
        cancellation.cancel(store, execution, SUPERSEDED)
    else:
        skip_occurrence(store, execution, OutcomeKind.SKIPPED, SUPERSEDED)
