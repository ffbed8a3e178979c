"""`process.election_timeout_ms` on whole nodes, in virtual time."""

import asyncio
from pathlib import Path

import pytest

from support.raft_harness import virtual
from support.reachable_nodes import ReachableNodes
from timeball.cluster.config import ConfigError, parse_settings
from timeball.cluster.raft.config import RaftSettings

TITLE = "Elections keep repeating"


async def nodes_with(**timeouts_ms):
    nodes = ReachableNodes()
    config = nodes._config
    for name, timeout_ms in timeouts_ms.items():
        nodes._config = f"{config}\n[process]\nelection_timeout_ms = {timeout_ms}\n"
        await nodes.start(name)
    await nodes.serving()
    return nodes


async def stall_leader(nodes, seconds):
    name = (await nodes.serving()).me.name
    nodes.pause(name)
    await asyncio.sleep(seconds)
    nodes.resume(name)
    await asyncio.sleep(1)


async def findings(nodes):
    return {one.title: one.detail for one in (await nodes.connect().findings()).findings}


@virtual
async def test_repeated_elections_name_the_setting_for_a_while_but_handovers_do_not(monkeypatch):
    monkeypatch.setattr("timeball.cluster.health.stalls.WINDOW_MINUTES", 0.25)
    nodes = await nodes_with(a=400, b=400, c=400)
    for _ in range(4):
        leader = await nodes.serving()
        await leader.group.consensus.transfer_leadership(nodes.others(leader)[0])
        await asyncio.sleep(0.5)
    await stall_leader(nodes, 1.2)
    assert TITLE not in await findings(nodes)
    for _ in range(3):
        await stall_leader(nodes, 1.2)
    assert "raise process.election_timeout_ms" in (await findings(nodes))[TITLE]
    await asyncio.sleep(16)
    assert TITLE not in await findings(nodes)


@virtual
async def test_a_longer_timeout_outlasts_stalls_of_the_leader_and_of_its_followers():
    nodes = await nodes_with(a=1_500, b=1_500, c=1_500)
    leader = await nodes.serving()
    term = leader.group.consensus.term
    await stall_leader(nodes, 1.2)
    for name in nodes.others(leader):
        nodes.pause(name)
    await asyncio.sleep(2)
    assert (leader.group.serving, leader.group.consensus.term) == (True, term)


@pytest.mark.parametrize(
    "timeouts_ms", [(3_000, 3_000, 3_000), (400, 3_000, 3_000), (400, 400, 3_000)]
)
@pytest.mark.parametrize("fault", ["kill", "pause"])
@virtual
async def test_a_failover_fits_into_five_times_the_longest_timeout(timeouts_ms, fault):
    nodes = await nodes_with(**dict(zip("abc", timeouts_ms, strict=True)))
    leader = await nodes.serving()
    client = nodes.connect(leader.me.name, *nodes.others(leader), failover_wait_ms=15_000)
    term = leader.group.consensus.term
    await client.create(queue="q")
    await asyncio.sleep(4)
    assert leader.group.consensus.term == term, "nodes that differ keep their leader"
    getattr(nodes, fault)(leader.me.name)
    await client.create(queue="q")
    assert (await client.queue("q")).scheduled == 2


@pytest.mark.parametrize("timeout_ms", [400, 401, 1_000, 3_000])
def test_derived_times_stay_consistent(timeout_ms):
    settings = RaftSettings().with_election_timeout(timeout_ms / 1_000)
    settings.validate()
    assert settings.election_min_s == pytest.approx(timeout_ms / 1_000)
    assert settings.idle_timeout_s > settings.leader_fallback_s
    assert (settings == RaftSettings()) == (timeout_ms == 400)


@pytest.mark.parametrize("timeout_ms", [2, 3_001])
def test_a_timeout_out_of_range_is_refused(timeout_ms):
    text = "name = 'x'\n[[nodes]]\nname = 'a'\nraft = 'localhost:1'\nhttp = 'localhost:2'\n"
    with pytest.raises(ConfigError, match=r"process\.election_timeout_ms"):
        parse_settings(f"{text}[process]\nelection_timeout_ms = {timeout_ms}", Path("t.toml"))
