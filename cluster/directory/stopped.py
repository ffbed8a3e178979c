"""What commands do to the data of a directory or a single server, while its node is not running."""

import logging
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from datetime import UTC, datetime
from functools import cache
from itertools import count
from pathlib import Path

import msgspec

from timeball._system import files, users
from timeball.client.runtime.directory_layout import BACKUPS, DATA
from timeball.cluster.directory import node_lock
from timeball.cluster.raft.errors import Corrupted, Misconfigured
from timeball.cluster.raft.storage.filesystem import RealDisk, staged_path

_log = logging.getLogger(__name__)


class Grown(msgspec.Struct):
    """The file that takes the place of the data once a cluster has it.

    No release starts a node on a file, so a forgotten program cannot store jobs that nobody runs.
    """

    moved_to: str
    """The data directory of the cluster's first node."""
    kept_in: str
    """The name in `BACKUPS` of the data as it was."""


def read_grown(directory: Path) -> Grown | None:
    """Return where a directory's data has gone, if it has. Raises Corrupted."""
    path = directory / DATA
    if not path.is_file():
        return None
    try:
        return msgspec.json.decode(path.read_bytes(), type=Grown)
    except msgspec.DecodeError as error:
        raise Corrupted(path, "it should be a directory") from error


@contextmanager
def without_node(directory: Path, notify: Callable[[str], None]) -> Iterator[None]:
    """Wait until the directory's own node has ended, and keep others from starting."""

    # `acquire` calls this at every poll, and the cache lets the message appear once.
    @cache
    def waiting() -> None:
        notify(f"Waiting for the node of {directory} to end. Stop the programs that use it.")

    lock = node_lock.acquire(directory, waiting)
    try:
        yield
    finally:
        os.close(lock)


@contextmanager
def holding_data(data: Path) -> Iterator[None]:
    """Lock data that is about to be moved. Raises Misconfigured if another process has it."""
    with ExitStack() as locks:
        if data.is_dir():
            data_lock = locks.enter_context(closing(RealDisk().lock(data)))
            # Windows cannot move a directory that has an open file, such as the lock's.
            if not files.MOVES_DIRECTORY_IN_USE:
                data_lock.close()  # if another process opens the data now, moving it fails
        yield


@contextmanager
def preparing_replacement(data: Path) -> Iterator[Path]:
    """Yield an empty directory for `replace_data`. It is deleted unless it has been moved."""
    backups = data.parent / BACKUPS
    # It is beside the data, because a rename cannot cross file systems.
    new = backups / f"restoring-{data.name}.tmp"
    _remove(new)  # of a command that was killed
    backups.mkdir(users.SUBDIRECTORY_MODE, exist_ok=True)
    try:
        new.mkdir(users.SUBDIRECTORY_MODE)
        yield new
    finally:
        shutil.rmtree(new, ignore_errors=True)
        with suppress(OSError):  # it holds something
            backups.rmdir()


def make_place(directory: Path, purpose: str) -> Path:
    """Create a new directory in `BACKUPS`. With data in it, it is a `dir:` address of its own."""
    (directory / BACKUPS).mkdir(users.SUBDIRECTORY_MODE, exist_ok=True)
    name = f"{purpose}-{datetime.now(UTC):%Y%m%d-%H%M%S}"
    places = (directory / BACKUPS / (f"{name}-{n}" if n else name) for n in count())
    place = next(each for each in places if not each.exists())
    place.mkdir(users.SUBDIRECTORY_MODE)
    return place


def replace_data(data: Path, new: Path, keep_in: Path) -> None:
    """Move the data to `keep_in`, and `new` into its place.

    After a crash, the old data is still in its place, or `finish_replacement` puts the new there.
    In the first case the new data stays staged, until `prepare_start` moves it out of the way.
    """
    disk = RealDisk()
    staged = staged_path(data)
    _remove(staged)  # of a command that was killed before it moved the data
    disk.replace(new, staged)
    disk.sync_directory(data.parent)
    try:
        disk.replace(data, keep_in / data.name)
    except OSError:
        _remove(staged)
        raise
    for each in (keep_in, keep_in.parent):
        disk.sync_directory(each)
    _put_in_place(staged, data)


def finish_replacement(data: Path) -> None:
    """Do the last step of `replace_data`, if that is due. It needs no lock.

    Call this before missing data is taken for that of a new node. Raises Misconfigured if the data
    is missing for another reason.
    """
    staged = staged_path(data)
    if os.path.exists(staged) and not data.exists():
        # If it was never moved, someone else has removed it, and a node may have run since the
        # staging.
        if _was_never_moved(data):
            raise Misconfigured(
                f"{data} is missing. An interrupted command has left {staged.name} beside it, "
                f"whose jobs may have run since; delete that, or rename it to {data.name}"
            )
        _put_in_place(staged, data)


def _put_in_place(staged: Path, data: Path) -> None:
    with suppress(FileNotFoundError):  # another process has just done it
        files.replace(staged, data)
    files.sync_directory(data.parent)


def _was_never_moved(data: Path) -> bool:
    """Return whether the latest place that was made for the old data is still empty."""
    places = [each for each in (data.parent / BACKUPS).glob("before-*") if each.is_dir()]
    latest = max(places, key=lambda place: place.stat().st_mtime_ns, default=None)
    return latest is not None and not any(latest.iterdir())


def prepare_start(data: Path) -> None:
    """Finish or cancel an interrupted `replace_data`. Raises Misconfigured.

    Staged data is outdated once a node has run on the old, so it must never take its place.
    """
    finish_replacement(data)
    staged = staged_path(data)
    if not (os.path.exists(staged) and data.is_dir()):
        return
    with holding_data(data):  # a command that is still running has this lock
        try:
            place = make_place(data.parent, "unused")
            files.replace(staged, place / data.name)
            files.sync_directory(data.parent)
        except OSError as error:
            # The node may still start: `finish_replacement` has its own check of outdated data.
            _log.warning("delete %s, which an interrupted command has left: %s", staged, error)
        else:
            _log.warning("moved %s, which an interrupted command has left, to %s", staged, place)


def _remove(path: Path) -> None:
    if path.is_dir():
        shutil.rmtree(path)
    else:
        files.remove(path, missing_ok=True)
