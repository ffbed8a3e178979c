"""Opens the archive's file, and defines its tables and its progress record.

`PRAGMA user_version` is the schema's version. `tests/compatibility/golden/` has recorded archives
that every later release must read. Pieces for peers and backups contain rows, not pages, so they do
not depend on the tables.
"""

import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import msgspec

from timeball._system import files
from timeball.cluster.archive.commands import CellKey, Evicted, Gap, RetentionByQueue

SCHEMA_VERSION = 1
FILE_NAME = "archive.db"
DAMAGED_NAME = "damaged.db"
"""The latest file that a node without peers has found damaged."""
_NEW_NAME = "new.tmp"
_MOVING_LOG_NAME = "damaged-wal.tmp"
LOG_BYTES = 4 * 1024 * 1024
"""A write-ahead log that is longer than this is copied into the file, and then cut to this size."""
ORDINARY, DEAD_LETTERS, LATEST_RUNS, STATISTICS, REMOVALS, FAILED_WORKFLOWS = range(6)
"""What space is used for. All but `STATISTICS` and `REMOVALS` are kinds of block."""
WAITING = -1
"""`indexed.shard` of a block that is yet to be indexed; see `value_index`."""

_SCHEMA = f"""
CREATE TABLE progress (json TEXT NOT NULL);
CREATE TABLE blocks (
    id INTEGER PRIMARY KEY, segment INTEGER, last_position INTEGER, lane TEXT, kind INTEGER,
    first_ms INTEGER, last_ms INTEGER, check_ms INTEGER,
    executions INTEGER, recurring INTEGER, bytes INTEGER);
CREATE INDEX blocks_by_time ON blocks (first_ms);
CREATE INDEX blocks_by_check ON blocks (check_ms);
CREATE INDEX blocks_by_kind ON blocks (kind);
CREATE INDEX blocks_by_lane ON blocks (lane, kind) WHERE lane != '';
CREATE TABLE contents (id INTEGER PRIMARY KEY, terms BLOB, jobs BLOB, rows BLOB);
CREATE TABLE eras (start INTEGER PRIMARY KEY, last_block INTEGER, postings INTEGER);
CREATE TABLE postings (
    era INTEGER, term INTEGER, block INTEGER, PRIMARY KEY (era, term, block)) WITHOUT ROWID;
CREATE TABLE runs (
    job INTEGER, nominal_ms INTEGER, position INTEGER, block INTEGER,
    PRIMARY KEY (job, nominal_ms)) WITHOUT ROWID;
CREATE TABLE dead_groups (
    block INTEGER, queue TEXT, task TEXT, error_type TEXT, count INTEGER,
    first_ms INTEGER, last_ms INTEGER, position INTEGER, job INTEGER, nominal_ms INTEGER,
    PRIMARY KEY (block, queue, task, error_type)) WITHOUT ROWID;
CREATE TABLE workflows (
    id INTEGER PRIMARY KEY, position INTEGER, block INTEGER, name TEXT, state TEXT, job INTEGER,
    summary BLOB);
CREATE INDEX workflows_by_block ON workflows (block);
CREATE INDEX workflows_by_name ON workflows (name);
CREATE INDEX workflows_by_state ON workflows (state);
CREATE INDEX workflows_by_job ON workflows (job);
CREATE TABLE removals (
    position INTEGER PRIMARY KEY, state INTEGER, job INTEGER, nominal_ms INTEGER,
    time_ms INTEGER, queue TEXT, task TEXT);
CREATE INDEX removals_by_job ON removals (job, nominal_ms);
CREATE TABLE statistics (
    width_ms INTEGER, kind INTEGER, start_ms INTEGER, queue TEXT, task TEXT, cell BLOB,
    PRIMARY KEY (width_ms, kind, start_ms, queue, task)) WITHOUT ROWID;
CREATE TABLE usage (
    lane TEXT, kind INTEGER, bytes INTEGER, executions INTEGER,
    PRIMARY KEY (lane, kind)) WITHOUT ROWID;
INSERT INTO usage VALUES ('', {STATISTICS}, 0, 0), ('', {REMOVALS}, 0, 0);
CREATE TRIGGER block_added AFTER INSERT ON blocks BEGIN
    INSERT INTO usage VALUES (new.lane, new.kind, new.bytes, new.executions)
    ON CONFLICT (lane, kind) DO
    UPDATE SET bytes = bytes + new.bytes, executions = executions + new.executions; END;
CREATE TRIGGER block_removed AFTER DELETE ON blocks BEGIN
    UPDATE usage SET bytes = bytes - old.bytes, executions = executions - old.executions
    WHERE lane = old.lane AND kind = old.kind;
    DELETE FROM usage WHERE lane = old.lane AND kind = old.kind AND bytes = 0; END;
CREATE TRIGGER cell_added AFTER INSERT ON statistics BEGIN
    UPDATE usage SET bytes = bytes + 60 + length(new.cell)
    WHERE lane = '' AND kind = {STATISTICS}; END;
CREATE TRIGGER cell_removed AFTER DELETE ON statistics BEGIN
    UPDATE usage SET bytes = bytes - 60 - length(old.cell)
    WHERE lane = '' AND kind = {STATISTICS}; END;
CREATE TRIGGER removal_added AFTER INSERT ON removals BEGIN
    UPDATE usage SET bytes = bytes + 80 WHERE lane = '' AND kind = {REMOVALS}; END;
CREATE TRIGGER removal_removed AFTER DELETE ON removals BEGIN
    UPDATE usage SET bytes = bytes - 80 WHERE lane = '' AND kind = {REMOVALS}; END;
INSERT INTO progress VALUES ('{{}}');
PRAGMA user_version = {SCHEMA_VERSION};
"""
_VALUE_INDEX = f"""
CREATE TABLE indexed (block INTEGER PRIMARY KEY, shard INTEGER, count INTEGER, skipped BLOB);
CREATE INDEX indexed_by_shard ON indexed (shard);
CREATE INDEX indexed_partly ON indexed (block) WHERE skipped IS NOT NULL;
CREATE TABLE fresh (block INTEGER PRIMARY KEY, entries BLOB);
CREATE TABLE shards (id INTEGER PRIMARY KEY, lowest INTEGER, count INTEGER);
CREATE TABLE buckets (id INTEGER PRIMARY KEY, entries BLOB);
CREATE TRIGGER block_to_index AFTER INSERT ON blocks BEGIN
    INSERT INTO indexed VALUES (new.id, {WAITING}, 0, x''); END;
CREATE TRIGGER block_to_forget AFTER DELETE ON blocks BEGIN
    DELETE FROM indexed WHERE block = old.id; DELETE FROM fresh WHERE block = old.id; END;
INSERT INTO indexed SELECT id, {WAITING}, 0, x'' FROM blocks;
"""
"""Added to an archive that lacks it, without reading a record. The version stays, so a node can
return to an earlier release: the triggers then note the blocks that it adds and deletes."""
_WRITER_PRAGMAS = (
    "synchronous = FULL",  # the log is compacted once the archive has confirmed a write
    "fullfsync = ON",  # on macOS, a plain sync leaves the data in the drive's cache
    "secure_delete = ON",  # a purge leaves no copy in a free page
    "recursive_triggers = ON",  # so that REPLACE fires the triggers for deletes
    f"journal_size_limit = {LOG_BYTES}",
    "wal_autocheckpoint = 0",  # see `write_ahead_log`
    "cache_size = -8192",
    "busy_timeout = 0",  # a checkpoint never waits for a reader
)


