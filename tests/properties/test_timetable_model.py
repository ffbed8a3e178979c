"""Timetables against brute force, around the changes of clocks in some seventy zones.

`wall_clocks` steps through the time around a change and reads the clocks; it shares nothing
with the code under test. `TIMETABLE_TRIALS` multiplies how much is tried (default 1).
"""

import datetime
import os
import random
from typing import Final

import croniter
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from support.wall_clocks import (
    Author,
    Clocks,
    changes,
    clocks,
    cron_fires,
    offset_s,
    on_dates,
    parts_near,
    windowed,
)
from timeball.cluster.schedule.errors import TimetableError
from timeball.cluster.schedule.timetable import (
    count_between,
    first_after,
    is_simple,
    last_times,
    next_fires,
    walk,
)
from timeball.cluster.schedule.validation import validate
from timeball.cluster.state.schema.definitions import At, Cron, Dates, Every, Timetable, Window

PARTS = 4 * int(os.environ.get("TIMETABLE_TRIALS", "1"))
MINUTE_S, HOUR_S = 60, 3600

# Spring and autumn of both hemispheres, half hours and two hours, changes at midnight and one
# minute after it, negative and double summer time, Ramadan, moves of the date line and of
# standard time, and zones where nothing changes.
ZONES: Final = [
    "Africa/Accra",
    "Africa/Cairo",
    "Africa/Casablanca",
    "Africa/El_Aaiun",
    "Africa/Juba",
    "Africa/Tripoli",
    "Africa/Windhoek",
    "America/Adak",
    "America/Anchorage",
    "America/Argentina/San_Luis",
    "America/Asuncion",
    "America/Bogota",
    "America/Caracas",
    "America/Chicago",
    "America/Denver",
    "America/Goose_Bay",
    "America/Havana",
    "America/Los_Angeles",
    "America/Mexico_City",
    "America/Miquelon",
    "America/Montevideo",
    "America/New_York",
    "America/Nuuk",
    "America/Port-au-Prince",
    "America/Santiago",
    "America/Sao_Paulo",
    "America/Scoresbysund",
    "America/St_Johns",
    "Antarctica/Casey",
    "Antarctica/Davis",
    "Antarctica/Macquarie",
    "Antarctica/Troll",
    "Asia/Amman",
    "Asia/Baku",
    "Asia/Beirut",
    "Asia/Colombo",
    "Asia/Damascus",
    "Asia/Dhaka",
    "Asia/Gaza",
    "Asia/Hong_Kong",
    "Asia/Jerusalem",
    "Asia/Kathmandu",
    "Asia/Kolkata",
    "Asia/Magadan",
    "Asia/Pyongyang",
    "Asia/Seoul",
    "Asia/Shanghai",
    "Asia/Tehran",
    "Asia/Tokyo",
    "Asia/Ulaanbaatar",
    "Asia/Yangon",
    "Atlantic/Azores",
    "Atlantic/Reykjavik",
    "Australia/Adelaide",
    "Australia/Eucla",
    "Australia/Lord_Howe",
    "Australia/Sydney",
    "Cuba",
    "Etc/GMT+5",
    "Europe/Berlin",
    "Europe/Chisinau",
    "Europe/Dublin",
    "Europe/Istanbul",
    "Europe/Kaliningrad",
    "Europe/London",
    "Europe/Moscow",
    "Europe/Samara",
    "Indian/Mauritius",
    "Pacific/Apia",
    "Pacific/Auckland",
    "Pacific/Chatham",
    "Pacific/Easter",
    "Pacific/Fakaofo",
    "Pacific/Fiji",
    "Pacific/Kiritimati",
    "Pacific/Kwajalein",
    "Pacific/Norfolk",
    "Pacific/Tongatapu",
    "UTC",
]
YEARS = (1972, 2036)


