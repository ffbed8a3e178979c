"""Reactions on whole nodes: API keys, and a failover amid a bulk cancel."""

import asyncio
from collections import Counter

import pytest

from support.auth_nodes import AuthNodes
from support.raft_harness import virtual
from timeball.client import NewJob, Overloaded, PermissionDenied, Reaction
from timeball.cluster.state.schema import operations as op

CALL = {"task": "export", "args": {}}


async def started(names="a"):
    nodes = AuthNodes(names)
    await nodes.start()
    await nodes.serving()
    return nodes


@virtual
async def test_limited_key_needs_the_queue_of_the_reaction():
    nodes = await started()
    client = nodes.client(await nodes.create_key("k", "submit", queues=["mine"]))
    await client.create(queue="mine", payload=CALL, on_end=Reaction("ended", "mine"))
    foreign = {"queue": "mine", "payload": CALL, "on_end": Reaction("ended", "other")}
    job = await nodes.client().create(**foreign)
    with pytest.raises(PermissionDenied, match=r"on_end\.queue"):
        await client.create(**foreign)
    with pytest.raises(PermissionDenied, match=r"on_end\.queue"):
        await client.update_job(job.job_id, payload={**CALL, "args": {"report": 1}})
    await client.cancel(job.job_id)
    with pytest.raises(PermissionDenied, match=r"on_end\.queue"):
        await client.rerun(job.job_id)
    assert (await nodes.serving()).group.state.queues["other"].scheduled == 1


@virtual
async def test_leader_writes_entries_until_no_reaction_is_owed():
    nodes = await started()
    job = await nodes.client().create(payload=CALL, on_end=Reaction("ended", "status"))
    group = (await nodes.serving()).group
    full = op.CreateJobs("", [op.NewJob("q", b"\xc0", 0, 10**9)] * op.NUMBERED_PER_ENTRY)
    await asyncio.gather(*map(group.commit.propose, [op.CancelJobs([int(job.job_id)]), full]))
    await asyncio.sleep(0.05)
    assert group.state.queues["status"].scheduled == 1


@virtual
async def test_archived_dead_letter_reacts_again_and_a_search_finds_the_reaction(
    history_nodes,
):
    nodes = history_nodes(keep=1)
    client, call = await nodes.ready(), {**CALL, "args": {"customer": 7}}
    (dead,) = await nodes.run(error="Boom", payload=call, on_end=Reaction("ended", "status"))
    (reaction,) = await nodes.finish(queue="status")
    await nodes.run(2, error="Boom")
    await nodes.run(2)
    assert not any(map(nodes.in_memory, (dead, reaction)))
    found = client.search_executions(args={"customer": 7}, state="any")
    assert set(await nodes.listed(found)) == {dead, reaction}
    await client.replay([dead])
    await nodes.finish()
    (second,) = (await client.claim(worker="w", queue="status")).executions
    assert (second.payload["ending"]["state"], second.payload["args"]) == (
        "succeeded",
        call["args"],
    )


@pytest.mark.timeout(900)
@virtual
async def test_bulk_cancel_of_100_000_jobs_in_a_full_queue_reacts_for_each_despite_a_failover():
    count, reaction = 100_000, Reaction("ended")
    nodes = await started("abc")
    client = nodes.client()
    await client.update_queue("default", max_pending=count)
    for start in range(0, count, 1_000):
        calls = [{**CALL, "args": {"report": n}} for n in range(start, start + 1_000)]
        await client.create_many([NewJob(payload=x, on_end=reaction) for x in calls])
    with pytest.raises(Overloaded):
        await client.create(payload=CALL)
    action, leader = await client.start_bulk("empty", queue="default"), await nodes.serving()
    await nodes.wait(lambda: leader.group.state.counters.cancelled > count // 3)
    assert leader.group.state.counters.cancelled < count
    nodes.kill(nodes.leader.name)
    assert (await client.wait_for_bulk(action.bulk_id)).changed == count
    found = Counter([x.payload["args"]["report"] async for x in client.jobs(task="ended")])
    assert found == Counter(range(count))
