"""One archive: its connections, and the translation of errors into replies."""

from __future__ import annotations

import fcntl
import sqlite3
import threading
from contextlib import ExitStack, closing
from pathlib import Path

import msgspec

from timeball.cluster.archive import commands
from timeball.cluster.archive.commands import Failure, Summary
from timeball.cluster.archive.storage import database
from timeball.cluster.archive.storage.blocks import DamagedBlock
from timeball.cluster.archive.storage.disk import Disk
from timeball.cluster.archive.storage.reader import Reader
from timeball.cluster.archive.storage.writer import Writer

_CORRUPT = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)
_DISK_FULL = "the disk is full"


class Engine:
    """Executes commands, and never raises. One thread may change it while another reads.

    A failed change closes the archive; the next command must be `Open`.
    """

    def __init__(self) -> None:
        self._resources = ExitStack()
        self._reading = threading.Lock()
        self._disk: Disk | None = None
        self.writer: Writer | None = None
        self._reader: Reader | None = None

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
            failure = _failure(error)
        self.close()
        disk, opening = self._disk, isinstance(command, commands.Open)
        if failure.detail == _DISK_FULL and disk is not None and (opening or disk.plan):
            disk.release_reserve()
        return failure

    def read(self, command: commands.Read) -> commands.Reply:
        """Execute a command that reads."""
        with self._reading:
            if self._reader is None:
                return Failure("error", "the archive is not open")
            try:
                return self._reader.answer(command)
            except Exception as error:  # noqa: BLE001 — reported to the node, which logs it
                return _failure(error)

    def close(self) -> None:
        """Close the files. Safe to call twice."""
        with self._reading:
            self.writer = self._reader = None
            self._resources.close()

    def _open(self, command: commands.Open) -> Summary:
        self.close()
        directory = None if command.directory is None else Path(command.directory)
        self._disk = self._disk or Disk(directory, command.limits.min_free_bytes)
        if directory is not None:
            directory.mkdir(mode=0o700, exist_ok=True)
            # The process of a node that was killed may still be finishing a write.
            fcntl.flock(
                self._resources.enter_context((directory / "lock").open("a")), fcntl.LOCK_EX
            )
            if command.reset:
                database.delete_files(directory)
        db = self._resources.enter_context(closing(database.open_for_writing(directory)))
        writer = Writer(db, self._disk, command.limits)
        foreign = writer.progress.incarnation not in (0, command.incarnation)
        if foreign and command.last_index == 0:  # the log was deleted, and may be another cluster's
            return self._open(msgspec.structs.replace(command, reset=True))
        summary = writer.adopt(command.incarnation, command.last_index)
        if directory is not None:
            db = self._resources.enter_context(closing(database.open_for_reading(directory)))
        with self._reading:
            self.writer, self._reader = writer, Reader(db)
        return summary


def _failure(error: Exception) -> Failure:
    if isinstance(error, DamagedBlock):
        return Failure("corrupt", str(error), error.block)
    code = getattr(error, "sqlite_errorcode", 0)
    if code & 0xFF in _CORRUPT or isinstance(error, msgspec.DecodeError):
        return Failure("corrupt", str(error))
    if code in (sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_SHMSIZE):
        return Failure("error", _DISK_FULL)
    if isinstance(error, sqlite3.OperationalError | OSError | MemoryError | database.SchemaTooNew):
        return Failure("error", str(error))
    return Failure("rejected", f"{type(error).__name__}: {error}")
