"""The history survives changes of members: new nodes copy it, and its last holder stays."""

import asyncio

import pytest

from support.auth_nodes import ADMIN
from support.raft_harness import virtual
from timeball.client.errors import Conflict
from timeball.cluster.archive import gaps, service
from timeball.cluster.archive.commands import Piece
from timeball.cluster.archive.interface import ArchiveUnavailable

OFF = "enabled = false"


def withhold_history(node):
    """Make a node's archive fail its peers' requests, and return a function that undoes it."""
    peers = node.group.archive._peers
    answer = peers._answer

    async def refuse(_question):
        raise ArchiveUnavailable("busy")

    peers._answer = refuse
    return lambda: setattr(peers, "_answer", answer)


async def history(nodes, name):
    return await nodes.listed(nodes.client(name).search_executions())


@virtual
async def test_third_generation_of_machines_has_the_whole_history(growing):
    async with growing("a") as nodes:
        ran = []
        for old, new in ("ab", "bc"):
            ran = await nodes.run(8, error="Boom") + ran
            ran = await nodes.run(12) + ran
            await nodes.compact()
            await nodes.grow(new)
            await nodes.client().remove_member(old)
            await nodes.exits[old]
        assert await history(nodes, "c") == ran
        assert len([one async for one in nodes.client().dead()]) == 16
        total = await nodes.total("c")
        assert (total.succeeded, total.dead) == (24, 16)
        assert nodes.archive("c").status().complete_since_ms == 0


@virtual
async def test_new_node_has_no_vote_and_is_not_ready_until_it_has_the_history(growing):
    async with growing("a") as nodes:
        ran = await nodes.run(20)
        await nodes.compact()
        release = withhold_history(nodes.nodes["a"])
        await nodes.admit("b")
        await nodes.start("b")
        await asyncio.sleep(3)
        new = await nodes.member("b")
        assert not new.votes
        assert new.progress.stage == "history"
        assert (await nodes.ask(ADMIN, "GET", "/readyz", node="b")).status == 503
        key = await nodes.create_key("app", "submit")
        assert (await nodes.ask(key, "POST", "/v1/jobs", {}, node="b")).status == 201
        release()
        await nodes.wait(lambda: nodes.nodes["b"].group.ready)
        assert await history(nodes, "b") == ran


@virtual
async def test_new_node_waits_for_its_other_peers_before_it_copies_history_with_holes(growing):
    async with growing("ab") as nodes:
        ran = await nodes.run(20)
        await nodes.compact()

        async def with_holes(question):
            return Piece(question.after, getattr(question, "through", 0), source="lost", lost_ms=1)

        nodes.nodes["a"].group.archive._peers._answer = with_holes
        release = withhold_history(nodes.nodes["b"])
        await nodes.admit("c")
        await nodes.start("c")
        await asyncio.sleep(gaps.CONNECTING_S / 5)
        summary = nodes.nodes["c"].group.archive.storage.summary
        assert summary.gaps
        assert not summary.lost
        release()
        await nodes.wait(lambda: nodes.nodes["c"].group.ready)
        assert await history(nodes, "c") == ran


@virtual
async def test_failing_archive_delays_the_vote_but_keeps_the_other_node(growing, monkeypatch):
    monkeypatch.setattr(service, "FAILING_S", 2.0)
    async with growing("a") as nodes:
        await nodes.run(20)
        await nodes.compact()
        await nodes.admit("b")
        await nodes.start("b")
        nodes.links["b"].gate.clear()
        await nodes.wait(lambda: nodes.nodes["b"].group.ready)
        with pytest.raises(Conflict, match="node b has an archive that is degraded"):
            await nodes.client().remove_member("a")


@virtual
async def test_only_node_with_the_history_is_removed_only_on_request(growing):
    async with growing("a") as nodes:
        await nodes.run(20)
        await nodes.grow("b", archive=OFF)
        with pytest.raises(Conflict, match=r"node b keeps no archive.*--lose-history"):
            await nodes.client().remove_member("a")
        assert (await nodes.client().remove_member("a", lose_history=True)).removed == ("a",)


@virtual
async def test_node_that_covers_a_hole_in_the_others_history_is_not_removed(growing, monkeypatch):
    monkeypatch.setattr(gaps, "GIVE_UP_S", 1.0)
    async with growing("a") as nodes:
        await nodes.run(20)
        await nodes.compact()
        withhold_history(nodes.nodes["a"])
        await nodes.grow("b")
        await nodes.grow("c")
        with pytest.raises(Conflict, match="node b lacks some of what finished before"):
            await nodes.client().remove_member("a")
        nodes.kill("a")
        removed = await nodes.client().remove_member("a")
        assert "keep its data directory" in removed.warnings[0]
