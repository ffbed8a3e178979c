"""Every kind of corruption of every file in a data directory has its documented outcome.

Whatever a crash can leave is repaired. Anything else is reported with the file name, and the node
refuses to start.
"""

import errno
import random
from collections.abc import Callable
from pathlib import Path

import pytest

from raft.storage import test_raft_storage
from raft.storage.test_raft_storage import (
    CLUSTER,
    DIR,
    FragileDisk,
    crash_at_every_change,
    damage_emptied,
    damage_flipped,
    damage_truncated,
    everything,
    filled,
    newest_snapshot,
    opened,
)
from support.raft_harness import ListMachine, SimDisk
from timeball._system import files
from timeball.cluster.raft.config import RaftSettings
from timeball.cluster.raft.errors import Corrupted, DiskFull
from timeball.cluster.raft.interface import MemberStatus
from timeball.cluster.raft.storage.filesystem import RealDisk
from timeball.cluster.raft.storage.memory_log import Entry
from timeball.cluster.raft.storage.metadata import BLANK
from timeball.cluster.raft.storage.preallocated_file import MARGIN
from timeball.cluster.raft.storage.storage import Storage


def segments(disk: SimDisk) -> list[Path]:
    return sorted(path for path in disk.files if path.name.startswith("journal-"))


def damage_removed(disk: SimDisk, path: Path) -> None:
    del disk.files[path]


def damage_zeroed(disk: SimDisk, path: Path) -> None:
    raw = disk.files[path].written
    raw[:] = bytes(len(raw))


all_damages = pytest.mark.parametrize(
    "damage",
    [damage_truncated, damage_flipped, damage_emptied, damage_removed, damage_zeroed],
)


def idle_disk(*snapshots_at: int) -> SimDisk:
    """Return the disk of a node that has been idle or stopped, so its acked index is saved."""
    disk = SimDisk()
    storage, _ = filled(disk, *snapshots_at)
    storage.mark()
    storage.close()
    return disk


