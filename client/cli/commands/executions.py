"""`timeball execution`: inspect executions and their attempts."""

from typing import Any

import click
import msgspec
from msgspec.structs import replace

from timeball.client.api.client import Client
from timeball.client.api.wait_reasons import known_reason
from timeball.client.cli import output
from timeball.client.cli.commands import actions, checkpoints
from timeball.client.cli.commands.history import export, search
from timeball.client.cli.context import CliContext, limit_option, with_client, with_reading_client
from timeball.client.cli.execution_views import (
    attempts_begun,
    describe_payload,
    describe_waits,
    error_text,
    joined,
    payload_of,
    reason_text,
    remedy_notes,
    running_progress,
    show_sensitive_option,
    with_reasons,
)
from timeball.client.cli.options import duration_option, option
from timeball.client.cli.options.types import FORMS, LIST_TIME
from timeball.client.messages import ENDED, MAX_DELAY_MS, AttemptView, ExecutionView, WaitReason
from timeball.client.runtime.logs import printable


@click.group()
def execution() -> None:
    """Inspect executions (the individual runs of jobs), and send messages to them."""


_GENERAL = (search, export, actions.cancel, actions.pause, actions.resume)
for _command in (*_GENERAL, *checkpoints.COMMANDS):
    execution.add_command(_command)


@execution.command()
@click.argument("execution_id")
@show_sensitive_option
@with_reading_client
def get(cli: CliContext, /, execution_id: str, show_sensitive: bool, **read_options: Any) -> None:
    """Show an execution with its arguments, attempts, checkpoints and unread messages."""

    async def read(client: Client) -> tuple[ExecutionView, Any, checkpoints.Stored]:
        view = await client.execution(execution_id, **read_options)
        payload = await payload_of(client, view, show_sensitive, **read_options)
        stored = await checkpoints.read_stored(client, view, **read_options)
        return view, payload, stored

    view, payload, stored = cli.call(read)
    [(_, reason)] = with_reasons(cli, [view])
    if reason is None and view.finished_at is None:
        # JSON has only what holds it up, and a node of 0.25 knows no more than that.
        # `known_reason` hides a failure, so the execution is still shown.
        reason = cli.call(lambda client: known_reason(client.wait_reason(view.execution_id)))
    response = {**msgspec.to_builtins(view), "payload": payload, "stored": stored._asdict()}
    response |= {"wait_reason": reason} if reason else {}
    cli.show(
        response,
        lambda _: "\n\n".join(
            [_format_details(view, payload, reason), *checkpoints.format_stored(stored)]
        ),
    )


@execution.command()
@click.argument("execution_id")
@duration_option("--timeout", "Give up after this long. Default: never.", to="wait_ms")
@with_client
def wait(cli: CliContext, /, execution_id: str, wait_ms: int | None) -> None:
    """Wait for an execution to end, and show it. Exits with 1 unless it succeeded."""
    # `MAX_DELAY_MS` is a century, which stands for a wait without a limit.
    limit_ms = MAX_DELAY_MS if wait_ms is None else wait_ms
    view = cli.call(lambda client: client.wait(execution_id, wait_ms=limit_ms))
    cli.show(view, lambda _: _format_details(view, None))
    if view.state not in ENDED:
        raise click.ClickException(f"the execution has not ended: its state is {_state(view)}")
    if view.state != "succeeded":
        raise click.ClickException(f"the execution is {view.state}")


