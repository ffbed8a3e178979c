"""Journal, snapshots and metadata agree after any crash; corruption names the file."""

import random
from collections.abc import Callable, Iterable
from pathlib import Path

import pytest

from support.raft_harness import ListMachine, SimDisk
from timeball.cluster.raft.config import RaftSettings
from timeball.cluster.raft.errors import Corrupted, Misconfigured
from timeball.cluster.raft.storage.memory_log import Entry
from timeball.cluster.raft.storage.metadata import cluster_id
from timeball.cluster.raft.storage.snapshots import SnapshotPosition, SnapshotStore
from timeball.cluster.raft.storage.storage import Storage

DIR = Path("/data")
SETTINGS = RaftSettings(segment_bytes=200, journal_step_bytes=200, trailing_entries=3)
CLUSTER = cluster_id("timeball", "abc")


class PowerLost(BaseException):
    """Ends a test's node in the middle of an operation."""


class FragileDisk(SimDisk):
    """Loses power before its nth change."""

    def __init__(self) -> None:
        super().__init__()
        self.left = -1

    def _change(self) -> None:
        if self.left == 0:
            raise PowerLost
        self.left -= 1

    def may_fail(self, action: str, path: Path) -> None:
        if action not in ("open", "read"):
            self._change()
        super().may_fail(action, path)


def opened(disk: SimDisk, node: str = "a", cluster: str = CLUSTER) -> tuple[Storage, ListMachine]:
    disk.locked = False
    storage, machine = Storage(disk, DIR, SETTINGS), ListMachine()
    storage.open(cluster, node, machine)
    return storage, machine


def filled(disk: SimDisk, *snapshots_at: int, last: int = 30) -> tuple[Storage, ListMachine]:
    """Entries 1 to `last`, applied, with snapshots on the way."""
    storage, machine = opened(disk)
    storage.save_vote(1, "a")
    storage.save_status("voter", {"a": 1})
    for index in range(1, last + 1):
        storage.append(Entry(b"%d" % index, index, 1))
        storage.sync()
        machine.apply(index, b"%d" % index)
        if index in snapshots_at:
            take_snapshot(storage, index, machine.dump())
    return storage, machine


def write_snapshot(
    snapshots: SnapshotStore, position: SnapshotPosition, chunks: Iterable[bytes]
) -> None:
    """Store a snapshot in one go."""
    writing = snapshots.begin(position)
    writing.open()
    for chunk in chunks:
        writing.add(chunk)
    writing.seal()
    snapshots.publish(writing)
    writing.close()


def take_snapshot(storage: Storage, index: int, chunks: Iterable[bytes]) -> None:
    """The steps of a node that takes a snapshot, in one go."""
    position = SnapshotPosition(index, 1)
    write_snapshot(storage.snapshots, position, chunks)
    storage.remove_old(storage.adopt(position))
    while storage.forget_some():
        pass


def everything(storage: Storage, machine: ListMachine) -> list[bytes]:
    """What state and log hold together."""
    tail = range(storage.position.index + 1, storage.log.last_index + 1)
    return machine.entries() + [storage.log.get(index).data for index in tail]


def crash_at_every_change(
    prepare: Callable[[SimDisk], Callable[[], object]], check: Callable[[SimDisk, bool], None]
) -> None:
    """Run an operation, with a loss of power before its 1st, 2nd, ... change, and check."""
    for at in range(1000):
        for seed in range(4):
            disk = FragileDisk()
            operation = prepare(disk)
            disk.left = at
            done = True
            try:
                operation()
            except PowerLost:
                done = False
            disk.left = -1
            disk.crash(random.Random(seed))
            check(disk, done)
        if done:
            assert at > 3
            return
    raise AssertionError("the operation never ended")


# Defects F2 and F3 of decision 0002.
def test_crash_at_any_point_of_a_snapshot_loses_no_entry():
    def prepare(disk: SimDisk) -> Callable[[], object]:
        storage, machine = filled(disk, 10, 20)
        return lambda: take_snapshot(storage, 30, machine.dump())

    def check(disk: SimDisk, done: bool) -> None:
        storage, machine = opened(disk)
        assert everything(storage, machine) == [b"%d" % n for n in range(1, 31)]
        assert storage.position.index == 30 or not done
        assert not [name for name in disk.names(DIR) if name.endswith(".tmp")]

    crash_at_every_change(prepare, check)


