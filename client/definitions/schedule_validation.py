"""Checks a schedule without a cluster, with the parser and the rules that nodes apply."""

import functools
import zoneinfo

import msgspec

from timeball.client.cron.errors import TimetableError
from timeball.client.cron.parser import matching_days, parse_fields
from timeball.client.definitions.cron_dialects import canonical_expression, canonical_zone
from timeball.client.definitions.times import normalized
from timeball.client.errors import InvalidRequest
from timeball.client.messages import Interval, Recurring, Schedule, SchedulePreview, Union
from timeball.client.messages.schedules import DAY_MS
from timeball.client.messages.validation import explain
from timeball.client.messages.warnings import month_day_hint, warnings_for

_ELAPSED = "after_end counts elapsed time from the end of a run"
_NOT_AFTER_END = {
    "months": f"{_ELAPSED}: give the interval in days",
    "time_zone": f"{_ELAPSED}, which no time zone affects",
    "anchor": f"{_ELAPSED}: for the time of the first run, use start",
    **dict.fromkeys(
        ("catch_up", "catch_up_window_ms", "catch_up_limit"),
        "such a schedule misses no times: its one planned run waits, however long",
    ),
}
_PLAIN = Interval()


def validate_schedule(schedule: Schedule) -> list[str]:
    """Check a schedule without a cluster, as a form does before it saves. Return its warnings.

    It checks types and ranges, cron expressions, time zones, and which options go together. Only
    `Client.preview_schedule` also checks timestamps that are text, and that a future time exists.

    Raises:
        InvalidRequest: A put would be refused. Its `errors` have the field and the reason.
    """
    # This must come before `normalized`, which converts the start to UTC and loses its local day.
    hint = month_day_hint(schedule)
    hints = [f"schedule.{hint}"] if hint else []
    request = normalized(SchedulePreview(schedule=schedule))
    # msgspec checks types and ranges only when it converts, never in a constructor.
    document = msgspec.to_builtins(request, enc_hook=repr)
    try:
        request = msgspec.convert(document, SchedulePreview)
    except msgspec.ValidationError as error:
        raise InvalidRequest.at(*explain(error)) from None
    schedule = request.schedule
    parts: dict[str, object] = {"schedule": schedule}
    if isinstance(schedule, Interval):
        check_combination(schedule, "schedule")
    if isinstance(schedule, Union):
        parts |= {f"schedule.schedules[{n}]": rule for n, rule in enumerate(schedule.schedules)}
    if isinstance(schedule, Recurring):
        parts |= {f"schedule.exclude[{n}]": one for n, one in enumerate(schedule.exclude)}
    for field, part in parts.items():
        if expression := getattr(part, "expression", None):
            _check_expression(expression, f"{field}.expression")
        zone = getattr(part, "time_zone", None)
        if zone:
            canonical_zone(zone, f"{field}.time_zone", _zone_names())
    return list(dict.fromkeys(hints + warnings_for(request)))


def _check_expression(expression: str, field: str) -> None:
    try:
        matching_days(parse_fields(canonical_expression(expression, field), second="0"))
    except TimetableError as error:
        raise InvalidRequest.at(field, error.detail) from None


@functools.cache
def _zone_names() -> frozenset[str]:
    # Nodes refuse these two, which name no place.
    return frozenset(zoneinfo.available_timezones()) - {"localtime", "Factory"}


def check_combination(every: Interval, field: str) -> None:
    """Raise InvalidRequest for a combination that has no meaning. `every` is in its wire form."""
    if not (every.interval_ms or every.months):
        detail = "expected an interval, or else a number of months"
        raise InvalidRequest.at(f"{field}.interval_ms", detail)
    if every.interval_ms and every.months:
        raise InvalidRequest.at(f"{field}.months", "give either an interval or months, not both")
    if every.after_end:
        # "allow" is the default, and "skip" describes what happens anyway.
        if every.overlap not in ("allow", "skip"):
            detail = "not allowed with after_end, whose runs never overlap"
            raise InvalidRequest.at(f"{field}.overlap", detail)
        for name, why in _NOT_AFTER_END.items():
            if getattr(every, name) != getattr(_PLAIN, name):
                raise InvalidRequest.at(f"{field}.{name}", f"not allowed with after_end; {why}")
    if every.time_zone and every.interval_ms % DAY_MS:
        raise InvalidRequest.at(
            f"{field}.time_zone",
            "applies only to whole days, weeks and months; remove it to count elapsed time, or "
            "use a cron expression for local times of day, such as '0 */6 * * *'",
        )
