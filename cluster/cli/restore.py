"""The command `timeball restore`."""

import gc
import os
import sys
from contextlib import ExitStack, suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import click
from click.core import ParameterSource

from timeball.client.messages.backup import BackupInfo
from timeball.client.runtime.directory_layout import DATA, is_directory
from timeball.client.store.objects import STORE_VARIABLE, Store, configured_store, open_store
from timeball.cluster.archive.commands import RetentionPolicy
from timeball.cluster.archive.interface import DIRECTORY, ArchiveUnavailable
from timeball.cluster.backup.archive import restore_archive
from timeball.cluster.backup.restore import (
    BadBackup,
    data_files,
    fence_old_cluster,
    generation_after,
    load_backup,
    require_empty,
    write_data_directory,
)
from timeball.cluster.backup.source import BackupSource
from timeball.cluster.backup.values import BackedUpValues, NoStore, restore_values
from timeball.cluster.cli.node_choice import (
    choose_directory,
    choose_node,
    config_option,
    generation_option,
    node_option,
)
from timeball.cluster.cli.ownership import keeping_owner
from timeball.cluster.config import Settings
from timeball.cluster.config.directory import directory_settings
from timeball.cluster.config.single_node import DATA_DIR
from timeball.cluster.directory.stopped import (
    finish_replacement,
    holding_data,
    make_place,
    preparing_replacement,
    read_grown,
    replace_data,
    without_node,
)
from timeball.cluster.maintenance.log_time import MAX_AHEAD_MS
from timeball.cluster.raft.errors import Corrupted
from timeball.cluster.raft.storage.filesystem import RealDisk
from timeball.cluster.runtime.timers import wall_clock_ms
from timeball.cluster.server.command_errors import CommandFailed, reporting_errors, warn
from timeball.cluster.server.exit_codes import EXIT_DAMAGED
from timeball.cluster.state.machine import StateMachine


@click.command()
@click.argument("file")
@config_option(help="Configuration file of the new cluster.")
@node_option(help="Name of the node whose data directory to fill.")
@click.option(
    "--into",
    "url",
    metavar="dir:PATH",
    help="The directory to restore, in place of --config and --node. [env var: TIMEBALL_URLS]",
)
@click.option(
    "--replace",
    is_flag=True,
    help="Restore a directory that has jobs. This waits until its programs have stopped, keeps the "
    "old data under backups/, and raises --generation as that data needs.",
)
@generation_option(
    help="Use 2 if a cluster restored from this backup, or from another backup of the same "
    "cluster, has already run jobs; 3 the next time, and so on. This keeps job ids and fencing "
    "tokens rising. Use the same value on every node.",
)
@click.option(
    "--store",
    "store_settings",
    metavar="URL",
    multiple=True,
    help="The object store for the backup's large values. Repeatable. [env var: TIMEBALL_STORE]",
)
@click.option(
    "--values/--no-values",
    default=True,
    show_default=True,
    help="Put the large values that the store lacks back into it.",
)
@click.option("--check", is_flag=True, help="Only verify FILE. Nothing is written.")
@reporting_errors()
def restore(
    file: str,
    config: Path | None,
    name: str | None,
    url: str | None,
    replace: bool,
    generation: int,
    store_settings: tuple[str, ...],
    values: bool,
    check: bool,
) -> None:
    """Restore a backup into a directory, or into one node of a new cluster.

    FILE is a path, a URL such as s3://BUCKET/KEY, or - for standard input. A node without a
    configuration file is restored with its variables, in place of --config and --node.

    For a cluster, run this for every node, with the same FILE and an empty data directory. Then
    start all nodes. The new cluster may have any size and any names. Stop the old cluster first, or
    both will run the same jobs.

    Jobs that were running at the time of the backup, or ran after it, run again.

    Exit codes: 2 invalid options or configuration; 3 FILE is damaged, or the data directory is not
    empty or cannot be written.
    """
    try:
        source = BackupSource(file, click.get_current_context().with_resource(ExitStack()))
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="FILE") from None
    try:
        if check:
            click.echo(f"{source.name} is intact: {_describe(_load(source)[0])}")
        else:
            settings, name = _choose_target(config, name, url)
            stores = _choose_stores(store_settings) if values else None
            (_replace if replace else _restore)(source, settings, name, generation, stores)
    except BadBackup as error:
        raise CommandFailed(
            f"cannot restore {source.name}: {error}. Nothing was written.", EXIT_DAMAGED
        ) from error
    except OSError as error:
        raise CommandFailed(
            f"{error.filename or source.name}: {error.strerror or error}", EXIT_DAMAGED
        ) from error


