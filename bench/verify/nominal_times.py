"""Enumerates nominal times by brute force, independently of the planner under test.

An interval is plain arithmetic, and a cron expression is matched against every second. Only what
the demo and the fault tests use is supported: no day or month restrictions, and UTC only. The
exception is expressions that match every hour and minute, for which the zone is irrelevant, because
all UTC offsets are whole minutes.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime

from timeball.bench.verify.history import JobAcknowledged
from timeball.bench.verify.run import instant_ms
from timeball.client.messages import Cron, Every


class NotEnumerable(Exception):
    """The schedule is beyond what this enumeration understands."""


def nominal_times(creation: JobAcknowledged, until_ms: int) -> Iterator[int]:
    """Yield the nominal times (epoch ms) of a recurring job from its creation to `until_ms`.

    They start after the create was *sent*. The caller decides whether times before its response
    belong to the job. The schedule's `until` also applies. Raises NotEnumerable.
    """
    schedule = creation.schedule
    if not isinstance(schedule, Every | Cron):
        raise NotEnumerable(f"job {creation.job_id} does not recur")
    if schedule.start is not None or schedule.max_runs is not None or schedule.exclude:
        raise NotEnumerable(f"job {creation.job_id}: start, max_runs and exclude are unsupported")
    after_ms = creation.sent_us // 1000
    if schedule.until is not None:
        until_ms = min(until_ms, _instant(schedule.until))
    if isinstance(schedule, Every):
        yield from _interval(schedule, creation, after_ms, until_ms)
    else:
        yield from _cron(schedule, after_ms, until_ms)


def _instant(value: str | int) -> int:
    return value if isinstance(value, int) else instant_ms(value)


def _interval(
    schedule: Every, creation: JobAcknowledged, after_ms: int, until_ms: int
) -> Iterator[int]:
    if schedule.anchor is not None:
        anchor_ms = _instant(schedule.anchor)
    elif creation.next_fires:  # anchored at the creation: only the cluster knows the millisecond
        anchor_ms = instant_ms(creation.next_fires[0])
    else:
        raise NotEnumerable(
            f"job {creation.job_id}: no anchor, and no first fire time was returned"
        )
    step = schedule.interval_ms
    nominal_ms = max(anchor_ms, anchor_ms + ((after_ms - anchor_ms) // step + 1) * step)
    while nominal_ms <= until_ms:
        yield nominal_ms
        nominal_ms += step


def _cron(schedule: Cron, after_ms: int, until_ms: int) -> Iterator[int]:
    fields = schedule.expression.split()
    if len(fields) == 5:
        fields = ["0", *fields]
    anywhere = fields[1:3] == ["*", "*"]
    if (
        len(fields) != 6
        or fields[3:] != ["*", "*", "*"]
        or not (anywhere or schedule.time_zone == "UTC")
    ):
        raise NotEnumerable(f"cron {schedule.expression!r} in {schedule.time_zone}")
    seconds, minutes, hours = (
        _values(text, limit) for text, limit in zip(fields, (60, 60, 24), strict=False)
    )
    for second in range(after_ms // 1000 + 1, until_ms // 1000 + 1):
        wall = datetime.fromtimestamp(second, UTC)
        if wall.second in seconds and wall.minute in minutes and wall.hour in hours:
            yield second * 1000


def _values(text: str, limit: int) -> frozenset[int]:
    values: set[int] = set()
    for part in text.split(","):
        span, _, step = part.partition("/")
        first, _, last = span.partition("-")
        if span == "*":
            chosen = range(limit)
        else:
            low = int(first)
            high = int(last) if last else limit - 1 if step else low
            chosen = range(low, high + 1)
        values.update(chosen[:: int(step) if step else 1])
    return frozenset(values)
