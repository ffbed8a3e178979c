"""Judges a recurring job: healthy, late, failing, blocked or paused, and why.

The list of schedules, the metrics and notifications all use this judgement. The cause of a wait
and its severity come from `diagnosis`. Only the leader knows the workers, so another node calls a
waiting run late, and cannot say why. Of the backfilled runs, only that of the latest time counts.
"""

from collections.abc import Iterator
from itertools import chain, islice
from typing import NamedTuple

from timeball.client.messages import HealthStatus, clip, first_line
from timeball.cluster.dispatch.dispatcher import Dispatcher
from timeball.cluster.health.diagnosis import Delay, Diagnosis, of_parked, of_record, of_settings
from timeball.cluster.health.wait_causes import Cause, remedy_of
from timeball.cluster.maintenance.log_time import format_duration
from timeball.cluster.state.apply.overlap import BUFFER_FULL, OVERLAP, SUPERSEDED
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.attempts import Attempt, Outcome
from timeball.cluster.state.model.backfills import affects_health
from timeball.cluster.state.model.latest_runs import active_run
from timeball.cluster.state.model.no_runs import why_no_run
from timeball.cluster.state.model.records import (
    Execution,
    ExecutionState,
    Job,
    OutcomeKind,
    Recurrence,
    Runs,
)
from timeball.cluster.state.model.run_facts import has_failed, is_backfilled
from timeball.cluster.state.model.timetables import first_in_line, line_of, outcome_of, waits
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.model.workflows import workflow_id_of
from timeball.cluster.state.schema.bounds import MAX_BUFFERED
from timeball.cluster.state.schema.definitions import CANCEL_RUNNING
from timeball.cluster.state.schema.feature_levels import YIELDING_BACKFILLS
from timeball.cluster.state.schema.operations import OccurrenceOutcome

UNHEALTHY: tuple[HealthStatus, ...] = ("late", "failing", "blocked")
_WORST_FIRST = ("blocked", "failing", "late", "paused")

LATE_MS = 30_000
"""A shorter wait is ordinary queueing, or a worker that restarts."""
_EXAMINED = 100
"""How many of a job's executions are read, so that a long backlog costs no more."""
_EXAMINED_STEPS = 1_000
_DIAGNOSED = 5
_STATUSES: dict[str, HealthStatus] = {"critical": "blocked", "warning": "late", "info": "paused"}
_MAX_MESSAGE = 200
_LOST_RUNS = {
    "expired": "Its last run expired before a worker started it",
    "queue_full": "Its last run was skipped because the queue was full",
}
_IF_HANGING = 'If it hangs, give its task `soft_timeout`, or `timeout` with `run_in="process"`'
_IF_WAITING = "No worker runs it now: end its wait or cancel it, or give its task a `deadline`"
_IF_BEHIND = "Make its runs shorter or rarer, or let more jobs of its queue run at a time"
_CUT_SHORT = "Its last run was cancelled: a run must end before the next one is due"
_BUFFER_FULL = f"Its buffer of {MAX_BUFFERED:,} waiting runs is full, so it skips further times"


class Health(NamedTuple):
    """`cause` and `remedy` lack their full stops. `succeeded_ms` is 0 if no success is known."""

    status: HealthStatus
    cause: str
    succeeded_ms: int
    remedy: str = ""

    @property
    def is_held_up(self) -> bool:
        """Whether the schedule's own runs or a backlog hold it up now."""
        return self.remedy in (_IF_HANGING, _IF_WAITING, _IF_BEHIND)


class _Trouble(NamedTuple):
    status: HealthStatus
    cause: str
    remedy: str = ""


