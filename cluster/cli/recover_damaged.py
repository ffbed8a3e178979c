"""`timeball recover` for a directory, or a server without peers."""

import logging
import os
import shlex
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import click

from timeball._system import users
from timeball.client.runtime.directory_layout import DATA, is_directory
from timeball.cluster.archive.interface import DIRECTORY, ArchiveUnavailable
from timeball.cluster.backup.damaged_node import NothingToSave, Saved, save_node
from timeball.cluster.backup.recover import Recovery
from timeball.cluster.backup.restore import data_files
from timeball.cluster.cli.node_choice import choose_directory, choose_node
from timeball.cluster.cli.ownership import keeping_owner
from timeball.cluster.config import Settings
from timeball.cluster.config.directory import directory_settings
from timeball.cluster.config.single_node import DATA_DIR
from timeball.cluster.directory import stopped
from timeball.cluster.raft.errors import Misconfigured
from timeball.cluster.raft.storage.filesystem import RealDisk
from timeball.cluster.runtime.data_lock import InUse, require_unlocked
from timeball.cluster.runtime.timers import wall_clock_ms
from timeball.cluster.server.command_errors import CommandFailed
from timeball.cluster.server.exit_codes import EXIT_DAMAGED
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.wire.timestamps import render_timestamp


def recover_damaged(
    url: str | None, config: Path | None, name: str | None, *, generation: int, dry_run: bool
) -> None:
    """Replace damaged data by what can be saved of it, and report that."""
    settings, name = _choose_target(url, config, name)
    try:
        _recover(settings, name, Recovery(generation, wall_clock_ms()), dry_run=dry_run)
    except NothingToSave as error:
        remedy = f"Move {settings.data_dir(name)} away, and run `timeball restore` with a backup"
        if url := settings.node(name).directory_url:
            remedy = (
                f"Restore a backup: `timeball restore FILE --into {shlex.quote(url)} --replace`"
            )
        raise CommandFailed(
            f"nothing can be saved, and nothing was changed: {error}. {remedy}", EXIT_DAMAGED
        ) from error
    except ArchiveUnavailable as error:
        raise CommandFailed(
            f"nothing was changed, because the history cannot be written: {error}. Correct that, "
            f"or move {settings.data_dir(name) / DIRECTORY} away, and run this again",
            EXIT_DAMAGED,
        ) from error
    except InUse as error:
        raise CommandFailed(f"{error}; stop the node, and run this again", EXIT_DAMAGED) from error
    except OSError as error:
        raise CommandFailed(f"{error}; correct that, and run this again", EXIT_DAMAGED) from error


def _choose_target(url: str | None, config: Path | None, name: str | None) -> tuple[Settings, str]:
    """Return the settings and the node's name. A node's variables come before its clients'."""
    if url is None:
        if name is not None or (config is None and DATA_DIR in os.environ):
            return choose_node(config, name)
        exported = os.environ.get("TIMEBALL_URLS", "").strip()
        if is_directory(exported):
            url = exported
    if url is None or config is not None or name is not None:
        raise click.UsageError(
            "pass only dir:PATH for a directory, --config and --node for a server without peers, "
            "or --config and --survivor for a cluster"
        )
    directory = choose_directory(url, "dir:PATH")
    return directory_settings(str(directory), is_current=False), DATA


def _recover(settings: Settings, name: str, recovery: Recovery, *, dry_run: bool) -> None:
    is_of_directory = bool(settings.node(name).directory_url)
    data = settings.data_dir(name)
    if not is_of_directory:
        data = data.resolve()  # a link to another disk must stay one
    # An interrupted command may have moved the data away, and not yet put the new in place.
    stopped.finish_replacement(data)
    if is_of_directory and (grown := stopped.read_grown(data.parent)):
        raise Misconfigured(f"its jobs have moved to a cluster, with its data in {grown.moved_to}")
    if not data_files(RealDisk(), data):
        raise Misconfigured(f"no node has stored jobs in {data}; check the path")
    with ExitStack() as resources:
        new = _prepare(data, resources, is_of_directory=is_of_directory, dry_run=dry_run)
        saved = save_node(settings, name, recovery, new)
        if saved is None:
            click.echo(f"{data} needs no recovery: its node can start. Nothing was changed.")
            return
        # Before the replacement: after a kill, a repeat could no longer say what was lost.
        _report(saved, recovery.state)
        if dry_run:
            click.echo("This was a dry run. Nothing was changed.")
            return
        # The node's user must own the new data before it is in place, in case this is killed.
        if users.user_id() == 0 and data.stat().st_uid != 0:
            users.give_tree(new, data.stat())
        place = stopped.make_place(data.parent, "before-recovery")
        stopped.replace_data(data, new, keep_in=place)
    click.echo(f"The damaged data is in {place}. No erase reaches it, so delete it when you can.")


def _prepare(data: Path, resources: ExitStack, *, is_of_directory: bool, dry_run: bool) -> Path:
    """Make sure that no node uses the data, and return an empty directory for the new."""
    # Opening the data logs the repairs that a node would make, and none is made here.
    logger = logging.getLogger("timeball.cluster.raft.storage")
    resources.callback(logger.setLevel, logger.level)
    logger.setLevel(logging.CRITICAL)
    if is_of_directory:
        resources.enter_context(stopped.without_node(data.parent, partial(click.echo, err=True)))
    # Unlike taking the lock, this changes no file, so it suits a dry run.
    require_unlocked(data)
    if dry_run:
        return Path(resources.enter_context(TemporaryDirectory(prefix="timeball-")))
    if os.path.ismount(data):
        raise Misconfigured(
            f"{data} is a mount point, so it cannot be set aside; move its files into a "
            "subdirectory, name that in process.data_dir, and run this again"
        )
    resources.enter_context(keeping_owner(data.parent if is_of_directory else data, advises=False))
    resources.enter_context(stopped.holding_data(data))
    return resources.enter_context(stopped.preparing_replacement(data))


def _report(saved: Saved, state: StateMachine) -> None:
    jobs = sum(queue.jobs for queue in state.queues.values())
    click.echo(f"Damage: {saved.damage}.")
    click.echo(f"Saved: {jobs:,} jobs, as of {render_timestamp(state.log_time_ms)}.")
    if saved.is_whole:
        click.echo("The journal has no later change. Jobs that were running run again.")
    else:
        click.echo(
            "Later changes are lost: jobs that were enqueued after that time are gone, and jobs "
            "that were running, or ran or were cancelled after it, may run again."
        )
    history = saved.history
    click.echo(f"History: {history.executions:,} finished executions.")
    if holes := history.gaps + history.lost:
        until = render_timestamp(max(hole.through_ms for hole in holes))
        click.echo(f"Others that finished by {until} may be lost, also dead letters.")
