"""A node whose HTTP address does not lead to it: its vote, its leadership and readiness."""

import asyncio

import pytest

from support.auth_nodes import ADMIN
from support.raft_harness import virtual
from timeball.client.cli import health
from timeball.client.cli.commands.members import _join_status
from timeball.client.errors import Conflict


async def readiness(nodes, name):
    return await nodes.ask(None, "GET", "/readyz", node=name)


@pytest.mark.parametrize(
    ("answered_by", "why"), [(None, "no response"), ("b", "another node or program")]
)
@virtual
async def test_new_node_has_no_vote_while_its_http_address_is_wrong(growing, answered_by, why):
    async with growing() as nodes:
        nodes.web.routes["d.test:7001"] = answered_by
        await nodes.admit("d")
        await nodes.start("d")
        await asyncio.sleep(5)
        client = nodes.client("abc")
        assert not (await nodes.member("d")).votes
        reason = f"cannot reach node d at http://d.test:7001: {why}"
        assert reason in _join_status(await client.members(), "d")
        assert any(reason in one.detail for one in (await client.findings()).findings)
        (degraded,) = health.problems(await client.cluster())
        assert degraded == "node d is not a voter yet (its HTTP address does not work)"
        assert "d.test" not in nodes.web.given_a_key

        del nodes.web.routes["d.test:7001"]
        await nodes.wait(lambda: nodes.nodes["d"].group.ready)


@virtual
async def test_new_node_has_no_vote_while_one_follower_cannot_reach_it(growing):
    async with growing() as nodes:
        follower = nodes.others(await nodes.serving())[0]
        nodes.web.cut.add((follower, "d"))
        await nodes.admit("d")
        await nodes.start("d")
        await asyncio.sleep(5)
        new = await nodes.member("d")
        assert not new.votes
        assert new.progress.obstacle.startswith(f"node {follower} cannot reach node d")
        nodes.kill(follower)
        await nodes.wait(lambda: nodes.nodes["d"].group.ready)


@virtual
async def test_leader_whose_address_stops_working_hands_over_and_may_not_lead_again(growing):
    async with growing() as nodes:
        leader = await nodes.serving()
        lost, others = leader.me.name, nodes.others(leader)
        nodes.web.routes[f"{lost}.test:7001"] = None
        await asyncio.sleep(6)
        for name in nodes.nodes:
            assert (await nodes.ask(ADMIN, "POST", "/v1/jobs", {}, node=name)).status == 201
            assert (await readiness(nodes, name)).status == 200
        client = nodes.client(others)
        (problem,) = health.problems(await client.cluster())
        assert f"nodes {', '.join(others)} cannot reach node {lost}" in problem
        with pytest.raises(Conflict, match=f"cannot reach node {lost}"):
            await client.transfer_leadership(lost)
        for name in others:
            assert (await client.transfer_leadership(name)).leader == name


@pytest.mark.parametrize("is_foreign", [False, True])
@virtual
async def test_follower_is_ready_only_while_it_can_forward(growing, is_foreign):
    async with growing("ab") as nodes:
        await nodes.serving()
        for name, other in ("ab", "ba"):  # so neither is a better leader
            nodes.web.routes[f"{name}.test:7001"] = other if is_foreign else None
        await asyncio.sleep(6)
        leader = await nodes.serving()
        (follower,) = nodes.others(leader)
        refused = await readiness(nodes, follower)
        assert refused.status == 503
        assert f"cannot forward requests to the leader, node {leader.me.name}" in str(refused.body)
        assert (await readiness(nodes, leader.me.name)).status == 200
        if is_foreign:
            await nodes.ask(ADMIN, "POST", "/v1/jobs", {}, node=follower)
            await nodes.ask(ADMIN, "GET", "/v1/cluster/nodes", node=follower)
            assert not nodes.web.given_a_key

        nodes.web.routes.clear()
        await asyncio.sleep(1)
        assert (await readiness(nodes, follower)).status == 200


@virtual
async def test_short_outage_of_the_leaders_address_changes_nothing(growing):
    async with growing() as nodes:
        await asyncio.sleep(1)
        leader = await nodes.serving()
        term = leader.group.consensus.term
        for _ in range(8):
            nodes.web.routes[f"{leader.me.name}.test:7001"] = None
            await asyncio.sleep(0.7)
            assert (await readiness(nodes, nodes.others(leader)[0])).status == 200
            nodes.web.routes.clear()
            await asyncio.sleep(0.7)
        assert leader.group.consensus.term == term


@virtual
async def test_follower_that_reaches_no_node_is_not_ready_and_is_not_made_the_leader(growing):
    async with growing() as nodes:
        leader = await nodes.serving()
        faulty, other = nodes.others(leader)
        nodes.web.cut |= {(faulty, leader.me.name), (faulty, other)}
        await asyncio.sleep(6)
        assert (await readiness(nodes, faulty)).status == 503
        assert await nodes.serving() is leader
