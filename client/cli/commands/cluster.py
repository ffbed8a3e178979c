"""`timeball cluster …`: the state of nodes and queues; snapshots; new disks; log time."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import click
from click.core import ParameterSource
from msgspec import UNSET

from timeball.client.cli import output
from timeball.client.cli.commands import replace_node
from timeball.client.cli.context import CliContext, consistency_options, with_client
from timeball.client.messages import ClusterView, QueueDetails, QueueView

COUNTS_TIMEOUT_MS = 2_000
MAX_QUEUES = 100_000


@click.group(invoke_without_command=True)
@click.option("--digest", is_flag=True, help="Add the hash of the applied state.")
@consistency_options
@with_client
def cluster(cli: CliContext, /, digest: bool, **read_options: Any) -> None:
    """Show the cluster's nodes and queues, as the answering node sees them."""
    context = click.get_current_context()
    if context.invoked_subcommand is not None:
        for name in context.params:
            if context.get_parameter_source(name) is ParameterSource.COMMANDLINE:
                raise click.UsageError(f"options come after {context.invoked_subcommand!r}")
        return
    view = cli.call(lambda client: client.cluster(digest=digest, **read_options))
    cli.show(view, lambda: _text(view, _leader_counts(cli, view, read_options)))


def _leader_counts(
    cli: CliContext, view: ClusterView, read_options: dict[str, Any]
) -> dict[str, QueueDetails]:
    """Fetch the counts that a follower's own view lacks; none if the leader does not respond."""
    if not view.leader or all(queue.ready is not None for queue in view.queues):
        return {}
    brief = cli._replace(timeout_ms=min(cli.timeout_ms, COUNTS_TIMEOUT_MS))
    try:
        queues = brief.collect(
            lambda client, size: client.queues(page_size=size, **read_options), MAX_QUEUES
        )
    except click.ClickException:
        return {}
    return {queue.name: queue for queue in queues}


@cluster.command()
@with_client
def snapshot(cli: CliContext) -> None:
    """Have the node at --url write a snapshot now. Exit code 1 if it is writing one already."""
    begun = cli.call(lambda client: client.take_snapshot())
    cli.show(begun, lambda: f"{begun.node} writes a snapshot of position {begun.index}")


@cluster.command("repair-time")
@with_client
def repair_time(cli: CliContext) -> None:
    """Set log time back to the present, after wrong clocks have moved it ahead.

    Correct the clocks first. No job is lost or run again; delays and backoffs that began while log
    time was ahead start again. The cluster pauses for about a second. Safe to repeat.
    """
    repaired = cli.call(lambda client: client.repair_time())
    text = f"log time was set back by {timedelta(seconds=repaired.rewound_ms // 1000)}"
    cli.show(repaired, lambda: text if repaired.rewound_ms else "log time is not ahead")


@cluster.command()
@click.argument("name")
@click.option(
    "--wait-s",
    type=click.IntRange(1, 86_400),
    default=900,
    show_default=True,
    help="How long to wait until the node votes.",
)
@with_client
def replace(cli: CliContext, name: str, wait_s: int) -> None:
    """Watch over node NAME while it gets an empty disk, until it votes again.

    Says first whether the others can spare it and what to do; changes nothing itself. Exit code
    1 if they can not, or if the node does not vote in time.
    """
    before = cli.call(lambda client: client.replacement(name))
    refusal = replace_node.refusal(before)
    if refusal is not None:
        raise click.ClickException(refusal)
    click.echo(replace_node.advice(before), err=True)
    try:
        after = cli.call(lambda client: replace_node.watch(client, before, wait_s, _tell))
    except replace_node.NotInTime as error:
        raise click.ClickException(str(error)) from error
    cli.show(after, lambda: f"{name} votes")


def _tell(line: str) -> None:
    click.echo(line, err=True)


def _text(view: ClusterView, counts: dict[str, QueueDetails]) -> str:
    core = f", {view.core} core" if view.core else ""
    head = output.key_values(
        [
            ("cluster", view.cluster),
            ("leader", view.leader or "none"),
            ("term", view.term),
            ("answered by", f"{view.node} ({view.role}), version {view.version}{core}"),
            ("committed", view.commit_index),
            ("applied", view.applied_index),
            ("feature level", view.feature_level),
            ("state digest", None if view.state_digest is UNSET else view.state_digest),
            ("totals", view.totals),
            ("attention", view.obstacle),
            ("clocks", view.clock_warning),
        ]
    )
    nodes = output.table(
        [
            "node",
            "url",
            "role",
            "disk",
            "connected",
            "match",
            "last contact ms",
            "level",
            "skew ms",
        ],
        [
            (
                node.name,
                node.http_url,
                node.role,
                node.standing,
                node.connected,
                node.match_index,
                node.last_contact_ms,
                node.supported_level,
                node.clock_skew_ms,
            )
            for node in view.nodes
        ],
    )
    shown: list[QueueView | QueueDetails] = [counts.get(own.name, own) for own in view.queues]
    queues = output.table(
        ["queue", "scheduled", "ready", "leased", "waiting claims"],
        [
            (queue.name, queue.scheduled, queue.ready, queue.leased, queue.waiting_claims)
            for queue in shown
        ],
    )
    return f"{head}\n\n{nodes}\n\n{queues}"
