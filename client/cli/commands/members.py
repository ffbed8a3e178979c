"""The `timeball cluster` commands that add, remove, move and replace nodes.

A change takes three steps: check it and issue the certificate, change the cluster, and update the
configuration file. Each step is safe to repeat, so running a command again finishes it.
"""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import click
from msgspec.structs import replace as with_fields

from timeball._system.processes import export_command
from timeball.client.api.client import Client
from timeball.client.cli import health, output
from timeball.client.cli.app import NotInstalled, server_command
from timeball.client.cli.context import CliContext, with_client
from timeball.client.cli.options import combined, flag, option, repeatable
from timeball.client.errors import NotFound, TimeballError
from timeball.client.messages import Membership, MemberView, Replacement

POLL_S = 0.5
CONFIG_FILE = "timeball.toml"
_VOTES = "is a voter"

_config_option = option(
    "--config",
    "The cluster's configuration file, which the command updates. "
    f"Default: {CONFIG_FILE} beside the CA file.",
    click.Path(path_type=Path, dir_okay=False),
    envvar="TIMEBALL_CONFIG",
    show_envvar=True,
)
_file_options = combined(
    _config_option,
    flag(
        "--no-files",
        "Only change the cluster. You write the configuration and certificates yourself.",
    ),
)
_node_options = combined(
    click.argument("name"),
    option("--raft HOST:PORT", "Where other nodes reach it for replication."),
    option("--http HOST:PORT", "Where clients and nodes reach its API."),
    _file_options,
    repeatable(
        "--host HOST",
        "Another DNS name or IP address for its certificate. Repeatable. A new certificate "
        "also gets those that all other nodes' certificates share, such as a load balancer's.",
        to="hosts",
    ),
    option(
        "--ca-key",
        "The CA's private key. Default: tls.ca_file with the extension .key.",
        click.Path(path_type=Path, dir_okay=False),
    ),
)
_wait_s_option = option(
    "--wait-s",
    "Seconds to wait for the node to become a voter.",
    click.IntRange(1, 86_400),
    default=900,
)


@click.command()
@_node_options
@flag("--wait", "Show the node's progress until it votes.")
@_wait_s_option
@with_client
def add(
    cli: CliContext,
    /,
    name: str,
    raft: str | None,
    http: str | None,
    wait: bool,
    wait_s: int,
    **file_options: Any,
) -> None:
    """Add node NAME to the running cluster, and prepare its configuration and certificate.

    The command prints what to run on the new machine. The node has no vote until it has caught up
    and the other nodes have reached it at both addresses, so the cluster does not depend on it
    meanwhile. `timeball cluster remove` undoes the addition. For a node that was already added,
    --raft and --http are optional.
    """
    before = cli.call(Client.members)
    known = _find(before, name)
    if known is not None:
        raft = raft or known.raft
        http = http or known.http
    if raft is None or http is None:
        raise click.UsageError("give the new node's addresses with --raft and --http")
    if known is not None and (known.raft, known.http) != (raft, http):
        raise click.ClickException(
            f"node {name} is already a member, at {known.raft} and {known.http}; use another "
            "name, or change its addresses with `timeball cluster move`"
        )
    # Following a known node with --wait needs no files, so any machine can do it.
    files = _Files(cli, required=known is None or not wait, **file_options)
    # This comes first, so that a problem with the files leaves the cluster as it was.
    files.prepare(before, known or MemberView(name=name, raft=raft, http=http, votes=False))
    after = cli.call(lambda client: client.add_member(name, raft=raft, http=http))
    steps = files.update(after, name)
    if not _require(after, name).votes:
        if known is None or not wait:
            output.note(f"Added node {name}. It gets its vote once it runs and has caught up.")
            output.note(f"Start it:\n{steps}")
        if wait:
            after = _follow(
                cli,
                name,
                wait_s,
                fetch=Client.members,
                describe=lambda now: _join_status(now, name),
            )
        else:
            output.note(f"To follow its progress: timeball cluster add {name} --wait")
    if _require(after, name).votes:
        _note_urls(cli, after)
    _show(cli, after)


def _note_urls(cli: CliContext, members: Membership) -> None:
    """Clients discover no nodes. Those that use a load balancer or a shared name need not."""
    scheme, _, address = cli.connection.urls[0].partition("://")
    addresses = [one.http for one in members.members]
    if address in addresses and len(cli.connection.urls) < len(addresses):
        urls = ",".join(f"{scheme}://{each}" for each in addresses)
        output.note("To outlast the loss of a node, programs need the URLs of all nodes:")
        output.note(f"  {export_command('TIMEBALL_URLS', urls)}")


