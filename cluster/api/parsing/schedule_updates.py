"""Completes the schedule of an update with the time zone and the overlap rule that it leaves out.

Their defaults differ by where a schedule comes from, so a caller seldom knows to repeat them. The
other options belong to the given schedule, in which leaving one out is the way to remove it.
"""

from __future__ import annotations

from typing import TypeVar, cast

from msgspec.structs import replace

from timeball.client import messages
from timeball.client.messages.schedules import UNSTATED_OVERLAP, UNSTATED_ZONE
from timeball.cluster.state.schema.definitions import Timetable

Rule = TypeVar("Rule")


def completed(schedule: messages.Schedule, former: Timetable | None) -> messages.Schedule:
    """Return the schedule that replaces `former`, which is None for a one-time job."""
    if former is None or not isinstance(schedule, messages.Timetable):
        return schedule
    # Runs that count from the end of the previous one never overlap, and take no rule for it.
    if schedule.overlap is UNSTATED_OVERLAP and not getattr(schedule, "after_end", False):
        schedule = replace(schedule, overlap=cast("messages.Overlap", former.overlap))
    if not former.time_zone:
        return schedule
    if isinstance(schedule, messages.Union):
        rules = [_in_zone(rule, former.time_zone) for rule in schedule.schedules]
        return replace(schedule, schedules=rules)
    return _in_zone(schedule, former.time_zone)


def _in_zone(rule: Rule, zone: str) -> Rule:
    if isinstance(rule, messages.Cron | messages.CronRule) and rule.time_zone is UNSTATED_ZONE:
        return cast("Rule", replace(rule, time_zone=zone))
    if isinstance(rule, messages.Interval) and rule.months and not rule.time_zone:
        return cast("Rule", replace(rule, time_zone=zone))
    return rule