# Defect F11 of decision 0002.
def test_crash_at_any_point_of_a_snapshot_install_leaves_no_partial_state():
    donor = SimDisk()
    filled(donor, 30)
    file = next(data for path, data in donor.files.items() if path.name.startswith("snapshot-"))

    def prepare(disk: SimDisk) -> Callable[[], object]:
        storage, _ = opened(disk)
        storage.save_vote(1, None)
        for index in range(1, 41):
            storage.append(Entry(b"divergent", index, 0))
        storage.journal.write(storage.journal.batch())

        def install() -> None:
            storage.snapshots.incoming_start()
            storage.snapshots.incoming_append(bytes(file.written))
            storage.snapshots.incoming_sync()
            storage.install(storage.snapshots.incoming_snapshot())

        return install

    def check(disk: SimDisk, done: bool) -> None:
        storage, machine = opened(disk)
        if storage.position.index == 30:
            assert everything(storage, machine) == [b"%d" % n for n in range(1, 31)]
        else:
            assert not done
            assert machine.applied == []
        storage.append(Entry(b"next", storage.log.last_index + 1, 1))
        storage.journal.write(storage.journal.batch())

    crash_at_every_change(prepare, check)


def test_crash_while_creating_a_data_directory_does_not_prevent_the_next_start():
    def prepare(disk: SimDisk) -> Callable[[], object]:
        return lambda: opened(disk)

    def check(disk: SimDisk, done: bool) -> None:
        storage, _ = opened(disk)
        storage.append(Entry(b"1", 1, 0))
        storage.journal.write(storage.journal.batch())

    crash_at_every_change(prepare, check)


@pytest.mark.parametrize("seed", range(8))
def test_a_stored_or_received_snapshot_is_durable_on_return(seed: int):
    disk = SimDisk()
    store = SnapshotStore(disk, DIR)
    write_snapshot(store, SnapshotPosition(7, 1), [b"state"])
    raw = bytes(disk.files[newest_snapshot(disk)].written)
    disk.crash(random.Random(seed))
    assert store.newest() is not None
    assert store.newest().position == SnapshotPosition(7, 1)
    disk = SimDisk()
    store = SnapshotStore(disk, DIR)
    store.incoming_start()
    store.incoming_append(raw)
    store.incoming_sync()
    store.incoming_publish(7)
    disk.crash(random.Random(seed))
    assert store.newest() is not None
    assert list(store.newest().chunks()) == [b"state"]


def test_follower_that_crashes_while_a_snapshot_replaces_its_segments_starts_again():
    donor = SimDisk()
    filled(donor, 30)
    raw = bytes(donor.files[newest_snapshot(donor)].written)

    def prepare(disk: SimDisk) -> Callable[[], object]:
        storage, _ = filled(disk, last=10)
        storage.mark()
        storage.snapshots.incoming_start()
        storage.snapshots.incoming_append(raw)
        storage.snapshots.incoming_sync()
        return lambda: storage.install(storage.snapshots.incoming_snapshot())

    def check(disk: SimDisk, done: bool) -> None:
        assert len(everything(*opened(disk))) in ([30] if done else [10, 30])

    crash_at_every_change(prepare, check)


def test_second_snapshot_of_an_index_never_takes_the_name_from_the_first():
    """A leader may list and open its newest snapshot while another thread publishes one."""

    class Listed(SimDisk):
        def replace(self, source: Path, target: Path) -> None:
            before = {path for path in self.files if path.name.startswith("snapshot-")}
            super().replace(source, target)
            assert before <= self.files.keys()

    store = SnapshotStore(Listed(), DIR)
    for _ in range(3):
        write_snapshot(store, SnapshotPosition(7, 1), [b"state"])
    assert [list(one.chunks()) for one in store.candidates()] == [[b"state"]] * 2


def newest_snapshot(disk: SimDisk) -> Path:
    return max(path for path in disk.files if path.name.startswith("snapshot-"))


def _middle(disk: SimDisk, path: Path) -> int:
    """The middle of a file's data; zeros may follow it."""
    return len(disk.files[path].written.rstrip(b"\0")) // 2


def damage_truncated(disk: SimDisk, path: Path) -> None:
    del disk.files[path].written[_middle(disk, path) :]


def damage_flipped(disk: SimDisk, path: Path) -> None:
    disk.files[path].written[_middle(disk, path)] ^= 4


def damage_emptied(disk: SimDisk, path: Path) -> None:
    disk.files[path].written.clear()


def damage_version(disk: SimDisk, path: Path) -> None:
    disk.files[path].written[7] += 1


def damage_trailer(disk: SimDisk, path: Path) -> None:
    disk.files[path].written += b"more"


damages = pytest.mark.parametrize(
    "damage",
    [damage_truncated, damage_flipped, damage_emptied, damage_version, damage_trailer],
)


@damages
def test_corrupted_snapshot_falls_back_to_the_previous_one(damage):
    disk = SimDisk()
    filled(disk, 10, 20)
    damage(disk, newest_snapshot(disk))
    storage, machine = opened(disk)
    assert storage.position.index == 10
    assert everything(storage, machine) == [b"%d" % n for n in range(1, 31)]
    assert any(name.endswith(".damaged") for name in disk.names(DIR))
    opened(disk)