def _choose_target(config: Path | None, name: str | None, url: str | None) -> tuple[Settings, str]:
    """Return the settings and the node's name. A node's variables come before its clients'."""
    if url is None and (DATA_DIR in os.environ or (config is not None and name is not None)):
        return choose_node(config, name)
    address = (os.environ.get("TIMEBALL_URLS", "") if url is None else url).strip()
    source = click.get_current_context().get_parameter_source("config")
    # The image always sets TIMEBALL_CONFIG, so only a typed --config contradicts a directory.
    if name is not None or source is ParameterSource.COMMANDLINE or not is_directory(address):
        raise click.UsageError(
            "pass --config and --node, or only --into dir:PATH, or --check to verify only"
        )
    directory = choose_directory(address, "--into")
    # An interrupted command may have left the data staged. It must not pass for an empty directory.
    finish_replacement(directory / DATA)
    return directory_settings(str(directory), is_current=False), DATA


def _restore(
    source: BackupSource, settings: Settings, name: str, generation: int, stores: list[Store] | None
) -> None:
    disk = RealDisk()
    is_of_directory = bool(settings.node(name).directory_url)
    data = settings.data_dir(name)
    if is_of_directory:
        require_empty(disk, data, "to set its jobs aside and restore, add --replace")
    else:
        require_empty(disk, data)
    info, state = _load_with_values(source, data, stores)
    with keeping_owner(data.parent if is_of_directory else data):
        _write(source, info, state, settings=settings, name=name, data=data, generation=generation)


def _replace(
    source: BackupSource, settings: Settings, name: str, generation: int, stores: list[Store] | None
) -> None:
    """Write the new data beside a directory's, so that a failure leaves its jobs as they are."""
    if not settings.node(name).directory_url:
        raise click.UsageError("--replace is for a directory; a node's data must be moved away")
    data = settings.data_dir(name)
    directory = data.parent
    if not data_files(RealDisk(), data):
        _restore(source, settings, name, generation, stores)
        return
    info, state = _load_with_values(source, directory, stores)
    with (
        without_node(directory, partial(click.echo, err=True)),
        holding_data(data),
        keeping_owner(directory, advises=False),
        preparing_replacement(data) as new,
    ):
        _warn_if_grown(directory)
        # The old data may itself come from a restore, and ids and tokens must exceed its own too.
        generation = max(generation, generation_after(data_files(RealDisk(), data), state))
        _write(source, info, state, settings=settings, name=name, data=new, generation=generation)
        place = make_place(directory, "before-restore")
        replace_data(data, new, keep_in=place)
    click.echo(f"The old data is in {place}. Delete it once you no longer need it.")


def _write(
    source: BackupSource,
    info: BackupInfo,
    state: StateMachine,
    *,
    settings: Settings,
    name: str,
    data: Path,
    generation: int,
) -> None:
    released = fence_old_cluster(state, generation)
    names = [node.name for node in settings.nodes]
    identity = settings.own_cluster_id()
    origin = write_data_directory(
        disk=RealDisk(), directory=data, state=state, cluster_id=identity, node=name
    )
    click.echo(f"restored node {name} in {settings.data_dir(name)}: {_describe(info)}")
    click.echo(f"leases released: {released}; restore id: {origin:012x} (the same on every node)")
    if info.archive and settings.archive.enabled:
        _restore_archive(source, info, state, settings, directory=data / DIRECTORY)
    else:
        _warn_of_dead_letters(
            state,
            "the backup has no archive" if settings.archive.enabled else "archive.enabled is false",
        )
    _warn_before_start(settings, info, state)
    if not settings.node(name).directory_url:
        click.echo(f"The cluster starts once all of {', '.join(names)} are restored and running.")


def _restore_archive(
    source: BackupSource, info: BackupInfo, state: StateMachine, settings: Settings, directory: Path
) -> None:
    own = settings.archive
    # The node decides about disk space.
    policy = RetentionPolicy(own.keep_ms, own.max_bytes, own.keep_runs)
    try:
        executions = restore_archive(
            file=source.reread(), info=info, state=state, directory=directory, policy=policy
        )
    except ArchiveUnavailable as error:
        raise CommandFailed(
            f"the jobs were restored, but the archive was not: {error}. Delete {directory} and "
            "start the node, or empty its data directory and restore again",
            EXIT_DAMAGED,
        ) from error
    click.echo(f"archived executions: {executions:,}")


def _warn_if_grown(directory: Path) -> None:
    with suppress(Corrupted):  # any other file is simply replaced
        if grown := read_grown(directory):
            warn(
                f"this directory has grown to a cluster, with its data in "
                f"{grown.moved_to}. The restored jobs and schedules will run a second time here. "
                "Stop that cluster for good before a program uses this directory."
            )


