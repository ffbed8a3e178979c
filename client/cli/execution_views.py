"""Describes an execution's arguments, attempts, progress and waits.

Sensitive arguments are masked unless the user asks for them. A resumption continues its attempt.
"""

import re
from collections.abc import Sequence
from typing import Any

from timeball.client.api.client import Client
from timeball.client.cli import output
from timeball.client.cli.context import CliContext
from timeball.client.cli.options import flag
from timeball.client.definitions.headers import headers_in, is_call
from timeball.client.definitions.sensitive import arguments_in
from timeball.client.errors import NotFound, TimeballError
from timeball.client.messages import AttemptView, ExecutionView, Wait, WaitReason

type Reasons = dict[str, WaitReason]

_BAR_WIDTH = 10

show_sensitive_option = flag("--show-sensitive", "Show sensitive arguments instead of ***.")


async def payload_of(
    client: Client, execution: ExecutionView, show_sensitive: bool, **read_options: Any
) -> Any:
    """Return an execution's payload; None if its job is no longer retained."""
    try:
        job = await client.job(execution.job_id, show_sensitive=show_sensitive, **read_options)
    except NotFound:
        return None
    # An edit may have replaced the job's payload since this execution ran.
    return await client._payload_of_run(job, execution.execution_id, **read_options)


def describe_payload(payload: Any) -> list[tuple[str, object]]:
    """Return the rows for `output.key_values`: a task's arguments and headers, or the payload."""
    if not is_call(payload):
        return [("payload", None if payload is None else output.abridged(payload))]
    headers = headers_in(payload)
    return [
        ("arguments", output.abridged(arguments_in(payload))),
        ("headers", output.abridged(headers) if headers else None),
    ]


def attempts_begun(view: ExecutionView) -> int:
    """Count the attempts against the limit, with the one that is suspended."""
    # A suspension uses no attempt, so `attempts_used` lacks the attempt that it interrupts.
    return view.attempts_used + (bool(view.attempts) and view.attempts[-1].suspended)


def running_progress(view: ExecutionView) -> str | None:
    """Render the progress of an execution's running or suspended attempt, if it has any."""
    if view.progress is None or view.finished_at is not None:
        return None
    latest = view.attempts[-1]
    return format_progress(view.progress) if latest.outcome == "open" or latest.suspended else None


def format_progress(value: Any) -> str:
    """Render a percentage, `{"done": 3, "total": 10}` or "3/10" as a bar, and the rest as JSON."""
    done = value
    total = 100
    # Exact types are compared here and below, because a bool is an int but is no progress.
    label = f"{value:.3g}%" if type(value) in (int, float) else ""
    if isinstance(value, dict):
        done = value.get("done")
        total = value.get("total", 0)
        others = {key: each for key, each in value.items() if key not in ("done", "total")}
        label = f"{done} of {total}" + (f" {output.compact(others)}" if others else "")
    elif isinstance(value, str) and (found := re.fullmatch(r"(\d+) ?/ ?(\d+)", value, re.ASCII)):
        done = int(found[1])
        total = int(found[2])
        label = f"{found[1]} of {found[2]}"
    if not ({type(done), type(total)} <= {int, float} and total > 0 and 0 <= done <= total):
        return output.compact(value)
    return f"[{'#' * int(_BAR_WIDTH * done / total):.<{_BAR_WIDTH}}] {label}"


def describe_waits(waits: list[Wait] | None) -> str | None:
    """Say what a suspended execution waits for, and until when."""
    return "; or ".join(map(_describe_wait, waits or ())) or None


def _describe_wait(wait: Wait) -> str:
    what = wait.text or wait.title or f"{wait.kind} {wait.name}".strip()  # 0.25 has no `text`
    if wait.child_id:
        what += f" ({wait.child_id})"
    return f"{what} until {wait.until_at}" if wait.until_at else what


def wait_reasons(cli: CliContext, unfinished_ids: list[str]) -> Reasons:
    """Ask the leader why executions wait. If that fails, the command shows them without."""

    async def read(client: Client) -> Reasons:
        try:
            return await client._wait_reasons(unfinished_ids)
        except TimeballError:
            return {}

    return cli.brief.call(read) if unfinished_ids and not cli.as_json else {}


def with_reasons[V: ExecutionView](
    cli: CliContext, views: Sequence[V]
) -> list[tuple[V, WaitReason | None]]:
    """Pair each execution with the reason why it waits."""
    reasons = wait_reasons(cli, [one.execution_id for one in views if one.finished_at is None])
    return [(one, reasons.get(one.execution_id)) for one in views]


def reason_text(reason: WaitReason | None) -> str | None:
    """Render a reason without its remedy."""
    if reason is None:
        return None
    text = reason.text
    if reason.execution_id and reason.execution_id not in text:
        text += f" ({reason.execution_id})"
    return f"{text}, until {reason.until_at}" if reason.until_at else text


def joined(*texts: str | None) -> str | None:
    """Put those of some texts that exist into one cell."""
    return "; ".join(filter(None, texts)) or None


def remedy_notes(reason: WaitReason | None) -> list[str]:
    """Return the note below a table's row. Only a stuck execution needs its remedy there."""
    return [reason.remedy] if reason is not None and reason.stuck else []


def last_error(execution: ExecutionView) -> str:
    """Return the type and message of the last attempt's error; "" if it has none."""
    return error_text(execution.attempts[-1]) if execution.attempts else ""


def error_text(attempt: AttemptView) -> str:
    """Return the type and message of an attempt's error; "" if it has none."""
    return ": ".join(filter(None, (attempt.error_type, attempt.message)))
