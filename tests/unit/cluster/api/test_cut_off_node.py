"""What a client and the commands say about the cluster when the first of their nodes is cut off."""

import asyncio

from support.raft_harness import virtual
from support.reachable_nodes import ReachableNodes
from timeball.client.cli import health
from timeball.client.cli.top.overview import read_overview


async def cut_off(name):
    nodes = await ReachableNodes().start()
    await nodes.create()
    nodes.isolate(name)
    for other in "abc".replace(name, ""):
        nodes[name].endpoint.receiver.on_disconnected(other)
        nodes[other].endpoint.receiver.on_disconnected(name)
    await asyncio.sleep(5)
    return nodes


@virtual
async def test_status_calls_ask_the_other_nodes_and_name_the_one_that_is_cut_off():
    nodes = await cut_off("a")
    view = await nodes.connect().cluster()
    assert view.leader in ("b", "c")
    assert health.problems(view) == [f"node a is unreachable from node {view.node}"]
    titles = [one.title for one in (await nodes.connect().findings()).findings]
    assert "Node a is unreachable" in titles
    assert "The cluster has no leader" not in titles
    statuses = (await nodes.connect().node_statuses()).nodes
    assert [one.name for one in statuses if one.view is None] == ["a"]
    assert (await read_overview(nodes.connect())).queues[0].ready == 1


@virtual
async def test_a_node_that_is_asked_alone_says_that_it_may_only_be_cut_off():
    client = (await cut_off("a")).connect("a")
    assert "there is no leader that node a can reach" in health.problems(await client.cluster())[0]
    assert "the other nodes carry on" in (await client.findings()).findings[0].detail


@virtual
async def test_the_first_view_stands_if_no_other_node_has_a_leader():
    nodes = await cut_off("a")
    nodes.kill("b")
    nodes.pause("c")
    view = await nodes.connect().cluster()
    assert (view.node, view.leader) == ("a", None)