@execution.command()
@click.argument("execution_id")
@option("--attempt", "Only this attempt, with its resumptions.", click.IntRange(1))
@with_reading_client
def logs(cli: CliContext, /, execution_id: str, attempt: int | None, **read_options: Any) -> None:
    """Show what an execution's attempts printed or logged. Control characters are escaped."""
    view = cli.call(lambda client: client.execution(execution_id, **read_options))
    # `view.attempts` has one item for each lease, so an attempt that was resumed has several.
    attempts = [one for one in view.attempts if attempt in (None, one.attempt)]
    if attempt is not None and not attempts:
        kept = ", ".join(dict.fromkeys(str(one.attempt) for one in view.attempts)) or "none"
        raise click.ClickException(f"the execution has no attempt {attempt}; it has: {kept}")
    outputs = [
        {"attempt": one.attempt, "outcome": one.outcome, "output": one.output}
        | ({"resumption": one.resumption} if one.resumption else {})
        for one in attempts
    ]
    cli.show(outputs, lambda _: "\n".join(map(_format_output, attempts)) or "no attempts yet")


def _format_output(attempt: AttemptView) -> str:
    outcome = "suspended" if attempt.suspended else attempt.outcome
    heading = printable(f"{_lease_name(attempt)} on {attempt.worker}: {outcome}")
    if not attempt.output:
        return f"{heading}, no output" + (" yet" if attempt.outcome == "open" else "")
    lines = attempt.output.replace("\r\n", "\n").removesuffix("\n").split("\n")
    return "\n".join([heading, *(f"  {printable(line.expandtabs())}" for line in lines)])


@execution.command(name="list")
@option("--queue", "Only executions in this queue.")
@option("--job", "Only executions of the job with this id.")
@option("--state", "Only executions in this state, such as scheduled, suspended, running or dead.")
@option("--tag", "Only executions of jobs with this tag.")
@option("--task", "Only executions of this task.")
@option("--due-after", f"Only executions due at or after this time: {FORMS}.", LIST_TIME)
@option("--due-before", "Only executions due before this time.", LIST_TIME)
@limit_option()
@with_reading_client
def list_executions(cli: CliContext, /, limit: int, **filters: Any) -> None:
    """List the executions in memory, newest first. `search` also finds older ones."""
    show_executions(cli, cli.collect(Client.executions, limit, **filters))


def show_executions(cli: CliContext, views: list[ExecutionView]) -> None:
    """Print executions as a table, or as JSON."""
    cli.show(views, lambda _: _table(with_reasons(cli, views)))


@output.table_of(optional=("attempts", "queue", "reason", "due"), unless_zero=("tenant",))
def _table(row: tuple[ExecutionView, WaitReason | None]) -> output.Row:
    view, reason = row
    return {
        "execution": view.execution_id,
        "queue": view.queue,
        "tenant": view.tenant,
        "task": view.task,
        "arguments": view.summary,
        "state": _state(view),
        "due": _due_at(view),
        "attempts": f"{attempts_begun(view)}/{view.max_attempts}",
        "reason": view.reason
        or joined(
            reason_text(reason),
            running_progress(view),
            view.attempts[-1].message if view.attempts else None,
        ),
        output.NOTES: remedy_notes(reason),
    }


def _format_details(view: ExecutionView, payload: Any, reason: WaitReason | None = None) -> str:
    limits = [wait.text for wait in view.waiting_for_limits]
    head = output.key_values(
        ("execution", view.execution_id),
        ("job", view.job_id),
        ("queue", view.queue),
        ("tenant", view.tenant),
        ("task", view.task),
        *describe_payload(payload),
        ("state", _state(view)),
        ("why it waits", reason and replace(reason, text=reason_text(reason)).advice),
        *_describe_parked(view),
        ("waiting for", None if _says_all(reason, view) else describe_waits(view.waiting_for)),
        *(("held back", text) for text in limits if reason is None or text not in reason.text),
        ("paused since", view.paused and view.paused.since_at),
        ("pause reason", view.paused and view.paused.reason),
        ("pinned to", view.pinned_to),
        ("called by", view.parent_id),
        ("continues", view.continued_from),
        ("cleans up until", view.cleanup_until_at),
        ("progress", running_progress(view)),
        ("reason", view.reason),
        ("origin", view.origin),
        ("run for", output.local_time(view.scheduled_at, view.time_zone)),
        ("previous success", output.local_time(view.previous_success_at, view.time_zone)),
        ("nominal", view.nominal_at),
        ("due", _due_at(view)),
        ("expires", view.expires_at),
        ("deadline", view.deadline_at),
        ("finished", view.finished_at),
        ("attempts", _describe_attempts(view)),
        ("result", None if view.result is None else output.abridged(view.result)),
        *(("stream", f"{name}, length {count:,}") for name, count in (view.streams or {}).items()),
        *(("warning", text) for text in view.warnings),
    )
    if not view.attempts:
        return head
    resumed = any(one.resumption for one in view.attempts)
    first = "lease" if resumed else "attempt"
    attempts = output.table(
        [first, "worker", "token", "outcome", "claimed", "finished", "progress", "error"],
        [
            (
                _lease_name(attempt) if resumed else attempt.attempt,
                attempt.worker,
                attempt.token,
                "suspended" if attempt.suspended else attempt.outcome,
                attempt.claimed_at,
                attempt.finished_at,
                None if attempt.progress is None else output.compact(attempt.progress),
                error_text(attempt),
            )
            for attempt in view.attempts
        ],
        optional=("token", "claimed", "finished"),
    )
    return "\n\n".join([head, attempts, *_describe_dropped(view), *_backtrace(view)])


