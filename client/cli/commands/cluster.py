"""`timeball cluster`: cluster status, the pause, snapshots and log-time repair."""

import dataclasses
from datetime import timedelta
from typing import Any

import click
from click.core import ParameterSource
from msgspec import UNSET
from msgspec.structs import replace

from timeball.client.api.client import Client
from timeball.client.cli import health, output
from timeball.client.cli.commands import backup, members
from timeball.client.cli.context import CliContext, exit_on_error, with_client, with_reading_client
from timeball.client.cli.options import duration_option, flag
from timeball.client.messages import (
    ArchiveView,
    ClusterPause,
    ClusterView,
    NodeView,
    QueueDetails,
    QueueView,
)
from timeball.client.runtime.logs import printable

_QUEUES_IN_STATUS = 1_000
MAX_QUEUES = 100_000
_CAUSES_IN_FULL_QUEUES = ("", "queue_full", "full_queue_stalled", "queue_paused", "cluster_paused")


_digest_option = flag("--digest", "Also show a hash of the node's state, to compare replicas.")


@click.group(invoke_without_command=True)
@_digest_option
@with_reading_client
def cluster(cli: CliContext, /, digest: bool, **read_options: Any) -> None:
    """Show the status of the cluster's nodes and queues, as seen by the responding node.

    If that node has no leader, the other URLs are asked, in case it is only cut off.

    Exits with 3 if the cluster is degraded, and prints the reasons on standard error: there is no
    leader or quorum, a node is unreachable, not a voter or not yet restarted after a move, a
    clock is wrong, or a node has a critical problem, such as a certificate that is about to expire.
    Exits with 1 if no node responds.
    """
    context = click.get_current_context()
    if context.invoked_subcommand is not None:
        # Click gives the group's options to no subcommand, so a --url here would be ignored.
        for name in context.params:
            if context.get_parameter_source(name) is ParameterSource.COMMANDLINE:
                raise click.UsageError(
                    f"put options after the subcommand {context.invoked_subcommand!r}"
                )
        return
    _show_status(cli, digest, read_options)


@cluster.command()
@_digest_option
@with_reading_client
def status(cli: CliContext, /, digest: bool, **read_options: Any) -> None:
    """Show the nodes, their votes and progress, and the queues; the same as `timeball cluster`."""
    _show_status(cli, digest, read_options)


def _show_status(cli: CliContext, digest: bool, read_options: dict[str, Any]) -> None:
    view = cli.call(lambda client: client.cluster(digest=digest, **read_options))
    # The requests below try the nodes in the order of `urls`, so those that are cut off go last.
    cut_off = {node.http_url for node in view.nodes if not node.connected}
    urls = tuple(sorted(cli.connection.urls, key=cut_off.__contains__))  # its counts are stale
    cli = cli._replace(connection=dataclasses.replace(cli.connection, urls=urls))
    # `brief` has a short timeout, so that the status still appears soon during an outage.
    counts = _leader_counts(cli.brief, view, read_options)
    cli.show(view, lambda _: _text(_with_progress(cli.brief, view), counts))
    full = [  # a follower's own view does not know them
        f"queue {queue.name} is full. {reason.advice}"
        for queue in counts.values()
        for reason in queue.wait_reasons
        if queue.waiting_for_room and reason.cause in _CAUSES_IN_FULL_QUEUES
    ]
    if problems := health.problems(view) + full:
        for problem in problems:
            output.note(f"Degraded: {printable(problem)}")
        raise click.exceptions.Exit(health.EXIT_DEGRADED)


def _votes(node: NodeView) -> bool:
    """A member with an empty disk has no vote until it has caught up."""
    return node.votes and node.standing not in ("blank", "joining")


