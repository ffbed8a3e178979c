"""Warns of an edit whose new `start` probably has another effect than its author expects."""

from __future__ import annotations

from contextlib import suppress

from msgspec.structs import replace

from timeball.cluster.schedule.edits import CLOCK_ERROR_MS
from timeball.cluster.schedule.errors import TimetableError
from timeball.cluster.schedule.timetable import first_after
from timeball.cluster.state.schema.definitions import Every, Timetable, zone_of
from timeball.cluster.wire.timestamps import render_timestamp

_RECENT_MS = 3_600_000
"""A start within this time is taken for a reading of the clock, perhaps at a program's start."""


def start_warning(former: Timetable, new: Timetable, now_ms: int) -> str:
    """Return the warning, or "". The first rule of `new` is an interval that stated no anchor."""
    rule = new.rules[0]
    start_ms = new.start_ms
    assert isinstance(rule, Every)
    if start_ms in (0, former.start_ms) or start_ms > now_ms + CLOCK_ERROR_MS or new.after_end:
        return ""
    is_recent = start_ms >= now_ms - _RECENT_MS
    # An interval in a time zone counts from its start, so a `start` of "now" may move its runs by
    # accident. Any other keeps its anchor, so a past `start` does not move them.
    if zone_of(rule):
        before = _next_time(former, now_ms)
        after = _next_time(new, now_ms)
        if is_recent and new.immediately and before and after and before != after:
            return (
                f"this moves the next run from {before} to {after}, and `immediately` does not run"
                " again. To keep the date, leave `start` out or repeat the first one"
            )
    elif not is_recent and (start_ms - rule.anchor_ms) % rule.interval_ms:
        return (
            "a past start does not move an existing interval, which still counts from "
            f"{render_timestamp(rule.anchor_ms)}. To move it, give this time as `anchor`"
        )
    return ""


def _next_time(timetable: Timetable, now_ms: int) -> str:
    # A parked schedule must stay editable, so a failure only costs the warning.
    with suppress(TimetableError):
        next_ms = first_after(replace(timetable, until_ms=0), now_ms)
        if next_ms is not None and not timetable.after_end:
            return render_timestamp(next_ms)
    return ""
