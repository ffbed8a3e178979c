"""One process writes a data directory, also where file locks are not shared or have no effect."""

import errno
import os
import random
import shutil
import subprocess
import sys
import threading
from contextlib import closing, suppress
from types import SimpleNamespace

import pytest

from timeball.cluster.raft.storage.filesystem import RealDisk
from timeball.cluster.runtime import data_lock
from timeball.cluster.runtime.data_lock import ANSWER_S, VALID_S, DataLock, InUseElsewhere

fcntl = pytest.importorskip("fcntl", reason="needs Unix: it replaces calls of fcntl")
linux_only = pytest.mark.skipif(sys.platform != "linux", reason="needs abstract sockets")
KILLED = """
import fcntl, os, sys
from pathlib import Path
from timeball.cluster.runtime.data_lock import DataLock
if sys.argv[2] == "False":
    fcntl.flock = lambda *_: None
lock = DataLock(Path(sys.argv[1]))
os.kill(os.getpid(), 9)
"""


@pytest.fixture
def clock(monkeypatch):
    """Virtual time, in which no holder answers unless a test makes it."""
    clock = SimpleNamespace(now=0.0, slept=0.0, step=0.0, on_sleep=lambda: None)

    def sleep(seconds):
        clock.now += seconds
        clock.slept += seconds
        clock.on_sleep()

    fake = SimpleNamespace(
        monotonic=lambda: clock.now, time=lambda: clock.now + clock.step, sleep=sleep
    )
    monkeypatch.setattr(data_lock, "time", fake)
    monkeypatch.setattr(data_lock, "LIST_EVERY_S", 3600)
    return clock


@pytest.fixture
def no_locks(monkeypatch):
    monkeypatch.setattr(fcntl, "flock", lambda *_: None)


@pytest.fixture
def machines(monkeypatch, no_locks):
    """Every process is on a machine of its own."""
    monkeypatch.setattr(data_lock, "_boot_id", lambda: os.urandom(8).hex())


def records(directory):
    return sorted(each.name for each in directory.glob("holder.*"))


def test_holder_on_another_machine_answers_and_keeps_the_data(tmp_path, machines, monkeypatch):
    monkeypatch.setattr(data_lock, "LIST_EVERY_S", 0.01)
    with closing(DataLock(tmp_path)) as holder:
        before = records(tmp_path)
        with pytest.raises(InUseElsewhere, match=f"process {os.getpid()} on .* not its locks"):
            DataLock(tmp_path)
        holder.confirm()
        assert records(tmp_path) == before
    assert records(tmp_path) == []


@linux_only
def test_frozen_holder_on_this_machine_keeps_the_data(tmp_path, no_locks, clock):
    with closing(DataLock(tmp_path)) as holder:
        with pytest.raises(InUseElsewhere, match="runs but does not answer"):
            DataLock(tmp_path)
        holder.confirm()


@pytest.mark.parametrize("stopped_clock", [False, True])
def test_silent_holder_is_replaced_and_changes_nothing_afterwards(
    tmp_path, machines, clock, stopped_clock
):
    disk, path = RealDisk(), tmp_path / "journal"
    with closing(disk.lock(tmp_path)), closing(disk.create(path)) as file:
        file.append(b"old")
        with closing(DataLock(tmp_path)):
            assert clock.slept == pytest.approx(ANSWER_S)
            if stopped_clock:  # the holder's machine was asleep
                clock.now, clock.step = 0.0, clock.now
            for change in (
                lambda: file.append(b"late"),
                lambda: file.truncate(0),
                file.sync,
                lambda: disk.create(path),
                lambda: disk.replace(path, tmp_path / "other"),
                lambda: disk.remove(path),
                lambda: disk.free_bytes(tmp_path),
            ):
                with pytest.raises(OSError, match="has taken over"):
                    change()
    assert path.read_bytes() == b"old"


def test_newcomer_goes_on_as_soon_as_the_holder_ends(tmp_path, machines, clock):
    clock.on_sleep = DataLock(tmp_path).close
    DataLock(tmp_path).close()
    assert 0 < clock.slept < 1


@pytest.mark.parametrize("locks_work", [True, pytest.param(False, marks=linux_only)])
def test_start_after_a_kill_on_this_machine_does_not_wait(tmp_path, clock, request, locks_work):
    subprocess.run([sys.executable, "-c", KILLED, tmp_path, str(locks_work)], check=False)
    (killed,) = records(tmp_path)
    if not locks_work:
        request.getfixturevalue("no_locks")
    with closing(DataLock(tmp_path)):
        assert (clock.slept, killed in records(tmp_path)) == (0, False)


def test_copy_of_a_directory_in_use_opens_at_once(tmp_path, clock):
    with closing(RealDisk().lock(tmp_path / "data")):
        DataLock(shutil.copytree(tmp_path / "data", tmp_path / "copy")).close()
    assert clock.slept == 0


