"""Creates the runs of a backfill. The leader has chosen them in `history.backfill_plan`."""

from timeball.cluster.state.apply import budget
from timeball.cluster.state.apply.durable import deadlocks
from timeball.cluster.state.apply.durable.tables import begin_turn
from timeball.cluster.state.apply.executions import add_execution, touch_first_in_line
from timeball.cluster.state.apply.retention import delete_finished
from timeball.cluster.state.model.backfills import backfills_of
from timeball.cluster.state.model.durable import TABLE_BYTES
from timeball.cluster.state.model.latest_runs import active_run
from timeball.cluster.state.model.previous_success import recall_successes
from timeball.cluster.state.model.records import Job, JobState, Origin, Recurrence, Runs
from timeball.cluster.state.model.sizes import EXECUTION_BYTES
from timeball.cluster.state.model.timetables import leading_backfills, was_skipped
from timeball.cluster.state.schema import bounds, feature_levels
from timeball.cluster.state.schema.operations import BackfillJob
from timeball.cluster.state.schema.results import Backfilled, ChangeStatus
from timeball.cluster.state.store import Store


def backfill_job(store: Store, operation: BackfillJob) -> Backfilled:
    """Create the given past occurrences that do not exist or were skipped, and the repeats."""
    job = store.job_to_change(operation.job)
    if job is None:
        return Backfilled(ChangeStatus.UNKNOWN)
    recurrence = job.recurrence
    if recurrence is None:
        return Backfilled(ChangeStatus.NOT_RECURRING)
    refusal = _refusal(store, job, recurrence, operation)
    if refusal is not None:
        return Backfilled(refusal)
    assert isinstance(job.executions, Runs)
    if store.level >= feature_levels.BACKFILLED_SKIPS:
        runs = [job.executions.get(nominal_ms) for nominal_ms in sorted(set(operation.nominals))]
        # A job has one execution for each nominal time. The history of the schedule keeps the skip.
        delete_finished(store, [run for run in runs if run is not None and was_skipped(run)])
    if store.level >= feature_levels.YIELDING_BACKFILLS:
        _configure(store, job, recurrence, operation)
    result = _add_runs(store, job, recurrence, operation)
    job.executions.sort()  # once: a sort for each would stall every node
    if store.level >= feature_levels.PREVIOUS_SUCCESS:
        # A backfilled run may follow an older success than those that the schedule has kept at
        # hand.
        recall_successes(job, operation.successes)
    return result


def _refusal(
    store: Store, job: Job, recurrence: Recurrence, operation: BackfillJob
) -> ChangeStatus | None:
    if job.state is not JobState.ACTIVE:
        return ChangeStatus.ENDED
    # The leader has computed the times from that version's timetable.
    if job.version != operation.version:
        return ChangeStatus.OTHER_VERSION
    if not _is_valid(operation, store.log_time_ms):
        return ChangeStatus.INVALID
    for _, nominal_ms in operation.repeats:
        # A trigger may have taken the id since. The leader then chooses again.
        if nominal_ms <= recurrence.triggered_ms or store.execution(job.id, nominal_ms) is not None:
            return ChangeStatus.OTHER_VERSION
    count = operation.item_count()
    if store.backlog + count > store.settings.max_pending:
        return ChangeStatus.FULL
    size = count * EXECUTION_BYTES + len(operation.repeats) * TABLE_BYTES
    return budget.refusal(store, job.queue, count, size)


def _is_valid(operation: BackfillJob, now_ms: int) -> bool:
    past = [*operation.nominals, *operation.successes, operation.latest_ms]
    return (
        operation.item_count() <= bounds.MAX_OCCURRENCES_PER_ADVANCE
        and 0 <= operation.at_once <= bounds.MAX_BACKFILLS_AT_ONCE
        and all(0 <= time_ms <= now_ms for time_ms in past)
        and all(
            0 < time_ms <= now_ms and nominal_ms <= bounds.MAX_TIME_MS
            for time_ms, nominal_ms in operation.repeats
        )
    )


def _configure(store: Store, job: Job, recurrence: Recurrence, operation: BackfillJob) -> None:
    backfills = backfills_of(recurrence)
    backfills.latest_ms = operation.latest_ms or backfills.latest_ms
    # A backfill without `at_once` joins one that is in progress, and does not slow that down.
    is_joining = not operation.at_once and bool(backfills.begun or backfills.waiting)
    if is_joining or backfills.at_once == operation.at_once:
        return
    backfills.at_once = operation.at_once
    touch_first_in_line(store, job)
    for run in leading_backfills(backfills, store.level):
        store.touched.append(run)
        begin_turn(store, run)
    deadlocks.check_changed(store, [job])


def _add_runs(store: Store, job: Job, recurrence: Recurrence, operation: BackfillJob) -> Backfilled:
    wanted = [(nominal_ms, nominal_ms) for nominal_ms in operation.nominals]
    if operation.repeats:
        wanted = sorted([*wanted, *operation.repeats])  # the runs take their turns in this order
    created: list[int] = []
    existing: list[int] = []
    for time_ms, nominal_ms in wanted:
        # A replay may have made the time active, since the leader has looked.
        present = active_run(recurrence, time_ms) or store.execution(job.id, nominal_ms)
        if present is not None:
            existing.append(present.nominal_ms)
            continue
        repeats_ms = 0
        if nominal_ms != time_ms:
            repeats_ms = time_ms
            recurrence.triggered_ms = max(recurrence.triggered_ms, nominal_ms)
        recurrence.set_origin(nominal_ms, Origin.BACKFILL)
        add_execution(
            store,
            job,
            nominal_ms,
            due_ms=store.log_time_ms,
            sequence=store.number_occurrence(),
            in_order=False,
            repeats_ms=repeats_ms,
        )
        created.append(nominal_ms)
    return Backfilled(ChangeStatus.CHANGED, created, existing)


def reorder_lines(store: Store) -> None:
    """Have the leader reconsider the lines whose order changes with `YIELDING_BACKFILLS`."""
    for job in store.jobs.oldest_first(0):
        backfills = None if job.recurrence is None else job.recurrence.backfills
        if backfills is not None and backfills.waiting:
            touch_first_in_line(store, job)