def _with_progress(cli: CliContext, view: ClusterView) -> ClusterView:
    """Add the progress of new nodes, which only the leader knows, if the leader responds."""
    if not view.leader or all(_votes(node) or node.progress for node in view.nodes):
        return view
    try:
        progress = {one.name: one.progress for one in cli.call(Client.members).members}
    except click.ClickException:
        return view
    nodes = [replace(node, progress=progress.get(node.name)) for node in view.nodes]
    return replace(view, nodes=nodes)


def _leader_counts(
    cli: CliContext, view: ClusterView, read_options: dict[str, Any]
) -> dict[str, QueueDetails]:
    """Fetch the counts that a follower's own view lacks; none if the leader does not respond."""
    if not view.leader or all(queue.ready is not None for queue in view.queues):
        return {}
    try:
        queues = cli.collect(Client.queues, MAX_QUEUES, **read_options)
    except click.ClickException:
        return {}
    return {queue.name: queue for queue in queues if queue.ready is not None}


for command in (*members.COMMANDS, *backup.COMMANDS):
    cluster.add_command(command)


@cluster.command()
@flag("--wait", "Return only when no job runs.")
@duration_option("--timeout", "With --wait, give up after this long. Default: never.", to="wait_ms")
@with_client
def pause(cli: CliContext, /, wait: bool, wait_ms: int | None) -> None:
    """Stop the deliveries of all queues, for maintenance, until `timeball cluster resume`.

    The cluster still accepts jobs, and running jobs go on. Safe to repeat. Exits with 1 if the
    wait times out, which leaves the cluster paused, or if the cluster is resumed meanwhile.
    """
    if wait_ms is not None and not wait:
        raise click.UsageError("--timeout needs --wait")
    # The first call shows how many jobs run before the wait begins, and has the true status.
    changed = cli.call(Client.pause_cluster)
    if wait:
        if changed.pause is not None and changed.pause.running:
            output.note(f"Waiting: {_running_text(changed.pause.running)}.")
        limit = True if wait_ms is None else timedelta(milliseconds=wait_ms)
        with exit_on_error(TimeoutError):
            waited = cli.call(lambda client: client.pause_cluster(wait=limit))
        changed = replace(changed, pause=waited.pause)
    cli.show(changed, lambda _: f"the cluster is {_pause_text(changed.pause) or 'not paused'}")


@cluster.command()
@with_client
def resume(cli: CliContext) -> None:
    """End the cluster's pause. Queues, schedules and jobs keep their own. Safe to repeat."""
    texts = {"changed": "the cluster is resumed", "unchanged": "the cluster was not paused"}
    cli.run(Client.resume_cluster, lambda changed: texts[changed.status])


def _pause_text(pause: ClusterPause | None) -> str | None:
    if pause is None:
        return None
    text = f"paused since {pause.since_at}"
    return text if pause.running is None else f"{text}; {_running_text(pause.running)}"


def _running_text(jobs: int) -> str:
    return {0: "no job is running", 1: "1 job is running"}.get(jobs, f"{jobs:,} jobs are running")


@cluster.command()
@with_client
def snapshot(cli: CliContext) -> None:
    """Start a snapshot on the node at --url.

    Exits with 1 if that node is already writing a snapshot.
    """
    begun = cli.call(Client.take_snapshot)
    cli.show(begun, lambda _: f"node {begun.node} started a snapshot at log index {begun.index}")


@cluster.command()
@with_client
def compact(cli: CliContext) -> None:
    """Remove erased, purged and expired data from every node's disk now.

    The nodes also do this twice a day. Exits with 3 if a node is down, or has not finished within
    ten minutes. That node needs no further command.
    """
    done = cli.call(Client.compact)
    others = "the other nodes" if done.pending else "every node"
    cli.show(done, lambda _: f"deleted data has left the disk of {others}")
    for name in done.pending:
        output.note(f"Node {name} has not finished. It goes on, or begins when it returns.")
    if done.pending:
        raise click.exceptions.Exit(health.EXIT_DEGRADED)


