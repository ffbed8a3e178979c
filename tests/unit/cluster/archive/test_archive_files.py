"""The archive's files survive the death of its process at any step, and a disk's write errors."""

import errno
import os
import sqlite3
from contextlib import closing, suppress
from itertools import count

import pytest

from timeball._system import files
from timeball.cluster.archive.commands import Failure, Open, RetentionPolicy, Summary, Write
from timeball.cluster.archive.storage import database
from timeball.cluster.archive.storage.engine import StorageEngine
from timeball.cluster.archive.storage.scrubber import Scrubber

DAMAGED = {"": b"no database" * 1_000, "-wal": b"its log" * 1_000}
NOTHING = Write(0, 0, 0, 0)


class Died(BaseException):
    """Ends the archive's process."""


def opening(directory, **fields):
    policy = RetentionPolicy(10**9, 10**9, 10)
    return Open(str(directory), policy, is_only_copy=True, has_history=True, **fields)


def run_process(*commands):
    with closing(StorageEngine()) as engine:
        return [engine.change(command) for command in commands][-1]


def dies_at(step, monkeypatch, *commands):
    """Return whether a process has died before its nth change of a name, or its first query."""
    steps = count()

    def mortal(function):
        def call(*arguments, **options):
            if next(steps) == step:
                raise Died
            return function(*arguments, **options)

        return call

    with monkeypatch.context() as patch, suppress(Died):
        for module, name in [(files, "replace"), (files, "remove"), (sqlite3, "connect")]:
            patch.setattr(module, name, mortal(getattr(module, name)))
        run_process(*commands)
        return False
    return True


def write_files(directory, name, parts):
    directory.mkdir(exist_ok=True)
    for suffix, content in parts.items():
        (directory / f"{name}{suffix}").write_bytes(content)


def damaged_copy(directory):
    return {path.name[10:]: path.read_bytes() for path in directory.glob("damaged.db*")}


@pytest.mark.parametrize("has_log", [False, True])
def test_damaged_file_stays_whenever_the_process_dies_that_sets_it_aside(
    tmp_path, monkeypatch, has_log
):
    parts = DAMAGED if has_log else {"": DAMAGED[""]}
    for step in count():
        directory = tmp_path / str(step)
        write_files(directory, "archive.db", parts)
        reset = opening(directory, reset=True)
        has_died = dies_at(step, monkeypatch, reset)
        # Without a reply, the node sends the same command to the next process.
        assert run_process(reset).damaged_copy
        assert damaged_copy(directory) == parts, step
        if not has_died:
            break
    assert step > 5


def test_next_process_sets_aside_what_it_finds_damaged_itself(tmp_path):
    write_files(tmp_path, "damaged.db", {"": b"an earlier copy"})
    write_files(tmp_path, "archive.db", {"": DAMAGED[""]})
    reset = opening(tmp_path, reset=True)
    assert isinstance(run_process(reset, reset), Summary)
    assert damaged_copy(tmp_path) == {"": DAMAGED[""]}


def test_empty_file_does_not_replace_the_damaged_copy(tmp_path):
    write_files(tmp_path, "damaged.db", DAMAGED)
    write_files(tmp_path, "archive.db", {"": b""})
    assert run_process(opening(tmp_path)) == Failure("corrupt", "its file is empty")
    assert isinstance(run_process(opening(tmp_path), opening(tmp_path, reset=True)), Summary)
    assert damaged_copy(tmp_path) == DAMAGED


def test_process_that_dies_while_it_creates_the_archive_leaves_no_damage(tmp_path, monkeypatch):
    for step in count():
        directory = tmp_path / str(step)
        has_died = dies_at(step, monkeypatch, opening(directory))
        assert run_process(opening(directory)).damaged_copy == ""
        assert sorted(os.listdir(directory)) == ["archive.db", "lock"]
        if not has_died:
            break
    assert step > 3
    with closing(database.open_for_reading(directory)) as db:
        assert database.scalar(db, "PRAGMA auto_vacuum") == 2


def test_log_of_a_deleted_file_is_not_applied_to_a_new_one(tmp_path):
    with closing(StorageEngine()) as engine:
        engine.change(opening(tmp_path))
        assert engine.change(Write(0, 0, 7, 7)).index == 7
        log = (tmp_path / "archive.db-wal").read_bytes()
    (tmp_path / "archive.db").unlink()
    write_files(tmp_path, "archive.db", {"-wal": log})
    assert run_process(opening(tmp_path)).index == 0


def fail_a_write(engine, monkeypatch):
    def fail(*_):
        raise OSError(errno.EIO, "Input/output error")

    with monkeypatch.context() as patch:
        patch.setattr(files, "free_bytes", fail)
        assert engine.change(NOTHING).kind == "error"


def test_log_stays_after_an_error_and_is_written_again_before_it_is_used(tmp_path, monkeypatch):
    def pwrite(descriptor, data, offset, pwrite=files.pwrite):
        calls.append((offset, data))
        return pwrite(descriptor, data, offset)

    calls = []
    with closing(StorageEngine()) as engine:
        engine.change(opening(tmp_path))
        engine.change(Write(0, 0, 7, 7))
        fail_a_write(engine, monkeypatch)
        log = (tmp_path / "archive.db-wal").read_bytes()
        monkeypatch.setattr(files, "pwrite", pwrite)
        monkeypatch.setattr(files, "sync_data", lambda _: calls.append("sync"))
        assert engine.change(opening(tmp_path)).index == 7
    assert calls == [(0, log), "sync"]


def add_megabytes(engine, number):
    engine.writer._db.execute("CREATE TABLE IF NOT EXISTS filler (data BLOB)")
    engine.writer._db.execute("INSERT INTO filler VALUES (zeroblob(?))", [number * 2**20])


def test_log_is_copied_into_the_file_once_it_is_long(tmp_path):
    with closing(StorageEngine()) as engine:
        engine.change(opening(tmp_path))
        for index in range(12):
            add_megabytes(engine, 1)
            engine.change(Write(index, index, index + 1, index + 1))
            assert (tmp_path / "archive.db-wal").stat().st_size <= database.LOG_BYTES
        assert (tmp_path / "archive.db").stat().st_size > 8 * 2**20


def test_failed_checkpoint_is_reported(tmp_path):
    resource = pytest.importorskip("resource")
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    with closing(StorageEngine()) as engine:
        engine.change(opening(tmp_path))
        add_megabytes(engine, 6)
        database.empty_log(engine.writer._db)
        resource.setrlimit(resource.RLIMIT_FSIZE, (7 * 2**20, limits[1]))
        try:
            add_megabytes(engine, 5)  # fits into the log, but not into the file
            reply = engine.change(NOTHING)
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        assert reply == Failure("error", "disk I/O error")
        assert engine.change(opening(tmp_path)).bytes > 11 * 2**20


def test_scrubbing_whose_sync_fails_is_repeated(tmp_path, monkeypatch):
    def fail(_):
        raise OSError(errno.EIO, "Input/output error")

    path = tmp_path / database.FILE_NAME
    run_process(opening(tmp_path))
    with closing(database.open_for_writing(tmp_path)) as db, path.open("r+b", 0) as file:
        page = database.scalar(db, "SELECT rootpage FROM sqlite_master WHERE name = 'contents'")
        files.pwrite(file.fileno(), b"erased", (page - 1) * 4096 + 2_000)
        with monkeypatch.context() as patch:
            patch.setattr(files, "sync", fail)
            with pytest.raises(OSError, match="Input/output"):
                Scrubber(db, file.fileno()).step(1)
        assert b"erased" in file.read()