def test_holder_without_a_free_file_descriptor_goes_on(tmp_path, clock, monkeypatch):
    def exhausted(_path):
        raise OSError(errno.EMFILE, "Too many open files")

    with closing(DataLock(tmp_path)) as holder, monkeypatch.context() as patch:
        (record,) = records(tmp_path)
        clock.now += VALID_S
        patch.setattr(os, "listdir", exhausted)
        holder.confirm()
        (tmp_path / record).unlink()
        with pytest.raises(FileNotFoundError):
            holder.confirm()


def test_holder_goes_on_after_empty_files_are_deleted(tmp_path, clock):
    with closing(DataLock(tmp_path)) as holder:
        for path in tmp_path.iterdir():
            if not path.stat().st_size:
                path.unlink()
        clock.now += VALID_S
        holder.confirm()
        with pytest.raises(data_lock.InUse, match="in use by another process"):
            DataLock(tmp_path)


def test_data_is_locked_on_a_full_disk(tmp_path, monkeypatch):
    def full(*_arguments):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "pwrite", full)
    with closing(DataLock(tmp_path)):
        assert len(records(tmp_path)) == 1


def test_record_takes_the_spare_space_of_a_disk_that_creates_no_file(tmp_path, monkeypatch):
    """As XFS does; `test_full_xfs.py` has a real one."""
    DataLock(tmp_path).close()
    lock = tmp_path / "lock"
    size = lock.stat().st_size
    open_descriptor = data_lock.files.open_descriptor

    def open_on_a_full_disk(path, *arguments):
        if not os.path.exists(path) and size - lock.stat().st_size < 300 * 1024:
            raise OSError(errno.ENOSPC, "No space left on device")
        return open_descriptor(path, *arguments)

    monkeypatch.setattr(data_lock.files, "open_descriptor", open_on_a_full_disk)
    for _ in range(2):
        with closing(DataLock(tmp_path)):
            assert len(records(tmp_path)) == 1


class Interleaving:
    """Runs one thread at a time. A thread can stand still for any time at each of its steps."""

    def __init__(self, seed):
        self.random, self.now = random.Random(seed), 0.0
        self._turns, self._done = {}, threading.Semaphore(0)

    def pause(self, seconds=0.0):
        own = threading.current_thread()
        stall = self.random.choice([0.0] * 12 + [0.5, 2.0, 4.0, 10.0])
        turn = threading.Semaphore(0)
        self._turns[own] = (self.now + seconds + stall, self.random.random(), turn)
        self._done.release()
        turn.acquire()

    def run(self, functions):
        def main(function):
            self.pause()
            try:
                function()
            finally:
                self._done.release()

        threads = [threading.Thread(target=main, args=[each]) for each in functions]
        for thread in threads:
            thread.start()
            self._done.acquire()
        while self._turns:
            self.now, _, turn = self._turns.pop(min(self._turns, key=self._turns.get))
            turn.release()
            self._done.acquire()
        for thread in threads:
            thread.join()


def writers_of(directory, seed, patch):
    """Let three processes come, write, and end or crash. Return who has written, in order."""
    threads, writes, locks = Interleaving(seed), [], []
    fake = SimpleNamespace(
        monotonic=lambda: threads.now, time=lambda: threads.now, sleep=threads.pause
    )
    patch.setattr(data_lock, "time", fake)

    def interruptible(method):
        def step(*arguments):
            threads.pause()
            result = method(*arguments)
            threads.pause()
            return result

        return step

    patch.setattr(DataLock, "_list", interruptible(DataLock._list))
    patch.setattr(DataLock, "_remove", interruptible(DataLock._remove))

    def process():
        for _ in range(2):
            threads.pause(threads.random.choice([0, 0, 1, 7]))
            with suppress(InUseElsewhere, OSError):
                lock = DataLock(directory)
                locks.append(lock)
                for _ in range(threads.random.randrange(1, 8)):
                    lock.confirm()
                    writes.append(locks.index(lock))
                    threads.pause(1)
                if threads.random.random() < 0.5:
                    lock.close()

    threads.run([process] * 3)
    patch.undo()
    for lock in locks:
        lock.close()
    return writes


def test_no_process_writes_after_its_successor_in_any_interleaving(tmp_path, machines, monkeypatch):
    monkeypatch.setattr(data_lock, "LIST_EVERY_S", 3600)
    monkeypatch.setattr(data_lock, "_POLL_S", 1.0)
    handovers = 0
    for seed in range(60):
        with monkeypatch.context() as patch:
            writes = writers_of(tmp_path, seed, patch)
        turns = [one for before, one in zip([None, *writes], writes, strict=False) if one != before]
        assert len(turns) == len(set(turns)), (seed, writes)
        handovers += len(turns) - 1
    assert handovers > 60
