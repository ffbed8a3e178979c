"""A follower that must give up its state before it can load the leader's snapshot."""

import asyncio
import errno

import pytest

from support.raft_harness import Cluster, Puppet, virtual
from timeball.cluster.raft.transport.messages import (
    AppendReply,
    PreVoteRequest,
    SnapshotChunk,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)

NEVER = 10**9
OWN = [b"own %d" % n for n in range(10)]
NO_SPACE = OSError(errno.ENOSPC, "No space left on device")


async def whole_snapshot(entries=300):
    """Return one chunk of term 9 that has a whole snapshot file."""
    donor = await Cluster("a", snapshot_entries=NEVER).start()
    await donor.propose(*[b"%d" % n for n in range(entries)])
    await donor.snapshot("a")
    node = donor["a"]
    raw = bytes(node.disk.files[max(snapshots_of(node))].written)
    at = node.engine.storage.position
    await node.consensus.stop()
    return SnapshotChunk(9, at.index, at.term, len(raw), 0, raw)


def snapshots_of(node):
    return [path for path in node.disk.files if path.name.startswith("snapshot-")]


async def follower(*, applies=True):
    """Return a node that has acknowledged ten committed entries, and has room for one state."""
    puppet = await Puppet.start(snapshot_entries=NEVER)
    puppet.node.machine.has_room_for_two = False
    puppet.node.engine.may_apply = lambda: applies
    puppet.follow(*[(1, entry) for entry in OWN], commit=10)
    await asyncio.sleep(0.1)
    puppet.heard()
    return puppet


async def hold_unloaded(puppet, chunk):
    """Send a snapshot, and return once the node has unloaded. Setting the event lets it go on."""
    go_on = asyncio.Event()
    receiver = puppet.node.engine._follower
    yield_to_loop = receiver._yield_to_loop

    async def held():
        if puppet.node.machine.is_unloaded:
            await go_on.wait()
        await yield_to_loop()

    receiver._yield_to_loop = held
    puppet.say("b", chunk)
    await puppet.cluster.wait(lambda: puppet.node.machine.is_unloaded)
    puppet.heard()
    return go_on


async def finish(puppet, go_on, chunk):
    go_on.set()
    await puppet.cluster.wait(lambda: puppet.node.recorder.installed or puppet.consensus.halted)
    assert puppet.consensus.halted is None
    assert puppet.node.recorder.installed == [chunk.index]
    assert len(puppet.node.machine.applied) == 300


async def restarted_with_own_entries(puppet):
    puppet.cluster.kill("a", power_lost=True)
    await puppet.restart(found=False)
    puppet.follow(prev=(10, 1), term=20, commit=10)
    await puppet.settle()
    return puppet.node.machine.entries() == OWN


@virtual
async def test_state_is_unloaded_before_the_snapshot_is_loaded():
    chunk = await whole_snapshot()
    puppet = await follower()
    go_on = await hold_unloaded(puppet, chunk)
    assert (puppet.node.machine.applied, puppet.node.machine.loads) == ([], 0)
    await finish(puppet, go_on, chunk)
    assert puppet.heard(SnapshotReply) == [SnapshotReply(9, chunk.index, chunk.size, True)]


@pytest.mark.parametrize("fault", ["damaged", "broken off"])
@virtual
async def test_snapshot_that_does_not_arrive_intact_costs_no_state(fault):
    chunk = await whole_snapshot()
    puppet = await follower()
    data = chunk.data[:-1] + bytes([chunk.data[-1] ^ 1]) * (fault == "damaged")
    puppet.say("b", SnapshotChunk(9, chunk.index, chunk.last_term, chunk.size, 0, data))
    await puppet.installed()
    assert not puppet.heard(SnapshotReply)[-1].installed
    assert (puppet.node.machine.entries(), puppet.consensus.halted) == (OWN, None)


@virtual
async def test_state_is_not_unloaded_if_the_log_overtakes_the_snapshot_while_it_is_verified():
    chunk = await whole_snapshot()
    puppet = await follower()
    puppet.say("b", chunk)
    await puppet.settle()
    puppet.follow(*[(chunk.last_term, b"x")] * 300, prev=(10, 1), term=9, commit=310)
    await asyncio.sleep(0.1)
    assert (len(puppet.node.machine.applied), puppet.consensus.halted) == (310, None)


