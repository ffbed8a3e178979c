"""One archive: its connections, and the translation of errors into replies."""

import errno
import os
import sqlite3
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import msgspec

from timeball._system import files, locks, users
from timeball.cluster.archive import commands
from timeball.cluster.archive.commands import LONG, READERS, SHORT, Failure, Summary
from timeball.cluster.archive.rows import end_of
from timeball.cluster.archive.storage import database, write_ahead_log
from timeball.cluster.archive.storage.blocks import DamagedBlock
from timeball.cluster.archive.storage.disk import ArchiveDisk
from timeball.cluster.archive.storage.index_budget import IndexBudget
from timeball.cluster.archive.storage.reader import ArchiveReader
from timeball.cluster.archive.storage.replayed import Replayed
from timeball.cluster.archive.storage.scrubber import Scrubber
from timeball.cluster.archive.storage.writer import ArchiveWriter

_CORRUPT = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)
_DISK_FULL = "the disk is full"
SHORT_S = 0.02
"""The CPU time after which the `SHORT` reader abandons a read."""
_CHECK_EVERY = 200
"""Instructions of SQLite's virtual machine. Fetching a block takes about 20."""


class StorageEngine:
    """Executes commands, and never raises. One thread may change it while one uses each reader.

    A failed change closes the archive; the next command must be `Open`.
    """

    def __init__(self, budget: IndexBudget | None = None) -> None:
        self._budget = budget or IndexBudget()
        self._resources = ExitStack()
        self._reading = [threading.Lock() for _ in READERS]
        self._disk: ArchiveDisk | None = None
        self._file: tuple[sqlite3.Connection, Path] | None = None
        """The writing connection and its directory, while an archive is open on a disk."""
        self.writer: ArchiveWriter | None = None
        self._readers: list[ArchiveReader] = []
        self._has_set_aside: bool | None = None
        """Whether the latest damage has been set aside; None until the files were seen. Several
        reads may report the same damage."""

    def change(self, command: commands.Change) -> Summary | Failure:
        try:
            if isinstance(command, commands.Open):
                return self._open(command)
            if isinstance(command, commands.Close):
                self.close()
                return Summary()
            if self.writer is None:
                return Failure("error", "the archive is not open")
            if self._file is not None:
                write_ahead_log.checkpoint_if_due(*self._file)
            return self.writer.apply(command)
        except Exception as error:  # noqa: BLE001 — reported to the node, which logs it
            failure = self._note_failure(error)
        with ExitStack() as keeping:
            # After an I/O error, the main file may lack pages that SQLite takes for copied. So the
            # write-ahead log must survive the close; see `write_ahead_log`.
            if self._file is not None and failure.kind == "error" and failure.detail != _DISK_FULL:
                keeping.enter_context(write_ahead_log.kept(self._file[1]))
            self.close()
        disk = self._disk
        opening = isinstance(command, commands.Open)
        if failure.detail == _DISK_FULL and disk is not None:
            # The reserve is for opening and for deleting. Ordinary writes would only use it up.
            if opening or disk.plan:
                disk.release_reserve()
        return failure

    def read(self, command: commands.Read, reader: int = LONG) -> commands.Reply:
        with self._reading[reader], ExitStack() as limit:
            if not self._readers:
                return Failure("error", "the archive is not open")
            own = self._readers[reader]
            # An export is small, and a peer or a backup must not wait behind long reads.
            if reader == SHORT and not isinstance(command, commands.Export):
                # An interrupted read fails as "long", and is then repeated by the `LONG` reader.
                limit.enter_context(_time_limit(own.db, SHORT_S))
            try:
                return own.answer(command)
            except Exception as error:  # noqa: BLE001 — reported to the node, which logs it
                return self._note_failure(error)

    def close(self) -> None:
        """Close the files. Safe to call twice."""
        with ExitStack() as held:
            for lock in reversed(self._reading):
                held.enter_context(lock)
            self.writer = None
            self._readers = []
            self._file = None
            self._resources.close()

    def _note_failure(self, error: Exception) -> Failure:
        failure = _failure(error)
        if failure.kind == "corrupt":
            self._has_set_aside = False
        return failure

    def _open(self, command: commands.Open) -> Summary:
        self.close()
        directory = None if command.directory is None else Path(command.directory)
        self._disk = self._disk or ArchiveDisk(directory, command.policy.min_free_bytes)
        file = None
        if directory is not None:
            self._prepare_files(directory, command)
            # The scrubber uses this descriptor. It is closed after the connections, because closing
            # any descriptor of a file releases the process's POSIX locks on it, including SQLite's.
            file = files.open_descriptor(directory / database.FILE_NAME, os.O_RDWR)
            self._resources.callback(os.close, file)
        db = database.open_for_writing(directory, may_be_empty=not command.has_history)
        self._resources.callback(db.close)
        if directory is not None:
            self._file = (db, directory)
        replayed = Replayed()
        scrubber = Scrubber(db, file)
        writer = ArchiveWriter(db, self._disk, command.policy, replayed, self._budget, scrubber)
        foreign = writer.progress.incarnation not in (0, command.incarnation)
        if foreign and command.last_index == 0:  # the log was deleted, and may be another cluster's
            self._disk.delete_damaged_copy()
            return self._open(msgspec.structs.replace(command, reset=True, is_only_copy=False))
        if command.reset and command.is_only_copy:
            writer.progress.lost_to_damage = True
        summary = writer.adopt(command.incarnation, command.last_index)
        # Earlier replays were only in memory, so a backup that began before now must fail.
        replayed.forgotten = max(writer.progress.position, end_of(writer.progress.index))
        readers = []
        for _ in READERS:
            if directory is not None:
                db = self._resources.enter_context(closing(database.open_for_reading(directory)))
            readers.append(ArchiveReader(db, replayed, self._budget))
        self.writer = writer
        self._readers = readers
        return summary

    def _prepare_files(self, directory: Path, command: commands.Open) -> None:
        """Lock the directory, and leave a file in it that SQLite may open."""
        directory.mkdir(users.SUBDIRECTORY_MODE, exist_ok=True)
        (directory / "lock").touch(0o600)
        # The process of a node that was killed may still be finishing a write.
        lock = self._resources.enter_context((directory / "lock").open("a"))
        locks.lock(lock.fileno())
        database.finish_setting_aside(directory)
        if self._has_set_aside is None:
            # The last process may have died before its reply. If not, the damage is found again.
            self._has_set_aside = (directory / database.DAMAGED_NAME).exists()
        # Peers refill a deleted file. An only copy is kept for `timeball recover`.
        if command.reset and not command.is_only_copy:
            database.delete_files(directory)
        elif command.reset and not self._has_set_aside:
            database.set_aside(directory)
            self._has_set_aside = True
        if (directory / database.FILE_NAME).exists():
            write_ahead_log.rewrite(directory)
        else:
            database.create_file(directory)


