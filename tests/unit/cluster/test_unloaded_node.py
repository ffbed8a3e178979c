"""What a whole node serves while it has given up its state for the leader's snapshot."""

import asyncio
import re

from support.archive.history_nodes import history_nodes
from support.auth_nodes import ADMIN
from support.raft_harness import virtual
from timeball.client import NewJob
from timeball.client.messages import After, NewStep
from timeball.cluster.api.calls.consistency import CatchUp
from timeball.cluster.raft.core.follower import Follower

__all__ = ["history_nodes"]

LATER = After(delay_ms=3_600_000)
READS = (
    "/readyz",
    "/v1/jobs",
    "/v1/executions?queue=mail",
    "/v1/dead",
    "/v1/cluster?digest=true",
)


async def create(nodes, prefix):
    jobs = [NewJob("mail", n, schedule=LATER, idempotency_key=f"{prefix}{n}") for n in range(300)]
    return await nodes.client().create_many(jobs)


async def left_behind(nodes, monkeypatch, before_the_cut=None):
    """Cut off a follower with packed jobs until it needs a snapshot, for which it has no room.

    Return it, one of its jobs, and the event for which it waits once it has unloaded.
    """
    await nodes.ready()
    await asyncio.sleep(5)  # until the feature level has risen
    job, *_ = await create(nodes, "early")
    leader = await nodes.serving()
    node = nodes.nodes[nodes.others(leader)[0]]
    await nodes.wait(lambda: node.group.state.packed.count == 300)
    assert (await nodes.ask(ADMIN, "GET", "/v1/jobs", node=node.me.name)).status == 200
    if before_the_cut is not None:
        await before_the_cut(node, job)
    nodes.isolate(node.me.name)
    await create(nodes, "late")
    await asyncio.sleep(1)
    engine = leader.group.consensus._engine
    engine.log.forget_to(await nodes.snapshot(leader.me.name))
    node.group.state.max_budget = 1
    go_on = asyncio.Event()
    yield_to_loop = Follower._yield_to_loop

    async def held(follower):
        if node.group.state.is_unloaded:
            await go_on.wait()
        await yield_to_loop(follower)

    monkeypatch.setattr(Follower, "_yield_to_loop", held)
    return node, job, go_on


@virtual
async def test_unloaded_node_shows_its_status_but_no_jobs_until_it_has_the_snapshot(
    history_nodes, forced_packing, monkeypatch
):
    nodes = history_nodes("abc", keep=1_000)
    node, job, go_on = await left_behind(nodes, monkeypatch)
    state = node.group.state
    old_pages = state.packed.by_id, state.keys.packed.by_digest
    assert all(len(pages.pages) > 1 for pages in old_pages)

    async def status(target):
        return (await nodes.ask(ADMIN, "GET", target, node=node.me.name)).status

    nodes.heal()
    await nodes.wait(lambda: state.is_unloaded)
    reads = [*READS, f"/v1/jobs/{job.job_id}", f"/v1/executions/{job.execution_id}"]
    assert {target: await status(target) for target in reads} == dict.fromkeys(reads, 503)
    assert [await status(one) for one in ("/healthz", "/metrics", "/v1/cluster")] == [200] * 3
    assert state.level == state.supported_level
    assert not node.group.archive._is_current()
    go_on.set()
    await nodes.settled()
    assert state.packed.count == 600
    assert [len(pages.pages) for pages in old_pages] == [1, 1]
    assert {await status(target) for target in reads} == {200}


@virtual
async def test_read_that_began_before_the_state_was_unloaded_gets_503(
    history_nodes, forced_packing, monkeypatch
):
    nodes = history_nodes("abc", keep=1_000)

    async def slow(catch_up):
        if catch_up._state.max_budget:
            await nodes.wait(lambda: catch_up._state.is_unloaded)

    monkeypatch.setattr(CatchUp, "wait", slow)
    node, _, _ = await left_behind(nodes, monkeypatch)
    listing = asyncio.create_task(nodes.ask(ADMIN, "GET", "/v1/jobs", node=node.me.name))
    await asyncio.sleep(0.1)
    nodes.heal()
    assert (await listing).status == 503


@virtual
async def test_strong_wait_that_ends_while_the_state_is_unloaded_gets_503_and_no_404(
    history_nodes, forced_packing, monkeypatch
):
    nodes = history_nodes("abc", keep=1_000)
    waits = []

    async def begin_wait(node, job):
        target = f"/v1/executions/{job.execution_id}?consistency=strong"
        asking = nodes.ask(ADMIN, "GET", target, node=node.me.name, prefer="wait=20")
        waits.append(asyncio.create_task(asking))
        await asyncio.sleep(0.5)

    node, _, _ = await left_behind(nodes, monkeypatch, begin_wait)
    nodes.heal()
    await nodes.wait(lambda: node.group.state.is_unloaded)
    assert not waits[0].done()
    assert (await waits[0]).status == 503


@virtual
async def test_no_counter_falls_while_the_state_is_unloaded(
    history_nodes, forced_packing, monkeypatch
):
    nodes = history_nodes("abc", keep=1_000)

    async def created(node):
        text = (await nodes.ask(ADMIN, "GET", "/metrics", node=node.me.name)).body.decode()
        return re.findall(r"^timeball_workflows_created_total (.*)", text, re.MULTILINE)

    async def create_workflow(node, _job):
        await nodes.client().create_workflow({"only": NewStep("flows")})
        assert await created(node) == ["1.0"]

    node, _, go_on = await left_behind(nodes, monkeypatch, create_workflow)
    nodes.heal()
    await nodes.wait(lambda: node.group.state.is_unloaded)
    # Prometheus would take a 0 for a reset, and then count all earlier workflows as new.
    assert await created(node) == []
    go_on.set()
    await nodes.settled()
    assert await created(node) == ["1.0"]
