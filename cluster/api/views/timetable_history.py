"""Renders the outcomes of a recurring job's past nominal times, and its upcoming ones.

The past comes from two sources: the stored executions, and the job's history of times that have no
execution.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable
from itertools import chain
from typing import Literal

from timeball.client import messages
from timeball.cluster.api.encoding.ids import encode_execution_id
from timeball.cluster.api.encoding.timestamps import render_timestamp
from timeball.cluster.api.views.executions import execution_state
from timeball.cluster.api.views.schedules import upcoming
from timeball.cluster.schedule.explain import Fire, explain_fires
from timeball.cluster.state.model.jitter import jitter_offset
from timeball.cluster.state.model.records import (
    Execution,
    ExecutionState,
    Job,
    Origin,
    OutcomeKind,
    Recurrence,
    origin_of,
)
from timeball.cluster.state.model.timetable_history import outcome_of
from timeball.cluster.state.schema.operations import OccurrenceOutcome

FateName = Literal["fired", "coalesced", "skipped", "missed", "planned", "triggered", "backfilled"]
_FATE_NAMES: dict[OutcomeKind, FateName] = {
    OutcomeKind.COALESCED: "coalesced",
    OutcomeKind.SKIPPED: "skipped",
    OutcomeKind.MISSED: "missed",
    OutcomeKind.FIRED: "fired",
}
_REQUESTED: dict[Origin, FateName] = {
    Origin.TRIGGER: "triggered",
    Origin.BACKFILL: "backfilled",
}


def history_views(
    recurrence: Recurrence, executions: Iterable[Execution], limit: int, now_ms: int
) -> list[messages.FateView]:
    """Render the latest `limit` outcomes, newest first, starting with a planned occurrence."""
    past: Iterable[OccurrenceOutcome | Execution] = chain(recurrence.history, executions)
    return [
        _outcome_view(one)
        if isinstance(one, OccurrenceOutcome)
        else _execution_outcome_view(one, now_ms)
        for one in heapq.nlargest(limit, past, key=_latest_ms)
    ]


def _latest_ms(one: OccurrenceOutcome | Execution) -> int:
    return one.last_ms if isinstance(one, OccurrenceOutcome) else one.nominal_ms


def _outcome_view(fate: OccurrenceOutcome) -> messages.FateView:
    return messages.FateView(
        first_at=render_timestamp(fate.first_ms),
        last_at=render_timestamp(fate.last_ms),
        count=fate.count,
        fate=_FATE_NAMES[OutcomeKind(fate.kind)],
        reason=fate.reason,
        execution_id=None,
        state=None,
    )


def _execution_outcome_view(execution: Execution, now_ms: int) -> messages.FateView:
    nominal_at = render_timestamp(execution.nominal_ms)
    identity = encode_execution_id(str(execution.job.id), execution.nominal_ms)
    state = execution_state(execution)
    fate, reason = _REQUESTED.get(origin_of(execution)), execution.reason
    if execution.state is ExecutionState.SKIPPED:
        outcome = outcome_of(execution)
        fate, reason = fate or _FATE_NAMES[OutcomeKind(outcome.kind)], outcome.reason
    elif fate is None:
        waits = execution.state is ExecutionState.SCHEDULED and not execution.attempts_used
        fate = "planned" if waits and execution.due_ms > now_ms else "fired"
    return messages.FateView(nominal_at, nominal_at, 1, fate, reason, identity, state)


def upcoming_fires(job: Job, recurrence: Recurrence, now_ms: int, count: int) -> list[Fire]:
    """Return a job's next `count` times and the excluded times between them.

    The list is empty while the job is paused or parked. Raises `TimetableError`.
    """
    if not recurrence.moves:
        return []
    after_ms, count = upcoming(job, recurrence, now_ms, count)
    if not count:
        return []
    offset_ms = jitter_offset(job.id, recurrence.timetable.jitter_ms)
    return explain_fires(recurrence.timetable, after_ms, count, offset_ms)


def fire_view(fire: Fire) -> messages.FireView:
    """Render an upcoming time, using the API names of timetable fields."""
    why = [
        text.replace("rules[", "schedules[").replace("exclusions[", "exclude[") for text in fire.why
    ]
    return messages.FireView(
        nominal_at=render_timestamp(fire.nominal_ms),
        local=fire.local,
        time_zone=fire.time_zone,
        due_at=render_timestamp(min(fire.due_ms, messages.MAX_INSTANT_MS)),
        excluded=fire.excluded,
        why=why,
    )