@damages
def test_corrupted_only_snapshot_falls_back_to_the_full_journal(damage):
    disk = SimDisk()
    filled(disk, 20)
    damage(disk, newest_snapshot(disk))
    storage, machine = opened(disk)
    assert everything(storage, machine) == [b"%d" % n for n in range(1, 31)]


@damages
def test_node_with_both_snapshots_corrupted_refuses_to_start(damage):
    disk = SimDisk()
    filled(disk, 10, 20, 30)
    for path in [p for p in disk.files if p.name.startswith("snapshot-")]:
        damage(disk, path)
    with pytest.raises(Corrupted, match="snapshot-00000000000000000030"):
        opened(disk)


def test_every_bit_flip_in_a_snapshot_is_detected():
    for at in range(0, 1000):
        disk = SimDisk()
        filled(disk, 20)
        path = newest_snapshot(disk)
        if at >= len(disk.files[path].written):
            break
        disk.files[path].written[at] ^= 1 << at % 8
        storage, _ = opened(disk)
        assert storage.position.index == 0
    assert at > 100


def test_snapshot_that_the_state_machine_rejects_is_treated_as_corrupted():
    disk = SimDisk()
    storage, _ = filled(disk, 10)
    take_snapshot(storage, 20, [b"not a dump"])
    storage, _ = opened(disk)
    assert storage.position.index == 10


def test_gap_between_the_snapshot_and_the_journal_fails_startup():
    disk = SimDisk()
    filled(disk, 10, 20, 30)
    for path in [p for p in disk.files if p.name.startswith("snapshot-")]:
        del disk.files[path]
    with pytest.raises(Corrupted, match="the journal begins here, but the snapshot ends at 0"):
        opened(disk)


def test_missing_journal_fails_startup():
    disk = SimDisk()
    filled(disk)
    for path in [p for p in disk.files if p.name.startswith("journal-")]:
        del disk.files[path]
    with pytest.raises(Corrupted, match="the journal is missing"):
        opened(disk)


def test_journal_without_a_metadata_file_fails_startup():
    disk = SimDisk()
    filled(disk)
    del disk.files[DIR / "metadata"]
    with pytest.raises(Corrupted, match="metadata"):
        opened(disk)


def test_metadata_older_than_the_journal_fails_startup():
    disk = SimDisk()
    storage, _ = opened(disk)
    old = disk.files[DIR / "metadata"]
    storage.save_vote(7, None)
    storage.append(Entry(b"1", 1, 7))
    storage.journal.write(storage.journal.batch())
    disk.files[DIR / "metadata"] = old
    with pytest.raises(Corrupted, match="older than the journal"):
        opened(disk)


def test_every_bit_flip_in_the_metadata_is_detected():
    disk = SimDisk()
    filled(disk)
    raw = disk.files[DIR / "metadata"].written
    for at in range(len(raw)):
        raw[at] ^= 1 << at % 8
        with pytest.raises(Corrupted, match="metadata"):
            opened(disk)
        raw[at] ^= 1 << at % 8
    opened(disk)


def test_crash_while_voting_never_loses_an_earlier_vote():
    def prepare(disk: SimDisk) -> Callable[[], object]:
        storage, _ = opened(disk)
        storage.save_vote(3, "b")

        def vote_twice() -> None:
            storage.save_vote(4, "c")
            storage.save_status("voter", {"a": 1})

        return vote_twice

    def check(disk: SimDisk, done: bool) -> None:
        storage, _ = opened(disk)
        stored = storage.metadata
        assert (stored.term, stored.vote) in [(3, "b"), (4, "c")]
        assert not done or stored.standing == "voter"

    crash_at_every_change(prepare, check)


def test_data_directory_of_another_node_is_rejected():
    disk = SimDisk()
    opened(disk)
    with pytest.raises(Misconfigured, match="belongs to node 'a', this node is 'b'"):
        opened(disk, node="b")


def test_data_directory_with_another_member_list_is_rejected():
    disk = SimDisk()
    opened(disk)
    with pytest.raises(Misconfigured, match="another list of members"):
        opened(disk, cluster=cluster_id("timeball", "abcd"))


def test_cluster_id_depends_on_member_names_but_not_their_order():
    assert cluster_id("x", ["a", "b"]) == cluster_id("x", ["b", "a"])
    ids = {cluster_id(*args) for args in [("x", "ab"), ("y", "ab"), ("x", ["ab"]), ("xa", "b")]}
    assert len(ids) == 4


def test_data_directory_in_use_is_rejected():
    disk = SimDisk()
    opened(disk)
    with pytest.raises(Misconfigured, match="in use"):
        Storage(disk, DIR, SETTINGS).open(CLUSTER, "a", ListMachine())