class ScheduleJudge:
    """Judges jobs as of `now_ms`. `dispatcher` is None on a node that does not serve."""

    def __init__(self, state: StateMachine, dispatcher: Dispatcher | None, now_ms: int) -> None:
        self._state = state
        self._dispatcher = dispatcher
        self._now_ms = now_ms

    def health_of(self, job: Job) -> Health:
        recurrence = job.recurrence
        assert recurrence is not None
        succeeded_ms = recurrence.succeeded_ms or _last_success_in_records(job, recurrence)
        status, cause, remedy = self._judge(job, recurrence, succeeded_ms)
        last = _last_outcome(job, recurrence) if len(recurrence.live) > MAX_BUFFERED // 2 else None
        if last is not None and last.reason == BUFFER_FULL and not recurrence.paused_ms:
            status = status if status in UNHEALTHY else "late"
            cause = f"{_BUFFER_FULL}. {cause}".strip(". ")
            if status == "late" and not remedy:
                remedy = _IF_BEHIND
        return Health(status, cause, succeeded_ms, remedy)

    def _judge(self, job: Job, recurrence: Recurrence, succeeded_ms: int) -> _Trouble:
        if recurrence.stopped:
            return _Trouble("paused", f"It has stopped, because {recurrence.stopped}")
        if recurrence.parked:
            return _Trouble("blocked", f"It has stopped after an error: {recurrence.parked}")
        failure = _failure(job, recurrence, succeeded_ms)
        if recurrence.paused_ms:
            if recurrence.pause_reason == "failure":
                return _Trouble("failing", f"It was paused by a failure. {failure}".strip(". "))
            return _Trouble("paused", recurrence.pause_reason)
        lost = _lost_run(job, recurrence)
        found = [self._of_overdue(run) for run in islice(self._overdue(recurrence), _DIAGNOSED)]
        # A schedule that has worked is blocked only once a run waits, since its workers may have
        # scaled to zero. But runs that expire never wait for long, and would hide a missing worker.
        if not found and (lost or (not succeeded_ms and self._now_ms - job.created_ms >= LATE_MS)):
            found += self._of_next_run(job, has_lost_run=bool(lost))
        found = found or list(self._of_first_in_line(job, recurrence))
        if failure:
            remedy = ""
            if self._has_long_attempt(recurrence) and (held_up := self._held_up(job, recurrence)):
                # An earlier failure must not hide a hanging run.
                failure = f"{failure}. {held_up.cause}"
                remedy = held_up.remedy
            found.append(_Trouble("failing", failure, remedy))
        if found:
            return min(found, key=lambda one: _WORST_FIRST.index(one.status))
        if lost:
            return _Trouble("late", lost)
        late = self._held_up(job, recurrence) or self._cut_short(job, recurrence, succeeded_ms)
        return late or _Trouble("healthy", "")

    def _has_long_attempt(self, recurrence: Recurrence) -> bool:
        leased = (run for run in _unfinished(recurrence) if run.token in self._state.leased)
        return any(self._now_ms - run.latest.claimed_ms >= LATE_MS for run in leased)

    def _overdue(self, recurrence: Recurrence) -> Iterator[Execution]:
        """Yield the runs, and the steps of workflow runs, that are parked or late to start."""
        for run in _unfinished(recurrence):
            workflow = self._state.workflows.get(workflow_id_of(run))
            candidates = [run]
            subgraphs = workflow.subgraphs.values() if workflow else ()
            for subgraph in islice(subgraphs, _EXAMINED):
                room = _EXAMINED_STEPS - len(candidates)
                for job_id in islice(filter(None, subgraph.jobs), max(room, 0)):
                    if (step := self._state.job(job_id)) is not None:
                        candidates += self._state.executions_of(step)
            for each in candidates:
                is_due = each.state is ExecutionState.SCHEDULED and not waits(
                    each, self._state.level
                )
                is_late = is_due and not each.is_paused and self._now_ms - each.due_ms >= LATE_MS
                if is_late or any(of_parked(each, self._now_ms)):
                    yield each

    def _diagnosis(self) -> Diagnosis | None:
        if self._dispatcher is None or self._dispatcher.scheduler is None:
            return None
        # Finding stalls reads all leases, which is too much for each schedule.
        return Diagnosis(self._state, self._dispatcher, self._now_ms, finds_stalls=False)

    def _of_overdue(self, run: Execution) -> _Trouble:
        if diagnosis := self._diagnosis():
            delay = diagnosis.of_execution(run)
        else:
            delay = of_record(run, self._now_ms)
            delay = delay or of_settings(self._state, run.job, run.due_ms, self._now_ms)
        if delay is not None and not delay.is_backlog:
            return _of_delay(delay, run.job.queue)
        why = "" if delay is None else f" in queue {run.job.queue}. {delay.describe()}"
        waited = format_duration(self._now_ms - run.due_ms)
        return _Trouble("late", f"A run has waited for {waited}{why}", _IF_BEHIND)

    def _of_next_run(self, job: Job, *, has_lost_run: bool) -> Iterator[_Trouble]:
        """Judge a run as if it were overdue."""
        delay = of_settings(self._state, job, self._now_ms - LATE_MS, self._now_ms)
        if delay is None and (diagnosis := self._diagnosis()):
            # A lost run shows that no scaler starts a worker in time.
            delay = diagnosis.of_next_run(job, expects_scaler=not has_lost_run)
        if delay is not None:
            yield _of_delay(delay, job.queue)

    def _of_first_in_line(self, job: Job, recurrence: Recurrence) -> Iterator[_Trouble]:
        """Find a fault or a pause of the run that holds up the others, or of a job it awaits."""
        first = first_in_line(job, self._state.level)
        if first is None or not (first.is_paused or self._held_up(job, recurrence)):
            return
        diagnosis = self._diagnosis()
        found = None if diagnosis is None else diagnosis.trace(first)
        if found is None or found[1].is_backlog:
            return
        culprit, delay = found
        # All readers of the schedule get one text, so it says little of jobs in other queues.
        workflow = job.options.workflow
        is_own = culprit.job.queue in (job.queue, *(workflow.queues if workflow else ()))
        if delay.is_stuck and is_own and not delay.cause.is_intended:
            yield _of_delay(delay, culprit.job.queue)
            return
        what = "waits for a job that is held back"
        if first.is_paused:
            what = "is paused"
        elif delay.is_stuck:
            what = "waits for a job that is stuck"
        cause = f"A run {what}, and holds up later ones"
        yield _Trouble(_STATUSES[delay.severity], cause, remedy_of(delay.cause))

    def _held_up(self, job: Job, recurrence: Recurrence) -> _Trouble | None:
        """Explain that a long run delays or displaces the following ones, if one does."""
        runs = _unfinished(recurrence)
        line = runs if recurrence.allows_overlap else line_of(job, self._state.level)
        live = list(islice(line, _EXAMINED))
        # A run with a token has begun. It holds up others also while it is suspended or awaits a
        # retry.
        running = min((one for one in live if one.token), key=_began_ms, default=None)
        if running is None or (took_ms := self._now_ms - _began_ms(running)) < LATE_MS:
            return None
        last = _last_outcome(job, recurrence)
        skips = last is not None and last.reason == OVERLAP and last.last_ms > running.nominal_ms
        delayed = (x for x in live if x.due_ms <= self._now_ms - LATE_MS and not is_backfilled(x))
        if skips or any(each is not running and waits(each, self._state.level) for each in delayed):
            cause = f"A run began {format_duration(took_ms)} ago, and holds up later ones"
            return _Trouble("late", cause, _IF_HANGING if self._works(running) else _IF_WAITING)
        return None

    def _works(self, run: Execution) -> bool:
        """Return whether a worker runs the code of a run, or of a step of its workflow."""
        parts = [run] if run.job.options.workflow is None else self._state.awaited_by(run)
        return any(one.state is not ExecutionState.SCHEDULED and not one.is_idle for one in parts)

    def _cut_short(self, job: Job, recurrence: Recurrence, succeeded_ms: int) -> _Trouble | None:
        """Explain that runs are replaced before they can succeed, if they are."""
        if recurrence.timetable.overlap != CANCEL_RUNNING:
            return None
        last = _last_outcome(job, recurrence)
        is_replaced = last is not None and last.reason in ("cancelled", SUPERSEDED)
        if is_replaced and self._now_ms - (succeeded_ms or job.created_ms) >= LATE_MS:
            return _Trouble("late", _CUT_SHORT, _IF_BEHIND)
        return None


