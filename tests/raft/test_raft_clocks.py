"""Nodes whose wall clocks disagree: who leads, and by which time."""

import asyncio

import pytest

from support.clock_nodes import DECADE_MS, HOUR_MS, Nodes, claim
from support.raft_harness import virtual
from timeball.cluster.raft.core.clock_monitor import Reading, cautious_clock, majority_clock
from timeball.cluster.raft.transport.messages import ClockReply, PreVoteRequest, TimeoutNow


@pytest.mark.parametrize("jump_ms", [DECADE_MS, -DECADE_MS, 2_000])
@virtual
async def test_leader_whose_clock_jumps_keeps_log_time_and_transfers_leadership(jump_ms):
    cluster = await Nodes().start()
    old = await cluster.serving()
    term = old.group.consensus.term
    cluster.skews[old.me.name] = jump_ms
    assert old.wall_clock_ms() == cluster.true_ms(), "ignored in the very instant"
    for _ in range(30):
        assert abs(await cluster.error_ms()) < 50
        await asyncio.sleep(0.02)
    new = await cluster.serving()
    assert new is not old
    assert new.group.consensus.term == term + 1
    assert abs(old.guarded_clock.error_ms - jump_ms) < 50
    await asyncio.sleep(0.6)
    skews = {peer.name: peer.clock_skew_ms for peer in new.group.consensus.peers()}
    assert abs(skews.pop(old.me.name) - jump_ms) < 50
    assert list(skews.values()) == [0]
    assert old.group.ready, "it still forwards requests"


@virtual
async def test_leader_whose_clock_jumps_delivers_nothing_early():
    cluster = await Nodes().start()
    leader = await cluster.serving()
    await cluster.create(delay_ms=168 * HOUR_MS)
    await cluster.create(delay_ms=1_900)  # near enough to be in the leader's wheel
    cluster.skews[leader.me.name] = DECADE_MS
    assert await claim(leader, wait_ms=200) == []
    await asyncio.sleep(1)
    assert await claim(await cluster.serving(), wait_ms=200) == []


@pytest.mark.parametrize("seed", range(6))
@virtual
async def test_a_node_with_a_wrong_clock_is_not_elected(seed):
    cluster = await Nodes(seed=seed, a=DECADE_MS).start()
    first = await cluster.serving()
    await asyncio.sleep(1)
    cluster.kill(first.me.name)
    await cluster.serving()
    assert cluster["a"].consensus.stats.leaderships == 0
    assert abs(await cluster.error_ms()) < 50


@virtual
async def test_leadership_is_not_transferred_to_a_node_with_a_wrong_clock():
    cluster = await Nodes().start()
    leader = await cluster.serving()
    wrong, right = cluster.others(leader)
    cluster.skews[wrong] = DECADE_MS
    await asyncio.sleep(1)
    cluster[wrong].endpoint.receiver.on_message(
        leader.me.name, TimeoutNow(leader.group.consensus.term)
    )
    assert cluster[wrong].consensus.role == "follower"
    assert cluster[leader.me.name].engine.leadership.hand_over()
    await asyncio.sleep(0.1)
    assert cluster.leader.name == right


@virtual
async def test_clocks_that_jump_together_are_followed_without_an_election():
    cluster = await Nodes().start()
    leader = await cluster.serving()
    term = leader.group.consensus.term
    asleep = await cluster.create(delay_ms=HOUR_MS)
    cluster.set_all(9 * HOUR_MS)
    woken = await cluster.create(delay_ms=HOUR_MS)
    assert abs(woken.due_ms - cluster.true_ms() - 10 * HOUR_MS) < 50, "from the new time at once"
    assert [lease.execution for lease in await claim(leader, wait_ms=2_000)] == [asleep]
    await asyncio.sleep(3)
    assert leader.group.consensus.leading_term == term
    assert all(node.group.ready for node in cluster.nodes.values())


@virtual
async def test_clocks_that_were_wrong_at_different_moments_make_no_majority():
    cluster = await Nodes().start()
    leader = await cluster.serving()
    first, second = cluster.others(leader)
    cluster.wire.tap = lambda source, _, message: (
        not (isinstance(message, ClockReply) and source != first and cluster.skews[first])
        and not (isinstance(message, ClockReply) and source != second and cluster.skews[second])
    )
    for wrong in (first, second):
        cluster.set_all(0)
        cluster.skews[wrong] = DECADE_MS
        for _ in range(10):
            await asyncio.sleep(0.1)
            assert leader.wall_clock_ms() == cluster.true_ms()


