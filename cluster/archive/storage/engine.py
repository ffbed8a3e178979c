"""One archive: its connections, and the translation of errors into replies."""

from __future__ import annotations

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
from timeball.cluster.archive.storage import database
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
        self.writer: ArchiveWriter | None = None
        self._readers: list[ArchiveReader] = []
        self._has_set_aside = False
        """Whether the latest damage has been set aside. Several reads may report it."""

    def change(self, command: commands.Change) -> Summary | Failure:
        """Execute a command that changes the archive."""
        try:
            if isinstance(command, commands.Open):
                return self._open(command)
            if isinstance(command, commands.Close):
                self.close()
                return Summary()
            if self.writer is None:
                return Failure("error", "the archive is not open")
            return self.writer.apply(command)
        except Exception as error:  # noqa: BLE001 — reported to the node, which logs it
            failure = self._note_failure(error)
        self.close()
        disk, opening = self._disk, isinstance(command, commands.Open)
        if failure.detail == _DISK_FULL and disk is not None:
            disk.delete_damaged_copy()
            if opening or disk.plan:
                disk.release_reserve()
        return failure

    def read(self, command: commands.Read, reader: int = LONG) -> commands.Reply:
        """Execute a command that reads, with one of `READERS`."""
        with self._reading[reader], ExitStack() as limit:
            if not self._readers:
                return Failure("error", "the archive is not open")
            own = self._readers[reader]
            # An export is small, and a peer or a backup must not wait behind long reads.
            if reader == SHORT and not isinstance(command, commands.Export):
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
            self.writer, self._readers = None, []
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
            directory.mkdir(users.SUBDIRECTORY_MODE, exist_ok=True)
            # The process of a node that was killed may still be finishing a write.
            lock = self._resources.enter_context((directory / "lock").open("a"))
            locks.lock(lock.fileno())
            if command.reset and not command.is_only_copy:
                database.delete_files(directory)
            elif command.reset and not self._has_set_aside:
                database.set_aside(directory)
                self._has_set_aside = True
            file = files.open_descriptor(
                directory / database.FILE_NAME, os.O_RDWR | os.O_CREAT, 0o644
            )
            self._resources.callback(os.close, file)
        db = self._resources.enter_context(closing(database.open_for_writing(directory)))
        replayed, scrubber = Replayed(), Scrubber(db, file)
        writer = ArchiveWriter(db, self._disk, command.policy, replayed, self._budget, scrubber)
        foreign = writer.progress.incarnation not in (0, command.incarnation)
        if foreign and command.last_index == 0:  # the log was deleted, and may be another cluster's
            self._disk.delete_damaged_copy()
            return self._open(msgspec.structs.replace(command, reset=True, is_only_copy=False))
        if command.reset and command.is_only_copy:
            writer.progress.lost_to_damage = True
        summary = writer.adopt(command.incarnation, command.last_index)
        replayed.forgotten = max(writer.progress.position, end_of(writer.progress.index))
        readers = []
        for _ in READERS:
            if directory is not None:
                db = self._resources.enter_context(closing(database.open_for_reading(directory)))
            readers.append(ArchiveReader(db, replayed, self._budget))
        self.writer, self._readers = writer, readers
        return summary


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
    if code & 0xFF in _CORRUPT or isinstance(error, msgspec.DecodeError):
        return Failure("corrupt", str(error))
    if code == sqlite3.SQLITE_INTERRUPT:
        return Failure("long", "the read takes too long")
    if code in (sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_SHMSIZE):
        return Failure("error", _DISK_FULL)
    if isinstance(error, sqlite3.OperationalError | OSError | MemoryError | database.SchemaTooNew):
        return Failure("error", str(error))
    return Failure("rejected", f"{type(error).__name__}: {error}")