@click.command()
@click.argument("name")
@_file_options
@flag("--lose-history", "Remove it even if the other nodes lack part of the history.")
@with_client
def remove(cli: CliContext, /, name: str, lose_history: bool, **file_options: Any) -> None:
    """Remove node NAME from the cluster, whether it is running, dead or the leader.

    A running node stops by itself. The command is refused if the other nodes would have no quorum.
    Clients need the URL of at least one node that remains.
    """
    before = cli.call(Client.members)
    # A dead node may have to be removed from any machine, so the files are optional here.
    files = _Files(cli, required=False, **file_options)
    try:
        files.prepare(before)
    except click.ClickException as error:
        hint = "to remove the node without updating a file, pass --no-files"
        raise click.UsageError(f"{error.message}; {hint}") from error
    after = cli.call(lambda client: client.remove_member(name, lose_history=lose_history))
    files.update(after)
    output.note(f"Removed node {name}. Disable its service, and delete its key.")
    output.note("Delete its data directory too, unless a warning below says to keep it.")
    _show(cli, after)


@click.command()
@_node_options
@with_client
def move(
    cli: CliContext, /, name: str, raft: str | None, http: str | None, **file_options: Any
) -> None:
    """Change the addresses of node NAME, which keeps its data directory.

    The command issues a new certificate if the host changes. Then restart the node with the new
    files. To go to another machine without a restart, add a node there and remove this one.
    """
    if raft is None and http is None:
        raise click.UsageError("give the new address with --raft, --http or both")
    before = cli.call(Client.members)
    old = _require(before, name)
    files = _Files(cli, required=True, **file_options)
    files.prepare(before, with_fields(old, raft=raft or old.raft, http=http or old.http))
    after = cli.call(lambda client: client.move_member(name, raft=raft, http=http))
    steps = files.update(after, name)
    output.note(
        f"Moved node {name}. Restart it with the new files and its data directory:\n{steps}"
    )
    if http not in (None, old.http):
        output.note(f"After that, clients reach it at {http}.")
    _show(cli, after)


@click.command()
@click.argument("name")
@with_client
def transfer(cli: CliContext, name: str) -> None:
    """Make node NAME the leader, for example before maintenance on the leader's machine."""
    cli.run(
        lambda client: client.transfer_leadership(name),
        lambda after: f"node {after.leader} is the leader",
    )


@click.command("update-config")
@_config_option
@with_client
def update_config(cli: CliContext, config: Path | None) -> None:
    """Write the cluster's current members into a configuration file that is out of date."""
    members = cli.call(Client.members)
    files = _Files(cli, config, required=True)
    files.prepare(members)
    files.update(members)
    _show(cli, members)


@click.command()
@click.argument("name")
@_wait_s_option
@with_client
def replace(cli: CliContext, name: str, wait_s: int) -> None:
    """Guide the replacement of node NAME's disk, and wait until the node votes again.

    Checks that the other nodes form a quorum, prints the steps to take, and reports progress. The
    command itself changes nothing. Exits with 1 if the others do not form a quorum or the node does
    not become a voter in time.
    """
    before = cli.call(lambda client: client.replacement(name))
    voters = ", ".join(before.voters) or "none"
    if len(before.voters) < before.quorum:
        raise click.ClickException(
            f"cannot replace node {name} now: a quorum needs {before.quorum} other reachable "
            f"voters, but there are {len(before.voters)} ({voters}). Restore the other nodes with "
            "their existing disks first"
        )
    if before.standing in ("blank", "joining"):
        output.note(f"node {name} already has a new disk")
    else:
        stop = f"stop {name}, " if before.connected else ""
        output.note(
            f"nodes {voters} form a quorum without {name}. Now {stop}replace its data directory "
            f"with an empty one, and start {name} with the same configuration"
        )
    after = _follow(
        cli,
        name,
        wait_s,
        fetch=lambda client: client.replacement(name),
        describe=lambda now: _replacement_status(now, before),
        goal="a voter with a new disk",
    )
    cli.show(after, lambda _: f"node {name} is a voter")


COMMANDS = (add, remove, move, transfer, update_config, replace)