def random_transition(rng: random.Random, zone: str) -> int:
    """A timestamp of an offset change, on a whole minute; any, if the zone has none."""
    found = [
        at
        for at in changes(zone, *YEARS)
        if not (at % 60 or offset_s(zone, at) % 60 or offset_s(zone, at - 1) % 60)
    ]
    return rng.choice(found) if found else rng.randrange(0, 2**31, MINUTE_S)


def random_cron(author: Author, zone: str, change: int, *, seconds: bool = False) -> Cron:
    """A valid expression that probably matches times that the change skips or repeats."""
    while True:
        rule = Cron(author.expression(seconds=seconds, near=parts_near(zone, change)), zone)
        refusal = validation_error(Timetable((rule,)))
        if not refusal:
            return rule
        assert "never matches" in refusal, rule


def validation_error(timetable: Timetable) -> str:
    """The validation error of a timetable; empty if it is valid."""
    try:
        validate(timetable)
    except TimetableError as error:
        return error.detail
    return ""


def check(timetable: Timetable, expected_s: list[int], start_ms: int, end_ms: int) -> None:
    """Check every query for start < t <= end against the sorted `expected_s`."""
    expected = [at_s * 1000 for at_s in expected_s if start_ms < at_s * 1000 <= end_ms]
    case = (timetable, start_ms, end_ms)
    assert walk(timetable, start_ms, end_ms, len(expected) + 1) == expected, case
    if is_simple(timetable):
        assert count_between(timetable, start_ms, end_ms) == len(expected), case
    at = start_ms
    for wanted in expected[:5]:
        got = first_after(timetable, at)
        assert got is not None, case
        assert got > at, case
        assert got == wanted, case
        at = got
    following = first_after(timetable, expected[-1] if expected else start_ms)
    assert following is None or following > end_ms, case
    for count in (1, 3):
        assert last_times(timetable, start_ms, end_ms, count) == expected[-count:], case


@pytest.mark.parametrize("part", range(PARTS))
def test_minute_cron_times_around_dst_changes_match_brute_force(part: int) -> None:
    """1,100 triples of expression, zone and start in each part, 4,600 in all by default."""
    rng = random.Random(f"minutes {part}")
    author = Author(rng)
    triples = 0
    for zone in ZONES[part % 4 :: 4]:
        for change in [random_transition(rng, zone) for _ in range(2)]:
            shown = Clocks(zone, change - 30 * HOUR_S, change + 30 * HOUR_S, MINUTE_S)
            for _ in range(5):
                rule = random_cron(author, zone, change)
                wanted = sorted(cron_fires(rule.expression, shown))
                for span in (24 * HOUR_S, 2 * HOUR_S, HOUR_S, 600, 30 * MINUTE_S, 86_000):
                    start = change * 1000 + rng.randint(-span * 1000, span * 1000)
                    start = max(start, (change - 26 * HOUR_S) * 1000)
                    check(Timetable((rule,)), wanted, start, shown.instants[-1] * 1000)
                    triples += 1
    assert triples >= 1_100


@pytest.mark.parametrize("part", range(PARTS))
def test_second_cron_times_around_dst_changes_match_brute_force(part: int) -> None:
    rng = random.Random(f"seconds {part}")
    author = Author(rng)
    for zone in rng.sample(ZONES, 6):
        change = random_transition(rng, zone)
        shown = Clocks(zone, change - 7 * HOUR_S, change + 4 * HOUR_S, 1)
        for _ in range(3):
            rule = random_cron(author, zone, change, seconds=True)
            wanted = sorted(cron_fires(rule.expression, shown))
            for span in (3 * HOUR_S, 600, 5):
                start = change * 1000 + rng.randint(-span * 1000, span * 1000)
                check(Timetable((rule,)), wanted, start, shown.instants[-1] * 1000)


