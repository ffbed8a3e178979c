"""Workflows and their steps stay readable, listable and searchable after they leave memory."""

import asyncio
import os
import tracemalloc

import pytest

from support.raft_harness import virtual
from timeball.client import Conflict, Cron, Every, NotFound, Retry, Success
from timeball.client.messages import NewStep


def step(*after, queue="mail", **rest):
    return NewStep(queue=queue, after=after, retry=Retry(1), **rest)


async def flood(nodes, count=8):
    """Push every earlier workflow and execution out of memory."""
    client = nodes.client()
    for error in (None, "E") * count:
        await client.create_workflow({"only": step(queue="flood")}, name="flood")
        await nodes.finish(queue="flood", error=error)


async def read_all(nodes, workflow_id, node=None):
    pages, target = [], f"/v1/workflows/{workflow_id}"
    for suffix in ("", "?limit=0", "?limit=2", "?state=skipped", "?step=split/a", "/graph"):
        page = await nodes.admin("GET", target + suffix, node=node)
        pages.append({name: value for name, value in page.items() if name != "applied_index"})
    return pages


async def run_with_added_steps(nodes):
    """Run "split", which adds 1,200 steps. One fails, so "join" is skipped."""
    client = nodes.client()
    steps = {"split": step(task="t"), "join": step("split"), "tidy": step("join", when="always")}
    workflow_id = (await client.create_workflow(steps, name="nightly")).workflow_id
    [split] = (await client.claim(worker="w", queue="mail", wait_ms=9_000)).executions
    added = {"a": step(queue="other"), "b": step("a")}
    added |= {f"n{n}": step(payload=n) for n in range(1_200)}
    await client.complete([Success(split.execution_id, split.token, "split", steps=added)])
    [dead] = await nodes.finish(queue="other", error="KeyError")
    for count in (600, 600, 1):
        await nodes.finish(count)
    assert (await client.wait_for_workflow(workflow_id)).state == "failed"
    return workflow_id, dead


@virtual
async def test_a_workflow_reads_the_same_on_every_node_after_it_leaves_memory(history_nodes):
    nodes = history_nodes("abc")
    client = await nodes.ready()
    workflow_id, dead = await run_with_added_steps(nodes)
    before, whole = await read_all(nodes, workflow_id), await client.workflow(workflow_id)
    await flood(nodes)
    wiped = nodes.others(await nodes.serving())[0]
    for name in "abc":
        nodes.nodes[name].group.services.take_snapshot()
    await asyncio.sleep(2)
    nodes.wipe(wiped)
    await nodes.start(wiped)
    await asyncio.sleep(20)

    for name, node in nodes.nodes.items():
        assert node.group.state.workflows.get(int(workflow_id[3:])) is None
        assert await read_all(nodes, workflow_id, name) == before
    reader = nodes.client(wiped)
    assert (await reader.workflow(workflow_id)).steps == whole.steps
    assert (await reader.wait_for_workflow(workflow_id)).state == "failed"
    found = [one async for one in reader.search_executions(workflow=workflow_id, page_size=1_000)]
    ran = {name: one.execution_id for name, one in whole.steps.items() if one.execution_id}
    assert {one.step: one.execution_id for one in found} == ran
    execution = await reader.execution(dead)
    assert (execution.workflow_id, execution.step) == (workflow_id, "split/a")
    total = (await reader.statistics()).series[0].total
    assert total.succeeded + total.dead == len(ran) + 16
    with pytest.raises(NotFound):
        await reader.job(workflow_id[3:])


@virtual
async def test_workflow_list_merges_memory_and_archive_by_id(history_nodes):
    nodes = history_nodes(keep=2)
    client = await nodes.ready()
    running = (await client.create_workflow({"a": step(queue="idle")})).workflow_id
    retried = (await client.create_workflow({"a": step()}, name="x")).workflow_id
    await nodes.finish(error="E")
    await client.retry_workflow(retried)
    await nodes.finish()
    await flood(nodes, 5)

    async def listed(client=client, **filters):
        return [one.workflow_id async for one in client.workflows(**filters)]

    every = await listed()
    assert every == sorted(set(every), key=lambda one: -int(one[3:]))
    assert (len(every), every[-2:]) == (12, [retried, running])
    assert await listed(page_size=1) == await listed(page_size=5) == every
    assert await listed(state="failed", page_size=2) == every[:10:2]
    assert await listed(state="running") == [running]
    assert await listed(name="x", state="succeeded") == await listed(queue="mail") == [retried]
    tenant = nodes.client(key=await nodes.create_key("tenant", "admin", queues=["mail"]))
    assert await listed(tenant, page_size=3) == [retried]
    with pytest.raises(NotFound):
        await tenant.workflow(every[9])


@virtual
async def test_step_of_an_archived_workflow_cannot_be_replayed_on_its_own(history_nodes):
    nodes = history_nodes(keep=2)
    client = await nodes.ready()
    workflow_id = (await client.create_workflow({"a": step(), "b": step("a")})).workflow_id
    letters = await nodes.finish(error="E")
    await flood(nodes, 3)
    assert "step of a workflow" in (await client.replay(letters))[0].refusal
    assert await client.replay_matching(queue="mail") == 0
    assert (await client.cancel_workflow(workflow_id)).status == "unchanged"
    with pytest.raises(Conflict, match="has left memory"):
        await client.retry_workflow(workflow_id)
    assert await nodes.listed(client.dead(queue="mail")) == letters
    assert await client.purge_matching(queue="mail") == 1