class _Files:
    """The cluster's configuration file and certificates on this machine, if there are any."""

    def __init__(
        self,
        cli: CliContext,
        config: Path | None,
        *,
        required: bool,
        no_files: bool = False,
        **certificate_options: Any,
    ) -> None:
        self._options = certificate_options
        self._path = None if no_files else config or _beside_ca_file(cli)
        if self._path is None:
            if required and not no_files:
                raise click.UsageError(
                    "give the cluster's configuration file with --config; or pass --no-files, and "
                    "write the node's configuration and certificate yourself"
                )
            return
        try:
            # The code for configurations and certificates is in the server extra, which the client
            # must not import. It is reached through a hidden command's entry point.
            self._command = server_command("config", "set-members")
        except NotInstalled as error:
            if required or config is not None:
                raise NotInstalled(f"updating {self._path} {error}; or pass --no-files") from error
            self._path = None

    def prepare(self, members: Membership, planned: MemberView | None = None) -> None:
        """Check the file, and issue the certificate that the `planned` member needs."""
        self._invoke(prepare=True, membership=members, planned=planned, **self._options)

    def update(self, members: Membership, name: str | None = None) -> str:
        """Write the members to the file. Return how to start node `name`."""
        if self._path is None:
            return (
                f'  Its configuration needs join = true, cluster_id = "{members.cluster_id}", and '
                "a [[nodes]] table for each member below."
            )
        # A repeated command leaves the file as it is, so the user need not copy it again.
        old = self._path.read_bytes()
        steps = str(self._invoke(prepare=False, membership=members, node=name))
        if self._path.read_bytes() != old:
            output.note(f"Updated {self._path}. Copy it to the other nodes; they need no restart.")
        return steps

    def _invoke(self, **arguments: Any) -> object:
        context = click.get_current_context()
        return self._path and context.invoke(self._command, path=self._path, **arguments)


def _beside_ca_file(cli: CliContext) -> Path | None:
    ca_file = cli.connection.trust.ca_file
    path = None if ca_file is None else Path(ca_file).with_name(CONFIG_FILE)
    return path if path is not None and path.is_file() else None


def _find(members: Membership, name: str) -> MemberView | None:
    return next((member for member in members.members if member.name == name), None)


def _require(members: Membership, name: str) -> MemberView:
    if (member := _find(members, name)) is None:
        known = ", ".join(one.name for one in members.members)
        raise click.ClickException(f"node {name} is not a member; the members are {known}")
    return member


def _show(cli: CliContext, members: Membership) -> None:
    rows = [
        (one.name, one.raft, one.http, one.votes, health.progress_text(one.progress))
        for one in members.members
    ]
    headers = ["node", "raft", "http", "votes", "progress"]
    cli.show(members, lambda _: output.table(headers, rows, optional=("progress",)))
    for warning in members.warnings:
        output.warn(warning)


def _follow[T](
    cli: CliContext,
    name: str,
    wait_s: int,
    fetch: Callable[[Client], Awaitable[T]],
    describe: Callable[[T], str],
    goal: str = "a voter",
) -> T:
    """Report each change of a node's status, until `describe` says that it votes."""

    async def follow(client: Client) -> T:
        previous = "unknown"
        try:
            async with asyncio.timeout(wait_s):
                while True:
                    try:
                        view = await fetch(client)
                        line = f"{name} {describe(view)}"
                    except NotFound:
                        raise
                    # The cluster may have no leader for a moment, so the wait
                    # outlasts other errors.
                    except TimeballError as error:
                        line = f"no response: {error.detail or error.title}"
                    if line != previous:
                        output.note(line)
                        previous = line
                    if line == f"{name} {_VOTES}":
                        return view
                    await asyncio.sleep(POLL_S)
        except TimeoutError as error:
            raise click.ClickException(
                f"node {name} did not become {goal} within {wait_s} s; last status: {previous}"
            ) from error

    return cli.call(follow)


def _join_status(members: Membership, name: str) -> str:
    member = _require(members, name)
    if member.votes:
        return _VOTES
    progress = member.progress
    if progress is None or (progress.stage == "connecting" and not progress.obstacle):
        return f"is not connected; start it, and check its log and the route to {member.raft}"
    return f"is {health.progress_text(progress)}"


def _replacement_status(view: Replacement, before: Replacement) -> str:
    if not view.connected:
        return "is down"
    if view.standing in ("blank", "joining"):
        percent = 100 * view.match_index // max(1, view.commit_index)
        if view.snapshot_percent is not None:
            return f"is joining: received {view.snapshot_percent} % of a snapshot"
        return f"is joining: has {min(percent, 100)} % of the log"
    if view.standing is None or view.incarnation is None:
        return "is connected but has not responded yet"
    # The node is a voter both before and after. Only its incarnation tells the disks apart.
    old_disk = before.incarnation if before.standing == "voter" else None
    return "is still a voter with its old disk" if view.incarnation == old_disk else _VOTES
