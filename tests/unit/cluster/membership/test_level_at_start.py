"""The feature level from which a cluster serves, whether it is new or has older data."""

import asyncio

import pytest

from support.auth_nodes import ADMIN, AuthNodes
from support.raft_harness import virtual
from timeball.client.errors import Conflict
from timeball.cluster.maintenance import upgrade
from timeball.cluster.raft.errors import LevelTooLow
from timeball.cluster.raft.transport.messages import Introduction
from timeball.cluster.state.schema.feature_levels import SERVED_LEVEL, SUPPORTED_LEVEL
from timeball.cluster.state.schema.operations import CreateJobs, NewJob, RaiseLevel

TOO_OLD = SERVED_LEVEL - 1
ADVICE = "stop all nodes and start them on this release"


async def start_with_slow_node(**levels):
    """Node c helps to bootstrap the cluster, and then sends nothing until the tap is removed."""
    nodes = AuthNodes("abc")
    nodes.levels |= levels
    nodes.wire.tap = lambda source, _, message: source != "c" or type(message) is Introduction
    return await nodes.start()


@virtual
async def test_new_cluster_has_the_newest_level_once_its_leader_serves():
    nodes = await start_with_slow_node()
    nodes.loop.call_later(3, setattr, nodes.wire, "tap", None)
    assert (await nodes.serving()).group.state.level == SUPPORTED_LEVEL


@virtual
async def test_cluster_serves_without_a_silent_member_and_has_clients_retry_newer_features():
    nodes = await start_with_slow_node()
    await asyncio.sleep(15)
    await nodes.admin("POST", "/v1/jobs", {})
    services = (await nodes.serving()).group.services
    assert services.state.level == SERVED_LEVEL
    with pytest.raises(LevelTooLow, match="until node c is connected"):
        services.require_level(SUPPORTED_LEVEL, "a feature")
    nodes.wire.tap = None
    await asyncio.sleep(1)
    assert services.state.level == SUPPORTED_LEVEL


@virtual
async def test_member_of_the_previous_release_makes_newer_features_a_conflict():
    nodes = AuthNodes("abc")
    nodes.levels["c"] = SERVED_LEVEL
    await nodes.start()
    with pytest.raises(Conflict, match="upgrade every node"):
        (await nodes.serving()).group.services.require_level(SUPPORTED_LEVEL, "a feature")


async def start_old(nodes, *names):
    await nodes.start(*names)
    for name in names or nodes.nodes:
        if name in nodes.levels:
            nodes.nodes[name].group.upgrader.start = lambda _serve: None


async def leader_of(nodes):
    return nodes.nodes[(await nodes.elected()).name].group


async def old_cluster(names="abc"):
    """Return nodes that support too little, with one job. They keep a log, and serve nothing."""
    nodes = AuthNodes(names)
    nodes.levels = dict.fromkeys(names, TOO_OLD)
    await start_old(nodes)
    await nodes.wait(lambda: all(one.group.state.applied_index for one in nodes.nodes.values()))
    commit = (await leader_of(nodes)).commit
    await commit.propose(RaiseLevel(1, TOO_OLD))
    await commit.propose(CreateJobs("", [NewJob("q", b"\xc0")]))
    await nodes.settled()
    return nodes


async def upgrade_nodes(nodes, *names):
    for name in names:
        nodes.kill(name)
        del nodes.levels[name]
    await nodes.start(*names)


async def make_leader(nodes, name):
    await nodes.settled()
    leader = await leader_of(nodes)
    if leader is not nodes.nodes[name].group:
        await leader.consensus.transfer_leadership(name)


@virtual
async def test_stopped_cluster_raises_the_level_of_its_old_data_and_serves():
    nodes = await old_cluster()
    await upgrade_nodes(nodes, *"abc")
    state = (await nodes.serving()).group.state
    assert (state.level, state.counters.created) == (SUPPORTED_LEVEL, 1)


@virtual
async def test_majority_upgrades_old_data_and_the_old_member_halts_unharmed():
    nodes = await old_cluster()
    await upgrade_nodes(nodes, "a", "b")
    await make_leader(nodes, "a")
    assert (await nodes.serving()).group.state.level == SERVED_LEVEL
    assert "upgrade this node" in await nodes.wait(lambda: nodes.nodes["c"].group.halt_reason)
    await upgrade_nodes(nodes, "c")
    await nodes.wait(lambda: nodes.nodes["c"].group.state.level == SUPPORTED_LEVEL)


@virtual
async def test_old_data_is_not_upgraded_while_the_deciding_member_is_absent():
    nodes = await old_cluster()
    await upgrade_nodes(nodes, "a")
    nodes.kill("c")
    await make_leader(nodes, "a")
    await asyncio.sleep(2 * upgrade.SILENT_MEMBER_WAIT_S)
    group = nodes.nodes["a"].group
    assert (group.consensus.role, group.serving, group.state.level) == ("leader", False, TOO_OLD)


@virtual
async def test_follower_among_too_old_nodes_is_not_ready_and_can_go_back(caplog):
    nodes = await old_cluster()
    await make_leader(nodes, "b")
    await upgrade_nodes(nodes, "a")
    await asyncio.sleep(1)
    caplog.clear()
    await asyncio.sleep(25)
    assert ADVICE in caplog.text
    reply = await nodes.ask(ADMIN, "GET", "/readyz", node="a")
    assert reply.status == 503
    assert ADVICE in reply.body["detail"]
    nodes.kill("a")
    nodes.levels["a"] = TOO_OLD
    await start_old(nodes, "a")
    await nodes.settled()
    assert nodes.nodes["a"].group.state.counters.created == 1


@virtual
async def test_leader_among_too_old_nodes_halts_with_advice_and_they_go_on():
    nodes = await old_cluster()
    await make_leader(nodes, "b")
    await upgrade_nodes(nodes, "a")
    await make_leader(nodes, "a")
    assert ADVICE in await nodes.wait(lambda: nodes.nodes["a"].group.halt_reason)
    nodes.kill("a")
    assert (await leader_of(nodes)).state.level == TOO_OLD


@virtual
async def test_failed_preparation_halts_the_node_at_its_level():
    async def back_up():
        return "no backup"

    nodes = AuthNodes()
    nodes.levels["a"] = SERVED_LEVEL
    await (await nodes.start()).serving()
    await upgrade_nodes(nodes, "a")
    group = nodes.nodes["a"].group
    group.upgrader.before_raise = back_up
    assert await nodes.wait(lambda: group.halt_reason) == "no backup"
    assert (group.serving, group.state.level) == (False, SERVED_LEVEL)