def some_rules(
    author: Author, rng: random.Random, zones: list[str], change: int, shown: Clocks
) -> tuple[list[Every | Cron | At], set[int]]:
    first_s, step_s = shown.instants[0], shown.instants.step
    rules: list[Every | Cron | At] = []
    wanted: set[int] = set()
    for _ in range(rng.choice((1, 2, 2, 3, 5))):
        match rng.randrange(4):
            case 0:
                interval_s = rng.choice((1, 7, 15, 60, 1440)) * step_s
                anchor_s = first_s + rng.randint(-500, 1000) * step_s
                rules.append(Every(interval_s * 1000, anchor_s * 1000))
                wanted.update(
                    at
                    for at in shown.instants
                    if at >= anchor_s and (at - anchor_s) % interval_s == 0
                )
            case 1:
                times = sorted(rng.sample(shown.instants, rng.randint(1, 20)))
                rules.append(At(tuple(at * 1000 for at in times)))
                wanted.update(times)
            case _:
                rule = random_cron(author, rng.choice(zones), change, seconds=step_s == 1)
                rules.append(rule)
                there = clocks(rule.time_zone, first_s, shown.instants.stop, step_s)
                wanted |= cron_fires(rule.expression, there)
    return rules, wanted


def some_exclusions(
    author: Author, rng: random.Random, zones: list[str], change: int, shown: Clocks
) -> tuple[list[Dates | Window], set[int]]:
    exclusions: list[Dates | Window] = []
    covered: set[int] = set()
    for _ in range(rng.choice((0, 1, 1, 2, 4))):
        zone = rng.choice(zones)
        there = clocks(zone, shown.instants[0], shown.instants.stop, shown.instants.step)
        if rng.random() < 0.4:
            dates = sorted({wall.date() for wall in there.walls})
            days = set(rng.sample(dates, rng.randint(1, max(1, len(dates) // 2))))
            exclusions.append(Dates(ranges(days), zone))
            covered |= on_dates(days, there)
        else:
            rule = random_cron(author, zone, change, seconds=shown.instants.step == 1)
            window = Window(rule.expression, zone)
            refusal = validation_error(Timetable((rule,), exclusions=(window,)))
            if not refusal:
                exclusions.append(window)
                covered |= windowed(rule.expression, there)
            else:
                assert "excludes everything" in refusal, window
    return exclusions, covered


def ranges(days: set[datetime.date]) -> tuple[tuple[int, int], ...]:
    """Ranges of consecutive days, as the first and the last of each."""
    found: list[tuple[int, int]] = []
    for day in sorted(day.toordinal() for day in days):
        if found and found[-1][1] == day - 1:
            found[-1] = (found[-1][0], day)
        else:
            found.append((day, day))
    return tuple(found)


@pytest.mark.parametrize("step_s", [MINUTE_S, 1])
@pytest.mark.parametrize("part", range(PARTS))
def test_union_schedules_with_exclusions_match_brute_force(part: int, step_s: int) -> None:
    rng = random.Random(f"unions {part} {step_s}")
    author = Author(rng)
    reach_s = 30 * HOUR_S if step_s > 1 else 4 * HOUR_S
    gave_up = tried = 0
    for _ in range(20 if step_s > 1 else 4):
        zone, *others = rng.sample(ZONES, 3)
        zones = [zone, zone, *others]
        change = random_transition(rng, zone)
        shown = clocks(zone, change - reach_s, change + reach_s, step_s)
        rules, named = some_rules(author, rng, zones, change, shown)
        exclusions, covered = some_exclusions(author, rng, zones, change, shown)
        start_s, end_s = shown.instants[0] + 4 * HOUR_S, shown.instants[-1]
        low_s = rng.choice((0, rng.randint(start_s, end_s)))
        high_s = rng.choice((0, rng.randint(low_s or start_s, end_s)))
        timetable = Timetable(
            tuple(rules),
            start_ms=low_s * 1000,
            until_ms=high_s * 1000,
            exclusions=tuple(exclusions),
        )
        validate(timetable)
        wanted = sorted(
            at for at in named - covered if low_s <= at and (not high_s or at <= high_s)
        )
        tried += 1
        try:
            check(timetable, wanted, start_s * 1000, end_s * 1000)
        except TimetableError as error:
            if error.field != "exclusions":
                raise
            gave_up += 1
    assert gave_up <= 1 + tried // 10


def numbers(low: int, high: int) -> st.SearchStrategy[str]:
    number = st.integers(low, high)
    pair = st.tuples(number, number).map(sorted)
    item = st.one_of(
        number.map(str),
        pair.map(lambda p: f"{p[0]}-{p[1]}"),
        st.tuples(pair, st.integers(1, high)).map(
            lambda t: f"{t[0][0]}-{t[0][1]}/{min(t[1], max(1, t[0][1] - t[0][0]))}"
        ),
        st.integers(low, high - 1).map(lambda n: f"{n}/1"),
    )
    return st.one_of(
        st.just("*"),
        st.integers(1, high - low).map(lambda n: f"*/{n}"),
        item,
        st.lists(item, min_size=2, max_size=3).map(",".join),
    )


def no_open_step(text: str) -> bool:
    return all("-" in item or "*" in item or "/" not in item for item in text.split(","))


@settings(max_examples=100, deadline=None)
@given(
    st.tuples(
        numbers(0, 59), numbers(0, 23), st.one_of(st.just("*"), numbers(1, 28)), numbers(1, 12),
        st.one_of(st.just("*"), numbers(0, 6).filter(no_open_step)),
    ),
    st.integers(0, 20 * 366 * 1440),
)  # fmt: skip
def test_cron_times_in_utc_agree_with_croniter(fields: tuple[str, ...], minute: int) -> None:
    """croniter is the oracle in UTC. It misreads a-a, which is therefore written as a.

    In the day of week, n/m stops at 6 for croniter and at 7 here, as in cronie.
    """
    plain = [
        ",".join(
            item.partition("-")[0] if item.partition("/")[0].partition("-")[0]
            == item.partition("/")[0].partition("-")[2] else item
            for item in field.split(",")
        )
        for field in fields
    ]  # fmt: skip
    start = datetime.datetime(2020, 1, 1) + datetime.timedelta(minutes=minute)
    reference = croniter.croniter(
        " ".join(plain), start, implement_cron_bug=True, max_years_between_matches=60
    )
    at = int(start.replace(tzinfo=datetime.UTC).timestamp() * 1000)
    for got in next_fires(Timetable((Cron(" ".join(fields)),)), at, 3):
        wanted = reference.get_next(datetime.datetime).replace(tzinfo=datetime.UTC)
        assert got == int(wanted.timestamp() * 1000)


@given(
    st.integers(100, 10**9),
    st.integers(0, 2 * 10**12),
    st.integers(-(10**6), 4 * 10**12),
    st.integers(0, 10**6),
)
def test_interval_schedule_never_drifts_from_its_anchor(
    interval: int, anchor: int, after: int, span: int
) -> None:
    timetable = Timetable((Every(interval, anchor),))
    got = first_after(timetable, after)
    assert got is not None
    assert got > after
    assert got >= anchor
    assert (got - anchor) % interval == 0
    assert got == anchor or got - interval <= after
    steps = next_fires(timetable, after, span // interval + 2)
    within = [at for at in steps if at <= after + span]
    assert walk(timetable, after, after + span, 2 * len(steps)) == within
    if is_simple(timetable):
        assert count_between(timetable, after, after + span) == len(within)


@settings(deadline=None)
@given(
    st.text(max_size=40) | st.text("0123456789*/-, LW#?@", max_size=40),
    st.text(max_size=20) | st.sampled_from(["UTC", "Europe/Berlin"]),
)
def test_arbitrary_text_gives_a_valid_timetable_or_a_timetable_error(text: str, zone: str) -> None:
    timetable = Timetable((Cron(text, zone),), exclusions=(Window(text, zone),))
    try:
        validate(timetable)
        got = first_after(timetable, 1_780_000_000_000)
    except TimetableError:
        return
    assert got is None or got > 1_780_000_000_000