@virtual
async def test_of_two_live_nodes_the_one_whose_clock_did_not_jump_leads():
    cluster = await Nodes().start()
    old = await cluster.serving()
    gone, right = cluster.others(old)
    cluster.kill(gone)
    cluster.skews[old.me.name] = -DECADE_MS
    await asyncio.sleep(1)
    assert (await cluster.serving()).me.name == right
    assert abs(await cluster.error_ms()) < 50


@pytest.mark.parametrize("skew_ms", [DECADE_MS, -DECADE_MS])
@virtual
async def test_only_up_to_date_node_leads_by_peer_time_when_its_clock_is_wrong(skew_ms):
    cluster = await Nodes().start()
    old = await cluster.serving()
    wrong, behind = cluster.others(old)
    cluster.isolate(behind)
    kept = await cluster.create()
    cluster.kill(old.me.name)
    cluster.kill(wrong)
    cluster.heal()
    cluster.skews[wrong] = skew_ms
    await cluster.start(wrong)
    await cluster.wait(lambda: cluster[wrong].consensus.stats.leaderships, limit_s=5)
    assert abs(cluster.nodes[wrong].wall_clock_ms() - cluster.true_ms()) < 50
    assert abs(await cluster.error_ms()) < 50
    await cluster.wait(lambda: cluster.nodes[behind].group.serving, limit_s=2)
    assert cluster.nodes[behind].group.state.job(kept.job.id) is not None


@pytest.mark.parametrize("skew_ms", [DECADE_MS, -DECADE_MS])
@virtual
async def test_two_restarted_nodes_with_different_clocks_use_the_plausible_one(skew_ms):
    cluster = await Nodes().start()
    await cluster.create()
    for name in "abc":
        cluster.kill(name)
    cluster.skews["a"] = skew_ms
    await cluster.start("a", "b")
    assert await cluster.error_ms() < 50
    await asyncio.sleep(3)
    assert abs(await cluster.error_ms()) < 50


@virtual
async def test_confirmed_time_is_kept_when_a_peer_starts_with_a_slow_clock():
    cluster = await Nodes().start()
    leader = await cluster.serving()
    await cluster.settled()
    gone, slow = cluster.others(leader)
    cluster.kill(gone)
    cluster.kill(slow)
    await asyncio.sleep(60)
    cluster.skews[slow] = -30_000
    # No election, whose entry would show the slow clock up; and at first no replies to that node.
    cluster.wire.tap = lambda _, target, message: (
        not isinstance(message, PreVoteRequest)
        and not (isinstance(message, ClockReply) and target == slow)
    )
    await cluster.start(slow)
    await asyncio.sleep(3)
    assert leader.wall_clock_ms() == cluster.true_ms()
    cluster.wire.tap = lambda _source, _target, message: not isinstance(message, PreVoteRequest)
    await asyncio.sleep(1)
    assert abs(cluster.nodes[slow].wall_clock_ms() - cluster.true_ms()) < 50


@virtual
async def test_node_starts_no_election_before_comparing_clocks():
    cluster = Nodes(a=DECADE_MS)
    cluster.wire.tap = lambda _source, _target, message: not isinstance(message, ClockReply)
    await cluster.start()
    await asyncio.sleep(5)
    assert cluster.leader is None
    cluster.wire.tap = None
    assert abs(await cluster.error_ms()) < 50


@virtual
async def test_a_single_node_follows_its_clock():
    cluster = await Nodes("a").start()
    await cluster.serving()
    cluster.skews["a"] = 9 * HOUR_MS
    assert abs(await cluster.error_ms() - 9 * HOUR_MS) < 50


def test_slow_probe_reply_does_not_confirm_a_clock():
    own = Reading(2_000, 2_000)
    assert majority_clock(own, [Reading(0, 1_900)], quorum=2) is None
    assert majority_clock(own, [Reading(1_600, 1_900)], quorum=2) == own


def test_two_agreeing_clocks_of_five_are_not_a_majority():
    wrong, right = Reading(9_000, 9_000), Reading(0, 1)
    assert majority_clock(wrong, [wrong, right, right], quorum=3) is None
    assert majority_clock(wrong, [wrong, right, right, right], quorum=3) == right


def test_latest_time_reached_by_a_majority_is_used_when_all_clocks_disagree():
    clocks = [Reading(at, at) for at in (9_000, 1_000, 5_000)]
    assert cautious_clock(clocks, quorum=2, log_time_ms=0) == clocks[2]
    assert cautious_clock(clocks[:2], quorum=2, log_time_ms=0) == clocks[1]