@cluster.command("repair-time")
@with_client
def repair_time(cli: CliContext) -> None:
    """Reset log time to the present after wrong clocks have moved it ahead.

    Correct the clocks first. No job is lost or run again. Delays and retry backoffs that began
    while log time was ahead start over. The cluster pauses for about a second. Safe to repeat.
    """
    repaired = cli.call(Client.repair_time)
    text = f"log time was set back by {timedelta(seconds=repaired.rewound_ms // 1000)}"
    cli.show(repaired, lambda _: text if repaired.rewound_ms else "log time is not ahead")


def _archive_text(archive: ArchiveView) -> str:
    parts: list[str] = [archive.state]
    if archive.max_bytes:
        parts.append(f"{archive.executions:,} executions")
        parts.append(f"{archive.bytes / 2**20:,.1f} of {archive.max_bytes / 2**20:,.0f} MiB")
    return ", ".join(parts) + (f"; {archive.detail}" if archive.detail else "")


def _memory_text(view: ClusterView) -> str | None:
    if view.state_bytes is None or view.state_budget_bytes is None:
        return view.memory_warning
    text = f"{view.state_bytes / 2**20:,.0f} of {view.state_budget_bytes / 2**20:,.0f} MiB"
    return f"{text}; {view.memory_warning}" if view.memory_warning else text


def _backup_text(view: ClusterView) -> str | None:
    # It is absent if the key may not read the whole cluster, which is not the same as no backup.
    if (age_ms := view.last_backup_age_ms) is UNSET:
        return None
    return "none recorded" if age_ms is None else f"{timedelta(seconds=age_ms // 1000)} ago"


def _text(view: ClusterView, counts: dict[str, QueueDetails]) -> str:
    core = f", {view.core} core" if view.core else ""
    head = output.key_values(
        ("cluster", view.cluster),
        ("cluster id", view.cluster_id),
        ("deliveries", _pause_text(view.pause)),
        ("leader", view.leader or "none"),
        ("term", view.term),
        ("responding node", f"{view.node} ({view.role}), version {view.version}{core}"),
        ("committed", view.commit_index),
        ("applied", view.applied_index),
        ("feature level", view.feature_level),
        ("state digest", None if view.state_digest is UNSET else view.state_digest),
        ("totals", view.totals),
        ("archive", view.archive and _archive_text(view.archive)),
        ("memory", _memory_text(view)),
        ("last backup", _backup_text(view)),
        ("attention", view.obstacle),
        ("clocks", view.clock_warning),
        ("api keys", view.security_warning),
        *(("members", warning) for warning in view.membership_warnings),
        ("configuration", view.config_warning),
        *((f"node {problem.node}", problem.text) for problem in view.problems),
        *((one.severity, f"{one.title}: {one.detail}") for one in view.expiries),
    )
    nodes = _nodes_table(view.nodes)
    shown: list[QueueView | QueueDetails] = [counts.get(own.name, own) for own in view.queues]
    more = (
        "\nThere may be more: see `timeball queue list`." if len(shown) >= _QUEUES_IN_STATUS else ""
    )
    return f"{head}\n\n{nodes}" + (f"\n\n{_queues_table(shown)}{more}" if shown else "")


@output.table_of(optional=("level", "skew ms", "last contact ms", "log index"))
def _nodes_table(node: NodeView) -> output.Row:
    return {
        "node": node.name,
        "url": node.http_url,
        "role": node.role,
        "status": node.standing,
        "votes": _votes(node),
        "connected": node.connected,
        "log index": node.match_index,
        "last contact ms": node.last_contact_ms,
        "level": node.supported_level,
        "skew ms": node.clock_skew_ms,
        "progress": health.progress_text(node.progress),
    }


@output.table_of(unless_zero=("suspended",))
def _queues_table(queue: QueueView | QueueDetails) -> output.Row:
    return {
        "queue": queue.name,
        "waiting": queue.scheduled,
        "due": queue.ready,
        "running": queue.leased,
        "open claims": queue.waiting_claims,
        "suspended": queue.suspended,
    }
