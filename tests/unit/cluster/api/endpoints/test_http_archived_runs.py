"""The runs of a recurring job, once retention has removed them from memory."""

import asyncio

import pytest

from support.archive.history_nodes import history_nodes  # noqa: F401
from support.raft_harness import virtual
from timeball.client import Cron, Every, Failure, Retry

DAY_MS = 86_400_000
NO_ARCHIVE = "enabled = false"


async def nightly(client, **options):
    job = {"queue": "mail", "payload": 1, "retry": Retry(1)}
    return (await client.put_job("nightly", schedule=Cron("0 0 * * *", **options), **job)).job_id


@virtual
async def test_run_that_is_removed_as_it_ends_keeps_its_origin_and_payload(history_nodes):  # noqa: F811
    nodes = history_nodes(keep=0)
    client = await nodes.ready()
    job_id = await nightly(client)
    await client.trigger_job(job_id)
    (lease,) = (await client.claim(worker="w", queue="mail", wait_ms=1_000)).executions
    await client.update_job(job_id, payload=2)
    await client.fail([Failure(lease.execution_id, lease.token)])
    assert not nodes.in_memory(lease.execution_id)
    (found,) = [one async for one in client.search_executions(state="dead")]
    assert (found.origin, found.payload) == ("trigger", 1)


@virtual
async def test_backfill_does_not_repeat_runs_that_only_the_archive_has(history_nodes):  # noqa: F811
    nodes = history_nodes(keep=0)
    client = await nodes.ready()
    job_id, now_ms = await nightly(client, overlap="allow"), nodes.true_ms() - 1_000
    first = await client.backfill_job(job_id, start=now_ms - 2 * DAY_MS, until=now_ms)
    await nodes.finish(2)
    again = await client.backfill_job(job_id, start=now_ms - 3 * DAY_MS, until=now_ms)
    assert (len(again.created), again.existing) == (1, first.created)


@pytest.mark.parametrize("head_start_s", [0.1, -0.1])
@virtual
async def test_backfill_does_not_repeat_a_run_that_ends_meanwhile(history_nodes, head_start_s):  # noqa: F811
    nodes = history_nodes(keep=0)
    client = await nodes.ready()
    job_id, now_ms = await nightly(client), nodes.true_ms() - 1_000

    async def backfill(after_s, reply_delays_s):
        await asyncio.sleep(after_s)
        nodes.links["a"].reply_delays_s += reply_delays_s
        return await client.backfill_job(job_id, start=now_ms - DAY_MS, until=now_ms)

    async def work():
        await asyncio.sleep(0.4)
        return await nodes.finish()

    fast, slow, ran = await asyncio.gather(
        backfill(0.2 - head_start_s, []), backfill(0.2, [0.5]), work()
    )
    assert fast.created + slow.created == fast.existing + slow.existing == ran


async def ran_around_two_gaps(nodes):
    """Run a job at seconds 0, 3, 4, 7 and 8. The overlap rule skips 1 and 2, a pause 5 and 6."""
    client = await nodes.ready()
    start_ms = nodes.true_ms() + 1_000
    every = Every(interval_ms=1_000, anchor=start_ms, overlap="skip")
    job_id = (await client.put_job("often", queue="mail", schedule=every)).job_id
    await asyncio.sleep(3.5)
    for _ in range(3):
        await nodes.finish()
    await client.pause_job(job_id)
    await asyncio.sleep(2.5)
    await client.resume_job(job_id)
    for _ in range(2):
        await nodes.finish()
    await client.pause_job(job_id)
    return client, job_id, start_ms


def seconds(execution_ids, start_ms):
    return [(int(one.partition("-")[2]) - start_ms) / 1_000 for one in execution_ids]


@pytest.mark.parametrize(("keep", "archive"), [(20, ""), (0, ""), (0, NO_ARCHIVE), (3, NO_ARCHIVE)])
@virtual
async def test_backfill_repeats_no_run_and_runs_the_skipped_times(
    history_nodes,  # noqa: F811
    keep,
    archive,
):
    nodes = history_nodes(keep=keep, archive=archive)
    client, job_id, start_ms = await ran_around_two_gaps(nodes)
    filled = await client.backfill_job(job_id, start=start_ms, until=start_ms + 8_000)
    assert seconds(filled.existing, start_ms) == [0, 3, 4, 7, 8]
    assert (seconds(filled.created, start_ms), filled.warnings) == ([1, 2, 5, 6], [])


@virtual
async def test_backfill_warns_if_an_edit_hides_which_times_have_run(history_nodes):  # noqa: F811
    nodes = history_nodes(keep=0, archive=NO_ARCHIVE)
    client, job_id, start_ms = await ran_around_two_gaps(nodes)
    await client.update_job(job_id, schedule=Every(interval_ms=500, anchor=start_ms))
    filled = await client.backfill_job(job_id, start=start_ms + 3_100, until=start_ms + 3_900)
    assert seconds(filled.created, start_ms) == [3.5]
    assert "may have run before" in filled.warnings[0]


@virtual
async def test_repeat_of_a_skipped_trigger_says_so_when_only_the_archive_has_it(history_nodes):  # noqa: F811
    nodes = history_nodes(keep=0)
    client = await nodes.ready()
    job_id = await nightly(client, overlap="skip")
    await client.trigger_job(job_id)
    for _ in range(2):
        assert (await client.trigger_job(job_id, request_id="r")).status == "skipped"


@virtual
async def test_replayed_run_that_succeeds_before_the_next_write_is_no_dead_letter(history_nodes):  # noqa: F811
    nodes = history_nodes()
    client = await nodes.ready()
    await client.trigger_job(await nightly(client))
    (dead,) = await nodes.finish(error="Boom")
    await nodes.archive().caught_up()
    await client.replay([dead])
    await nodes.finish()
    found = [one async for one in client.search_executions(state="finished")]
    assert [one.state for one in found] == ["succeeded"]


@virtual
async def test_explain_counts_the_deleted_dead_runs_around_a_replayed_one(history_nodes):  # noqa: F811
    nodes = history_nodes(keep=2, archive="enabled = false")
    client = await nodes.ready()
    every = Every(interval_ms=1_000, max_runs=5, overlap="allow")
    job_id = (await client.put_job("often", queue="mail", schedule=every, retry=Retry(1))).job_id
    dead = [*await nodes.finish(error="Boom"), *await nodes.finish(error="Boom")]
    await client.replay(dead[1:])
    await nodes.finish()
    for _ in range(3):
        await nodes.finish(error="Boom")
    assert sum(line.count for line in (await client.explain_job(job_id)).past) == 5