def _warn_of_dead_letters(state: StateMachine, reason: str) -> None:
    counters = state.counters
    # Dead letters beyond those in memory exist only in the archive, unless they have expired.
    if left := counters.died - counters.replayed - counters.purged - len(state.dead):
        warn(
            f"up to {left:,} dead letters that had left memory were not restored, because {reason}."
        )


def _warn_before_start(settings: Settings, info: BackupInfo, state: StateMachine) -> None:
    """Report what would keep the restored jobs from running, or do harm when they run."""
    ahead_ms = state.log_time_ms - wall_clock_ms()
    if ahead_ms > MAX_AHEAD_MS:
        warn(
            f"the backup's log time is {ahead_ms // 1000} s ahead of this machine's "
            "clock. Correct the clock, or run `timeball cluster repair-time` after the start."
        )
    if state.cluster_paused_ms:
        warn(
            "the cluster was paused when this backup was taken, and stays paused. Run "
            "`timeball cluster resume` after the start."
        )
    if settings.queues is not None and (unserved := state.queues.keys() - set(settings.queues)):
        warn(
            f"the backup has jobs in queues that `queues` in {settings.path} does not "
            f"list, such as {min(unserved)!r}. Workers cannot claim them until you add them."
        )
    # A job's key derives from its id, and any unfinished job may go on to create others.
    if any(queue.scheduled or queue.leased for queue in state.queues.values()):
        warn(
            "a child, workflow step or other job that was created after the backup, and "
            "is now created again, gets a new `run.idempotency_key`. So that key does not keep it "
            "from repeating its effect. To check such jobs first, stop the workers before you "
            "start the nodes."
        )
    if info.removed and settings.tls is not None:
        warn(
            "the old cluster refused the certificates of removed nodes "
            f"({', '.join(info.removed)}), but the restored one does not. If it has the same CA "
            "and those keys may still exist, rotate the CA (`timeball cert add-ca`)."
        )


def _load_with_values(
    source: BackupSource, directory: Path, stores: list[Store] | None
) -> tuple[BackupInfo, StateMachine]:
    """Load a backup, and put its large values back unless `stores` is None."""
    # It is verified whole before anything is written, and read again for values and archive.
    source.prepare_rereading(directory)
    info, state, values = _load(source)
    if stores is not None:
        _put_values_back(source, values, stores)
    return info, state


def _load(source: BackupSource) -> tuple[BackupInfo, StateMachine, BackedUpValues]:
    values = BackedUpValues()
    collecting = gc.isenabled()
    hidden = not (source.size and sys.stderr.isatty())
    gc.disable()  # the state only grows here, and collections would traverse it again and again
    try:
        with click.progressbar(
            length=source.size, label="verifying", file=sys.stderr, hidden=hidden
        ) as bar:
            info, state = load_backup(source, bar.update, values.note)
    finally:
        if collecting:
            gc.enable()
    _warn_of_lacking_values(values)
    return info, state, values


def _describe(info: BackupInfo) -> str:
    taken = datetime.fromtimestamp(info.created_ms // 1000, UTC).isoformat()
    return f"{info.jobs:,} jobs of cluster {info.cluster!r} as of {taken} (log index {info.index})"


def _choose_stores(settings: tuple[str, ...]) -> list[Store]:
    """Return the stores of `--store`, or else that of the environment."""
    try:
        if settings:
            return [open_store(setting) for setting in settings]
        return list(filter(None, [configured_store()]))
    except ValueError as error:
        raise click.UsageError(str(error)) from None


def _put_values_back(source: BackupSource, values: BackedUpValues, given: list[Store]) -> None:
    """Write the values of a verified backup. This comes first, so a failure can be retried."""
    if not values.stores:
        return
    try:
        targets = values.targets(given)
        with ExitStack() as owners:
            for target in targets:
                # Root must not leave objects in a directory that its workers cannot read.
                if (path := Path(target.name.removeprefix("file://"))).is_dir():
                    owners.enter_context(keeping_owner(path, advises=False))
            restore_values(source.reread(), targets)
    except NoStore as error:
        raise click.UsageError(
            f"the backup has large values from the store {error}. Name the new cluster's store "
            f"with --store or {STORE_VARIABLE}, or pass --no-values if they are already there"
        ) from None
    except OSError as error:
        detail = f"no jobs were restored, because their large values cannot be: {error}"
        raise CommandFailed(detail, EXIT_DAMAGED) from error
    names = ", ".join(target.name for target in targets)
    click.echo(f"large values: {values.held:,}, in {names}")


def _warn_of_lacking_values(values: BackedUpValues) -> None:
    """Report the references of a backup of an earlier release, or of one with --no-values."""
    if values.lacking:
        warn(
            f"the backup refers to {values.lacking:,} large values that it does not "
            "contain. A job whose value is no longer in its store fails with StoredValueLost."
        )
