"""Command-line options for schedules, and their display."""

from collections.abc import Iterable
from typing import Any, NamedTuple, cast

import click
from msgspec.structs import replace

from timeball.client.cli.options import (
    duration_option,
    flag,
    flags_of,
    option,
    option_group,
    repeatable,
)
from timeball.client.cli.options.documents import read_json
from timeball.client.cli.options.types import DURATION, TIMESTAMP, format_duration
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
    Interval,
    Overlap,
    Recurring,
    Schedule,
    Timetable,
    Union,
    WindowExcluded,
)
from timeball.client.messages.schedules import DAY_MS, INTERVAL_OPTIONS, time_zone_of

_OPTIONS = (
    repeatable("--at", "Run at this time (ISO 8601 with a UTC offset, or epoch ms).", TIMESTAMP),
    duration_option("--after", "Run once after this delay, such as 500ms, 5s, 1h30m, 1w or PT5M."),
    repeatable("--every", "Run repeatedly at this interval.", DURATION),
    option("--months", "Run at an interval of this many months.", click.IntRange(1, 1_200)),
    flag("--calendar", "Count --every in calendar days. --time-zone implies it for whole days."),
    flag("--after-end", "Count --every from the end of the previous run."),
    flag("--immediately", "With --every or --months: also run once when the job is created."),
    option(
        "--anchor",
        "Time that intervals are counted from. [default: --start, or the job's creation]",
        TIMESTAMP,
    ),
    repeatable(
        "--cron",
        "Run on a cron expression: five fields, six with seconds first, or a macro such as @daily.",
    ),
    option(
        "--time-zone, --tz",
        "IANA time zone for --cron, --months, --every with whole days, and exclusions. "
        "[default: UTC]",
    ),
    option("--start", "Do not run before this time (ISO 8601 or epoch ms).", TIMESTAMP),
    option("--until", "Do not run after this time (ISO 8601 or epoch ms).", TIMESTAMP),
    option("--max-runs", "Stop after this many runs.", click.IntRange(1, 10**9)),
    duration_option(
        "--jitter",
        "Delay every run by the same pseudo-random offset of up to this duration, to spread "
        "jobs out.",
    ),
    repeatable(
        "--exclude-date",
        "Skip runs on a date (2026-12-25) or in a range (2026-12-24/2026-12-26).",
        to="exclude_dates",
    ),
    repeatable(
        "--exclude-window",
        "Skip runs at times that match this cron expression, such as '* 0-5 * * *'.",
        to="exclude_windows",
    ),
    option(
        "--catch-up",
        "Which runs to make up for after an outage: none, the latest one, or all. "
        "[default: one; all with --overlap buffer_all]",
        CatchUp,
    ),
    duration_option(
        "--catch-up-window", "Do not make up for runs that were missed longer ago than this."
    ),
    option(
        "--catch-up-limit",
        "With --catch-up all: make up for at most this many of the latest runs. [default: 1000]",
        click.IntRange(1, 10_000),
    ),
    option(
        "--overlap",
        "What to do when a run is due while the previous one is still active. [default: allow]",
        Overlap,
    ),
    flag("--pause-on-failure", "Pause the job when one of its runs becomes a dead letter."),
    option(
        "--schedule",
        "The complete schedule in the API's format, as JSON or @FILE. Replaces all other "
        "schedule options.",
        to="schedule_json",
    ),
)
_FLAGS = flags_of(_OPTIONS)
_EXCLUSIONS = {"exclude_dates", "exclude_windows"}


def _schedule(given: dict[str, Any]) -> Schedule | None:
    """Build the schedule that the options describe, or None if none was given.

    Several of --at, --every and --cron form a union. An invalid combination raises a usage error
    that names the options.
    """
    if (document := given.pop("schedule_json", None)) is not None:
        if given:
            raise click.UsageError(f"--schedule cannot be combined with {_names(given, 'or')}")
        return cast(Schedule, read_json(document, "--schedule", Schedule))
    when: dict[str, Any] = {
        name: given.pop(name) for name in ("at", "after_ms", "every", "cron") if name in given
    }
    anchor = given.pop("anchor", None)
    zone = given.pop("time_zone", None)
    if "after_ms" in when and len(when) > 1:
        raise click.UsageError(f"{_names(when, 'and')} are mutually exclusive")
    if interval := _interval_options(given, when, zone):
        return Every(
            interval_ms=when.get("every", [0])[0],
            anchor=anchor,
            **interval,
            **_with_exclusions(given, zone),
        )
    if anchor is not None and "every" not in when:
        raise click.UsageError("--anchor requires --every")
    if zone is not None and not {"cron", "exclude_dates", "exclude_windows"} & {*when, *given}:
        raise click.UsageError(
            "--time-zone requires --cron, --months, one --every with whole days, or an exclusion"
        )
    if given and (not when or "after_ms" in when):
        raise click.UsageError(
            f"{_names(given, 'and')} can only be used with --every, --cron or --at"
        )
    if "after_ms" in when:
        return After(delay_ms=when["after_ms"])
    rules: list[EveryRule | CronRule | AtRule] = [
        *(
            EveryRule(interval_ms=interval_ms, anchor=anchor)
            for interval_ms in when.get("every", ())
        ),
        *(CronRule(expression, zone or "UTC") for expression in when.get("cron", ())),
        *([AtRule(list(when["at"]))] if "at" in when else []),
    ]
    return _combine(rules, _with_exclusions(given, zone)) if rules else None


