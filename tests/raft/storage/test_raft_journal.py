"""The journal returns what was synced, removes a torn tail, and rejects other corruption."""

import random
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from support.raft_harness import SimDisk
from timeball.cluster.raft.errors import Corrupted, Misconfigured
from timeball.cluster.raft.members import MEMBERS_PREFIX
from timeball.cluster.raft.storage.filesystem import RealDisk
from timeball.cluster.raft.storage.journal import (
    Journal,
    encode_record,
    encode_segment_header,
    segment_name,
)
from timeball.cluster.raft.storage.memory_log import Entry, MemoryLog
from timeball.cluster.raft.storage.preallocated_file import MARGIN

DIR = Path("/data")
STEP = 200


def opened(disk: SimDisk, segment_bytes: int = 10**6) -> tuple[Journal, list[Entry]]:
    journal = Journal(disk, DIR, segment_bytes, STEP)
    log = MemoryLog()
    journal.open(log)
    if journal.empty:
        journal.reset(0, 0)
    return journal, [log.get(i) for i in range(log.base_index + 1, log.last_index + 1)]


def read_again(disk: SimDisk, segment_bytes: int = 10**6, acked_index: int = 0) -> MemoryLog:
    log = MemoryLog()
    Journal(disk, DIR, segment_bytes, STEP).open(log, acked_index)
    return log


def written(batches: list[list[bytes]], segment_bytes: int = 10**6) -> tuple[SimDisk, list[Entry]]:
    """A disk whose journal got these batches, each synced."""
    disk = SimDisk()
    journal, _ = opened(disk, segment_bytes)
    entries: list[Entry] = []
    for term, batch in enumerate(batches, 1):
        for data in batch:
            entries.append(Entry(data, len(entries) + 1, term))
            journal.append(entries[-1])
        journal.write(journal.batch())
    return disk, entries


data = st.binary(min_size=0, max_size=40).filter(lambda each: not each.startswith(MEMBERS_PREFIX))
batches = st.lists(st.lists(data, min_size=1, max_size=4), min_size=1, max_size=8)


@given(batches=batches, segment_bytes=st.sampled_from([1, 100, 10**6]), seed=st.integers(0, 1000))
def test_journal_returns_synced_entries_after_reopening(
    batches: list[list[bytes]], segment_bytes: int, seed: int
):
    """Reopen the journal after a power loss, without a start that syncs it in between."""
    disk, entries = written(batches, segment_bytes)
    disk.crash(random.Random(seed))
    journal, read = opened(disk, segment_bytes)
    assert read == entries
    assert journal.durable_index == len(entries)


@given(batches=batches, seed=st.integers(0, 1000), segment_bytes=st.sampled_from([1, 100, 10**6]))
def test_power_loss_drops_only_unsynced_entries(
    batches: list[list[bytes]], seed: int, segment_bytes: int
):
    disk, entries = written(batches, segment_bytes)
    journal, _ = opened(disk, segment_bytes)
    more = [Entry(b"unsynced" * 5, len(entries) + 1 + n, 99) for n in range(3)]
    for entry in more:
        journal.append(entry)
    disk.fail["sync"] = OSError("no power")
    with pytest.raises(OSError, match="no power"):
        journal.write(journal.batch())
    disk.fail.clear()
    disk.crash(random.Random(seed))
    _, read = opened(disk, segment_bytes)
    assert read == (entries + more)[: len(read)]
    assert len(read) >= len(entries)


@given(batches=batches, seed=st.integers(0, 1000), segment_bytes=st.sampled_from([1, 100, 10**6]))
def test_entries_read_at_startup_survive_a_later_power_loss(
    batches: list[list[bytes]], seed: int, segment_bytes: int
):
    """The previous process may have died between writing and syncing.

    Its successor acknowledges what it finds in the page cache, so it must sync that first.
    """
    disk, entries = written(batches, segment_bytes)
    journal, _ = opened(disk, segment_bytes)
    journal.append(Entry(b"written, not synced", len(entries) + 1, 99))
    disk.fail["sync"] = OSError("killed in mid-sync")
    with pytest.raises(OSError, match="killed"):
        journal.write(journal.batch())
    disk.fail.clear()
    _, read = opened(disk, segment_bytes)
    disk.crash(random.Random(seed))
    _, again = opened(disk, segment_bytes)
    assert again == read


def _last_record_sizes(entries: list[Entry], count: int) -> int:
    return sum(len(encode_record(entry, 0)) for entry in entries[-count:])


