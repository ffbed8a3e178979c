"""Adding, moving and removing nodes through the API, and what the nodes then do."""

import asyncio

import pytest

from support.auth_nodes import ADMIN
from support.raft_harness import virtual
from timeball.client import Success
from timeball.client.cli import health
from timeball.client.errors import Conflict, InvalidRequest, NotFound
from timeball.cluster.health.member_list import SETTLE_S
from timeball.cluster.raft.errors import Removed
from timeball.cluster.server.exit_codes import EXIT_REMOVED


async def roles(nodes):
    leader = await nodes.serving()
    return leader.me.name, *sorted(set(nodes.nodes) - {leader.me.name})


@virtual
async def test_added_node_shows_its_progress_and_its_removal_undoes_the_addition(growing):
    async with growing() as nodes:
        client = nodes.client()
        added = await nodes.admit("d")
        assert await nodes.admit("d") == added
        new = await nodes.member("d")
        assert (new.votes, new.progress.stage) == (False, "connecting")
        assert "4 nodes survive no more failures than 3" in added.warnings[0]
        found = (await client.findings()).findings
        assert {one.severity for one in found} == {"warning"}
        assert "Node d is not a voter yet" in [one.title for one in found]
        assert (await client.replacement("a")).quorum == 2
        assert (await client.node_statuses()).nodes[-1].problem.endswith("is not connected")

        for _ in range(2):
            undone = await client.remove_member("d")
            assert [one.name for one in undone.members] == ["a", "b", "c"]
            assert (undone.removed, undone.warnings) == (("d",), ())
        assert undone.cluster_id == added.cluster_id
        await nodes.settled()
        assert (await client.findings()).findings == []


@virtual
async def test_invalid_changes_are_refused_with_the_reason(growing):
    async with growing() as nodes:
        client = nodes.client()
        _, dead, alive = await roles(nodes)
        nodes.kill(dead)
        refusals = [
            (client.add_member("d", raft="d.test", http="d.test:1"), InvalidRequest, "host:port"),
            (client.add_member("d", raft="[::]:1", http="d.test:1"), InvalidRequest, "connect"),
            (client.add_member("d", raft="d.test:1", http="d.test:1"), InvalidRequest, "port"),
            (client.add_member("d", raft="a.test:7001", http="d.test:1"), Conflict, "node a has"),
            (client.add_member("a", **nodes.addresses("d")), Conflict, "already a member"),
            (client.move_member("a"), InvalidRequest, "new address"),
            (client.move_member("d", raft="d.test:1"), NotFound, "the nodes are a, b, c"),
            (client.remove_member("d"), NotFound, "the nodes are a, b, c"),
            (client.remove_member(alive), Conflict, "no quorum"),
            (client.transfer_leadership(dead), Conflict, "cannot lead"),
        ]
        for call, kind, reason in refusals:
            with pytest.raises(kind, match=reason):
                await call
        assert (await client.members()).index == 0
        assert (await client.remove_member(dead)).removed == (dead,)


@virtual
async def test_another_spelling_of_a_used_address_is_refused(growing):
    async with growing("a") as nodes:
        client = nodes.client()
        await client.add_member("b", raft="127.0.0.1:1", http="[fd00::b]:2")
        for used in ("localhost:1", "[::1]:1", "[FD00:0::B]:2", "A.test.:7001"):
            with pytest.raises(Conflict, match="has the address"):
                await client.add_member("c", raft="c.test:1", http=used)
        with pytest.raises(InvalidRequest, match="use another port"):
            await client.move_member("b", http="localhost:1")


@virtual
async def test_first_change_does_not_store_a_wildcard_address(growing):
    nodes = growing("a")
    nodes._files["a"] = nodes._files["a"].replace("a.test:7101", "0.0.0.0:7101")
    async with nodes:
        with pytest.raises(Conflict, match=r"node a at 0\.0\.0\.0:7101.*raft_listen"):
            await nodes.admit("b")
        await nodes.client().move_member("a", raft="a.test:7101")
        await nodes.admit("b")


@virtual
async def test_change_of_the_leader_succeeds_at_the_first_attempt_and_is_audited(growing):
    async with growing() as nodes:
        first, second, third = await roles(nodes)
        moved = await nodes.admin("POST", "/v1/cluster/transfer", {"name": second}, node=third)
        assert moved["leader"] == second
        removed = await nodes.admin("DELETE", f"/v1/cluster/members/{second}", node=second)
        assert removed["removed"] == [second]
        await nodes.exits[second]
        await nodes.settled()
        events = nodes.client(first).events(after="oldest", types=["admin"], follow=False)
        assert [(one.key_name, one.action, one.target) async for one in events] == [
            ("root", "transferLeadership", second),
            ("root", "removeMember", second),
        ]


@virtual
async def test_leader_hands_over_before_its_address_changes(growing):
    async with growing() as nodes:
        leader, *others = await roles(nodes)
        moved = await nodes.client(leader).move_member(leader, http="new.test:7001")
        assert moved.leader in others
        await nodes.settled()
        assert nodes.nodes[others[0]].group.member_list.url(leader) == "http://new.test:7001"
        for name in nodes.nodes:
            await nodes.admin("POST", "/v1/jobs", {}, node=name)


