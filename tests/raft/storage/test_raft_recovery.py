"""A recovery interrupted by a power loss leaves no partial cluster and can be repeated."""

from collections.abc import Callable
from pathlib import Path

from raft.storage.test_raft_storage import (
    CLUSTER,
    DIR,
    SETTINGS,
    crash_at_every_change,
    everything,
    filled,
    opened,
)
from support.raft_harness import ListMachine, SimDisk
from timeball.cluster.raft.storage.metadata import MetadataStore
from timeball.cluster.raft.storage.recovery import recover_from_survivor
from timeball.cluster.raft.storage.storage import Storage

DIRECTORIES = {"a": DIR, "b": Path("/of-b"), "c": Path("/of-c")}
ENTRIES = [b"%d" % n for n in range(1, 31)]


def recover(disk: SimDisk) -> int:
    """Force a new cluster from the disk of `a`, and return its last index."""
    disk.locked = False
    numbers = iter((100, 101, 102))
    return recover_from_survivor(
        disk, "a", DIRECTORIES, CLUSTER, ListMachine(), SETTINGS, lambda: next(numbers)
    )  # fmt: skip


def lost_power(disk: SimDisk) -> Callable[[], object]:
    storage, _ = filled(disk, 10, 20)
    storage.close()
    return lambda: recover(disk)


def check_all_agree(disk: SimDisk) -> None:
    for name, directory in DIRECTORIES.items():
        disk.locked = False
        storage, machine = Storage(disk, directory, SETTINGS), ListMachine()
        storage.open(CLUSTER, name, machine)
        assert everything(storage, machine) == ENTRIES
        assert storage.metadata.founders == {"a": 100, "b": 101, "c": 102}
        assert storage.metadata.incarnation == storage.metadata.founders[name]
        assert (storage.metadata.term, storage.metadata.vote) == (2, None)
        storage.close()


def test_power_loss_during_forced_recovery_leaves_no_partial_cluster():
    def check(disk: SimDisk, done: bool) -> None:
        changed = MetadataStore(disk, DIR).load(CLUSTER, "a").term == 2
        assert changed or not done
        if not changed:  # once the other directories are emptied, the recovery can be repeated
            for path in [path for path in disk.files if path.parent != DIR]:
                disk.remove(path)
            assert recover(disk) == 30
        check_all_agree(disk)

    crash_at_every_change(lost_power, check)


def test_survivor_that_crashes_in_its_first_start_after_a_recovery_starts_again():
    def prepare(disk: SimDisk) -> Callable[[], object]:
        filled(disk, last=10)[0].mark()
        recover(disk)
        return lambda: opened(disk)

    def check(disk: SimDisk, _done: bool) -> None:
        assert everything(*opened(disk)) == ENTRIES[:10]

    crash_at_every_change(prepare, check)


def test_a_disk_keeps_its_first_id():
    storage, _ = filled(SimDisk(), last=3)
    storage.identify(7)
    storage.identify(8)
    assert storage.metadata.incarnation == 7
