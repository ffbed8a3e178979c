"""Renders a forecast of schedules as a histogram."""

import math
import shlex
from collections import Counter
from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta

from timeball.client.cli import output
from timeball.client.messages import BusiestMinute, ForecastPeriod, ScheduleForecast

_MINUTES_PER_ROW = {"hour": 5, "day": 60, "week": 360}
_BAR_WIDTH = 40
_MINUTE = timedelta(minutes=1)


def format_forecast(
    forecast: ScheduleForecast, period: ForecastPeriod, flags: Sequence[str]
) -> str:
    """`flags` are the command's filters, which the command for the busiest minute repeats."""
    head = output.key_values(
        ("schedules", f"{forecast.schedules:,}"),
        (f"runs in the next {period}", f"{forecast.runs:,}"),
        *_caveats(forecast),
    )
    if forecast.busiest is None:
        return head
    histogram = _histogram(forecast, _MINUTES_PER_ROW[period])
    return f"{head}\n\n{histogram}\n\n{_busiest(forecast.busiest, flags)}"


def _caveats(forecast: ScheduleForecast) -> Iterator[tuple[str, str]]:
    if forecast.omitted:
        yield "partial", f"runs of {forecast.omitted:,} of the schedules are missing: add a filter"
    if forecast.estimated:
        yield "estimated", f"{forecast.estimated:,} with after_end, as if runs took no time"


def _histogram(forecast: ScheduleForecast, minutes: int) -> str:
    start = datetime.fromisoformat(forecast.start_at)
    rows = Counter[datetime]()
    for place, runs in enumerate(forecast.runs_per_minute):
        at = start + place * _MINUTE
        # Rows begin at round times in UTC, so the first row may be shorter than the others.
        rows[max(at - (at.hour * 60 + at.minute) % minutes * _MINUTE, start)] += runs
    highest = max(rows.values())
    lines = []
    for at, runs in rows.items():
        bar = "#" * math.ceil(runs * _BAR_WIDTH / highest)  # rounded up, so that one run shows
        lines.append(f"{_time(at)}  {runs:>11,}  {bar}".rstrip())
    return "\n".join(lines)


def _busiest(minute: BusiestMinute, flags: Sequence[str]) -> str:
    start = datetime.fromisoformat(minute.start_at)
    rows = [(task or "(no task)", runs) for task, runs in minute.tasks.items()]
    if others := minute.runs - sum(minute.tasks.values()):
        rows.append(("(other tasks)", others))
    due = ["--due-after", _time(start), "--due-before", _time(start + _MINUTE)]
    return (
        f"The busiest minute is {_time(start)}, with {minute.runs:,}:\n"
        f"{output.table(['task', 'runs'], rows)}\n\n"
        f"To list its schedules: timeball schedule list {shlex.join([*flags, *due])}"
    )


def _time(at: datetime) -> str:
    return f"{at:%Y-%m-%dT%H:%M:%SZ}"
