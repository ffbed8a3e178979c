"""`timeball events`: print job and execution events."""

from contextlib import aclosing
from typing import Any, get_args

import click
import msgspec

from timeball.client.api.client import Client
from timeball.client.cli.context import CliContext, with_client
from timeball.client.cli.options import flag, option, repeatable
from timeball.client.messages import OLDEST, Event, EventType
from timeball.client.runtime.logs import printable

_CATEGORIES = ("execution", "job", "admin")


@click.command()
@flag("--follow", "Keep printing new events as they occur.")
@option("--after", 'Start after this event id or log index, or at "oldest".')
@option("--queue", "Only events in this queue.")
@option("--job", "Only events of the job with this id and its executions.")
@option("--task", "Only events of this task's jobs.")
@repeatable(
    "--type TYPE",
    "Only this event type (execution.failed) or category (job, execution, admin).",
    click.Choice([*_CATEGORIES, *get_args(EventType)]),
    to="types",
)
@repeatable("--state", "Only events that led to this state.", to="states")
@with_client
def events(cli: CliContext, /, follow: bool, after: str | None, **filters: Any) -> None:
    """Print job, execution and admin events, one per line (with --json, one object per line).

    Without --follow, prints the events that the node still holds in memory, or those after --after,
    and exits. With --follow, prints new events, or those after --after, until Ctrl-C.
    """
    if after is None and not follow:
        # The client starts at "now" by default, which without --follow would print nothing.
        after = OLDEST

    async def print_events(client: Client) -> None:
        async with aclosing(client.events(after=after, follow=follow, **filters)) as events:
            async for event in events:
                click.echo(msgspec.json.encode(event) if cli.as_json else _line(event))

    cli.call(print_events)


def _line(event: Event) -> str:
    # Only an admin event has an action.
    if event.action:
        count = f"{event.count} items" if event.count else ""
        key = event.key_name and f"by key {event.key_name}"
        words = (event.at, event.id, event.type, event.action, event.target, count, key)
        return "  ".join(printable(word) for word in words if word)
    subject = event.execution_id or f"job {event.job_id}"
    notes: list[str | None] = [
        event.name,
        event.task and f"task {event.task}",
        event.state and f"→ {event.state}",
        event.worker and f"worker {event.worker}",
        None if event.count is None else f"{event.count} times",
        event.error_type,
        event.reason,
    ]
    parts = [event.at, event.id, event.queue, subject, event.type, *filter(None, notes)]
    # Workers and callers choose these texts, which must not move the cursor or forge a line.
    return "  ".join(printable(part) for part in parts)
