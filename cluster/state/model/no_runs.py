"""Says why a time of a schedule has had no run. Every page and command shows this sentence."""

from typing import Final

from timeball.cluster.state.model.records import OutcomeKind, Recurrence
from timeball.cluster.state.model.schedule_history import was_stopped
from timeball.cluster.state.schema.operations import OccurrenceOutcome

UNDECLARED: Final = "undeclared"
"""The reason of a time that passed while no code declared its schedule."""
LEFT_THE_CODE: Final = "The schedule had left the code."

_SKIPS: Final = {
    "overlap": "Overlap: an earlier run was still active.",
    "superseded": "A later run replaced it while it waited.",
    "queue_full": "Its queue was full, and earlier runs were still waiting.",
    "buffer_full": "Its buffer of waiting runs was full.",
    "requested": "Skipped on request.",
    "moved": "The schedule has moved to another queue.",
    "edited": "The schedule got other times and other steps while this run waited.",
    "paused": "The schedule was paused.",
    "expired": "It expired before a worker could start it.",
    UNDECLARED: LEFT_THE_CODE,
}
_NOT_PLANNED: Final = "The cluster had no leader, or the schedule was paused or parked."
_CATCH_UP: Final[dict[int, str]] = {
    OutcomeKind.COALESCED: "One later run made up for it.",
    OutcomeKind.MISSED: "The catch-up policy left it out.",
}


def why_no_run(
    recurrence: Recurrence, outcome: OccurrenceOutcome, time_ms: int | None = None
) -> tuple[str, str]:
    """Return the reason and the sentence for one time of an outcome, or else for all its times."""
    ends = (outcome.first_ms, outcome.last_ms) if time_ms is None else (time_ms,)
    stopped = [was_stopped(recurrence, one) for one in ends]
    if outcome.kind == OutcomeKind.SKIPPED:
        # A pause that ends after a stop also skips the times of that stop.
        reason = UNDECLARED if outcome.reason == "paused" and all(stopped) else outcome.reason
        return reason, _SKIPS.get(reason, "")
    effect = _CATCH_UP[outcome.kind]
    if all(stopped):
        return UNDECLARED, f"{LEFT_THE_CODE} {effect}"
    if any(stopped):
        return outcome.reason, f"For some of these times, the schedule had left the code. {effect}"
    return outcome.reason, f"{_NOT_PLANNED} {effect}"