@all_damages
@pytest.mark.parametrize("which", ["first", "middle", "last"])
def test_corrupted_journal_segment_fails_startup_and_is_named(damage, which: str):
    disk = idle_disk()
    files = segments(disk)
    assert len(files) > 3
    path = files[{"first": 0, "middle": len(files) // 2, "last": -1}[which]]
    damage(disk, path)
    with pytest.raises(Corrupted, match="journal-"):
        opened(disk)


@all_damages
def test_corrupted_metadata_file_fails_startup_and_is_named(damage):
    disk = idle_disk(10, 20)
    damage(disk, DIR / "metadata")
    with pytest.raises(Corrupted, match="metadata"):
        opened(disk)


@all_damages
def test_node_recovers_from_any_corruption_of_its_newest_snapshot(damage):
    disk = idle_disk(10, 20)
    damage(disk, newest_snapshot(disk))
    assert everything(*opened(disk)) == [b"%d" % n for n in range(1, 31)]


@all_damages
def test_corrupted_snapshot_without_a_fallback_fails_startup(damage):
    disk = idle_disk(10, 20, 30)
    for path in [p for p in disk.files if p.name.startswith("snapshot-")]:
        damage(disk, path)
    with pytest.raises(Corrupted, match=r"(snapshot|journal)-"):
        opened(disk)


def test_node_with_a_wiped_data_directory_starts_as_a_blank_member():
    """A wiped disk has no history, and must not vote as if it had."""
    disk = idle_disk(10)
    disk.wipe()
    storage, machine = opened(disk)
    assert machine.applied == []
    assert storage.metadata.standing == BLANK


def test_missing_lock_file_does_not_prevent_startup(tmp_path: Path):
    disk = RealDisk()
    for _ in range(2):
        storage = Storage(disk, tmp_path, RaftSettings(journal_step_bytes=4096))
        storage.open(CLUSTER, "a", ListMachine())
        storage.close()
        (tmp_path / "lock").unlink()


@pytest.mark.parametrize("action", ["open", "read"])
@pytest.mark.parametrize("name", ["journal-", "metadata"])
def test_unreadable_file_is_named_in_the_startup_error(action: str, name: str):
    disk = idle_disk(10, 20)
    path = next(str(path) for path in sorted(disk.files) if path.name.startswith(name))
    disk.fail[f"{action} {name}"] = OSError(errno.EIO, "Input/output error", path)
    with pytest.raises(OSError, match=name):
        opened(disk)


@pytest.mark.parametrize("action", ["open", "read"])
def test_unreadable_snapshot_falls_back_to_the_previous_one(action: str):
    disk = idle_disk(10, 20)
    newest = newest_snapshot(disk).name
    disk.fail[f"{action} {newest}"] = OSError(errno.EIO, "Input/output error")
    storage, machine = opened(disk)
    assert storage.position.index == 10
    assert everything(storage, machine) == [b"%d" % n for n in range(1, 31)]


def test_real_disk_errors_include_the_file_name(tmp_path: Path, monkeypatch):
    file = RealDisk().create(tmp_path / "some-file")

    def broken(*_: object) -> None:
        raise OSError(errno.EIO, "Input/output error")

    for call in ("pwrite", "pread", "ftruncate", "fdatasync", "fsync"):
        monkeypatch.setattr(f"timeball.cluster.raft.storage.filesystem.os.{call}", broken)
    for work in (
        lambda: file.append(b"x"),
        lambda: file.write(0, b"x"),
        lambda: file.read(0, 1),
        lambda: file.truncate(0),
        file.sync,
    ):
        with pytest.raises(OSError, match="some-file"):
            work()
    with pytest.raises(OSError, match=tmp_path.name):
        RealDisk().sync_directory(tmp_path)


# The acked index: the loss of acknowledged entries is detected.


def test_missing_last_segment_is_detected_after_writes_under_load():
    """The node was never idle, but starting the segment saved the acked index."""
    disk = SimDisk()
    filled(disk)
    del disk.files[segments(disk)[-1]]
    with pytest.raises(Corrupted, match="the log ends at entry"):
        opened(disk)


def test_missing_journal_is_detected_even_when_a_snapshot_exists():
    disk = idle_disk(10, 20)
    for path in segments(disk):
        del disk.files[path]
    with pytest.raises(Corrupted, match="the journal is missing"):
        opened(disk)


@pytest.mark.parametrize("standing", ["voter", "joining", "blank"])
def test_missing_journal_is_detected_on_a_disk_that_has_only_voted(standing: MemberStatus):
    disk = SimDisk()
    storage, _ = opened(disk)
    if standing != BLANK:
        storage.save_status(standing, {"a": 1})
    storage.close()
    for path in segments(disk):
        del disk.files[path]
    if standing == "voter":
        with pytest.raises(Corrupted, match="the journal is missing"):
            opened(disk)
    else:
        opened(disk)


def test_acked_index_is_saved_with_every_vote_and_on_request():
    disk = SimDisk()
    storage, _ = filled(disk, last=3)
    storage.save_vote(2, None)
    assert storage.metadata.acked_index == 3
    storage.append(Entry(b"4", 4, 2))
    storage.sync()
    assert storage.metadata.acked_index == 3
    storage.mark()
    assert storage.metadata.acked_index == 4
    syncs = disk.syncs
    storage.mark()
    assert disk.syncs == syncs, "there is nothing new to remember"


def test_acked_index_excludes_entries_that_are_not_yet_durable():
    storage, _ = filled(SimDisk(), last=3)
    storage.append(Entry(b"4", 4, 1))
    storage.save_vote(2, None)
    assert storage.metadata.acked_index == 3


def truncate_and_append(storage: Storage, first: int) -> Callable[[], object]:
    def run() -> None:
        storage.truncate_from(first)
        for index in (first, first + 1):
            storage.append(Entry(b"new", index, 2))
        storage.sync()

    return run


# Defect F7 of decision 0002.
@pytest.mark.parametrize("last", [9, 30])
@pytest.mark.parametrize("first", [5, 8])  # in the middle of a segment, and where one begins
def test_crash_during_conflict_truncation_is_not_mistaken_for_corruption(first: int, last: int):
    old = [b"%d" % n for n in range(1, last + 1)]
    kept = first - 1
    new = [*old[:kept], b"new", b"new"]

    def prepare(disk: SimDisk) -> Callable[[], object]:
        storage, _ = filled(disk, last=last)
        storage.mark()
        storage.save_vote(2, None)
        return truncate_and_append(storage, first)

    def check(disk: SimDisk, done: bool) -> None:
        storage, machine = opened(disk)
        found = everything(storage, machine)
        assert found[:kept] == old[:kept]
        assert found == new if done else found in (old, new, new[:kept], new[: kept + 1])
        # Entries acknowledged after that survive the next start.
        index = storage.log.last_index + 1
        storage.append(Entry(b"more", index, 2))
        storage.sync()
        assert storage.durable_index == index
        again, machine = opened(disk)
        assert everything(again, machine) == [*found, b"more"]

    crash_at_every_change(prepare, check)


# Defect F7 of decision 0002.
def test_truncation_lowers_the_durable_index():
    storage, _ = filled(SimDisk(), last=9)
    storage.sync()
    assert storage.durable_index == 9
    storage.truncate_from(8)
    assert storage.durable_index == 7
    storage.append(Entry(b"new", 8, 2))
    assert storage.unsynced
    assert storage.durable_index == 7
    storage.sync()
    assert storage.durable_index == 8
    assert not storage.unsynced


# Defect F11 of decision 0002.
def test_snapshot_that_replaces_a_longer_log_lowers_the_acked_index():
    donor, disk = SimDisk(), SimDisk()
    filled(donor, 20)
    raw = bytes(donor.files[newest_snapshot(donor)].written)
    storage, _ = filled(disk, last=25)
    storage.mark()
    storage.snapshots.incoming_start()
    storage.snapshots.incoming_append(raw)
    storage.snapshots.incoming_sync()
    storage.install(storage.snapshots.incoming_snapshot())
    storage.close()
    disk.crash(random.Random(1))
    storage, machine = opened(disk)
    assert everything(storage, machine) == [b"%d" % n for n in range(1, 21)]


# A full disk.


def small_disk(last: int = 5) -> tuple[SimDisk, Storage]:
    disk = SimDisk()
    storage, _ = filled(disk, last=last)
    storage.mark()
    return disk, storage


def test_append_on_a_full_disk_changes_nothing_and_can_be_retried():
    disk, storage = small_disk()
    before = {path: bytes(data.written) for path, data in disk.files.items()}
    disk.capacity = disk.used + 100
    storage.append(Entry(b"x" * 500, 6, 1))
    for _ in range(2):
        with pytest.raises(DiskFull, match="journal-"):
            storage.sync()
    assert {path: bytes(data.written) for path, data in disk.files.items()} == before
    assert storage.durable_index == 5
    disk.capacity = None
    storage.sync()
    assert storage.durable_index == 6
    again, machine = opened(disk)
    assert everything(again, machine)[-1] == b"x" * 500


def test_short_write_to_a_real_file_leaves_no_partial_data(tmp_path: Path, monkeypatch):
    storage = Storage(RealDisk(), tmp_path, RaftSettings(journal_step_bytes=4096))
    storage.open(CLUSTER, "a", ListMachine())
    storage.append(Entry(b"one", 1, 0))
    storage.sync()
    journal = next(tmp_path.glob("journal-*"))
    before = journal.read_bytes()
    pwrite = files.pwrite

    def short(fd: int, data: bytes, offset: int) -> int:
        if len(data) < 3000:
            raise OSError(errno.ENOSPC, "No space left on device")
        return pwrite(fd, bytes(data[:1000]), offset)

    storage.append(Entry(b"x" * 9000, 2, 0))
    monkeypatch.setattr(files, "pwrite", short)
    with pytest.raises(DiskFull, match="journal-"):
        storage.sync()
    assert journal.read_bytes() == before
    monkeypatch.undo()
    storage.sync()
    storage.close()
    storage = Storage(RealDisk(), tmp_path, RaftSettings(journal_step_bytes=4096))
    storage.open(CLUSTER, "a", ListMachine())
    assert storage.log.last_index == 2
    storage.close()


def test_segment_creation_on_a_full_disk_leaves_no_file():
    disk, storage = small_disk()
    names = disk.names(DIR)
    storage.append(Entry(b"x" * 400, 6, 1))
    storage.sync()  # now the segment is over its size
    names = disk.names(DIR)
    disk.capacity = disk.used
    storage.append(Entry(b"y", 7, 1))
    with pytest.raises(DiskFull):
        storage.sync()
    assert disk.names(DIR) == names
    disk.capacity = None
    storage.sync()
    assert len(disk.names(DIR)) == len(names) + 1


def test_vote_that_cannot_be_saved_on_a_full_disk_is_not_recorded():
    disk, storage = small_disk()
    raw = bytes(disk.files[DIR / "metadata"].written)
    disk.capacity = disk.used + 10
    with pytest.raises(DiskFull):
        storage.save_vote(7, "b")
    assert (storage.metadata.term, storage.metadata.vote) == (1, "a")
    assert disk.files[DIR / "metadata"].written == raw
    disk.capacity = None
    storage.save_vote(7, "b")


def test_new_segment_is_not_durable_until_the_metadata_records_it():
    """The first batch of a segment fit on the disk, but the metadata update did not."""
    disk, storage = small_disk()
    storage.append(Entry(b"x" * 400, 6, 1))
    storage.sync()
    storage.append(Entry(b"y", 7, 1))
    disk.fail["create metadata"] = OSError(errno.EDQUOT, "Disk quota exceeded")
    with pytest.raises(DiskFull):
        storage.sync()
    assert storage.journal.durable_index == 7
    assert storage.durable_index == 6
    assert storage.unsynced
    disk.fail.clear()
    storage.sync()
    assert storage.durable_index == 7


class CopyOnWrite(SimDisk):
    """A file system that needs free space even to overwrite data."""

    def __init__(self) -> None:
        super().__init__()
        self.passes: int | None = None

    def may_fail(self, action: str, path: Path) -> None:
        super().may_fail(action, path)
        if action == "append" and self.passes is not None:
            raw = self.files[path].written
            end = len(raw.rstrip(b"\0"))
            raw[end : end + self.passes] = b"\x01" * self.passes
            raise OSError(errno.ENOSPC, "No space left on device")


def test_partially_written_record_is_overwritten_on_retry(monkeypatch):
    monkeypatch.setattr(test_raft_storage, "SETTINGS", RaftSettings(journal_step_bytes=4096))
    disk = CopyOnWrite()
    storage, _ = filled(disk, last=3)
    storage.append(Entry(b"x" * 60, 4, 1))
    storage.append(Entry(b"x" * 20, 5, 1))
    disk.passes = 50
    with pytest.raises(DiskFull):
        storage.sync()
    disk.passes = None
    storage.truncate_from(4)
    storage.append(Entry(b"", 4, 2))
    storage.save_vote(2, None)
    storage.sync()
    raw = disk.files[segments(disk)[-1]].written
    assert raw.endswith(bytes(MARGIN))
    again, machine = opened(disk)
    assert again.journal.cut_bytes == 0, "nothing of it is left behind the new record"
    assert everything(again, machine) == [b"1", b"2", b"3", b""]


@pytest.mark.parametrize("number", [errno.EIO, errno.ENOSPC])
def test_batch_whose_sync_fails_is_never_retried(number: int):
    """Even on ENOSPC: the space was preallocated durably, so the disk is unreliable."""
    disk, storage = small_disk()
    storage.append(Entry(b"x", 6, 1))
    disk.fail["sync journal-"] = OSError(number, "failed")
    with pytest.raises(OSError, match="failed"):
        storage.sync()


def test_preallocation_that_fails_to_sync_is_rolled_back():
    disk, storage = small_disk()
    path = segments(disk)[-1]
    size = len(disk.files[path].written)
    storage.append(Entry(b"x" * 500, 6, 1))
    disk.fail["sync journal-"] = OSError(errno.ENOSPC, "No space left on device")
    with pytest.raises(DiskFull):
        storage.sync()
    assert len(disk.files[path].written) == size


def test_node_starts_on_a_full_disk():
    disk = idle_disk(10, 20)
    disk.capacity = disk.used
    assert everything(*opened(disk)) == [b"%d" % n for n in range(1, 31)]


def test_fragile_test_disk_does_not_count_reads_as_steps():
    disk = FragileDisk()
    filled(disk, last=2)
    disk.left = 0
    for name in disk.names(DIR):
        file = disk.open(DIR / name)
        assert file.read(0, file.size())