def data_end(entries: list[Entry]) -> int:
    """Where the zeros begin in a journal of one segment."""
    return len(encode_segment_header(1, 0)) + _last_record_sizes(entries, len(entries))


@settings(max_examples=300)
@given(
    batches=batches,
    from_end=st.integers(0, 200),
    action=st.sampled_from(["zero", "flip", "garbage behind"]),
    bit=st.integers(0, 7),
)
def test_corruption_near_the_journal_end_is_truncated_or_rejected_never_replayed(
    batches: list[list[bytes]], from_end: int, action: str, bit: int
):
    disk, entries = written(batches)
    path = DIR / segment_name(1)
    raw = disk.files[path].written
    end = data_end(entries)
    at = max(0, end - 1 - from_end)
    if action == "zero":
        raw[at:] = bytes(len(raw) - at)
    elif action == "flip":
        raw[at] ^= 1 << bit
    else:
        garbage = bytes(range(at % 256))[: len(raw) - end - MARGIN]
        raw[end : end + len(garbage)] = garbage
    try:
        _, read = opened(disk)
    except Corrupted as damage:
        refused = damage.path
    else:
        refused = None
    if refused is not None:
        assert refused == path
        return
    assert read == entries[: len(read)]
    if action == "garbage behind":
        assert read == entries


@settings(max_examples=20)
@given(batches=st.lists(st.lists(data, min_size=1, max_size=3), min_size=2, max_size=5))
def test_corrupted_record_before_a_later_batch_fails_startup(batches: list[list[bytes]]):
    _, entries = written(batches)
    last_batch = _last_record_sizes(entries, len(batches[-1]))
    for at in range(28, data_end(entries) - last_batch):
        disk, _ = written(batches)
        disk.files[DIR / segment_name(1)].written[at] ^= 0x10
        with pytest.raises(Corrupted, match="journal-"):
            opened(disk)


@given(batches=batches)
def test_corrupted_record_in_the_last_batch_is_truncated_and_appends_continue(
    batches: list[list[bytes]],
):
    disk, entries = written(batches)
    disk.files[DIR / segment_name(1)].written[data_end(entries) - 1] ^= 1
    journal, read = opened(disk)
    assert read == entries[:-1]
    assert journal.cut_bytes > 0
    journal.append(Entry(b"again", len(entries), 99))
    journal.write(journal.batch())
    assert opened(disk)[1] == [*entries[:-1], Entry(b"again", len(entries), 99)]


@settings(max_examples=20)
@given(batches=st.lists(st.lists(data, min_size=1, max_size=3), min_size=1, max_size=4))
def test_truncated_journal_fails_startup_at_any_cut_position(batches: list[list[bytes]]):
    """Also between two records or batches, where the remainder looks complete."""
    _, entries = written(batches)
    for size in range(data_end(entries) + MARGIN):
        disk, _ = written(batches)
        del disk.files[DIR / segment_name(1)].written[size:]
        with pytest.raises(Corrupted, match="journal-"):
            read_again(disk, acked_index=len(entries))
        if size >= len(
            encode_segment_header(1, 0)
        ):  # the missing zeros reveal it, even without an acked index
            with pytest.raises(Corrupted, match="was truncated"):
                read_again(disk)


def test_journal_truncated_inside_a_record_of_zeros_fails_startup():
    """The remainder ends in zeros, but they are data and not preallocated space."""
    for follower in ([], [[b"x"]]):
        batches = [[b"a"], [bytes(300)], *follower]
        _, entries = written(batches)
        first, second = data_end(entries[:1]), data_end(entries[:2])
        for size in range(first, second + 1):
            disk, _ = written(batches)
            del disk.files[DIR / segment_name(1)].written[size:]
            with pytest.raises(Corrupted, match="was truncated"):
                read_again(disk)


def test_journal_that_lost_only_preallocated_zeros_opens_normally():
    disk, entries = written([[b"x" * 30]] * 3)
    del disk.files[DIR / segment_name(1)].written[data_end(entries) + MARGIN :]
    journal, read = opened(disk)
    assert read == entries
    journal.append(Entry(b"y" * 300, 4, 9))
    journal.write(journal.batch())
    assert len(opened(disk)[1]) == 4


