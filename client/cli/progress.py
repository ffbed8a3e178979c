"""Formats the progress that a running attempt has reported."""

from __future__ import annotations

import re
from typing import Any

from timeball.client.cli import output
from timeball.client.messages import ExecutionView

_BAR_WIDTH = 10


def running_progress(view: ExecutionView) -> str | None:
    """Render the progress of an execution's running or suspended attempt, if it has any."""
    if view.progress is None or view.finished_at is not None:
        return None
    latest = view.attempts[-1]
    return format_progress(view.progress) if latest.outcome == "open" or latest.suspended else None


def format_progress(value: Any) -> str:
    """Render a percentage, `{"done": 3, "total": 10}` or "3/10" as a bar, and the rest as JSON."""
    done, total, label = value, 100, f"{value:.3g}%" if type(value) in (int, float) else ""
    if isinstance(value, dict):
        done, total = value.get("done"), value.get("total", 0)
        others = {key: each for key, each in value.items() if key not in ("done", "total")}
        label = f"{done} of {total}" + (f" {output.compact(others)}" if others else "")
    elif isinstance(value, str) and (found := re.fullmatch(r"(\d+) ?/ ?(\d+)", value, re.ASCII)):
        done, total, label = int(found[1]), int(found[2]), f"{found[1]} of {found[2]}"
    if not ({type(done), type(total)} <= {int, float} and total > 0 and 0 <= done <= total):
        return output.compact(value)
    return f"[{'#' * int(_BAR_WIDTH * done / total):.<{_BAR_WIDTH}}] {label}"
