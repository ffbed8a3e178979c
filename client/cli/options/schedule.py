"""Command-line options for schedules, and their display."""

from __future__ import annotations

import re
from typing import Any, NamedTuple, cast, get_args

import click

from timeball.client.cli.options.documents import read_json
from timeball.client.cli.options.duration import DURATION, format_duration
from timeball.client.cli.options.groups import option_group
from timeball.client.messages import (
    After,
    At,
    AtRule,
    CatchUp,
    Cron,
    CronRule,
    DatesExcluded,
    Every,
    EveryRule,
    Overlap,
    Recurring,
    Schedule,
    Union,
    WindowExcluded,
)
from timeball.client.messages.warnings import epoch_seconds_hint

_OPTIONS = (
    click.option(
        "--at",
        multiple=True,
        help="Run at this time (ISO 8601 with a UTC offset, or epoch ms). Repeatable.",
    ),
    click.option(
        "--after",
        type=DURATION,
        help="Run once after this delay, such as 500ms, 5s, 1h30m, 1w or PT5M.",
    ),
    click.option(
        "--every", type=DURATION, multiple=True, help="Run repeatedly at this interval. Repeatable."
    ),
    click.option(
        "--anchor",
        help="Time that --every intervals are counted from. [default: the job's creation]",
    ),
    click.option(
        "--cron",
        multiple=True,
        help="Run on a cron expression: five fields, six with seconds first, or a macro such as "
        "@daily. Repeatable.",
    ),
    click.option(
        "--time-zone",
        "--tz",
        "time_zone",
        help="IANA time zone for --cron, --exclude-date and --exclude-window. [default: UTC]",
    ),
    click.option("--start", help="Do not run before this time (ISO 8601 or epoch ms)."),
    click.option("--until", help="Do not run after this time (ISO 8601 or epoch ms)."),
    click.option("--max-runs", type=click.IntRange(1, 10**9), help="Stop after this many runs."),
    click.option(
        "--jitter",
        "jitter_ms",
        type=DURATION,
        help="Delay every run by the same pseudo-random offset of up to this duration, to spread "
        "jobs out.",
    ),
    click.option(
        "--exclude-date",
        "exclude_dates",
        multiple=True,
        help="Skip runs on a date (2026-12-25) or in a range (2026-12-24/2026-12-26). Repeatable.",
    ),
    click.option(
        "--exclude-window",
        "exclude_windows",
        multiple=True,
        help="Skip runs at times that match this cron expression, such as '* 0-5 * * *'. "
        "Repeatable.",
    ),
    click.option(
        "--catch-up",
        type=click.Choice(get_args(CatchUp)),
        help="Which runs to make up for after an outage: none, the latest one, or all. [default: "
        "one]",
    ),
    click.option(
        "--catch-up-window",
        "catch_up_window_ms",
        type=DURATION,
        help="Do not make up for runs that were missed longer ago than this.",
    ),
    click.option(
        "--catch-up-limit",
        type=click.IntRange(1, 10_000),
        help="With --catch-up all: make up for at most this many of the latest runs. [default: "
        "1000]",
    ),
    click.option(
        "--overlap",
        type=click.Choice(get_args(Overlap)),
        help="What to do when a run is due while the previous one is still active. [default: "
        "allow]",
    ),
    click.option(
        "--pause-on-failure",
        is_flag=True,
        default=None,
        help="Pause the job when one of its runs becomes a dead letter.",
    ),
    click.option(
        "--schedule",
        "schedule_json",
        help="The complete schedule in the API's format, as JSON or @FILE. Replaces all other "
        "schedule options.",
    ),
)


class ScheduleOptions(NamedTuple):
    """The schedule options as given. An omitted option is None or empty."""

    at: tuple[str, ...] = ()
    after: int | None = None
    every: tuple[int, ...] = ()
    anchor: str | None = None
    cron: tuple[str, ...] = ()
    time_zone: str | None = None
    start: str | None = None
    until: str | None = None
    max_runs: int | None = None
    jitter_ms: int | None = None
    exclude_dates: tuple[str, ...] = ()
    exclude_windows: tuple[str, ...] = ()
    catch_up: CatchUp | None = None
    catch_up_window_ms: int | None = None
    catch_up_limit: int | None = None
    overlap: Overlap | None = None
    pause_on_failure: bool | None = None
    schedule_json: str | None = None

    def names(self, *fields: str) -> list[str]:
        """Return the option names of those `fields` that were given (default: all fields)."""
        return [
            _option(field)
            for field in fields or self._fields
            if getattr(self, field) not in (None, ())
        ]


schedule_options = option_group(
    _OPTIONS,
    ScheduleOptions._fields,
    "schedule",
    lambda given: build_schedule(ScheduleOptions(**given)),
)
"""Adds the schedule options, passed as `schedule`."""


def build_schedule(given: ScheduleOptions) -> Schedule | None:
    """Build the schedule that the options describe, or None if none was given.

    Several of --at, --every and --cron form a union. An invalid combination raises a usage error
    that names the options.
    """
    if given.schedule_json is not None:
        return _from_json(given)
    first = given.names("at", "after", "every", "cron")
    _check(given, first)
    if given.after is not None:
        return After(delay_ms=given.after)
    rules = _rules(given)
    if given.at and len(given.at) == 1 and len(rules) == 1 and not _recurring(given):
        return At(time=parse_timestamp(given.at[0]))
    if not rules:
        return None
    common = _common(given)
    match rules:
        case [EveryRule(interval_ms=interval_ms, anchor=anchor)]:
            return Every(interval_ms, anchor, **common)
        case [CronRule(expression=expression, time_zone=time_zone)]:
            return Cron(expression, time_zone, **common)
        case _:
            return Union(schedules=rules, **common)


