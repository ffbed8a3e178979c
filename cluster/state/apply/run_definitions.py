"""Lets the runs of a schedule keep their own definition, when their job changes.

A run that has begun keeps it in any edit, and a due one in an edit of the times. A run reads its
job's definition until then, so a schedule that is never edited stores none. The runs between two
edits share one `Definition`, in `Recurrence.begun`.
"""

# Compiled with mypyc.

from msgspec.structs import replace

from timeball.cluster.state.model.records import ExecutionState, Job, Recurrence
from timeball.cluster.state.model.run_facts import time_of
from timeball.cluster.state.model.timetables import is_planned
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.definitions import Definition, Every, Interval, Timetable
from timeball.cluster.state.store import Store


def present_definition(job: Job, level: int) -> Definition:
    """Return as much of a job's definition as a run keeps at a feature level."""
    definition = Definition(job.version, job.payload, job.retry, job.priority, job.timeout_ms)
    return definition.with_options(job.options).at_level(level)


def before_edit(store: Store, job: Job, recurrence: Recurrence, payload: bytes) -> None:
    """Let the runs that have started or ended keep their definition. `payload` is the new one."""
    before = present_definition(job, store.level)
    keeps_ended = store.level >= feature_levels.RUN_DEFINITIONS
    for run in store.executions_of(job):
        if run.state not in TERMINAL:
            # A run that has never been leased takes the new definition.
            if run.token:
                recurrence.keep_definition(run.nominal_ms, before)
        # Below `RUN_DEFINITIONS`, only dead letters keep theirs, because they may be replayed.
        elif keeps_ended or run.state is ExecutionState.DEAD:
            recurrence.keep_definition(run.nominal_ms, before)
        elif run.nominal_ms not in recurrence.begun:
            # Retention charges it for the job's current payload.
            store.finished_bytes += len(payload) - len(job.payload)


def before_new_times(store: Store, job: Job, recurrence: Recurrence, new: Timetable) -> None:
    """Let the due runs keep their definition, if a new timetable may not have their times.

    The arguments that come with it, or in any later edit, are meant for its times.
    """
    if store.level < feature_levels.DUE_DEFINITIONS:
        return
    before = present_definition(job, store.level)
    runs = list(recurrence.live.values())
    if store.level >= feature_levels.REPEATS:
        # After a backfill, a node that has loaded a snapshot has them in another order.
        runs.sort(key=lambda one: one.nominal_ms)
    for run in runs:
        is_due = not is_planned(run, store.log_time_ms)
        if is_due and not keeps_time(recurrence.timetable, new, time_of(run)):
            recurrence.keep_definition(run.nominal_ms, before)


def keeps_time(old: Timetable, new: Timetable, nominal_ms: int) -> bool:
    """Return whether a new timetable certainly has a time of the old one."""
    if (_rules_of(old), old.exclusions) != (_rules_of(new), new.exclusions):
        return False
    # A triggered or an immediate run may precede the start, so only a change of it counts.
    return new.start_ms == old.start_ms or new.start_ms <= nominal_ms


def _rules_of(timetable: Timetable) -> tuple[object, ...]:
    """Return the rules without `immediately`, which an edit may give or leave out to no effect."""
    rule = timetable.rules[0]
    if not isinstance(rule, Interval):
        return timetable.rules
    if rule.time_zone or rule.after_end:
        return rule.interval_ms, rule.anchor_ms, rule.months, rule.time_zone, rule.after_end
    return (Every(rule.interval_ms, rule.anchor_ms),)


def before_move(store: Store, job: Job, recurrence: Recurrence) -> None:
    """Let the runs that have ended keep the name of their queue. The others go with the job."""
    if store.level < feature_levels.RUN_DEFINITIONS:
        return
    present = present_definition(job, store.level)
    # Runs that have shared a definition share its copy too: a frequent schedule has thousands.
    in_queue: dict[Definition, Definition] = {}
    for run in store.executions_of(job):
        kept = recurrence.begun.get(run.nominal_ms, present)
        # If its definition names a queue, the run had ended before an earlier move.
        if run.state in TERMINAL and not kept.queue:
            if kept not in in_queue:
                in_queue[kept] = replace(kept, queue=job.queue)
            recurrence.set_definition(run.nominal_ms, in_queue[kept])


def before_replay(recurrence: Recurrence, nominal_ms: int) -> None:
    """A dead letter runs again in its job's present queue, where the workers are."""
    kept = recurrence.begun.get(nominal_ms)
    if kept is not None and kept.queue:
        recurrence.set_definition(nominal_ms, replace(kept, queue=""))
