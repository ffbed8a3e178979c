"""Validates every field of a timetable against its limits, in time bounded by its size."""

from typing import Final

from timeball.cluster.schedule.errors import TimetableError
from timeball.cluster.schedule.exclusions import validate_exclusion
from timeball.cluster.schedule.rules import LAST_INSTANT_MS, require_range, validate_rule
from timeball.cluster.state.schema.definitions import CATCH_UP_RULES, OVERLAPS, Timetable

MAX_RULES: Final = 16
MAX_EXCLUSIONS: Final = 16
MAX_RUNS: Final = 1_000_000_000
MAX_JITTER_MS: Final = 86_400_000
MAX_CATCH_UP_WINDOW_MS: Final = 100 * 366 * 86_400_000
MAX_CATCH_UP_LIMIT: Final = 10_000
LAST_UNTIL_MS: Final = 253_402_300_799_999
"""The end of the year 9999: the latest instant that may be written."""


def validate(timetable: Timetable, *, is_new: bool = True) -> None:
    """Check every field. Raises `TimetableError` for the first invalid one.

    Field names are paths: `rules[0].expression`, `exclusions[1].dates[3]`, `until`. This does not
    check that the timetable ever fires. `first_after` returns None if the rules lie outside the
    bounds, or match only times that their zones skip. Unless it `is_new`, it may even end before
    its start, as a subscription does that is given notice during its trial.
    """
    # The leader evaluates every rule and exclusion on its event loop, so both are limited.
    if not 1 <= len(timetable.rules) <= MAX_RULES:
        raise TimetableError("rules", f"expected 1 to {MAX_RULES} rules")
    for position, rule in enumerate(timetable.rules):
        try:
            validate_rule(rule)
        except TimetableError as error:
            raise TimetableError(f"rules[{position}].{error.field}", error.detail) from error
    if len(timetable.exclusions) > MAX_EXCLUSIONS:
        raise TimetableError("exclusions", f"expected at most {MAX_EXCLUSIONS} exclusions")
    for position, exclusion in enumerate(timetable.exclusions):
        try:
            validate_exclusion(exclusion)
        except TimetableError as error:
            raise TimetableError(f"exclusions[{position}].{error.field}", error.detail) from error
    _validate_bounds(timetable, is_new)
    _validate_policies(timetable)


def _validate_bounds(timetable: Timetable, is_new: bool) -> None:
    if not 0 <= timetable.start_ms <= LAST_INSTANT_MS:
        raise TimetableError("start", "expected a time from 1970 to the end of the year 9990")
    # An end is only compared, so it may lie beyond the year 9990, in which searches stop. That
    # admits 9999-12-31 for "never".
    if not 0 <= timetable.until_ms <= LAST_UNTIL_MS:
        raise TimetableError("until", "expected a time from 1970 to the end of the year 9999")
    # An `until_ms` of 0 means that there is no end.
    if is_new and 0 < timetable.until_ms < timetable.start_ms:
        raise TimetableError("until", "must not be earlier than start")
    # A `max_runs` of 0 means that there is no limit.
    require_range("max_runs", timetable.max_runs, 0, MAX_RUNS)
    require_range("jitter_ms", timetable.jitter_ms, 0, MAX_JITTER_MS)


def _validate_policies(timetable: Timetable) -> None:
    if timetable.catch_up not in CATCH_UP_RULES:
        raise TimetableError("catch_up", f"expected one of {', '.join(CATCH_UP_RULES)}")
    require_range("catch_up_window_ms", timetable.catch_up_window_ms, 0, MAX_CATCH_UP_WINDOW_MS)
    require_range("catch_up_limit", timetable.catch_up_limit, 1, MAX_CATCH_UP_LIMIT)
    if timetable.overlap not in OVERLAPS:
        raise TimetableError("overlap", f"expected one of {', '.join(OVERLAPS)}")