def parse_timestamp(text: str) -> str | int:
    """Return epoch milliseconds as an integer, and any other text for the server to parse.

    A number that is plausible only as epoch seconds is a usage error.
    """
    text = text.strip()
    if number := re.fullmatch(r"@?([0-9]{1,16})(\.[0-9]+)?", text):
        if hint := epoch_seconds_hint(int(number[1])):
            raise click.UsageError(hint)
        if text == number[1]:
            return int(text)
    return text


def describe(schedule: Schedule | None) -> str:
    """Summarize a schedule in one line."""
    match schedule:
        case None:
            return "immediately"
        case At(time=time):
            return f"at {time}"
        case After(delay_ms=delay_ms):
            return f"after {format_duration(delay_ms)}"
        case Union(schedules=rules):
            return " + ".join(_describe_rule(rule) for rule in rules)
        case _:
            return _describe_rule(schedule)


def details(schedule: Schedule | None) -> list[tuple[str, object]]:
    """Return a recurring schedule's other settings as (name, value) pairs."""
    if not isinstance(schedule, Recurring):
        return []
    limit = f", at most {schedule.catch_up_limit}" if schedule.catch_up == "all" else ""
    window = schedule.catch_up_window_ms
    younger = f", of the last {format_duration(window)}" if window is not None else ""
    return [
        ("from", schedule.start),
        ("until", schedule.until),
        ("at most", f"{schedule.max_runs} runs" if schedule.max_runs else None),
        ("jitter", format_duration(schedule.jitter_ms) if schedule.jitter_ms else None),
        ("excluded", "; ".join(map(_describe_exclusion, schedule.exclude))),
        ("catch-up", f"{schedule.catch_up}{limit}{younger}"),
        ("overlap", schedule.overlap),
        ("on failure", "pause" if schedule.pause_on_failure else None),
    ]


_COMMON = (
    "start",
    "until",
    "max_runs",
    "jitter_ms",
    "exclude_dates",
    "exclude_windows",
    "catch_up",
    "catch_up_window_ms",
    "catch_up_limit",
    "overlap",
    "pause_on_failure",
)


def _recurring(given: ScheduleOptions) -> list[str]:
    return given.names(*_COMMON)


def _check(given: ScheduleOptions, first: list[str]) -> None:
    if given.after is not None and len(first) > 1:
        raise click.UsageError(f"{' and '.join(first)} are mutually exclusive")
    if given.anchor is not None and not given.every:
        raise click.UsageError("--anchor requires --every")
    zoned = given.names("cron", "exclude_dates", "exclude_windows")
    if given.time_zone is not None and not zoned:
        raise click.UsageError("--time-zone requires --cron, --exclude-date or --exclude-window")
    common = _recurring(given)
    if common and (not first or given.after is not None):
        raise click.UsageError(
            f"{' and '.join(common)} can only be used with --every, --cron or --at"
        )


def _rules(given: ScheduleOptions) -> list[EveryRule | CronRule | AtRule]:
    anchor = None if given.anchor is None else parse_timestamp(given.anchor)
    times = [parse_timestamp(text) for text in given.at]
    return [
        *(EveryRule(interval_ms, anchor) for interval_ms in given.every),
        *(CronRule(expression, given.time_zone or "UTC") for expression in given.cron),
        *([AtRule(times)] if times else []),
    ]


def _common(given: ScheduleOptions) -> dict[str, Any]:
    """Build the fields that all recurring schedules share from the given options."""
    exclude: list[DatesExcluded | WindowExcluded] = []
    if given.exclude_dates:
        exclude.append(DatesExcluded(list(given.exclude_dates), given.time_zone))
    exclude.extend(WindowExcluded(text, given.time_zone) for text in given.exclude_windows)
    fields = {name: getattr(given, name) for name in _COMMON if not name.startswith("exclude_")}
    fields["exclude"] = exclude or None
    for name in ("start", "until"):
        fields[name] = fields[name] and parse_timestamp(fields[name])
    return {name: value for name, value in fields.items() if value is not None}


def _from_json(given: ScheduleOptions) -> Schedule:
    assert given.schedule_json is not None
    others = given.names(*(field for field in ScheduleOptions._fields if field != "schedule_json"))
    if others:
        raise click.UsageError(f"--schedule cannot be combined with {' or '.join(others)}")
    return cast("Schedule", read_json(given.schedule_json, "--schedule", Schedule))


def _option(field: str) -> str:
    special = {
        "schedule_json": "--schedule",
        "exclude_dates": "--exclude-date",
        "exclude_windows": "--exclude-window",
    }
    return special.get(field) or "--" + field.removesuffix("_ms").replace("_", "-")


def _describe_rule(rule: object) -> str:
    match rule:
        case EveryRule(interval_ms=interval_ms) | Every(interval_ms=interval_ms):
            return f"every {format_duration(interval_ms)}"
        case CronRule(expression=text, time_zone=zone) | Cron(expression=text, time_zone=zone):
            return f"{text} ({zone})"
        case AtRule(times=[time]):
            return f"at {time}"
        case AtRule(times=times):
            return f"at {times[0]} and {len(times) - 1} more"
        case _:
            raise AssertionError(f"not a rule: {rule!r}")


def _describe_exclusion(exclusion: DatesExcluded | WindowExcluded) -> str:
    zone = f" ({exclusion.time_zone})" if exclusion.time_zone else ""
    match exclusion:
        case DatesExcluded(dates=dates):
            return ", ".join(dates) + zone
        case WindowExcluded(expression=expression):
            return expression + zone
