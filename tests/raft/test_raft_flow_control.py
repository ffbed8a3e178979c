"""Replication over slow links: one copy of the data, short queues, and no elections."""

import asyncio
import random

import pytest

from support.raft_harness import Cluster, virtual
from timeball.cluster.raft.core.flow_control import SendWindow
from timeball.cluster.raft.transport.messages import Append, SnapshotChunk, SnapshotReply

MEGABIT = 125_000
KB = 1_000


def data(size):
    return random.Random(size).randbytes(size)


async def follower_needs_snapshot(cluster, size):
    """Stop a follower, and write `size` bytes that only a snapshot can bring it; its name."""
    await cluster.propose(b"first")
    name = cluster.followers()[0].name
    cluster.kill(name)
    await cluster.propose(*[data(10 * KB)] * (size // (10 * KB)), b"last")
    await cluster.snapshot(cluster.leader.name)
    await asyncio.sleep(0.1)
    return name


def snapshot_bytes_sent(cluster):
    return sum(len(m.data) for _, _, m in cluster.wire.sent if isinstance(m, SnapshotChunk))


async def catch_up(cluster, name, *, write=b"x", every_s=1.0):
    """Write at a steady rate until the follower has caught up: seconds, and the longest queue."""
    leader, loop = cluster.leader, cluster.loop
    began = write_at = loop.time()
    longest_s = 0.0
    while cluster[name].consensus.applied_index < leader.consensus.commit_index:
        assert loop.time() - began < 120, "the follower does not catch up"
        if loop.time() >= write_at:
            leader.consensus.append(write)
            write_at += every_s
        longest_s = max(longest_s, cluster.wire.backlog_s(leader.name, name))
        await asyncio.sleep(0.01)
    return loop.time() - began, longest_s


@virtual
@pytest.mark.parametrize(
    ("size", "rate", "latency_s"),
    [(1_200 * KB, MEGABIT, 0.0005), (1_200 * KB, MEGABIT, 0.1), (100 * KB, 8 * KB, 0.02)],
)
async def test_a_snapshot_crosses_a_slow_link_once_and_at_its_rate(size, rate, latency_s):
    cluster = await Cluster(trailing_entries=1).start()
    name = await follower_needs_snapshot(cluster, size)
    term = cluster.leader.consensus.term
    cluster.wire.bytes_per_s[name], cluster.wire.latency_s = rate, latency_s
    await cluster.start(name)
    took_s, longest_s = await catch_up(cluster, name)
    assert snapshot_bytes_sent(cluster) == cluster.leader.consensus.stats.last_snapshot_bytes
    assert took_s < 1.1 * size / rate + 8 * latency_s + 1
    assert longest_s < (1 if rate == MEGABIT else 3)
    assert cluster.leader.consensus.term == term


@virtual
async def test_a_backlog_of_entries_does_not_flood_a_slow_link():
    cluster = await Cluster().start()
    await cluster.propose(b"first")
    leader, name = cluster.leader, cluster.followers()[0].name
    cluster.wire.bytes_per_s[name] = MEGABIT
    for _ in range(100):  # a trickle must not open the window
        leader.consensus.append(data(KB))
        await asyncio.sleep(0.05)
    for _ in range(1_000):
        leader.consensus.append(data(KB))
    await asyncio.sleep(0.1)
    took_s, longest_s = await catch_up(cluster, name)
    assert took_s < 9
    assert longest_s < 1
    sizes = [len(m.entries) for _, to, m in cluster.wire.sent if to == name and type(m) is Append]
    assert max(sizes) * KB < MEGABIT / 4


@virtual
async def test_an_entry_that_takes_seconds_to_send_causes_no_election():
    cluster = await Cluster().start()
    await cluster.propose(b"first")
    leader, term = cluster.leader, cluster.leader.consensus.term
    cluster.wire.bytes_per_s = dict.fromkeys(cluster.members, MEGABIT)
    await cluster.propose(data(500 * KB))
    assert (cluster.leader, leader.consensus.term) == (leader, term)


@virtual
async def test_partial_messages_from_a_non_leader_do_not_count_as_heartbeats():
    cluster = await Cluster().start()
    await cluster.propose(b"first")
    leader, (one, other) = cluster.leader, cluster.followers()
    cluster.isolate(leader.name)
    for _ in range(200):
        one.endpoint.receiver.on_receiving(other.name)
        other.endpoint.receiver.on_receiving(one.name)
        await asyncio.sleep(0.02)
    assert cluster.leader in (one, other)


@virtual
async def test_snapshot_transfer_that_outlasts_newer_snapshots_continues_with_entries():
    cluster = await Cluster(trailing_entries=1, snapshot_entries=50, segment_bytes=20 * KB).start()
    name = await follower_needs_snapshot(cluster, 600 * KB)
    cluster.wire.bytes_per_s[name] = MEGABIT
    await cluster.start(name)
    await catch_up(cluster, name, write=data(KB), every_s=0.02)
    assert len(cluster[name].recorder.installed) == 1
    await cluster.propose(b"caught up")
    assert cluster.leader.engine.leadership.retained_index() is None


@virtual
async def test_the_log_kept_for_a_follower_is_bounded():
    cluster = await Cluster(
        trailing_entries=1, segment_bytes=20 * KB, max_catch_up_bytes=700 * KB
    ).start()
    name = await follower_needs_snapshot(cluster, 600 * KB)
    leader = cluster.leader
    cluster.wire.bytes_per_s[name] = MEGABIT
    await cluster.start(name)
    await asyncio.sleep(0.5)
    assert leader.engine.leadership.retained_index() is not None
    for _ in range(80):
        leader.consensus.append(data(10 * KB))
    await asyncio.sleep(0.1)
    index = await cluster.snapshot(leader.name)
    assert leader.engine.log.base_index == index - 1


@virtual
async def test_snapshot_transfer_resumes_after_a_broken_connection():
    cluster = await Cluster(trailing_entries=1).start()
    name = await follower_needs_snapshot(cluster, 600 * KB)
    cluster.wire.bytes_per_s[name] = MEGABIT
    await cluster.start(name)
    await asyncio.sleep(3)
    cluster.wire.break_link(cluster.leader.name, name)
    await catch_up(cluster, name)
    assert snapshot_bytes_sent(cluster) < 700 * KB


@virtual
async def test_lost_snapshot_chunk_causes_at_most_one_window_to_be_resent():
    cluster = await Cluster(trailing_entries=1).start()
    name = await follower_needs_snapshot(cluster, 600 * KB)
    cluster.wire.bytes_per_s[name] = MEGABIT
    chunks = iter(range(10_000))
    cluster.wire.tap = lambda _s, _t, m: type(m) is not SnapshotChunk or next(chunks) != 20
    await cluster.start(name)
    await catch_up(cluster, name)
    assert 610 * KB < snapshot_bytes_sent(cluster) < 720 * KB


@virtual
async def test_high_latency_fast_link_is_saturated_within_a_few_round_trips():
    cluster = await Cluster(trailing_entries=1).start()
    name = await follower_needs_snapshot(cluster, 3_000 * KB)
    cluster.wire.latency_s = 0.05
    await cluster.start(name)
    await cluster.wait(lambda: any(type(m) is SnapshotReply for _, _, m in cluster.wire.sent))
    took_s, _ = await catch_up(cluster, name)
    assert took_s < 12 * 0.1


def run_link(window, now, seconds, *, rate, round_trip_s):
    """Keep the window full over a link for a while; the time afterwards."""
    acks, position, free_at, ends = [], 0, now, now + seconds
    while now < ends or acks:
        while now < ends and window.has_room:
            size = window.message_bytes
            position += size
            free_at = max(free_at, now) + size / rate
            window.sent(position, size, now)
            acks.append((position, free_at + round_trip_s))
        acknowledged, now = acks.pop(0)
        window.acknowledged(acknowledged, now)
    return now


def test_send_window_shrinks_when_the_link_slows_down():
    window = SendWindow(16 * KB, 8_000 * KB)
    now = run_link(window, 0.0, 1, rate=100_000 * KB, round_trip_s=0.001)
    assert window.size == 8_000 * KB
    run_link(window, now, 300, rate=MEGABIT, round_trip_s=0.001)
    assert window.size < 2.5 * MEGABIT


def test_slow_follower_disk_does_not_shrink_the_send_window():
    window = SendWindow(16 * KB, 8_000 * KB)
    now = run_link(window, 0.0, 1, rate=100_000 * KB, round_trip_s=0.001)
    run_link(window, now, 10, rate=100_000 * KB, round_trip_s=0.5)
    assert window.size == 8_000 * KB