@pytest.mark.parametrize("acked_index", [0, 1, 2, 3])
def test_journal_that_ends_before_the_acked_index_fails_startup(acked_index: int):
    """The last batch is zeroed or corrupted. Only the acked index shows that it counted."""
    for corrupt in (lambda raw, at: bytes(len(raw) - at), lambda raw, at: b"\xff" + raw[at + 1 :]):
        disk, entries = written([[b"x"], [b"y"], [b"z"]])
        raw = disk.files[DIR / segment_name(1)].written
        at = data_end(entries[:2])
        raw[at:] = corrupt(raw, at)
        before = bytes(raw)
        if acked_index <= 2:
            assert read_again(disk, acked_index=acked_index).last_index == 2
        else:
            with pytest.raises(Corrupted, match="the log ends at entry 2, but it once reached"):
                read_again(disk, acked_index=acked_index)
            assert bytes(raw) == before, "what there is to examine is left alone"


def test_emptied_last_segment_that_held_acknowledged_entries_fails_startup():
    disk, _ = written([[b"x" * 50]] * 6, segment_bytes=60)
    last = DIR / disk.names(DIR)[-1]
    disk.files[last].written.clear()
    first = int(last.name.removeprefix("journal-"))
    with pytest.raises(Corrupted, match="it is empty, though it held entries"):
        read_again(disk, 60, first)
    assert last.name in disk.names(DIR)
    assert read_again(disk, 60, first - 1).last_index == first - 1


def test_journal_preallocates_space_before_it_is_needed():
    """Batches therefore never wait for preallocation."""
    disk = SimDisk()
    journal = Journal(disk, DIR, 10**6, 4096)
    journal.open(MemoryLog())
    journal.reset(0, 0)
    prepared = 0
    for index in range(1, 200):
        syncs = disk.syncs
        journal.append(Entry(b"x" * 300, index, 1))
        journal.write(journal.batch())
        assert disk.syncs == syncs + 1, "one sync for a batch"
        prepared += journal.wants_zeros
        journal.prepare()
        assert not journal.wants_zeros
    assert 10 < prepared < 20
    journal.close()
    assert not journal.wants_zeros


def test_batches_larger_than_the_preallocation_step_need_only_one_sync():
    disk = SimDisk()
    journal = Journal(disk, DIR, 10**6, 4096)
    journal.open(MemoryLog())
    journal.reset(0, 0)
    syncs = []
    for index in range(1, 10):
        before = disk.syncs
        journal.append(Entry(b"x" * 9_000, index, 1))
        journal.write(journal.batch())
        syncs.append(disk.syncs - before)
        journal.prepare()
    assert syncs[1:] == [1] * 8


def test_finished_segment_is_not_preallocated_further():
    disk = SimDisk()
    journal = Journal(disk, DIR, 1000, 4096)
    journal.open(MemoryLog())
    journal.reset(0, 0)
    journal.append(Entry(b"x" * 3900, 1, 1))
    journal.write(journal.batch())
    assert not journal.wants_zeros


def test_torn_batch_is_truncated_whichever_sectors_were_written():
    """A disk may write the sectors of one batch in any order: zeros may come before data."""
    cut = 0
    for seed in range(60):
        disk = SimDisk()
        journal = Journal(disk, DIR, 10**6, 8192)
        journal.open(MemoryLog())
        journal.reset(0, 0)
        journal.append(Entry(b"x" * 700, 1, 1))
        journal.write(journal.batch())
        for index in (2, 3, 4):
            journal.append(Entry(b"y" * 900, index, 9))
        disk.fail["sync journal-"] = OSError("no power")
        with pytest.raises(OSError, match="no power"):
            journal.write(journal.batch())
        disk.fail.clear()
        disk.crash(random.Random(seed))
        again, read = opened(disk)
        assert read[0] == Entry(b"x" * 700, 1, 1)
        assert all(entry.data == b"y" * 900 for entry in read[1:])
        cut += again.cut_bytes > 0
    assert cut > 10, "most of these crashes tear the batch"


def test_corruption_in_an_older_segment_fails_startup():
    disk, _ = written([[b"x" * 50]] * 6, segment_bytes=60)
    names = disk.names(DIR)
    assert len(names) > 2
    for name in names[:-1]:
        for at in range(len(disk.files[DIR / name].written)):
            disk.files[DIR / name].written[at] ^= 1
            with pytest.raises(Corrupted, match=r"journal-"):
                opened(disk)
            disk.files[DIR / name].written[at] ^= 1
    opened(disk)


def test_missing_segment_fails_startup():
    disk, _ = written([[b"x" * 50]] * 6, segment_bytes=60)
    del disk.files[DIR / disk.names(DIR)[1]]
    with pytest.raises(Corrupted, match="does not continue from"):
        opened(disk)


