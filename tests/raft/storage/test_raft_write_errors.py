"""A start relies on nothing that a failed write has left only in the page cache."""

import copy
import errno
import random
from contextlib import suppress
from itertools import count
from pathlib import Path

import pytest

from support.raft_harness import ListMachine, SimDisk
from timeball._system import files
from timeball.cluster.raft.config import RaftSettings
from timeball.cluster.raft.errors import DiskFull
from timeball.cluster.raft.storage.filesystem import RealDisk
from timeball.cluster.raft.storage.journal import MAGIC, segment_name
from timeball.cluster.raft.storage.memory_log import Entry
from timeball.cluster.raft.storage.snapshots import SnapshotPosition
from timeball.cluster.raft.storage.storage import Storage

DIR = Path("/data")
SETTINGS = RaftSettings(segment_bytes=4_000, journal_step_bytes=1_024)


class Killed(BaseException):
    """Ends a node's process before a change of its disk."""


class SickDisk(SimDisk):
    """Has one fault, at a chosen step."""

    def __init__(self) -> None:
        super().__init__()
        self.fault = ""
        self.steps_left = -1
        self.before_write = None

    def may_fail(self, action: str, path: Path) -> None:
        super().may_fail(action, path)
        if action == "append" and self.before_write:
            self.before_write()
        if action == "sync" or (self.fault == "kill" and action not in ("open", "read")):
            self.steps_left -= 1
            if self.steps_left == -1:
                raise Killed if self.fault == "kill" else OSError(errno.EIO, "write error")

    def strikes(self, fault: str, step: int, work) -> bool:
        """Run `work` until the fault ends it. Return False if it has fewer steps."""
        self.fault = fault
        self.steps_left = step
        with suppress(Killed, OSError):
            work()
        has_struck = self.steps_left < 0
        self.steps_left = -1
        return has_struck


class Node:
    """Uses its storage as a follower does, and remembers what it has acknowledged."""

    def __init__(self) -> None:
        self.disk = SickDisk()
        self.acknowledged: list[bytes] = []
        self.term = 0

    def __deepcopy__(self, memo) -> Node:
        other = Node()
        other.disk = copy.deepcopy(self.disk)
        other.acknowledged = list(self.acknowledged)
        other.term = self.term
        return other

    def start(self) -> None:
        self.disk.locked = False
        self.storage = Storage(self.disk, DIR, SETTINGS)
        machine = ListMachine()
        self.storage.open("cluster", "a", machine)
        indexes = range(self.storage.position.index + 1, self.storage.log.last_index + 1)
        found = machine.entries() + [self.storage.entry(index).data for index in indexes]
        assert found[: len(self.acknowledged)] == self.acknowledged
        assert self.storage.metadata.term >= self.term
        self.acknowledged = found
        self.term = self.storage.metadata.term

    def vote(self) -> None:
        self.storage.save_vote(self.term + 1, "b")
        self.term += 1

    def write(self, *sizes: int) -> None:
        first = len(self.acknowledged) + 1
        batch = [random.Random(f"{first} {self.term} {size}").randbytes(size) for size in sizes]
        for index, data in enumerate(batch, first):
            self.storage.append(Entry(data, index, self.term))
        self.storage.sync()
        self.acknowledged += batch

    def drop_entries(self, number: int) -> None:
        del self.acknowledged[-number:]
        self.storage.truncate_from(len(self.acknowledged) + 1)

    def publish_snapshot(self) -> SnapshotPosition:
        machine = ListMachine()
        machine.applied = list(enumerate(self.acknowledged, 1))
        index = len(self.acknowledged)
        position = SnapshotPosition(index, self.storage.log.term_at(index))
        self.storage.snapshots.write(position, machine.dump())
        return position

    def take_snapshot(self) -> None:
        self.storage.remove_old(self.storage.adopt(self.publish_snapshot()))

    def live(self) -> None:
        """Make every kind of write."""
        self.start()
        self.vote()
        self.write(1_300, 20, 700)
        self.storage.journal.prepare()
        self.write(2_100)
        self.take_snapshot()
        self.write(600, 600)
        self.storage.mark()
        self.storage.journal.roll()
        self.write(900)
        self.vote()
        self.drop_entries(2)
        self.write(1_500)
        self.take_snapshot()

    def check_until_a_power_cut(self, sizes=(30, 2_500, 1_600, 10)) -> None:
        """Start, and acknowledge more. Cut the power after each step."""
        self.start()
        self.check_power_cut()
        self.vote()
        for size in sizes:
            self.write(size)
            self.check_power_cut()

    def check_power_cut(self) -> None:
        for seed in range(2):
            other = copy.deepcopy(self)
            other.disk.crash(random.Random(seed))
            other.start()


def struck(node: Node, fault: str, work):
    """Yield copies of a node whose `work` has met the fault, one for each step."""
    for step in count():
        other = copy.deepcopy(node)
        if not other.disk.strikes(fault, step, lambda other=other: work(other)):
            assert step > 0
            return
        yield other


def after_a_lost_batch() -> Node:
    node = Node()
    node.start()
    node.vote()
    node.write(100)
    node.storage.journal.reserve()
    assert node.disk.strikes("error", 0, lambda: node.write(700, 700))
    return node


