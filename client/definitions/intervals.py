"""Which options of an interval have a meaning together. Nodes and `check_schedule` apply this."""

from __future__ import annotations

from timeball.client.errors import InvalidRequest
from timeball.client.messages import Interval

_DAY_MS = 86_400_000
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


def check_combination(every: Interval, field: str) -> None:
    """Raise InvalidRequest for a combination that has no meaning. `every` is in its wire form."""
    if not (every.interval_ms or every.months):
        detail = "expected an interval, or else a number of months"
        raise InvalidRequest.at(f"{field}.interval_ms", detail)
    if every.interval_ms and every.months:
        raise InvalidRequest.at(f"{field}.months", "give either an interval or months, not both")
    if every.after_end:
        for name, why in _NOT_AFTER_END.items():
            if getattr(every, name) != getattr(_PLAIN, name):
                raise InvalidRequest.at(f"{field}.{name}", f"not allowed with after_end; {why}")
        if every.overlap not in ("allow", "skip"):
            detail = "not allowed with after_end, whose runs never overlap"
            raise InvalidRequest.at(f"{field}.overlap", detail)
    if every.time_zone and every.interval_ms % _DAY_MS:
        raise InvalidRequest.at(
            f"{field}.time_zone",
            "applies only to whole days, weeks and months; remove it to count elapsed time, or "
            "use a cron expression for local times of day, such as '0 */6 * * *'",
        )