def test_incompletely_created_segment_is_dropped():
    disk, entries = written([[b"x" * 50]] * 3)
    for head in [b"", b"TBJR", bytes(28)]:
        disk.create(DIR / segment_name(4)).append(head)
        _, read = opened(disk)
        assert read == entries
        assert segment_name(4) not in disk.names(DIR)


@given(
    batches=batches,
    cut=st.integers(1, 30),
    segment_bytes=st.sampled_from([1, 100, 10**6]),
    unwritten=st.integers(0, 3),
)
def test_journal_truncation_is_durable(
    batches: list[list[bytes]], cut: int, segment_bytes: int, unwritten: int
):
    disk, entries = written(batches, segment_bytes)
    journal, _ = opened(disk, segment_bytes)
    for _ in range(unwritten):
        entries.append(Entry(b"unwritten", len(entries) + 1, 99))
        journal.append(entries[-1])
    index = min(cut, len(entries))
    journal.truncate_from(index, entries[index - 2].term if index > 1 else 0)
    journal.write(journal.batch())
    del entries[index - 1 :]
    entries.append(Entry(b"new", index, 100))
    journal.append(entries[-1])
    journal.write(journal.batch())
    disk.crash(random.Random(1))
    assert opened(disk, segment_bytes)[1] == entries


def test_truncated_entries_stay_removed_after_a_crash_without_a_later_batch():
    for seed in range(20):
        disk, _ = written([[b"kept"], [b"cut"]])
        opened(disk)[0].truncate_from(2, 1)
        disk.crash(random.Random(seed))
        log = MemoryLog()
        Journal(disk, DIR, 10**6, STEP).open(log, truncating_from=2)
        assert log.last_index == 1


@given(batches=batches, index=st.integers(0, 30))
def test_compaction_removes_only_whole_segments_below_the_index(
    batches: list[list[bytes]], index: int
):
    disk, entries = written(batches, segment_bytes=100)
    journal, _ = opened(disk, 100)
    for path in journal.forget_to(index):
        disk.remove(path)
    first = journal.first_index
    assert first <= index + 1
    assert opened(disk, 100)[1] == entries[first - 1 :]


# Defect F4 of decision 0002.
def test_journal_records_are_compact_and_support_64_bit_indexes_and_terms():
    assert len(encode_record(Entry(b"", 2**60, 2**60), 0)) == 25
    disk = SimDisk()
    journal = Journal(disk, DIR, 100, STEP)
    journal.open(MemoryLog())
    journal.reset(2**40, 2**33)
    entries = [Entry(b"x" * n, 2**40 + 1 + n, 2**33 + n) for n in range(30)]
    for entry in entries:
        journal.append(entry)
        journal.write(journal.batch())
    assert len(disk.names(DIR)) > 3, "offsets are those of one segment"
    assert opened(disk, 100)[1] == entries


# Defect F4 of decision 0002.
def test_every_bit_flip_in_acknowledged_journal_data_is_detected():
    disk, _ = written([[b"one", b"two"], [b"three"], [b"four"]])
    raw = disk.files[DIR / segment_name(1)].written
    last = len(raw.rstrip(b"\0")) - len(encode_record(Entry(b"four", 4, 3), 1))
    for bit in range(last * 8):
        raw[bit // 8] ^= 1 << bit % 8
        with pytest.raises(Corrupted, match=r"journal-"):
            opened(disk)
        raw[bit // 8] ^= 1 << bit % 8
    opened(disk)


def test_journal_behaves_the_same_on_the_real_and_the_simulated_disk(tmp_path: Path):
    disk = RealDisk()
    lock = disk.lock(tmp_path / "data")
    journal = Journal(disk, tmp_path / "data", 300, STEP)
    journal.open(MemoryLog())
    journal.reset(0, 0)
    entries = [Entry(b"x" * n, n, 1) for n in range(1, 30)]
    for entry in entries:
        journal.append(entry)
        journal.write(journal.batch())
    journal.truncate_from(20, 1)
    for path in journal.forget_to(5):
        disk.remove(path)
    first = journal.first_index
    journal.close()
    again = Journal(disk, tmp_path / "data", 300, STEP)
    log = MemoryLog()
    again.open(log, truncating_from=20)
    assert [log.get(i) for i in range(first, 20)] == entries[first - 1 : 19]
    again.close()
    with pytest.raises(Misconfigured, match="in use by another process"):
        disk.lock(tmp_path / "data")
    lock.close()
    disk.lock(tmp_path / "data").close()