class SchemaTooNew(Exception):
    """The file was written by a newer release, and is left alone."""


class Emptied(Exception):
    """The file has lost all its content."""


class Progress(msgspec.Struct, omit_defaults=True):
    """How far the archive has got. It is saved in the transaction of every change."""

    index: int = 0
    """Every entry up to this one is archived, or within a gap."""
    time_ms: int = 0
    position: int = 0
    """Of the latest row. It is beyond `index` while a large entry is stored in parts."""
    incarnation: int = 0
    gaps: list[Gap] = []
    lost: list[Gap] = []
    """The latest gaps that no peer could fill."""
    adopting: CellKey | None = None
    tail: tuple[int, int, int] = (0, 0, 0)
    """The newest segment, with its rows and bytes, while it may still grow."""
    keep_ms: int = 0
    """The default age limit that `blocks.check_ms` was computed with."""
    scrub: bool = False
    """Whether the write-ahead log may still hold purged bytes."""
    erased: int = 0
    """See `Summary.erased`."""
    queues: RetentionByQueue = {}
    evicted: Evicted | None = None
    dropped: dict[str, int] = {}
    """See `Summary.dropped`."""
    compacted: int = 0
    """See `Summary.compacted`."""
    lost_to_damage: bool = False
    """See `Summary.lost_to_damage`."""
    has_all_failures: bool = False
    """See `Summary.needs_write_back`. Releases up to 0.24 drop this field when they write."""


def open_for_writing(directory: Path | None, *, may_be_empty: bool = True) -> sqlite3.Connection:
    """Open, migrate or create the archive. Raises Emptied, SchemaTooNew or sqlite3.Error."""
    db = _connect(":memory:" if directory is None else str(directory / FILE_NAME))
    try:
        version = scalar(db, "PRAGMA user_version")
        # The caller allows an empty file only if the journal can refill it. Otherwise it counts as
        # damage, so that the loss is reported and peers are asked.
        if version == 0 and directory is not None and not may_be_empty:
            raise Emptied("its file is empty")
        if version > SCHEMA_VERSION:
            raise SchemaTooNew(
                f"it has schema version {version}, and this release reads version "
                f"{SCHEMA_VERSION}; upgrade this node, or stop it and delete {directory}"
            )
        if version == 0:
            _create_tables(db)
        db.execute("PRAGMA journal_mode = WAL")
        for pragma in _WRITER_PRAGMAS:
            db.execute(f"PRAGMA {pragma}")
        if not scalar(db, "SELECT 1 FROM sqlite_master WHERE name = 'indexed'"):
            db.executescript(f"BEGIN; {_VALUE_INDEX} COMMIT;")
        # An archive of an earlier release lacks this index, and that release can still use it.
        db.execute(
            "CREATE INDEX IF NOT EXISTS blocks_without_lane ON blocks (kind) WHERE lane = ''"
        )
    except BaseException:
        db.close()
        raise
    return db


