"""The command `timeball grow`."""

import os
import shutil
from contextlib import closing
from functools import partial
from pathlib import Path

import click
import msgspec

from timeball._system import files, production_problem, users
from timeball._system.processes import quote
from timeball.client.runtime.directory_layout import BACKUPS, DATA, SETTINGS
from timeball.cluster.backup.own_copies import GROWN_FROM
from timeball.cluster.backup.restore import data_files, require_empty
from timeball.cluster.cli.node_choice import choose_directory, config_option
from timeball.cluster.cli.ownership import keeping_owner
from timeball.cluster.config import ConfigError, Settings, load_settings
from timeball.cluster.config.directory import given_settings
from timeball.cluster.directory.stopped import (
    Grown,
    finish_replacement,
    holding_data,
    make_place,
    read_grown,
    replace_data,
    without_node,
)
from timeball.cluster.raft.errors import Misconfigured
from timeball.cluster.raft.storage.filesystem import RealDisk
from timeball.cluster.raft.storage.metadata import FILE, Metadata, MetadataStore
from timeball.cluster.server.command_errors import CommandFailed, reporting_errors, warn
from timeball.cluster.server.exit_codes import EXIT_CONFIG, EXIT_DAMAGED

_NOT_EMPTY = "if a node was started there by mistake, stop it and move that directory away"


@click.command()
@click.argument("url", metavar="dir:PATH")
@config_option(
    required=True, help="The cluster's configuration file, from `timeball init --node a=HOST`."
)
@reporting_errors()
def grow(url: str, config: Path) -> None:
    """Move the jobs of a directory to node a of a new cluster, on this machine.

    The command waits until the directory's programs have stopped. The directory keeps its old data
    under backups/, and refuses programs from then on. If it is interrupted, run it again. Then
    start node a, and add two more with `timeball cluster add`.

    Exit codes: 2 invalid options or configuration; 3 the data cannot be read or written.
    """
    if problem := production_problem():
        raise CommandFailed(
            f"{problem}; stop its programs, copy the directory to Linux, and run this there",
            EXIT_CONFIG,
        )
    directory = choose_directory(url, "dir:PATH")
    settings = load_settings(config)
    # This raises unless the file has a node `a`. Data belongs to the name of its node.
    settings.node(DATA)
    target = settings.data_dir(DATA).resolve()
    if target.is_relative_to(directory):
        detail = f"choose a place outside {directory}, which the other nodes can use too"
        raise ConfigError(config, "process.data_dir", detail)
    try:
        # An interrupted command may have moved the data away, and not yet put the new in place.
        finish_replacement(directory / DATA)
        if not files.exists(directory / DATA):
            raise Misconfigured(f"no program has stored jobs in {directory}; check the path")
        with without_node(directory, partial(click.echo, err=True)), holding_data(directory / DATA):
            kept = _move(directory, settings, target)
    except OSError as error:
        problem = f"{error.filename or target}: {error.strerror or error}"
        raise CommandFailed(f"{problem}; correct that, and run this again", EXIT_DAMAGED) from error
    click.echo(f"The jobs of {directory} are now in {target}. The old data is in {kept}.")
    _warn_of_settings(directory, settings)
    click.echo(f"Start the node:\n  timeball server --config {quote(str(config))} --node {DATA}")


def _move(directory: Path, settings: Settings, target: Path) -> Path:
    """Retire the directory first, so that its data never runs in two places. Return its place."""
    disk = RealDisk()
    grown = read_grown(directory)
    source = directory / DATA if grown is None else directory / BACKUPS / grown.kept_in / DATA
    metadata = _read_metadata(source)
    _check_cluster(settings, metadata)
    is_resumed = grown is not None and Path(grown.moved_to) == target
    if grown is not None and not is_resumed and files.exists(Path(grown.moved_to, FILE)):
        raise Misconfigured(f"the jobs of {directory} have already moved to {grown.moved_to}")
    if is_resumed and files.exists(target / FILE):
        # The metadata is copied last, so the same disk id means that an earlier run has finished.
        # Any other belongs to a node that was started there meanwhile.
        if _read_metadata(target).incarnation != metadata.incarnation:
            require_empty(disk, target, _NOT_EMPTY)
        return source.parent
    target.parent.mkdir(parents=True, exist_ok=True)
    with keeping_owner(target, default=directory.stat()), closing(disk.lock(target)):
        if not is_resumed:
            require_empty(disk, target, _NOT_EMPTY)
            with keeping_owner(directory, advises=False):
                source = _retire(directory, grown, target)
        target.chmod(0o700)
        # An erase in the cluster names the old data for as long as that exists.
        (target / GROWN_FROM).write_bytes(os.fsencode(directory.absolute()))
        _copy_data(source, target)
    return source.parent


def _read_metadata(data: Path) -> Metadata:
    if not files.exists(data / FILE):
        raise Misconfigured(f"{data} holds no jobs")
    return MetadataStore(RealDisk(), data).load("", DATA)


def _check_cluster(settings: Settings, metadata: Metadata) -> None:
    # A node refuses the data of another cluster, and by then the directory would be retired.
    if settings.own_cluster_id() != metadata.cluster_id:
        detail = (
            f"a directory becomes the only node, {DATA}, of the cluster 'timeball'; write the file "
            f"with `timeball init DIR --node {DATA}=HOST`, and add the other nodes later"
        )
        raise ConfigError(settings.path, "", detail)


def _retire(directory: Path, grown: Grown | None, target: Path) -> Path:
    """Leave a `Grown` in place of the data, and return where the data now is."""
    disk = RealDisk()
    place = directory / BACKUPS / grown.kept_in if grown else make_place(directory, "before-growth")
    marker = place / "grown.tmp"
    with closing(disk.create(marker)) as file:
        file.append(msgspec.json.encode(Grown(moved_to=str(target), kept_in=place.name)))
        file.sync()
    if grown is None:
        replace_data(directory / DATA, marker, keep_in=place)
    else:
        # An earlier run has moved the data, but never completed its target. Only the marker
        # changes.
        disk.replace(marker, directory / DATA)
        disk.sync_directory(directory)
    return place / DATA


def _copy_data(source: Path, target: Path) -> None:
    """Copy the metadata last: a node refuses to start from a journal without it."""
    disk = RealDisk()
    for name in data_files(disk, source):
        if name != FILE:
            _copy(source / name, target / name)
    disk.sync_directory(target)
    MetadataStore(disk, target).save(_read_metadata(source))
    disk.sync_directory(target.parent)


def _copy(source: Path, target: Path) -> None:
    disk = RealDisk()
    if source.is_dir():
        target.mkdir(users.SUBDIRECTORY_MODE, exist_ok=True)
        for each in source.iterdir():
            _copy(each, target / each.name)
        disk.sync_directory(target)
    else:
        shutil.copy(source, target)
        with closing(disk.open(target)) as file:
            file.sync()


def _warn_of_settings(directory: Path, settings: Settings) -> None:
    lacking = [
        f"{table}.{key}"
        for table, keys in given_settings(directory / SETTINGS).items()
        for key, value in keys.items()
        if getattr(getattr(settings, table), key, value) != value
    ]
    if lacking:
        warn(
            f"{directory / SETTINGS} sets {', '.join(lacking)}. To keep that, copy it to "
            f"{settings.path} before you start the node."
        )