@virtual
async def test_a_dead_step_stays_listed_when_its_workflow_leaves_memory_first(history_nodes):
    nodes = history_nodes(limits="keep_dead_bytes = 10_000\n")
    client = await nodes.ready()
    letters = await nodes.run(error="E")
    for _ in range(2):
        await client.create_workflow({"a": step(), "big": step("a", payload="x" * 9_000)})
        letters += await nodes.finish(error="E")
    await nodes.run()
    assert len(nodes.nodes["a"].group.state.workflows.failed.by_id) == 1
    assert await nodes.listed(client.dead()) == letters[::-1]
    assert (await client.dead_groups()).total == 3
    assert await client.replay_matching() == 1


async def scheduled(nodes, *queues, schedule):
    """Create or change a schedule in the queue "mail", with one step in each of `queues`."""
    steps = {queue: step(queue=queue) for queue in queues}
    return (await nodes.client().put_job("m", queue="mail", schedule=schedule, steps=steps)).job_id


async def assert_only_an_unlimited_key_replays(nodes, job_id, failed_in="other"):
    client = nodes.client()
    [letter] = await nodes.listed(client.dead(job=job_id))
    tenant = nodes.client(key=await nodes.create_key("tenant", "admin", queues=["mail"]))
    assert await tenant.replay_matching(job=job_id) == 0
    assert (await tenant.replay([letter]))[0].status == "unknown"
    assert await client.replay_matching(job=job_id) == 1
    await nodes.finish(queue=failed_in)


@pytest.mark.parametrize("since", ["the start", "a change", "a change, and the job has ended"])
@virtual
async def test_replaying_an_archived_workflow_run_needs_access_to_its_step_queues(
    history_nodes, since
):
    nodes = history_nodes(keep=2)
    client = await nodes.ready()
    first = "other" if since == "the start" else "mail"
    twice = Every(interval_ms=60_000, max_runs=2)
    job_id = await scheduled(nodes, first, schedule=twice)
    await asyncio.sleep(30)
    await nodes.finish(queue=first, error="E")
    await scheduled(nodes, "other", schedule=twice)
    if "ended" in since:
        await asyncio.sleep(30)
        await nodes.finish(queue="other")
    await nodes.run(3, error="E", queue="flood")
    await nodes.run(3, queue="flood")
    assert (nodes.nodes["a"].group.state.job(int(job_id)) is None) == ("ended" in since)
    assert not nodes.in_memory(*await nodes.listed(client.dead(job=job_id)))
    await assert_only_an_unlimited_key_replays(nodes, job_id, first)


@pytest.mark.parametrize("archive", ["", "enabled = false"])
@virtual
async def test_replaying_a_workflow_run_needs_access_to_the_queues_of_added_steps(
    history_nodes, archive
):
    nodes = history_nodes(archive=archive)
    client = await nodes.ready()
    job_id = await scheduled(nodes, "mail", schedule=Cron("0 3 1 1 *"))
    await nodes.admin("POST", f"/v1/jobs/{job_id}/trigger")
    [split] = (await client.claim(worker="w", queue="mail", wait_ms=9_000)).executions
    added = {"a": step(queue="other")}
    await client.complete([Success(split.execution_id, split.token, steps=added)])
    await nodes.finish(queue="other", error="E")
    await assert_only_an_unlimited_key_replays(nodes, job_id)


async def peak_bytes(request):
    tracemalloc.start()
    try:
        await request
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.slow
@virtual
async def test_reading_an_archived_step_does_not_load_the_other_results(history_nodes):
    nodes = history_nodes(keep=0)
    client = await nodes.ready()
    results = {f"s{n}": os.urandom(25_000).hex() if n % 9 else n for n in range(240)}
    steps = {name: step(payload=name) for name in results}
    workflow_id = (await client.create_workflow(steps)).workflow_id
    for _ in range(len(steps) // 40):
        claimed = await client.claim(worker="w", queue="mail", max_executions=40, wait_ms=9_000)
        await client.complete(
            [
                Success(one.execution_id, one.token, results[one.payload])
                for one in claimed.executions
            ]
        )
    await flood(nodes, 1)
    await nodes.archive().caught_up()
    assert nodes.nodes["a"].group.state.workflows.get(int(workflow_id[3:])) is None
    tenant = nodes.client(key=await nodes.create_key("tenant", "admin", queues=["other"]))

    async def refused():
        with pytest.raises(NotFound):
            await tenant.workflow(workflow_id)

    async def one_step():
        page = await nodes.admin("GET", f"/v1/workflows/{workflow_id}?step=s200")
        assert page["steps"]["s200"]["result"] == results["s200"]

    async def all_steps():
        return {
            name: one.result for name, one in (await client.workflow(workflow_id)).steps.items()
        }

    assert await peak_bytes(refused()) < 500_000
    assert await peak_bytes(one_step()) < 3_000_000  # the results have 10 MB
    assert await all_steps() == results

    db = nodes.links["a"].engine.writer._db
    assert db.execute("DELETE FROM contents WHERE id < 0").rowcount > 10  # 0.4.0 wrote no outlines
    await nodes.restart()
    await one_step()
    assert await all_steps() == results