def _says_all(reason: WaitReason | None, view: ExecutionView) -> bool:
    """Return whether the reason names the only wait of an execution."""
    waits = view.waiting_for or []
    if reason is None or len(waits) != 1:
        return False
    return bool(waits[0].text) and waits[0].text in reason.text


def _describe_parked(view: ExecutionView) -> list[tuple[str, str | None]]:
    if (parked := view.parked) is None:
        return []
    return [
        ("parked since", parked.since_at),
        ("stored call", parked.stored),
        ("new call", parked.new),
        ("difference", parked.difference),
        ("parked because", parked.message),
    ]


def _backtrace(view: ExecutionView) -> list[str]:
    """Render the backtrace of the latest attempt that has one."""
    for attempt in reversed(view.attempts):
        if attempt.backtrace:
            return [output.block(f"backtrace of {_lease_name(attempt)}", attempt.backtrace)]
    return []


def _due_at(view: ExecutionView) -> str | None:
    # A wait without a timeout has only a placeholder far in the future as its due time.
    waits_for_ever = view.waiting_for and not any(one.until_at for one in view.waiting_for)
    return None if waits_for_ever else view.due_at


def _state(view: ExecutionView) -> str:
    if view.cancel_requested and view.finished_at is None:
        return f"{view.state} (cancel requested)"
    state = view.shown_state
    if view.paused:
        return state if state == "paused" else f"{state} (pause requested)"
    return f"{state} (due)" if view.due else state


def _describe_dropped(view: ExecutionView) -> list[str]:
    """Explain why the list of leases does not begin with the first, if it does not."""
    # `number` counts every lease from 1, whether it begins an attempt or resumes one.
    dropped = view.attempts[0].number - 1 if view.attempts else 0
    if dropped <= 0:
        return []
    return [
        f"{dropped} earlier {'row is' if dropped == 1 else 'rows are'} not kept. An execution keeps"
        " its latest 25, and only the last when it waits in a full queue."
    ]


def _describe_attempts(view: ExecutionView) -> str:
    """Say how many attempts count, and account for the other leases."""
    begun = attempts_begun(view)
    parts = [f"{begun} of {view.max_attempts}"]
    if view.attempts:
        latest = view.attempts[-1]
        if (uncounted := latest.attempt - begun) > 0:
            parts.append(f"{uncounted} more not counted")
        if resumed := latest.number - latest.attempt:
            parts.append(f"{resumed} resumption{'' if resumed == 1 else 's'}")
    return ", ".join(parts)


def _lease_name(lease: AttemptView) -> str:
    """Return a name such as "attempt 2" or "resumption 3"."""
    if lease.resumption:
        return f"resumption {lease.resumption}"
    return f"attempt {lease.attempt}"