def _of_delay(delay: Delay, queue: str) -> _Trouble:
    """The text names no limit, because the reader's API key may not have that."""
    cause = f"{delay.describe()} in queue {queue}"
    if delay.cause is Cause.CLUSTER_PAUSED:
        cause = delay.describe()
    elif delay.cause is Cause.QUEUE_PAUSED:
        cause = f"Queue {queue} is paused"
    return _Trouble(_STATUSES[delay.severity], cause, remedy_of(delay.cause))


def _began_ms(run: Execution) -> int:
    """Return when a run was first leased, or its nominal time if that lease is no longer kept."""
    first = run.attempts[0]
    return first.claimed_ms if first.number == 1 else min(run.nominal_ms, first.claimed_ms)


def _newest(job: Job) -> Iterator[Execution]:
    assert isinstance(job.executions, Runs)
    newest = islice(reversed(job.executions.values()), _EXAMINED)
    if job.recurrence is None or job.recurrence.backfills is None:
        return newest
    return (run for run in newest if affects_health(run, YIELDING_BACKFILLS))


def _unfinished(recurrence: Recurrence) -> Iterator[Execution]:
    backfills = recurrence.backfills
    if backfills is None:
        return islice(recurrence.live.values(), _EXAMINED)
    latest = active_run(recurrence, backfills.latest_ms)
    return islice(chain([] if latest is None else [latest], backfills.others.values()), _EXAMINED)