@virtual
async def test_unloaded_node_answers_a_new_leader_but_accepts_none_of_its_entries():
    chunk = await whole_snapshot()
    puppet = await follower()
    go_on = await hold_unloaded(puppet, chunk)
    puppet.follow(*[(chunk.last_term, b"x")] * 400, prev=(10, 1), term=10)
    await asyncio.sleep(0.1)
    assert puppet.heard(AppendReply) == [AppendReply(10, False, 0)]
    await finish(puppet, go_on, chunk)
    puppet.follow((10, b"next"), prev=(chunk.index, chunk.last_term), commit=chunk.index + 1)
    await asyncio.sleep(0.1)
    assert puppet.node.machine.entries()[-1] == b"next"


@virtual
async def test_unloaded_node_does_not_drop_its_snapshot_for_that_of_a_new_leader():
    chunk, later = await whole_snapshot(), await whole_snapshot(400)
    puppet = await follower()
    go_on = await hold_unloaded(puppet, chunk)
    puppet.say("c", SnapshotChunk(10, later.index, later.last_term, later.size, 0, later.data[:9]))
    await finish(puppet, go_on, chunk)


@virtual
async def test_unloaded_node_applies_no_entry():
    chunk = await whole_snapshot()
    puppet = await follower(applies=False)
    go_on = await hold_unloaded(puppet, chunk)
    puppet.node.engine.may_apply = lambda: True
    await asyncio.sleep(0.2)
    assert puppet.node.machine.calls == []
    await finish(puppet, go_on, chunk)


@virtual
async def test_unloaded_node_takes_no_snapshot():
    chunk = await whole_snapshot()
    puppet = await follower()
    await hold_unloaded(puppet, chunk)
    puppet.consensus.take_snapshot()
    await asyncio.sleep(0.2)
    assert snapshots_of(puppet.node) == []
    assert await restarted_with_own_entries(puppet)


@virtual
async def test_snapshot_in_progress_is_abandoned_before_the_state_is_unloaded():
    chunk = await whole_snapshot()
    puppet = await follower()
    may_publish = asyncio.Event()
    puppet.node.engine.before_snapshot = may_publish.wait
    puppet.consensus.take_snapshot()
    await hold_unloaded(puppet, chunk)
    may_publish.set()
    await asyncio.sleep(0.2)
    assert snapshots_of(puppet.node) == []


@virtual
async def test_unloaded_node_votes_by_its_log_and_does_not_run_for_election():
    chunk = await whole_snapshot()
    puppet = await follower()
    await hold_unloaded(puppet, chunk)
    puppet.say("b", TimeoutNow(9))
    await asyncio.sleep(5)
    assert puppet.heard(PreVoteRequest | VoteRequest) == []
    puppet.say("c", VoteRequest(10, 9, 1, transfer=False))
    puppet.say("c", VoteRequest(11, 10, 1, transfer=False))
    assert [reply.granted for reply in puppet.heard(VoteReply)] == [False, True]


@virtual
async def test_unloaded_node_waits_for_space_to_finish_the_install():
    chunk = await whole_snapshot()
    puppet = await follower()
    go_on = await hold_unloaded(puppet, chunk)
    assert puppet.node.engine.storage.metadata.acked_index
    puppet.node.disk.fail["create metadata"] = NO_SPACE
    go_on.set()
    await asyncio.sleep(5)
    puppet.say("b", chunk)
    assert (puppet.consensus.room, puppet.node.recorder.installed) == ("full", [])
    puppet.node.disk.fail.clear()
    await finish(puppet, go_on, chunk)


@virtual
async def test_unloaded_node_halts_if_the_snapshot_cannot_be_loaded_and_restarts_as_it_was():
    chunk = await whole_snapshot()
    puppet = await follower()
    go_on = await hold_unloaded(puppet, chunk)
    incoming = next(path for path in puppet.node.disk.files if path.name == "incoming.tmp")
    puppet.node.disk.files[incoming].written[-1] ^= 1
    go_on.set()
    await asyncio.sleep(0.1)
    assert "the leader's snapshot cannot be loaded" in (puppet.consensus.halted or "")
    assert await restarted_with_own_entries(puppet)
