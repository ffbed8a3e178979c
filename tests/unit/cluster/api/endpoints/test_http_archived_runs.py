"""The runs of a recurring job, once retention has removed them from memory."""

from support.archive.history_nodes import history_nodes  # noqa: F401
from support.raft_harness import virtual
from timeball.client import Cron, Every, Failure, Retry

DAY_MS = 86_400_000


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
    every = Every(1_000, max_runs=5, overlap="allow")
    job_id = (await client.put_job("often", queue="mail", schedule=every, retry=Retry(1))).job_id
    dead = [*await nodes.finish(error="Boom"), *await nodes.finish(error="Boom")]
    await client.replay(dead[1:])
    await nodes.finish()
    for _ in range(3):
        await nodes.finish(error="Boom")
    assert sum(line.count for line in (await client.explain_job(job_id)).past) == 5