@contextmanager
def _time_limit(db: sqlite3.Connection, limit_s: float) -> Iterator[None]:
    """Interrupt one statement once this thread has used `limit_s` of CPU time."""
    deadline = time.thread_time() + limit_s

    def expired() -> bool:
        nonlocal deadline
        if time.thread_time() < deadline:
            return False
        deadline = float("inf")  # the rollback must not be interrupted too
        return True

    db.set_progress_handler(expired, _CHECK_EVERY)
    try:
        yield
    finally:
        db.set_progress_handler(None, 0)


def _failure(error: Exception) -> Failure:
    if isinstance(error, DamagedBlock):
        return Failure("corrupt", str(error), error.block)
    code = getattr(error, "sqlite_errorcode", 0)
    # The low byte is SQLite's primary code. A `DecodeError` means damaged stored data, because the
    # writer turns those of a command's rows into ValueError.
    if code & 0xFF in _CORRUPT or isinstance(error, msgspec.DecodeError | database.Emptied):
        return Failure("corrupt", str(error))
    if code == sqlite3.SQLITE_INTERRUPT:
        return Failure("long", "the read takes too long")
    is_full = isinstance(error, OSError) and error.errno == errno.ENOSPC
    if is_full or code in (sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_SHMSIZE):
        return Failure("error", _DISK_FULL)
    if isinstance(error, sqlite3.OperationalError | OSError | MemoryError | database.SchemaTooNew):
        return Failure("error", str(error))
    # The node repeats a write after an "error". This one would fail again, so it becomes a gap.
    return Failure("rejected", f"{type(error).__name__}: {error}")
