"""Describes an execution's attempts, progress and waits. A resumption continues its attempt."""

from __future__ import annotations

import re
from typing import Any

from timeball.client.cli import output
from timeball.client.messages import AttemptView, ExecutionView, Wait, WaitKind

_BAR_WIDTH = 10


def attempt_number(lease: AttemptView) -> int:
    """Return the attempt that a lease begins or resumes. An older node numbers only leases."""
    return lease.attempt or lease.number


def attempts_begun(view: ExecutionView) -> int:
    """Count the attempts against the limit, with the one that is suspended."""
    return view.attempts_used + (bool(view.attempts) and view.attempts[-1].suspended)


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


def describe_waits(waits: list[Wait] | None) -> str | None:
    """Say what a suspended execution waits for, and until when."""
    return "; or ".join(map(_describe_wait, waits or ())) or None


def _describe_wait(wait: Wait) -> str:
    texts: dict[WaitKind, str] = {
        "sleep": f"sleep {wait.name!r}",
        "receive": f"message {wait.message!r}",
        "call": f"call {wait.name!r} ({wait.child_id})",
        "snooze": "snooze",
    }
    what = texts[wait.kind]
    return f"{what} until {wait.until_at}" if wait.until_at else what


def last_error(execution: ExecutionView) -> str:
    """Return the type and message of the last attempt's error; "" if it has none."""
    return error_text(execution.attempts[-1]) if execution.attempts else ""


def error_text(attempt: AttemptView) -> str:
    """Return the type and message of an attempt's error; "" if it has none."""
    return ": ".join(filter(None, (attempt.error_type, attempt.message)))
