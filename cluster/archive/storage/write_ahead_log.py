"""Keeps SQLite from relying on pages that a failed write has left only in the page cache.

Linux calls such pages clean, so they can be read, and later syncs succeed without them. SQLite
would then append to a write-ahead log that has a hole, or empty a log whose copy in the main file
is incomplete. Three rules prevent that:

- A failed checkpoint is an error. SQLite ignores the errors of its automatic ones.
- After an I/O error, the log stays. The next connection then copies all of it again.
- A log that is found at the start is written again.
"""

import os
import sqlite3
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

from timeball._system import files
from timeball.cluster.archive.storage.database import FILE_NAME, LOG_BYTES

_LOG_NAME = f"{FILE_NAME}-wal"
_STEP_BYTES = 1024 * 1024


def rewrite(directory: Path) -> None:
    """Make the log durable, if there is one. No connection may be open. It takes no new space."""
    try:
        log = files.open_descriptor(directory / _LOG_NAME, os.O_RDWR)
    except FileNotFoundError:
        return
    try:
        offset = 0
        while data := files.pread(log, _STEP_BYTES, offset):
            offset += files.pwrite(log, data, offset)
        files.sync_data(log)
        files.drop_cache(log)  # ext4 may store nothing in a block whose first write has failed
    finally:
        os.close(log)


def checkpoint_if_due(db: sqlite3.Connection, directory: Path) -> None:
    """Copy a long log into the main file, as far as the readers and the disk space allow."""
    if (directory / _LOG_NAME).stat().st_size > LOG_BYTES:
        try:
            # A passive checkpoint never waits for a reader, so a long search holds up no write.
            db.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchall()
        except sqlite3.OperationalError as error:
            # On a full disk the archive must stay open, because it frees space by deleting rows.
            if error.sqlite_errorcode != sqlite3.SQLITE_FULL:
                raise


@contextmanager
def kept(directory: Path) -> Iterator[None]:
    """Keep the log, although the block closes all connections.

    The last connection to close deletes it, unless that one is read-only.
    """
    with ExitStack() as resources:
        with suppress(sqlite3.Error):
            uri = f"{(directory / FILE_NAME).absolute().as_uri()}?mode=ro"
            db = resources.enter_context(closing(sqlite3.connect(uri, uri=True)))
            db.execute("PRAGMA user_version").fetchall()  # the first read opens the log
        yield