@pytest.mark.parametrize("fault", ["error", "kill"])
@pytest.mark.parametrize("evicted", [0, 0.5, 1])
def test_fault_at_any_write_loses_nothing_that_is_acknowledged_later(fault, evicted):
    rng = random.Random(0)
    for node in struck(Node(), fault, Node.live):
        for data in node.disk.files.values():
            data.evict(lambda: rng.random() < evicted)
        node.check_until_a_power_cut()


@pytest.mark.parametrize("second", ["error", "kill", "power cut"])
@pytest.mark.parametrize("first", ["error", pytest.param("kill", marks=pytest.mark.slow)])
def test_second_fault_at_any_step_of_the_next_start_loses_nothing(first, second):
    rng = random.Random(0)
    for halted in struck(Node(), first, Node.live):
        for node in struck(halted, "error" if second == "error" else "kill", Node.start):
            if second == "power cut":
                node.disk.crash(rng)
            node.check_until_a_power_cut(sizes=[2_500])


def test_torn_tail_stays_removed_whichever_write_of_its_removal_fails():
    for seed in range(8):
        torn = after_a_lost_batch()
        torn.disk.crash(random.Random(seed))
        for node in struck(torn, "error", Node.start):
            node.start()
            node.disk.crash(random.Random(seed))
            node.start()
            assert node.storage.journal.cut_bytes == 0


def test_start_without_space_for_new_zeros_removes_a_torn_tail_for_good():
    for seed in range(8):
        node = after_a_lost_batch()
        node.disk.crash(random.Random(seed))
        node.disk.capacity = 0
        node.start()
        node.disk.crash(random.Random(seed))
        node.start()
        assert node.storage.journal.cut_bytes == 0


def test_start_on_a_full_disk_stores_the_batch_that_was_lost():
    node = after_a_lost_batch()
    node.disk.capacity = 0
    node.start()
    assert len(node.acknowledged) == 3
    node.check_power_cut()


def test_start_on_a_full_copy_on_write_disk_accepts_only_what_the_disk_has():
    full = OSError(errno.ENOSPC, "No space left on device")
    node = after_a_lost_batch()
    node.disk.fail["append"] = full
    with pytest.raises(DiskFull):
        node.start()
    node.start()
    assert len(node.acknowledged) == 1
    node.check_power_cut()
    node.disk.fail.clear()
    node.check_until_a_power_cut()


def test_header_that_was_lost_is_stored_although_it_is_evicted_during_the_start():
    node = after_a_lost_batch()
    node.start()
    assert node.disk.strikes("error", 2, node.storage.journal.roll)
    newest = node.disk.files[DIR / segment_name(4)]
    node.disk.before_write = newest.evict
    node.start()
    assert newest.synced.startswith(MAGIC)


def test_zeros_whose_write_fails_are_removed():
    node = after_a_lost_batch()
    node.start()
    size = node.disk.used
    assert node.disk.strikes("error", 0, lambda: node.write(5_000))
    assert node.disk.used == size


def test_lost_batch_that_fills_its_file_is_stored():
    node = Node()
    node.start()
    assert node.disk.strikes("error", 0, lambda: node.write(907))
    node.start()
    assert len(node.acknowledged) == 1
    node.check_power_cut()


@pytest.mark.parametrize("is_cut", [False, True])
def test_zeros_that_are_lost_after_a_kill_are_allocated_again(is_cut):
    node = Node()
    node.start()
    node.write(960)  # ends just before a sector does
    node.write(100)
    if is_cut:
        node.drop_entries(1)
    (journal,) = [path for path in node.disk.files if path.name.startswith("journal-")]
    node.disk.open(journal).append(bytes(4_096))  # and then the process is killed
    assert node.disk.strikes("error", 1, node.start)
    node.check_until_a_power_cut()


def test_no_file_is_removed_for_snapshots_whose_names_are_not_durable():
    node = Node()
    node.start()
    node.vote()
    for _ in range(2):
        node.write(4_000)
        node.write(4_000)
        node.disk.fail[f"sync {DIR.name}"] = OSError(errno.EIO, "write error")
        with pytest.raises(OSError, match="write error"):
            node.publish_snapshot()
        segments = node.storage.adopt(node.storage.position)
        with suppress(OSError):
            node.storage.remove_old(segments)
        assert all(path in node.disk.files for path in segments)
        node.disk.fail.clear()
    assert segments


def test_names_of_a_data_directory_and_its_new_parents_are_synced(tmp_path, monkeypatch):
    synced = []
    monkeypatch.setattr(files, "sync_directory", lambda path: synced.append(path.resolve()))
    data = tmp_path / "new/data"
    RealDisk().lock(data).close()
    assert set(synced) == {tmp_path, data.parent}
    synced.clear()
    RealDisk().lock(data).close()
    assert synced == [data.parent]


def test_data_directory_opens_although_its_parent_cannot_be_synced(tmp_path, monkeypatch):
    def refuse(path):
        raise PermissionError(errno.EACCES, "Permission denied", path)

    monkeypatch.setattr(files, "sync_directory", refuse)
    RealDisk().lock(tmp_path / "data").close()
    assert (tmp_path / "data/lock").exists()