def _last_success_in_records(job: Job, recurrence: Recurrence) -> int:
    """For a success from before feature level 6. The history has only its nominal time."""
    times = [each.finished_ms for each in _newest(job) if each.state is ExecutionState.SUCCEEDED]
    times = times or [each.last_ms for each in recurrence.history if each.reason == "succeeded"]
    return max(times, default=0)


def _failure(job: Job, recurrence: Recurrence, succeeded_ms: int) -> str:
    """Describe the failures since the last success; "" if there are none."""
    dead = [e for e in _newest(job) if has_failed(e)]
    dead = [each for each in dead if each.finished_ms > succeeded_ms]
    # The state counts failures only from feature level 6. Before that, the kept runs must tell.
    if count := recurrence.failures or len(dead):
        what = "Its last run failed" if count == 1 else f"Its last {count:,} runs failed"
        return what + _error_of(max(dead, key=lambda each: each.finished_ms)) if dead else what
    for run in _unfinished(recurrence):
        failed = run.attempts_used
        if run.state is not ExecutionState.SCHEDULED:
            failed -= 1  # the attempt that is running has not failed
        last = _last_ended(run)
        if last is not None and last.outcome is Outcome.SUSPENDED:
            continue  # it has made progress since
        if failed > 0 and max(each.finished_ms for each in run.attempts) > succeeded_ms:
            return f"A run is being retried after attempt {failed} failed{_error_of(run)}"
    return ""


def _last_ended(run: Execution) -> Attempt | None:
    return next((each for each in reversed(run.attempts) if each.finished_ms), None)


def _error_of(run: Execution) -> str:
    if run.missed_deadline:
        return ": deadline exceeded"
    attempt = _last_ended(run)
    if attempt is None:
        return ""
    if attempt.error is None or not attempt.error.error_type:
        return f": {attempt.outcome.name.lower().replace('_', ' ')}"
    message = clip(first_line(attempt.error.message), _MAX_MESSAGE)
    return f": {attempt.error.error_type}{message and ': '}{message}"


def _last_outcome(job: Job, recurrence: Recurrence) -> OccurrenceOutcome | None:
    """Return what became of the latest nominal time that has been settled."""
    # The history has only the times without a kept execution, so both places are read.
    ended = next((each for each in _newest(job) if each.state in TERMINAL), None)
    outcomes = recurrence.history[-1:] + ([] if ended is None else [outcome_of(ended)])
    return max(outcomes, key=lambda each: each.last_ms, default=None)


def _lost_run(job: Job, recurrence: Recurrence) -> str:
    last = _last_outcome(job, recurrence)
    if last is None:
        return ""
    if last.kind == OutcomeKind.MISSED:
        _, why = why_no_run(recurrence, last, last.last_ms)
        return f"Its last run was missed. {why.removesuffix('.')}"
    return _LOST_RUNS.get(last.reason, "")
