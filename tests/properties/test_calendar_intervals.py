"""Intervals by the calendar agree with `dateutil`, over zones, clock changes and leap years.

Months are `start + relativedelta(months=n)`, and not an `rrule`, which skips a month that lacks the
day. Timeball differs on purpose in two cases, in which it follows cron:

- A time that the clocks skip fires when the gap ends. `resolve_imaginary` adds the gap's length.
- A time that a move of the date line skips does not fire.
"""

import random
from collections import Counter
from datetime import UTC, datetime, timedelta
from importlib import resources
from itertools import count, islice
from zoneinfo import ZoneInfo

import pytest
from dateutil import rrule
from dateutil.relativedelta import relativedelta
from dateutil.tz import datetime_ambiguous, datetime_exists, resolve_imaginary

from timeball.cluster.schedule import timetable
from timeball.cluster.schedule.zones import zone, zone_names
from timeball.cluster.state.schema.definitions import Interval, Timetable

DAY_MS, STEPS = 86_400_000, 14
ODD_ZONES = (
    *("Europe/Berlin", "America/New_York", "Australia/Lord_Howe", "America/Santiago"),
    *("Africa/Casablanca", "Antarctica/Troll", "Europe/Dublin", "Pacific/Apia", "Asia/Kathmandu"),
)


def ms(time):
    return round(time.timestamp() * 1_000)


def reference(start, months, days, seen):
    if months:
        times = (start + relativedelta(months=months * n) for n in count())
    else:
        times = rrule.rrule(rrule.DAILY, dtstart=start, interval=days)
    for time in times:
        seen["short month"] += bool(months) and time.day != start.day
        seen["leap day"] += (time.month, time.day) == (2, 29)
        if datetime_exists(time):
            seen["repeated"] += datetime_ambiguous(time)
            yield ms(time)
        elif resolve_imaginary(time) - time > timedelta(hours=3):
            seen["date line"] += 1
        else:
            seen["gap"] += 1
            time = time.replace(second=0)
            while not datetime_exists(time):
                time += timedelta(minutes=1)
            yield ms(time)


def draw(rng):
    """Return a start, months and days. Most are aimed at a clock change or the end of a month."""
    name = rng.choice(ODD_ZONES if rng.random() < 0.8 else sorted(zone_names()))
    with resources.files("tzdata").joinpath("zoneinfo", name).open("rb") as data:
        tz = ZoneInfo.from_file(data, key=name)
    months, days = rng.choice([(1, 0), (3, 0), (12, 0), (5, 0), (0, 1), (0, 3), (0, 7), (0, 14)])
    year = 2011 if name == "Pacific/Apia" else rng.choice([1996, 2024, 2027, 2028, 2099, 2100])
    aim = datetime(year, rng.randint(1, 12), 28) + timedelta(seconds=rng.randrange(4 * 86_400))
    if rng.random() < 0.6:
        period = zone(name).period(int(aim.replace(tzinfo=UTC).timestamp()))
        wall_s = period.end_s + period.offset_s + rng.randrange(-3_600, 3_601, 900)
        aim = datetime.fromtimestamp(wall_s, UTC).replace(tzinfo=None)
        aim -= relativedelta(months=months, days=days) * rng.randint(1, 3)
    return resolve_imaginary(aim.replace(tzinfo=tz)), months, days


def test_times_and_counts_agree_with_dateutil():
    rng, seen = random.Random(1), Counter()
    for _ in range(400):
        start, months, days = draw(rng)
        rule = Interval(days * DAY_MS, ms(start), months, start.tzinfo.key)
        schedule = Timetable((rule,))
        expected = list(islice(reference(start, months, days, seen), STEPS))
        assert timetable.next_fires(schedule, 0, STEPS) == expected, rule
        for _ in range(4):
            after_ms, to_ms = sorted(rng.choice(expected[:-1]) + rng.randint(-1, 1) for _ in "ab")
            later = [time for time in expected if time > after_ms]
            assert timetable.first_after(schedule, after_ms) == later[0], (rule, after_ms)
            between = timetable.count_between(schedule, after_ms, to_ms)
            assert between == sum(time <= to_ms for time in later), (rule, after_ms, to_ms)
    assert len(+seen) == 5, seen


@pytest.mark.parametrize(
    "rule", [Interval(0, 1, 1_200, "UTC"), Interval(DAY_MS, 1, 0, "Etc/GMT+12")]
)
def test_interval_ends_with_the_calendar(rule):
    near_the_end_ms = ms(datetime(9990, 12, 30, 12, tzinfo=UTC))
    assert len(timetable.next_fires(Timetable((rule,)), near_the_end_ms, 5)) <= 1
