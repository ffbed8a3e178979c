"""Generates the timekeepers' schedules, and computes their nominal times arithmetically.

Cron expressions fire every n-th second, where n divides 60, and exclusions are seconds of each
minute. Epoch time has only whole minutes, so no calendar is needed. Neither is one for an interval
by the calendar: its zone never changes its offset, and 48 months are always 1,461 days.
"""

import random

from timeball.bench.verify.run import instant_ms
from timeball.client.messages import (
    AtRule,
    Cron,
    CronRule,
    Every,
    EveryRule,
    Recurring,
    Timetable,
    Union,
    WindowExcluded,
)

OVERLAPS = ("allow", "skip", "skip", "buffer_one", "buffer_one", "cancel_running", "cancel_running")
OVERLAPS += ("buffer_all",)
MAX_JITTER_MS = 3_000
STEPS_S = (1, 2, 5)
DAY_MS = 86_400_000


def new_schedule(rng: random.Random, now_ms: int) -> Timetable:
    """Return a random schedule that starts about now."""
    common = {
        "start": now_ms + 3_000 if rng.random() < 0.1 else None,
        "until": now_ms + rng.randint(10_000, 30_000) if rng.random() < 0.1 else None,
        "max_runs": rng.randint(1, 12) if rng.random() < 0.25 else None,
        "jitter_ms": rng.choice([0, 0, 0, 400, MAX_JITTER_MS]),
        "exclude": [_window(rng)] if rng.random() < 0.25 else [],
        "catch_up": rng.choice(["none", "one", "all"]),
        "catch_up_window_ms": rng.choice([None, None, 12_000]),
        "catch_up_limit": rng.choice([1, 3, 1_000]),
        "overlap": rng.choice(OVERLAPS),
        "pause_on_failure": rng.random() < 0.15,
    }
    roll = rng.random()
    if roll < 0.15:
        rules = {"catch_up", "catch_up_window_ms", "catch_up_limit"}
        common = {name: value for name, value in common.items() if name not in rules}
        common |= {"overlap": "skip", "immediately": rng.random() < 0.5}
        return Every(interval_ms=_interval(rng), after_end=True, **common)
    if roll < 0.55:
        common["immediately"] = rng.random() < 0.3
        if roll < 0.45:
            return Every(interval_ms=_interval(rng), anchor=_anchor(rng, now_ms), **common)
        anchor_ms = now_ms + rng.randint(0, 12_000) - 1_461 * DAY_MS
        length = rng.choice([{"months": 48}, {"interval_ms": DAY_MS}])
        return Every(anchor=anchor_ms, time_zone="Asia/Tokyo", **length, **common)
    if roll < 0.75:
        return Cron(_cron(rng), **common)
    rules: list[EveryRule | CronRule | AtRule] = [
        EveryRule(interval_ms=_interval(rng), anchor=_anchor(rng, now_ms)),
        CronRule(_cron(rng)),
    ]
    if rng.random() < 0.5:
        rules.append(AtRule([now_ms + rng.randint(1, 9_000) for _ in range(3)]))
    return Union(rules, **common)


def _interval(rng: random.Random) -> int:
    return rng.choice([500, 1_000, 2_000, 3_700])


def _anchor(rng: random.Random, now_ms: int) -> int:
    return now_ms - rng.randint(0, 100_000)


def _cron(rng: random.Random) -> str:
    return f"*/{rng.choice(STEPS_S)} * * * * *"


def _window(rng: random.Random) -> WindowExcluded:
    first = rng.randint(0, 50)
    return WindowExcluded(f"{first}-{first + rng.randint(0, 9)} * * * * *")


def has_option(schedule: Timetable, name: str) -> bool:
    """Whether it is an interval with `after_end`, which has no beats, or `immediately`."""
    return getattr(schedule, name, False)


def start_may_mean_now(schedule: Timetable) -> bool:
    """Whether the immediate run stands for the start, as it does for long intervals."""
    is_long = getattr(schedule, "time_zone", None) is not None  # as `new_schedule` draws them
    return is_long and has_option(schedule, "immediately") and schedule.start is not None


def beats(schedule: Timetable, after_ms: int, until_ms: int) -> list[int]:
    """The nominal times (epoch ms) that a schedule names in `after_ms` < t <= `until_ms`."""
    if start_may_mean_now(schedule):
        after_ms = max(after_ms, _instant(schedule.start))
    elif schedule.start is not None:
        after_ms = max(after_ms, _instant(schedule.start) - 1)
    if schedule.until is not None:
        until_ms = min(until_ms, _instant(schedule.until))
    rules = schedule.schedules if isinstance(schedule, Union) else [schedule]
    named = {beat for rule in rules for beat in _beats(rule, after_ms, until_ms)}
    return sorted(beat for beat in named if not is_excluded(schedule, beat))


def _beats(rule: object, after_ms: int, until_ms: int) -> list[int]:
    match rule:
        case Every() | EveryRule():
            anchor_ms = _instant(rule.anchor)
            step_ms = rule.interval_ms or rule.months // 48 * 1_461 * DAY_MS
            first = max(-(-(after_ms + 1 - anchor_ms) // step_ms), 0)
            return list(range(anchor_ms + first * step_ms, until_ms + 1, step_ms))
        case Cron() | CronRule():
            seconds, rest = rule.expression.split(" ", 1)
            assert rest == "* * * * *"
            step_ms = int(seconds.removeprefix("*/")) * 1_000
            return list(range((after_ms // step_ms + 1) * step_ms, until_ms + 1, step_ms))
        case AtRule():
            return [at for at in map(_instant, rule.times) if after_ms < at <= until_ms]
    raise TypeError(f"no rule: {rule}")


def is_excluded(schedule: Recurring, beat: int) -> bool:
    second = beat // 1_000 % 60
    for window in schedule.exclude:
        first, last = window.expression.split(" ")[0].split("-")
        if int(first) <= second <= int(last):
            return True
    return False


def _instant(value: str | int | None) -> int:
    assert value is not None
    return value if isinstance(value, int) else instant_ms(value)
