"""Released reads continue in the archive, with the same answers and the same permissions."""

import asyncio

import pytest
from msgspec.structs import replace

from support.raft_harness import virtual
from timeball.client import Every, IncompleteHistoryWarning, NotFound, Retry, Unavailable, task
from timeball.client.messages import Success
from timeball.cluster.archive.interface import ArchiveUnavailable, Status


@virtual
async def test_records_read_the_same_from_the_archive_as_from_memory(history_nodes):
    nodes = history_nodes("abc")
    client = await nodes.ready()
    ids = await nodes.run(tags=["a"], task="send", payload={"é": [1]}) + await nodes.run(error="E")

    async def read(client, execution_id):
        execution = await client.execution(execution_id, consistency="strong")
        of_job = [one async for one in client.executions(job=execution.job_id, queue="mail")]
        return (
            execution,
            await client.wait(execution_id),
            await client.job(execution.job_id),
            of_job,
        )

    before = [await read(client, one) for one in ids]
    await nodes.run(50, queue="other")
    await nodes.run(50, queue="other", error="E")
    assert not any(map(nodes.in_memory, ids))
    for name in "abc":
        assert [await read(nodes.client(name), one) for one in ids] == before


@pytest.mark.parametrize("keep", [0, 5])
@virtual
async def test_every_waiting_caller_gets_its_result_even_if_it_left_memory(history_nodes, keep):
    nodes = history_nodes(keep=keep)
    client = await nodes.ready()
    created = [await client.create(queue="mail", payload=n) for n in range(50)]
    waits = asyncio.gather(*(client.wait(one.execution_id) for one in created))
    await asyncio.sleep(0.1)
    await nodes.finish(50)
    assert [one.result for one in await waits] == list(range(50))


@virtual
async def test_a_typed_result_is_read_from_the_archive(history_nodes):
    @task(queue="mail")
    async def echo(number: int) -> dict[str, object]:
        raise NotImplementedError

    nodes = history_nodes()
    client = await nodes.ready()
    submitted = await echo.submit(client, 7)
    await nodes.finish()
    await nodes.run(50)
    assert not nodes.in_memory(submitted.execution_id)
    assert (await submitted.result())["task"] == echo.name


@virtual
async def test_api_key_for_another_queue_finds_nothing_in_the_archive(history_nodes):
    nodes = history_nodes(keep=0)
    await nodes.ready()
    [foreign], [own] = await nodes.run(error="E", queue="secret"), await nodes.run(error="E")
    tenant = nodes.client(key=await nodes.create_key("tenant", "admin", queues=["mai*"]))
    job = foreign.partition("-")[0]
    for read in (tenant.execution(foreign), tenant.job(job), anext(tenant.executions(job=job))):
        with pytest.raises(NotFound):
            await read
    assert await nodes.listed(tenant.search_executions()) == [own]
    assert await nodes.listed(tenant.dead()) == [own]
    assert [group.queue for group in (await tenant.dead_groups()).groups] == ["mail"]
    assert [series.total.dead for series in (await tenant.statistics()).series] == [1]
    assert (await tenant.replay([foreign]))[0].status == "unknown"
    assert (await tenant.purge([foreign]))[0].status == "unknown"
    assert await tenant.purge_matching() == 1
    assert await nodes.listed(nodes.client().dead()) == [foreign]


@virtual
async def test_archived_runs_of_a_schedule_are_listed_and_explained_once_each(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    job = (
        await client.create(queue="mail", schedule=Every(interval_ms=1_000), retry=Retry(1))
    ).job_id
    ran = [(await nodes.finish(error=None if n % 2 else "E"))[0] for n in range(8)]
    ran = (ran + await nodes.finish(22))[::-1]
    await client.pause_job(job)
    await nodes.run(6, error="E", queue="other")
    assert not nodes.in_memory(ran[-1])

    for page_size in (1, 7, 100):
        assert await nodes.listed(client.executions(job=job, page_size=page_size)) == ran
    assert await nodes.listed(client.executions(job=job, state="dead", page_size=3)) == ran[-7::2]
    past = (await client.explain_job(job, limit=100)).past
    assert [fate.execution_id for fate in past] == ran
    assert (await client.explain_job(job, limit=9)).past == past[:9]
    assert (await client.explain_job(job, limit=2, before=past[11].first_at)).past == past[12:14]

    await client.replay([ran[-1]])
    await nodes.finish()
    past[-1] = replace(past[-1], state="succeeded", reason="", detail="")
    assert (await client.explain_job(job, limit=100)).past == past
    await client.cancel(job)
    await nodes.run(10, queue="other")
    assert (await client.job(job)).state == "cancelled"
    assert (await client.explain_job(job, limit=100)).past == past
    assert (await client.replay([ran[-3]]))[0].status == "not_dead"


@virtual
async def test_expired_runs_are_explained_although_later_ones_ended_out_of_order(history_nodes):
    nodes = history_nodes(archive="keep_ms = 20000\nkeep_runs = 0")
    client = await nodes.ready()
    job = (await client.create(queue="mail", schedule=Every(interval_ms=1_000, max_runs=9))).job_id
    await nodes.finish(2)
    await asyncio.sleep(30)
    claimed = await client.claim(worker="w", queue="mail", max_executions=6)
    leases = sorted(claimed.executions, key=lambda one: one.nominal_ms)
    for place in (3, 0, 1, 2, 4, 5):
        await client.complete([Success(leases[place].execution_id, leases[place].token)])
    await nodes.run(6, queue="other")
    assert not nodes.in_memory(leases[-1].execution_id)

    past = (await client.explain_job(job, limit=100)).past
    assert [fate.execution_id for fate in past[1:-1]] == [one.execution_id for one in leases[::-1]]
    assert (past[-1].count, past[-1].execution_id) == (2, None)
    for limit in range(1, 8):
        assert (await client.explain_job(job, limit=limit)).past == past[:limit]


@virtual
async def test_lookup_of_a_missing_execution_in_an_incomplete_archive_is_unavailable(
    history_nodes, monkeypatch
):
    nodes = history_nodes(keep=0)
    await nodes.ready()
    [ran] = await nodes.run()
    client, archive = nodes.client(timeout_ms=500), nodes.nodes["a"].group.archive
    missing = f"{ran}0"
    monkeypatch.setattr(archive, "status", lambda: Status(state="incomplete", detail="a gap"))
    assert (await client.execution(ran)).state == "succeeded"
    with pytest.raises(Unavailable, match="a gap"):
        await client.execution(missing)
    monkeypatch.setattr(archive, "status", lambda: Status(state="degraded", detail="disk full"))
    with pytest.raises(NotFound, match="disk full"):
        await client.execution(missing)

    async def fail(*_):
        raise ArchiveUnavailable("too slow")

    monkeypatch.setattr(archive, "read", fail)
    with pytest.raises(Unavailable, match="too slow"):
        await client.execution(ran)


@pytest.mark.parametrize("state", ["incomplete", "degraded"])
@virtual
async def test_archive_with_a_gap_does_not_deny_that_a_queue_has_dead_letters(
    history_nodes, monkeypatch, state
):
    nodes = history_nodes(keep=0)
    client = await nodes.ready()
    await nodes.run(error="E")
    with pytest.raises(NotFound, match="no queue 'other'"):
        await nodes.listed(client.dead(queue="other"))
    archive = nodes.nodes["a"].group.archive
    monkeypatch.setattr(archive, "status", lambda: Status(state=state, detail="a gap"))
    with pytest.warns(IncompleteHistoryWarning, match="a gap"):
        assert await nodes.listed(client.dead(queue="other")) == []