def _interval_options(
    given: dict[str, Any], when: dict[str, Any], zone: str | None
) -> dict[str, Any]:
    """Take the options that make an `Interval` out of `given`, and return its fields."""
    names = ("months", "calendar", "after_end", "immediately")
    options = {name: given.pop(name) for name in names if name in given}
    has_one_every = list(when) == ["every"] and len(when["every"]) == 1
    if "months" in options and when:
        raise click.UsageError(f"--months cannot be combined with {_names(when, 'or')}")
    if options and not (has_one_every or "months" in options):
        raise click.UsageError(f"{_names(options, 'and')} can only be used with one --every")
    is_days = has_one_every and when["every"][0] % DAY_MS == 0 and "after_end" not in options
    _set_interval_zone(options, given, zone, is_days)
    return options


def _set_interval_zone(
    options: dict[str, Any], given: dict[str, Any], zone: str | None, is_days: bool
) -> None:
    """Turn --calendar and --time-zone into the `time_zone` of an interval's `options`."""
    if options.pop("calendar", False) or "months" in options:
        options["time_zone"] = zone or (None if "months" in options else "UTC")
    # With any other interval, the zone is for the exclusions. Without those, the node refuses it.
    elif zone and (is_days or (options and not given.keys() & _EXCLUSIONS)):
        options["time_zone"] = zone


def _with_exclusions(common: dict[str, Any], zone: str | None) -> dict[str, Any]:
    if dates := common.pop("exclude_dates", ()):
        common["exclude"] = [DatesExcluded(list(dates), zone)]
    for window in common.pop("exclude_windows", ()):
        common.setdefault("exclude", []).append(WindowExcluded(window, zone))
    return common


def _combine(rules: list[EveryRule | CronRule | AtRule], common: dict[str, Any]) -> Schedule:
    """Return the simplest schedule for the rules, with the options of recurring schedules."""
    match rules:
        # A one-time job has no options of a recurring one. With any of them, it becomes a union.
        case [AtRule(times=[time])] if not common:
            return At(time)
        case [EveryRule(interval_ms=interval_ms, anchor=anchor)]:
            return Every(interval_ms=interval_ms, anchor=anchor, **common)
        case [CronRule(expression=expression, time_zone=time_zone)]:
            return Cron(expression, time_zone, **common)
        case _:
            return Union(schedules=rules, **common)


def _names(given: Iterable[str], conjunction: str) -> str:
    return f" {conjunction} ".join(_FLAGS[name] for name in given)


schedule_options = option_group("schedule", _OPTIONS, _schedule)
"""Adds the schedule options, passed as `schedule`."""


class ScheduleEdit(NamedTuple):
    """The schedule options of an update. `named` is their schedule, if they have times."""

    given: dict[str, Any]
    named: Schedule | None

    @property
    def whole(self) -> Schedule | None:
        """The schedule, if it does not depend on the one that the job has."""
        is_whole = "schedule_json" in self.given or isinstance(self.named, At | After)
        return self.named if is_whole else None

    def applied_to(self, old: Schedule | None) -> Schedule:
        """Return a job's schedule with these options. Exclusions are added to those that it has."""
        if not isinstance(old, Timetable):
            raise click.UsageError(f"{_names(self.given, 'and')} can only change a recurring job")
        old_zone = time_zone_of(old) or next((one.time_zone for one in old.exclude), None) or "UTC"
        zone = self.given.get("time_zone", old_zone)
        exclude = list(old.exclude)
        times: Timetable = old
        # Beside an exclusion and no times, --time-zone is the zone of that exclusion.
        if self.named is not None or not self.given.keys() & _EXCLUSIONS:
            times = self._times(old, zone)
            exclude = [
                replace(x, time_zone=zone) if x.time_zone == old_zone else x for x in exclude
            ]
        for new in _with_exclusions(dict(self.given), zone).get("exclude", ()):
            _add_exclusion(exclude, new, zone)
        return replace(times, **self._options(old, times) | {"exclude": exclude})

    def _times(self, old: Timetable, zone: str) -> Timetable:
        """Return the named rules, or else the old ones, with what of `old` still applies."""
        new = old if self.named is None else cast(Timetable, self.named)
        if new is old and "time_zone" not in self.given:
            return old
        if isinstance(new, Cron):
            return replace(new, time_zone=zone)
        if isinstance(new, Union):
            rules = [
                replace(rule, time_zone=zone) if isinstance(rule, CronRule) else rule
                for rule in new.schedules
            ]
            return replace(new, schedules=rules)
        fields: dict[str, Any] = {name: getattr(new, name, None) for name in INTERVAL_OPTIONS}
        is_calendar = bool(fields["months"] or fields["time_zone"])
        fields["immediately"] = fields["immediately"] or getattr(old, "immediately", False)
        if not is_calendar:
            fields["after_end"] = fields["after_end"] or getattr(old, "after_end", False)
        is_days = not new.interval_ms % DAY_MS and not fields["after_end"]
        if is_calendar or (is_days and (new is old or time_zone_of(old))):
            fields["time_zone"] = zone
        elif new is old and not old.exclude:
            raise click.UsageError("--time-zone has no effect on an interval of elapsed time")
        # The cluster keeps an interval's anchor, except for a calendar's that is in the future.
        anchor = new.anchor
        if anchor is None and fields["time_zone"] and time_zone_of(old):
            anchor = getattr(old, "anchor", None)
        return Every(interval_ms=new.interval_ms, anchor=anchor, **fields)

    def _options(self, old: Timetable, times: Timetable) -> dict[str, Any]:
        """Return the options of a recurring schedule: the given ones, and else the old ones."""
        options = {name: getattr(old, name) for name in Recurring.__struct_fields__}
        if getattr(times, "after_end", False):  # such runs never overlap, and miss no time
            options = {
                k: v for k, v in options.items() if not k.startswith(("catch_up", "overlap"))
            }
        # With `buffer_all`, `catch_up` defaults to "all", but a stored schedule always states it.
        starts_buffering = self.given.get("overlap") == "buffer_all" and old.overlap != "buffer_all"
        if starts_buffering and old.catch_up == "one":
            options["catch_up"] = "all"
        if "start" in self.given and "anchor" not in self.given and isinstance(times, Every):
            options["anchor"] = None  # the stored one would take precedence over the new start
        return options | {k: v for k, v in self.given.items() if k in Recurring.__struct_fields__}


