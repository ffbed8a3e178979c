"""Completes the schedule of an update with the time zone and the options that it leaves out.

A decoded schedule does not show whether a default was written, so the body is read a second time.
"""

import codecs
from collections.abc import Collection
from typing import Any, cast

import msgspec
from msgspec.structs import asdict, replace

from timeball.client import messages
from timeball.client.messages.schedules import DAY_MS, UNSTATED_ZONE, time_zone_of
from timeball.cluster.api.views.schedules import render_timetable
from timeball.cluster.http.messages import Request
from timeball.cluster.state.schema.definitions import Interval, Timetable
from timeball.cluster.wire.timestamps import render_timestamp


class _Body(msgspec.Struct):
    schedule: dict[str, msgspec.Raw]


def completed(
    request: Request, schedule: messages.Schedule, former: Timetable | None
) -> messages.Schedule:
    """Return the schedule that replaces `former`, which is None for a one-time job."""
    if former is None or not isinstance(schedule, messages.Timetable):
        return schedule
    named = _named_fields(request)
    zoned = _with_zone_of(former, schedule, named)
    return replace(zoned, **_kept_options(former, zoned, named))


def _named_fields(request: Request) -> Collection[str]:
    if request.body_format == "json":
        return msgspec.json.decode(request.body.removeprefix(codecs.BOM_UTF8), type=_Body).schedule
    return msgspec.msgpack.decode(request.body, type=_Body).schedule


def _kept_options(
    former: Timetable, new: messages.Timetable, named: Collection[str]
) -> dict[str, Any]:
    old = render_timetable(former)
    names = [name for name in messages.Recurring.__struct_fields__ if name not in named]
    if getattr(new, "after_end", False):  # such runs never overlap, and miss no time
        names = [name for name in names if not name.startswith(("catch_up", "overlap"))]
    kept = {name: getattr(old, name) for name in names}
    # With `buffer_all`, `catch_up` defaults to "all", but a stored schedule always states it.
    if new.overlap == "buffer_all" and old.overlap != "buffer_all" and old.catch_up == "one":
        kept.pop("catch_up", None)
    if "exclude" in kept and (zone := time_zone_of(new)):
        kept["exclude"] = [
            replace(each, time_zone=zone) if each.time_zone == former.time_zone else each
            for each in old.exclude
        ]
    return kept


def _with_zone_of(
    former: Timetable, new: messages.Timetable, named: Collection[str]
) -> messages.Timetable:
    if not former.time_zone:
        return new
    if isinstance(new, messages.Union):
        return replace(new, schedules=[_in_zone(rule, former.time_zone) for rule in new.schedules])
    old = former.rules[0]
    if not (isinstance(old, Interval) and isinstance(new, messages.Every) and _fits_calendar(new)):
        return _in_zone(new, former.time_zone)
    fields = asdict(new)
    if "time_zone" not in named:
        fields["time_zone"] = old.time_zone
    # The anchor of a calendar interval is its time of day, and its day of the month.
    if fields.get("time_zone") and new.anchor is None and new.start is None:
        fields["anchor"] = render_timestamp(old.anchor_ms)
    interval: messages.Interval = messages.Interval(**fields)
    return _in_zone(interval, former.time_zone)


def _fits_calendar(every: messages.Every) -> bool:
    return every.interval_ms % DAY_MS == 0 and not getattr(every, "after_end", False)


def _in_zone[Rule](rule: Rule, zone: str) -> Rule:
    if isinstance(rule, messages.Cron | messages.CronRule) and rule.time_zone is UNSTATED_ZONE:
        return cast(Rule, replace(rule, time_zone=zone))
    if isinstance(rule, messages.Interval) and rule.months and not rule.time_zone:
        return cast(Rule, replace(rule, time_zone=zone))
    return rule
