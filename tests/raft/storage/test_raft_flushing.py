"""The event loop keeps running during a sync, and acknowledges only durable entries."""

import asyncio
import errno
import threading
from collections.abc import Callable

import pytest

from support.raft_harness import Puppet, virtual
from timeball.cluster.raft.storage.io_thread import IoThread
from timeball.cluster.raft.storage.metadata import VOTER
from timeball.cluster.raft.storage.storage import Storage
from timeball.cluster.raft.transport.messages import AppendReply


async def follower_mid_sync() -> Puppet:
    """A follower whose first entry is durable, and whose disk is busy with the second."""
    puppet = await Puppet.start()
    puppet.follow((1, b"one"))
    await puppet.settle()
    assert acknowledged(puppet) == [1]
    puppet.node.engine.storage.writer.slow = True
    puppet.follow((1, b"two"), prev=(1, 1))
    await puppet.settle()
    return puppet


async def end_sync(puppet: Puppet) -> None:
    puppet.node.engine.storage.writer.wait()
    await puppet.settle()


def acknowledged(puppet: Puppet) -> list[int]:
    return [reply.index for reply in puppet.heard(AppendReply) if reply.accepted]


@virtual
async def test_entries_that_arrive_during_a_sync_are_acknowledged_after_the_next_sync():
    puppet = await follower_mid_sync()
    puppet.follow((1, b"three"), prev=(2, 1))
    puppet.follow((1, b"four"), prev=(3, 1))
    await puppet.settle()
    assert (puppet.node.engine.last_index, acknowledged(puppet)) == (4, [])
    await end_sync(puppet)
    assert acknowledged(puppet) == [2]
    await end_sync(puppet)
    assert acknowledged(puppet) == [4]


@virtual
async def test_sync_of_a_truncated_entry_does_not_acknowledge_its_replacement():
    puppet = await follower_mid_sync()
    puppet.follow((2, b"other"), prev=(1, 1))
    await puppet.settle()
    assert acknowledged(puppet) == []
    await end_sync(puppet)
    assert acknowledged(puppet) == [2]
    puppet.cluster.kill("a", power_lost=True)
    await puppet.restart(found=False)
    assert puppet.node.engine.storage.entry(2).data == b"other"


@pytest.mark.parametrize("segment_bytes", [64, 2**20], ids=["new segments", "one segment"])
@virtual
async def test_nothing_is_acknowledged_until_the_writer_thread_finishes_its_sync(
    segment_bytes: int,
):
    """The event loop may run at every disk call of the writer thread."""
    puppet = await Puppet.start(segment_bytes=segment_bytes, journal_step_bytes=64)
    puppet.follow((1, bytes(100)))
    await puppet.settle()
    puppet.heard()
    storage, steps = puppet.node.engine.storage, []

    def meanwhile(action: str, _path: object) -> None:
        steps.append(action)
        puppet.follow(prev=(2, 1))
        puppet.follow((1, b"three"), prev=(2, 1))
        puppet.node.engine.acknowledge_durable()

    storage.writer.slow = True
    puppet.follow((1, b"two"), prev=(1, 1))
    await puppet.settle()
    puppet.node.disk.may_fail = meanwhile
    storage.writer.wait()
    assert "sync" in steps
    assert acknowledged(puppet) == []
    assert [entry.data for entry in storage.journal.batch().entries] == [b"three"]


@virtual
async def test_committed_entries_are_applied_even_if_the_sync_finds_the_disk_full():
    puppet = await follower_mid_sync()
    puppet.follow(prev=(2, 1), commit=1)
    puppet.node.disk.fail["append"] = OSError(errno.ENOSPC, "No space left on device")
    await end_sync(puppet)
    assert (puppet.consensus.room, puppet.consensus.applied_index) == ("full", 1)
    assert acknowledged(puppet) == []


@virtual
async def test_entries_are_evicted_from_memory_once_they_are_durable():
    puppet = await Puppet.start(max_entry_bytes=1_000, log_memory_bytes=1_000)
    puppet.follow((1, bytes(600)), (1, bytes(600)))
    assert puppet.node.engine.log.held_index == 0
    await puppet.settle()
    assert puppet.node.engine.log.held_index == 1


def from_the_journal(storage: Storage) -> Storage:
    storage.log._drop(1)
    return storage


USES: dict[str, Callable[[Storage], object]] = {
    "save_vote": lambda storage: storage.save_vote(2, "c"),
    "save_status": lambda storage: storage.save_status(VOTER, {}),
    "mark": Storage.mark,
    "clear_mark": Storage.clear_mark,
    "probe": Storage.probe,
    "sync": Storage.sync,
    "entries_from": lambda storage: from_the_journal(storage).entries_from(1, 1, 100),
    "entry": lambda storage: from_the_journal(storage).entry(1),
    "truncate_from": lambda storage: storage.truncate_from(2),
    "adopt": lambda storage: storage.adopt(storage.position),
    "close": Storage.close,
}


@pytest.mark.parametrize("use", USES)
@virtual
async def test_file_access_waits_for_the_sync_in_progress(use: str):
    storage = (await follower_mid_sync()).node.engine.storage
    assert storage.writer.in_progress
    USES[use](storage)
    assert not storage.writer.in_progress


@virtual
async def test_failed_background_sync_is_not_retried_and_halts_the_node():
    puppet = await follower_mid_sync()
    storage, disk = puppet.node.engine.storage, puppet.node.disk
    disk.fail["sync"] = OSError(errno.EIO, "the disk failed")
    storage.writer.wait()
    disk.fail.clear()
    with pytest.raises(OSError, match="the disk failed"):
        storage.sync()
    await puppet.settle()
    assert "the disk failed" in puppet.node.engine.halted
    assert acknowledged(puppet) == []


@virtual
async def test_node_blocks_on_a_sync_that_has_been_stalled_for_too_long():
    engine = (await follower_mid_sync()).node.engine
    await asyncio.sleep(0.9 * engine.settings.leader_fallback_s)
    assert engine.storage.durable_index == 1
    await asyncio.sleep(0.2 * engine.settings.leader_fallback_s)
    assert engine.storage.durable_index == 2


@virtual
async def test_leader_commits_through_its_followers_while_its_own_disk_is_slow():
    puppet = await Puppet.start()
    term, engine = await puppet.lead(), puppet.node.engine
    engine.storage.writer.slow = True
    index = engine.append(b"x")
    await puppet.settle()
    puppet.say("b", AppendReply(term, True, index))
    assert engine.commit_index < index
    puppet.say("c", AppendReply(term, True, index))
    assert engine.storage.durable_index < engine.applied_index == index


async def test_writer_thread_runs_beside_the_event_loop_and_reports_its_outcome():
    writer, free, failure = IoThread(), threading.Event(), OSError("the disk failed")
    reported: asyncio.Queue[Exception | None] = asyncio.Queue()

    def fail() -> None:
        assert free.wait(30)
        raise failure

    writer.begin(fail, reported.put_nowait)
    await asyncio.sleep(0)
    free.set()
    assert writer.wait() is failure
    assert await reported.get() is failure
    writer.begin(free.clear, reported.put_nowait)
    assert await reported.get() is None
    writer.close()


async def test_closed_writer_finishes_its_work_and_calls_no_callback():
    writer, done, reported = IoThread(), [], []
    writer.begin(lambda: done.append(threading.current_thread()), reported.append)
    writer.close()
    writer.begin(done.clear, reported.append)
    await asyncio.sleep(0)
    assert writer.wait() is None
    assert ([thread.is_alive() for thread in done], reported) == ([False], [])