@virtual
async def test_nodes_with_stale_files_follow_the_stored_members_and_say_so(growing, caplog):
    async with growing("a") as nodes:
        key = await nodes.create_key("app", "submit")
        await nodes.grow("b")
        await nodes.grow("c")
        await nodes.client().transfer_leadership("c")
        await nodes.restart("a")
        await nodes.wait(lambda: nodes.nodes["a"].group.ready)
        assert (await nodes.ask(key, "POST", "/v1/jobs", {}, node="a")).status == 201
        await nodes.client().transfer_leadership("a")
        assert (await nodes.ask(key, "POST", "/v1/jobs", {}, node="c")).status == 201
        # Its own file does not have this name, which a follower would forward to after a move.
        assert (await nodes.ask(key, "GET", "/v1/cluster", node="a", host="c.test")).status == 200
        assert (await nodes.ask(key, "GET", "/v1/cluster", node="a", host="x.test")).status == 403

        views = {one.name: one.view for one in (await nodes.client("a").node_statuses()).nodes}
        assert "it lacks node b, it lacks node c" in views["a"].config_warning
        assert views["c"].config_warning is None
        await asyncio.sleep(SETTLE_S)
        assert views["a"].config_warning in caplog.text


@virtual
async def test_moved_node_with_its_old_file_asks_for_a_restart(growing):
    async with growing() as nodes:
        leader, moved, _ = await roles(nodes)
        await nodes.client().move_member(moved, http=f"{moved}.test:7999")
        roster = nodes.nodes[moved].group.member_list
        await nodes.wait(roster.config_warning)
        assert "still listens on its old addresses" in roster.config_warning()
        assert roster.config_warning().endswith("then restart it")
        assert "restart" not in nodes.nodes[leader].group.member_list.config_warning()


@pytest.mark.parametrize(("key", "port"), [("raft", "7101"), ("http", "7001")])
@virtual
async def test_cluster_is_degraded_until_a_moved_node_has_restarted(growing, key, port):
    async with growing("ab") as nodes:
        leader, moved = await roles(nodes)
        await nodes.client().move_member(moved, **{key: f"{moved}.test:7999"})
        await nodes.settled()
        for name in (leader, moved):
            (problem,) = health.problems(await nodes.client([name]).cluster())
            assert problem.startswith(f"node {moved} still uses its old addresses")
        nodes.kill(moved)
        nodes._files[moved] = nodes._files[moved].replace(
            f"{moved}.test:{port}", f"{moved}.test:7999"
        )
        await nodes.start(moved)
        await nodes.serving()
        await nodes.settled()
        assert health.problems(await nodes.client([leader]).cluster()) == []


@virtual
async def test_node_that_was_alone_ignores_its_own_clock_step_once_it_has_peers(growing):
    async with growing("a") as nodes:
        await nodes.grow("b")
        await nodes.grow("c")
        nodes.skews["a"] += 3_600_000
        assert abs(await nodes.error_ms()) < 1_000


@virtual
async def test_removed_node_stops_with_its_own_exit_code_and_never_starts_again(growing, caplog):
    caplog.set_level("INFO", "timeball")
    async with growing() as nodes:
        leader, leaving, _ = await roles(nodes)
        await nodes.client().remove_member(leaving)
        assert await nodes.exits[leaving] == EXIT_REMOVED
        assert f"node {leaving} has stopped: node '{leaving}' was removed" in caplog.text
        assert "CRITICAL" not in {record.levelname for record in caplog.records}
        metrics = (await nodes.ask(ADMIN, "GET", "/metrics", node=leader)).body.decode()
        assert f'peer="{leaving}"' not in metrics
        assert "timeball_raft_members 2.0" in metrics
        with pytest.raises(Removed):
            await nodes.start(leaving)
        del nodes.nodes[leaving]


@virtual
async def test_memory_budget_follows_the_smallest_current_member(growing):
    async with growing("ab") as nodes:
        leader, small = await roles(nodes)
        group = nodes.nodes[leader].group
        group._budget._reported.update({leader: 2**30, small: 2**28})
        group._budget.start()
        await nodes.wait(lambda: group.state.memory.budget.node == small)
        await nodes.client().remove_member(small)
        await nodes.wait(lambda: group.state.memory.budget.max_bytes == 2**30)


@pytest.mark.slow
@virtual
async def test_no_call_fails_while_every_node_is_replaced(growing):
    async with growing() as nodes:
        client, created, received = nodes.client("abcdef"), [], []

        async def submit():
            while "c" in nodes.nodes:
                created.append((await client.create(payload=len(created))).execution_id)
                await asyncio.sleep(0.02)

        async def work():
            while not submitting.done() or len(received) < len(created):
                for one in (await client.claim(worker="w", wait_ms=500)).executions:
                    await client.complete([Success(one.execution_id, one.token)])
                    received.append(one.execution_id)

        submitting = asyncio.create_task(submit())
        working = asyncio.create_task(work())
        for old, new in zip("abc", "def", strict=True):
            await nodes.compact()
            await nodes.grow(new)
            await client.transfer_leadership(old)
            await client.remove_member(old)
        await asyncio.gather(submitting, working)
        assert sorted(received) == sorted(created)
        archived = await nodes.listed(client.search_executions(state="succeeded"))
        assert sorted(archived) == sorted(created)


@virtual
async def test_changes_of_members_are_in_the_audit_log(growing):
    async with growing() as nodes:
        client = nodes.client()
        await nodes.admit("d")
        await client.move_member("d", http="new.test:7001")
        await client.remove_member("d")
        found = [(one.action, one.target) async for one in client.audit_log()]
        assert found == [("removeMember", "d"), ("moveMember", "d"), ("addMember", "d")]
