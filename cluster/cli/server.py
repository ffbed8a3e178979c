"""The commands `timeball server`, `timeball dev` and `timeball recover`; see `exit_codes`."""

import asyncio
import faulthandler
import functools
import gc
import logging
import os
import random
import shlex
import signal
import sys
import time
from pathlib import Path
from typing import Any

if __name__ == "__main__":
    gc.disable()  # collections would take a sixth of the time of the imports

import click
from msgspec.structs import replace

from timeball._system import loops, processes, service_manager, users
from timeball.client.runtime.dev_ports import DEV_DIRECTORY, DEV_PORTS_FILE, is_dev_cluster
from timeball.client.runtime.directory_layout import is_directory
from timeball.client.runtime.log_option import log_format_option
from timeball.client.runtime.logs import LogFormat, log_to_stderr
from timeball.cluster.archive.commands import RetentionPolicy
from timeball.cluster.archive.interface import DIRECTORY, ArchiveUnavailable
from timeball.cluster.backup.damaged_node import REFILL, has_peers
from timeball.cluster.backup.recover import Recovery
from timeball.cluster.cli.dev_config import (
    HTTP_PORT,
    MAX_BASE_PORT,
    RAFT_PORT_OFFSET,
    prepare_config,
    urls_at,
)
from timeball.cluster.cli.node_choice import (
    choose_node,
    config_option,
    generation_option,
    load_node_settings,
    node_option,
)
from timeball.cluster.cli.ownership import chown_command, keeping_owner
from timeball.cluster.cli.recover_damaged import recover_damaged
from timeball.cluster.config import DEVELOPMENT_STORE, Settings
from timeball.cluster.config.persistent_disk import require_persistent_disk
from timeball.cluster.config.single_node import DATA_DIR
from timeball.cluster.dev.local_cluster import BOOT_S, Companion, LocalCluster, NodeFailed
from timeball.cluster.directory.stopped import prepare_start
from timeball.cluster.health.member_list import JoinMarker
from timeball.cluster.monitoring.connectivity import ConnectivityMonitor
from timeball.cluster.raft.config import RaftSettings
from timeball.cluster.raft.errors import Corrupted, Removed
from timeball.cluster.raft.storage.filesystem import RealDisk
from timeball.cluster.raft.storage.metadata import MAX_INCARNATION, MetadataStore
from timeball.cluster.raft.storage.recovery import recover_from_survivor
from timeball.cluster.runtime.advice import advise_for_server, recovery_advice
from timeball.cluster.runtime.resources import MIB, configure_malloc, plan_memory
from timeball.cluster.runtime.timerfd import best_timers
from timeball.cluster.runtime.timers import Timers, wall_clock_ms, wall_clock_us
from timeball.cluster.server.command_errors import CommandFailed, reporting_errors, warn
from timeball.cluster.server.exit_codes import EXIT_CONFIG, EXIT_DAMAGED, EXIT_REMOVED
from timeball.cluster.server.node import Node

_log = logging.getLogger("timeball")


@click.command()
@config_option(help="Cluster configuration file (example: configs/three-nodes.toml).")
@node_option(help="Name of the node to run.")
@log_format_option
@click.option("--lifeline", is_flag=True, hidden=True)  # for `dev`: stop when standard input ends
@reporting_errors()
def server(config: Path | None, name: str | None, log_format: LogFormat, lifeline: bool) -> None:
    """Run one node of a cluster.

    A single node needs no --config and --node. It keeps its data in TIMEBALL_DATA_DIR, and listens
    on PORT (default: 7001). It listens beyond loopback only if TIMEBALL_ADMIN_KEY is set.
    """
    settings, name = choose_node(config, name)
    # Before the next check, because an updated file no longer lists a removed node.
    if MetadataStore(RealDisk(), settings.data_dir(name)).is_of_removed(name):
        raise CommandFailed(str(Removed(name)), EXIT_REMOVED)
    settings.node(name)
    require_persistent_disk(settings, name)
    log_to_stderr(log_format, settings.process.log_level, name)
    faulthandler.enable(sys.__stderr__ or 2)  # msgspec crashes if it cannot grow its output buffer
    for warning in settings.warnings:
        _log.warning("%s: %s", settings.path, warning)
    sys.exit(loops.run(_serve(settings, name, lifeline)))