def _add_exclusion(
    exclusions: list[DatesExcluded | WindowExcluded],
    new: DatesExcluded | WindowExcluded,
    zone: str | None,
) -> None:
    """Add an exclusion unless it is there. Dates join the first list of dates in their zone."""
    if type(new) is DatesExcluded:
        for at, one in enumerate(exclusions):
            if type(one) is DatesExcluded and one.time_zone == zone:
                exclusions[at] = DatesExcluded([*one.dates, *new.dates], zone)
                return
    if new not in exclusions:
        exclusions.append(new)


def _edit(given: dict[str, Any]) -> ScheduleEdit:
    has_times = not {*Recurring.__struct_fields__, *_EXCLUSIONS, "time_zone"}.issuperset(given)
    # `_schedule` takes options out of its argument.
    return ScheduleEdit(given, _schedule(dict(given)) if has_times else None)


schedule_edit_options = option_group("edit", _OPTIONS, _edit)
"""Like `schedule_options`, passed as `edit`."""


def describe(schedule: Schedule | EveryRule | CronRule | AtRule | None) -> str:
    """Summarize a schedule, or a part of a union, in one line."""
    match schedule:
        case None:
            return "immediately"
        case At(time=time) | AtRule(times=[time]):
            return f"at {time}"
        case AtRule(times=times):
            return f"at {times[0]} and {len(times) - 1} more"
        case After(delay_ms=delay_ms):
            return f"after {format_duration(delay_ms)}"
        case Interval(interval_ms=interval_ms, after_end=True):
            return f"{format_duration(interval_ms)} after each run"
        case Interval(months=months, time_zone=zone) if zone:
            length = f"{months} months" if months else format_duration(schedule.interval_ms)
            return f"every {'month' if months == 1 else length} ({zone})"
        case EveryRule(interval_ms=interval_ms) | Every(interval_ms=interval_ms):
            return f"every {format_duration(interval_ms)}"
        case CronRule(expression=text, time_zone=zone) | Cron(expression=text, time_zone=zone):
            return f"{text} ({zone})"
        case Union(schedules=rules):
            return " + ".join(map(describe, rules))


def details(schedule: Schedule | None) -> list[tuple[str, object]]:
    """Return a recurring schedule's other settings as (name, value) pairs."""
    if not isinstance(schedule, Recurring):
        return []
    limit = f", at most {schedule.catch_up_limit}" if schedule.catch_up == "all" else ""
    window = schedule.catch_up_window_ms
    younger = f", of the last {format_duration(window)}" if window is not None else ""
    return [
        ("first run", "at creation" if getattr(schedule, "immediately", False) else None),
        ("from", schedule.start),
        ("until", schedule.until),
        ("at most", f"{schedule.max_runs} runs" if schedule.max_runs else None),
        ("jitter", format_duration(schedule.jitter_ms) if schedule.jitter_ms else None),
        ("excluded", "; ".join(map(_describe_exclusion, schedule.exclude))),
        ("catch-up", f"{schedule.catch_up}{limit}{younger}"),
        ("overlap", schedule.overlap),
        ("on failure", "pause" if schedule.pause_on_failure else None),
    ]


def _describe_exclusion(one: DatesExcluded | WindowExcluded) -> str:
    what = ", ".join(one.dates) if isinstance(one, DatesExcluded) else one.expression
    return f"{what} ({one.time_zone})" if one.time_zone else what