def create_file(directory: Path) -> None:
    """Create the archive. It gets its name only with its tables, so no crash leaves it empty."""
    delete_files(directory)  # the log of a deleted file must not be applied to this one
    delete_files(directory, _NEW_NAME)
    (directory / _NEW_NAME).touch(0o600)  # SQLite gives its other files the mode of this one
    with closing(_connect(str(directory / _NEW_NAME))) as db:
        for pragma in ("journal_mode = OFF", *_WRITER_PRAGMAS):
            db.execute(f"PRAGMA {pragma}")
        _create_tables(db)
    files.replace(directory / _NEW_NAME, directory / FILE_NAME)
    files.sync_directory(directory)
    files.sync_directory(directory.parent)


def _create_tables(db: sqlite3.Connection) -> None:
    # SQLite accepts this only before the first table. Without it, the file could not shrink.
    db.execute("PRAGMA auto_vacuum = INCREMENTAL")
    db.executescript(f"BEGIN; {_SCHEMA} {_VALUE_INDEX} COMMIT;")


def open_for_reading(directory: Path) -> sqlite3.Connection:
    """Open a second connection. Its reads neither block the writer nor wait for it."""
    db = _connect(str(directory / FILE_NAME))
    db.execute("PRAGMA query_only = ON")
    return db


def _connect(path: str) -> sqlite3.Connection:
    # The engine opens and closes connections in the writer's thread, and other threads read.
    db = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
    # Large statements and sorts would use temporary files, and only the data directory is writable.
    db.execute("PRAGMA temp_store = MEMORY")
    return db


def delete_files(directory: Path, name: str = FILE_NAME) -> None:
    """Delete the archive, or its damaged copy. No connection may be open."""
    for suffix in ("-wal", "-shm", ""):
        files.remove(directory / f"{name}{suffix}", missing_ok=True)


def set_aside(directory: Path) -> None:
    """Make the archive the damaged copy, in place of an earlier one. No connection may be open."""
    path = directory / FILE_NAME
    if (directory / DAMAGED_NAME).exists() and not (path.exists() and path.stat().st_size):
        delete_files(directory)  # the earlier copy may have records, and this file has none
        return
    delete_files(directory, DAMAGED_NAME)
    # The log's temporary name tells `finish_setting_aside` that a move has begun.
    with suppress(FileNotFoundError):
        files.replace(directory / f"{FILE_NAME}-wal", directory / _MOVING_LOG_NAME)
    _move_aside(directory)


def finish_setting_aside(directory: Path) -> None:
    """Reunite a file with its log, if a process has died in `set_aside` between the two."""
    if (directory / _MOVING_LOG_NAME).exists():
        _move_aside(directory)


def _move_aside(directory: Path) -> None:
    for source, target in ((FILE_NAME, DAMAGED_NAME), (_MOVING_LOG_NAME, f"{DAMAGED_NAME}-wal")):
        # SQLite finds a log by its file's name, and the log may hold the latest commits.
        with suppress(FileNotFoundError):
            files.replace(directory / source, directory / target)


@contextmanager
def transaction(db: sqlite3.Connection) -> Iterator[None]:
    """Commit the block's changes, or none of them. Its reads see one state."""
    db.execute("BEGIN")
    try:
        yield
        db.execute("COMMIT")
    finally:
        if db.in_transaction:
            db.execute("ROLLBACK")


def scalar(db: sqlite3.Connection, sql: str, *parameters: object) -> int:
    """Return the first value of a query; 0 if there is none."""
    row = db.execute(sql, parameters).fetchone()
    return 0 if row is None else row[0] or 0


def load_progress(db: sqlite3.Connection) -> Progress:
    """Read the progress record."""
    (text,) = db.execute("SELECT coalesce(max(json), '') FROM progress").fetchone()
    return msgspec.json.decode(text, type=Progress)


def save_progress(db: sqlite3.Connection, progress: Progress) -> None:
    """Write the progress record, if it has changed."""
    text = msgspec.json.encode(progress).decode()
    # An update that matches nothing dirties no page, so an idle archive costs no sync.
    db.execute("UPDATE progress SET json = ?1 WHERE json != ?1", (text,))


def empty_log(db: sqlite3.Connection) -> bool:
    """Copy the write-ahead log into the file, and empty it. Return False if a reader needs it."""
    return not scalar(db, "PRAGMA wal_checkpoint(TRUNCATE)")


def file_bytes(db: sqlite3.Connection) -> int:
    """Return the size of the file, once the write-ahead log has been copied into it."""
    return scalar(db, "PRAGMA page_count") * scalar(db, "PRAGMA page_size")


def used_bytes(db: sqlite3.Connection) -> int:
    """Return the size of the pages that are in use."""
    pages = scalar(db, "PRAGMA page_count") - scalar(db, "PRAGMA freelist_count")
    return pages * scalar(db, "PRAGMA page_size")