async def _serve(settings: Settings, name: str, lifeline: bool) -> int:
    loops.on_stray_hangup(_log_hangup)
    if lifeline:
        loops.on_end_of_input(_stop_at_end_of_input)
    with best_timers() as timers:
        return await _run_node(settings, name, timers)


def _log_hangup() -> None:
    _log.warning(
        "ignoring SIGHUP: certificates are reloaded by themselves, and other changes need a restart"
    )


def _stop_at_end_of_input() -> None:
    _log.info("stopping, because `timeball dev` has ended")
    signal.raise_signal(signal.SIGTERM)


async def _run_node(settings: Settings, name: str, timers: Timers) -> int:
    configure_malloc()
    memory = plan_memory(settings.process.memory_mib, settings.nodes_on_host_of(name))
    # An emptied data directory looks like a first start. The marker is kept outside it, so that a
    # node whose cluster has changed starts no second, empty one.
    marker = JoinMarker(settings, name)
    marked = [] if settings.join else marker.found()
    if marked:
        _log.warning(
            "%s lacks `join = true`, but the members of this cluster have changed, so node %s will "
            "not start a new cluster from an empty data directory; copy the current file here, "
            "or, to start a new cluster, delete %s",
            *(settings.path, name, " and ".join(map(str, marked))),
        )
    node = Node(
        replace(settings, join=True) if marked else settings,
        name,
        wall_clock_ms=wall_clock_ms,
        wall_clock_us=wall_clock_us,
        clock=time.monotonic,
        rng=random.SystemRandom(),
        timers=timers,
        memory=memory,
    )
    if not settings.join:
        node.group.member_list.on_change.append(marker.update)
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(log_loop_error)
    loops.on_stop_signals(node.request_stop)
    advise_for_server(_recover_command(settings, name))
    try:
        # An interrupted `recover` may have left the data staged. It must not pass for a new node.
        prepare_start(settings.data_dir(name).resolve())
        # An earlier release or the operator may have created it.
        users.close_to_others(settings.data_dir(name))
        await node.start()
    except Corrupted as error:
        remedy = REFILL if has_peers(settings, name) else recovery_advice()
        raise CommandFailed(f"{error}; {remedy}", EXIT_DAMAGED) from error
    except OSError as error:
        raise _unusable_data_dir(error, settings, name) from error
    _log.info(
        "node %s has %d MiB of memory (%s), enough for a state of %d MiB",
        *(name, memory.total // MIB, memory.source, memory.state // MIB),
    )
    # Not only with a leader: the nodes of a new cluster are started one after the other.
    try:
        service_manager.notify_ready()
    except OSError as error:
        _log.warning("cannot report to systemd that node %s has started: %s", name, error)
    group = node.group
    monitor = ConnectivityMonitor(group.consensus, time.monotonic)
    monitoring = loop.create_task(
        monitor.run(lambda: group.stopping or bool(group.halt_reason), group.pacer)
    )
    try:
        return await node.run()
    finally:
        monitoring.cancel()


def _recover_command(settings: Settings, name: str) -> str:
    if settings.has_file:
        config = shlex.quote(str(settings.path.absolute()))
        return f"timeball recover --config {config} --node {name}"
    return f"{DATA_DIR}={shlex.quote(str(settings.data_dir(name).parent))} timeball recover"


def _unusable_data_dir(error: OSError, settings: Settings, name: str) -> CommandFailed:
    directory = settings.data_dir(name)
    if isinstance(error, FileExistsError | NotADirectoryError):
        for path in (directory, *directory.parents):
            if path.is_file():
                key = f"process.data_dir in {settings.path}" if settings.has_file else DATA_DIR
                return CommandFailed(
                    f"{path} is a file, not a directory; move it, or change {key}", EXIT_DAMAGED
                )
    problem = f"{error.filename or directory}: {error.strerror or error}"
    user = users.user_id()
    if isinstance(error, PermissionError) and user is not None and os.access(directory, os.F_OK):
        problem += f"; as root, run: {chown_command(directory, user)}"
    return CommandFailed(problem, EXIT_DAMAGED)


@click.command()
@click.argument("worker_arguments", nargs=-1, metavar="[MODULE]... [-- WORKER_OPTION...]")
@click.option(
    "--data",
    type=click.Path(path_type=Path, file_okay=False),
    help="Directory for the configuration, the logs and the nodes' data. [default: timeball-data; "
    "timeball-data/sample with --sample]",
)
@click.option(
    "--sample",
    is_flag=True,
    help="Run a sample workload, with workers, schedules and failures, to explore in the web UI.",
)
@click.option(
    "--base-port",
    type=click.IntRange(1, MAX_BASE_PORT),
    help=f"First of three consecutive HTTP ports. The Raft ports are {RAFT_PORT_OFFSET} higher. "
    f"[default: as in the last run, or else {HTTP_PORT}]",
)
@reporting_errors()
def dev(
    worker_arguments: tuple[str, ...], data: Path | None, sample: bool, base_port: int | None
) -> None:
    """Run a three-node development cluster on this machine, until Ctrl-C.

    With a MODULE, such as myapp.tasks, also run `timeball worker MODULE --reload`. Options after
    -- are passed to that worker. A program whose address is a directory needs no cluster: run
    `timeball worker` for it, and `timeball ui`.
    """
    data = data or Path(DEV_DIRECTORY, "sample" if sample else "")
    config = data / "timeball.toml"
    # The nodes stop at the end of this pipe, once this process and its companions have exited. So
    # they end even if it is killed, and only after a worker has reported its jobs.
    read_end, write_end = os.pipe()
    for end in (read_end, write_end):
        click.get_current_context().call_on_close(functools.partial(os.close, end))
    try:
        prepare_config(config, base_port)
        # If this directory exists, local clients use it as their object store.
        (data / DEVELOPMENT_STORE).mkdir(users.SUBDIRECTORY_MODE, exist_ok=True)
        cluster = LocalCluster(config, lifeline=read_end)
        # Programs of this project read this file to find the cluster without an address.
        ports = (f"{node.http.port}\n" for node in cluster.settings.nodes)
        (data / DEV_PORTS_FILE).write_text("".join(ports), "ascii")
    except OSError as error:
        raise CommandFailed(f"{error.filename}: {error.strerror}", EXIT_CONFIG) from error
    companions = (
        [Companion("the sample workload", write_end, "timeball.cluster.dev.sample")]
        if sample
        else []
    )
    if worker_arguments:
        arguments = ("worker", "--reload", *worker_arguments)
        companions.append(Companion("the worker", write_end, "timeball.client.cli", *arguments))
    asyncio.run(_develop(cluster, companions))


async def _develop(cluster: LocalCluster, companions: list[Companion]) -> None:
    stopping = asyncio.Event()

    def signalled() -> None:
        # A worker drains after its first SIGTERM, and interrupts its jobs at the second.
        if stopping.is_set():
            for companion in companions:
                companion.terminate()
        stopping.set()

    # The nodes run in their own sessions, so a closing terminal sends SIGHUP only to this process.
    loops.on_stop_signals(signalled, hangup=True)
    stopped = asyncio.ensure_future(stopping.wait())
    running = asyncio.ensure_future(_run_all(cluster, companions))
    try:
        await asyncio.wait((stopped, running), return_when=asyncio.FIRST_COMPLETED)
        if running.done():
            await running
        click.echo("stopping")
    except NodeFailed as error:
        line = error.log.splitlines()[-1] if error.log else "its log is empty"
        detail = f"node {error.name} exited: {line.removeprefix('Error: ')}"
        code = error.code or 1
        raise CommandFailed(detail, code if EXIT_CONFIG <= code <= EXIT_REMOVED else 1) from error
    except TimeoutError as error:
        raise CommandFailed(f"{error}\nSee {cluster.config.parent}/*.log") from error
    finally:
        running.cancel()
        stopped.cancel()
        await asyncio.gather(running, return_exceptions=True)
        for companion in companions:
            companion.terminate()
        for companion in companions:
            await companion.wait()
        # The nodes stop last, because a draining worker needs them for its reports.
        await cluster.close()


async def _run_all(cluster: LocalCluster, companions: list[Companion]) -> None:
    await cluster.start(lambda awaited: click.echo(f"still waiting for {awaited}"))
    click.echo(f"started {len(cluster.names)} nodes, with their data in {cluster.config.parent}")
    for name in cluster.names:
        click.echo(f"  {name}  {cluster.url(name)}  pid {cluster.pid(name)}")
    click.echo(f"web UI: {cluster.urls[0]}/ui/")
    _print_address_for_programs(cluster)
    click.echo(f"leader: {await cluster.leader(BOOT_S)}. Press Ctrl-C to stop.")
    watched = [_watch_nodes(cluster), *(_watch(companion, cluster) for companion in companions)]
    await asyncio.gather(*watched)


def _print_address_for_programs(cluster: LocalCluster) -> None:
    """Say so if programs will not find this cluster. Its worker reports what their code names."""
    exported = os.environ.get("TIMEBALL_URLS", "").strip()
    if exported and not is_dev_cluster(exported.replace(",", " ").split(), cluster.urls):
        named = exported if is_directory(exported) else "another cluster"
        click.echo(f"TIMEBALL_URLS names {named}, so your programs send their jobs there.")
        if is_directory(exported):
            click.echo("To work with that directory, run `timeball worker` and `timeball ui`.")
        click.echo("To have programs use this cluster, first run:")
    elif set(cluster.urls).isdisjoint(urls_at(HTTP_PORT)):
        data = cluster.config.parent.absolute()
        outside = f" outside {data.parent}" if data.name == DEV_DIRECTORY else ""
        click.echo(f"Programs{outside} look for a cluster on other ports. For them, first run:")
    else:
        return
    click.echo(f"  {processes.export_command('TIMEBALL_URLS', ','.join(cluster.urls))}")


async def _watch(companion: Companion, cluster: LocalCluster) -> None:
    if code := await companion.run(cluster):
        raise CommandFailed(f"{companion.name} exited with code {code}")


async def _watch_nodes(cluster: LocalCluster) -> None:
    async def report_exit(name: str) -> int:
        code = await cluster.wait(name)
        how = f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"
        click.echo(f"node {name} {how}; its log is {cluster.log_path(name)}")
        return code

    codes = await asyncio.gather(*map(report_exit, cluster.names))
    raise NodeFailed(cluster.names[0], codes[0], cluster.log_end(cluster.names[0]))


@click.command()
@click.argument("url", metavar="[dir:PATH]", required=False)
@click.option("--config", type=click.Path(path_type=Path), help="Cluster configuration file.")
@click.option("--node", "name", help="Name of the damaged node, which has no peers.")
@click.option("--dry-run", is_flag=True, help="Only report what would be saved of damaged data.")
@click.option("--survivor", help="Name of the cluster's node whose data directory survived.")
@click.option(
    "--force-new-cluster",
    is_flag=True,
    help="Confirm that writes missing from the survivor will be lost.",
)
@generation_option(
    help="Use 2 if a cluster that was restored from a backup has run jobs since this disk was last "
    "in use; 3 after two restores, and so on. This keeps job ids and fencing tokens rising.",
)
@reporting_errors()
def recover(
    url: str | None,
    config: Path | None,
    name: str | None,
    dry_run: bool,
    survivor: str | None,
    force_new_cluster: bool,
    generation: int,
) -> None:
    """Save the jobs of a damaged directory or single server, or rebuild a cluster.

    Name a directory as dir:PATH, and a server without peers with --config and --node, or with
    TIMEBALL_DATA_DIR. The command saves the latest state that the intact files prove, and what can
    be read of the history. Later jobs are lost or may run again. It keeps the damaged files under
    backups/, and leaves healthy data alone. If it is interrupted, run it again.

    With --config and --survivor, it rebuilds a cluster from ONE node after a majority of its disks
    is lost for good. Stop all nodes first. The data directories of the other nodes must be empty:
    each is filled with a copy of the survivor's, which you then move to its machine. Writes that
    the survivor had not received are LOST, even if they were acknowledged. Jobs that were running
    run again. Never start a node on one of the lost disks again.

    If nodes were ever added, removed or moved, the nodes in the configuration file become the
    members. The file may then list only the survivor, to grow again with `timeball cluster add`.

    Exit codes: 2 invalid options or configuration; 3 nothing can be saved, or the data is in use,
    belongs to a cluster or cannot be written.
    """
    if survivor is None and not force_new_cluster:
        recover_damaged(url, config, name, generation=generation, dry_run=dry_run)
    elif config is None or survivor is None or url or name or dry_run:
        raise click.UsageError(
            "to rebuild a cluster, pass --config and --survivor, without dir:PATH, --node or "
            "--dry-run"
        )
    else:
        _rebuild_cluster(config, survivor, force_new_cluster, generation)


def _rebuild_cluster(config: Path, survivor: str, force_new_cluster: bool, generation: int) -> None:
    settings = load_node_settings(config)
    settings.node(survivor)
    names = [node.name for node in settings.nodes]
    if not force_new_cluster:
        raise CommandFailed(
            f"nothing was changed. Recovery loses every write that node {survivor} does not have, "
            "even acknowledged ones. If a majority of the disks cannot be restored, add "
            "--force-new-cluster",
            EXIT_CONFIG,
        )
    for name in names:
        click.get_current_context().with_resource(keeping_owner(settings.data_dir(name)))
    rng = random.SystemRandom()
    recovery = Recovery(generation, wall_clock_ms())
    try:
        last = recover_from_survivor(
            disk=RealDisk(),
            survivor=survivor,
            directories={name: settings.data_dir(name) for name in names},
            cluster_id=settings.own_cluster_id(),
            machine=recovery.state,
            settings=RaftSettings(cluster=settings.name),
            new_incarnation=lambda: rng.randrange(1, MAX_INCARNATION),
            members=settings.members(),
            on_applied=recovery.on_applied,
            fence=recovery.fence,
        )
    except OSError as error:
        raise _unusable_data_dir(error, settings, survivor) from error
    archive = settings.archive
    if archive.enabled:
        policy = RetentionPolicy(archive.keep_ms, archive.max_bytes, archive.keep_runs)
        try:
            recovery.continue_archive(settings.data_dir(survivor) / DIRECTORY, policy, last)
        except ArchiveUnavailable as error:
            warn(f"the archive will lack its latest records: {error}")
    click.echo(
        f"rebuilt the cluster from node {survivor}, up to log index {last}. Data directories:"
    )
    for name in names:
        click.echo(f"  {name}  {settings.data_dir(name)}")
    click.echo("Move each to its machine, then start all nodes.")


main = click.Group(
    commands=[server, dev, recover], help="The server commands, without the client commands."
)


def log_loop_error(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """The exception handler of a node's event loop. It logs all but one harmless error.

    A forwarded request is cancelled when the leader changes. If its TLS handshake has just ended,
    uvloop writes to the transport that it has closed, and reports that as a fatal error.
    """
    in_tls = context["message"] == "Fatal error on SSL protocol"
    if not (in_tls and "the handler is closed" in str(context.get("exception"))):
        loop.default_exception_handler(context)


if __name__ == "__main__":
    gc.freeze()
    gc.enable()
    main()
