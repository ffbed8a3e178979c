"""An erase deletes a stored value at once, but no job with an equal value loses it."""

import asyncio
from datetime import timedelta

import pytest

from support.object_stores import objects_in
from timeball.client import InvalidRequest, NotFound, OutcomeUnknown, Retry, current_execution, task
from timeball.client.api.base import BaseClient
from timeball.client.store.access import StoreAccess
from timeball.client.testing import VirtualCluster
from timeball.client.transport.failover import FailureKind
from timeball.client.transport.flow import NoReply
from timeball.cluster.api.calls.call import BoundHandler
from timeball.cluster.api.endpoints import triggers
from timeball.cluster.http.messages import Request
from timeball.cluster.services import barriers
from timeball.cluster.state.machine import StateMachine

LARGE = "x" * 100_000
attempts: list[str] = []


@task
async def echo(value: str, order: int = 0) -> str:
    return value


@task(retry=Retry(max_attempts=1))
async def produce(kind: str) -> str:
    attempts.append(kind)
    run = current_execution()
    if kind == "checkpoint":
        await run.checkpoint("make", asyncio.sleep, 0, LARGE)
    elif kind == "child":
        return await run.call("echo", echo.step(LARGE))
    elif kind == "restart" and not run.restart_value(str, ""):
        run.restart(LARGE)
    if kind != "result":
        await run.sleep("replay", timedelta(minutes=1))
        return ""
    return LARGE


@task(retry=Retry(max_attempts=1))
async def fan_out(count: int) -> None:
    unserved = echo.with_options(queue="unserved")
    current_execution().follow_up(unserved.step(f"{LARGE}{n}") for n in range(count))


class Delay:
    """Holds back the requests with references, after their sender has checked the store."""

    def __init__(self, monkeypatch):
        self.reached, self.ended = asyncio.Event(), asyncio.Event()
        send = BaseClient._call

        async def delayed(client, call, *limit):
            if b"$stored" in (call.body or b""):
                self.reached.set()
                await self.ended.wait()
            return await send(client, call, *limit)

        monkeypatch.setattr(BaseClient, "_call", delayed)


async def cancelled_job(client, value=LARGE):
    """Leave a finished job of order 7 with the value."""
    created = await client.create(payload=echo.envelope(value, 7), queue="unserved")
    await client.cancel(created.job_id)


async def erase(client):
    erasure = await client.erase_jobs(args={"order": 7})
    assert (len(erasure.erased), erasure.warnings) == (1, [])
    return erasure.stored_values


def slow_listings(monkeypatch, latency_s):
    keys = StoreAccess.keys

    async def slow(*args, **kwargs):
        await asyncio.sleep(latency_s)
        return await keys(*args, **kwargs)

    monkeypatch.setattr(StoreAccess, "keys", slow)


def values_in(store):
    return [key for key in objects_in(store.url) if "unused" not in key]


@pytest.mark.parametrize("kind", ["result", "checkpoint", "child", "restart"])
async def test_a_slow_report_uploads_its_erased_value_again(store, monkeypatch, kind):
    attempts.clear()
    async with VirtualCluster(tasks=[echo, produce], temporary_store=False) as cluster:
        await cancelled_job(client := cluster.client())
        delay = Delay(monkeypatch)
        job = await produce.submit(client, kind)
        await delay.reached.wait()
        assert (await erase(client), values_in(store)) == (1, [])
        delay.ended.set()
        assert await job.result() == (LARGE if kind in ("result", "child") else "")
        assert len(values_in(store)) == 1
        assert kind != "result" or attempts == ["result"]


async def test_erases_of_other_values_do_not_hold_up_a_report(store, monkeypatch):
    async with VirtualCluster(tasks=[echo, fan_out], temporary_store=False) as cluster:
        slow_listings(monkeypatch, 0.5)
        job = await fan_out.submit(client := cluster.client(), 20)
        for _ in range(5):
            await cancelled_job(client)
            assert await erase(client) == 1
        assert (await client.execution(job.id)).state == "succeeded"


async def test_a_report_passes_although_checking_its_values_exceeds_the_timeout(store, monkeypatch):
    async with VirtualCluster(tasks=[echo, fan_out], temporary_store=False) as cluster:
        await cancelled_job(client := cluster.client(), f"{LARGE}9")
        delay = Delay(monkeypatch)
        job = await fan_out.submit(client, 10)
        await delay.reached.wait()
        assert await erase(client) == 1
        slow_listings(monkeypatch, 4)
        delay.ended.set()
        other = await echo.submit(client, "small")
        assert await other.result(wait_ms=120_000) == "small"
        await job.result(wait_ms=1_000)
        assert len([one async for one in client.executions(queue="unserved")]) == 10


async def test_a_writer_that_dies_after_the_acknowledgement_loses_nothing(store, monkeypatch):
    async with VirtualCluster(temporary_store=False) as cluster:
        await cancelled_job(client := cluster.client())
        delay, created = Delay(monkeypatch), []
        send = BaseClient._call

        async def dying(client, call, *limit):
            reply = await send(client, call, *limit)
            if call.path == "/v1/jobs":
                created.append(reply)
                raise asyncio.CancelledError
            return reply

        monkeypatch.setattr(BaseClient, "_call", dying)
        submitting = asyncio.create_task(client.create(payload=echo.envelope(LARGE, 8)))
        await delay.reached.wait()
        assert await erase(client) == 1
        delay.ended.set()
        await asyncio.wait([submitting])
        [job] = created
        assert await client.load((await client.job(job.job_id)).payload["args"]["value"]) == LARGE


async def test_a_request_that_the_leader_has_not_proposed_yet_keeps_its_value(store, monkeypatch):
    reached, resume, handle = asyncio.Event(), asyncio.Event(), BoundHandler._when_room

    async def without_room(*args):
        reached.set()
        await resume.wait()
        return await handle(*args)

    async with VirtualCluster(temporary_store=False) as cluster:
        await cancelled_job(client := cluster.client())
        created = await client.create(payload="small")
        monkeypatch.setattr(BoundHandler, "_when_room", without_room)
        payload = {"task": "t", "args": {"value": LARGE, "note": "n" * 200}, "more": "m" * 5_000}
        updating = asyncio.create_task(client.update_job(created.job_id, payload=payload))
        await reached.wait()
        assert await erase(client) == 0
        resume.set()
        await updating
        payload = (await client.job(created.job_id)).payload
        assert await client.load(payload["args"]["value"]) == LARGE


async def test_a_rerun_that_outlasts_the_erase_of_its_job_creates_no_copy(store, monkeypatch):
    reached, resume, find = asyncio.Event(), asyncio.Event(), triggers._find_original

    async def slow(call):
        job = await find(call)
        reached.set()
        await resume.wait()
        return job

    async with VirtualCluster(temporary_store=False) as cluster:
        await cancelled_job(client := cluster.client())
        [original] = [one async for one in client.executions()]
        monkeypatch.setattr(triggers, "_find_original", slow)
        rerunning = asyncio.create_task(client.rerun(original.job_id))
        await reached.wait()
        assert await erase(client) == 1
        resume.set()
        with pytest.raises(NotFound):
            await rerunning


async def test_a_reference_without_its_value_is_refused(store):
    async with VirtualCluster(temporary_store=False) as cluster:
        await cancelled_job(client := cluster.client())
        [job] = [one async for one in client.executions()]
        payload = (await client.job(job.job_id)).payload
        assert await erase(client) == 1
        with pytest.raises(InvalidRequest, match="is missing from"):
            await client.create(payload=payload)
        assert [one async for one in client.executions()] == []


async def test_a_refusal_after_a_lost_response_leaves_the_outcome_unknown(store, monkeypatch):
    async with VirtualCluster(temporary_store=False) as cluster:
        client, send, lost = cluster.client(), type(cluster.way).send, []

        async def losing(way, request):
            reply = await send(way, request)
            if request.path == "/v1/jobs" and not lost:
                lost.append(await client._unused([values_in(store)[0][:64]], "barrier"))
                return NoReply(FailureKind.BROKEN, "the leader has crashed")
            return reply

        monkeypatch.setattr(type(cluster.way), "send", losing)
        with pytest.raises(OutcomeUnknown):
            await client.create(payload=LARGE, request_id="once")
        job = await client.create(payload=LARGE, request_id="once")
        assert [one.job_id async for one in client.executions()] == [job.job_id]
        assert await client.load((await client.job(job.job_id)).payload) == LARGE


async def test_a_leader_that_has_forgotten_the_erased_values_refuses_any(store, monkeypatch):
    monkeypatch.setattr(barriers, "_MAX_PREFIXES", 0)
    async with VirtualCluster(temporary_store=False) as cluster:
        await cancelled_job(client := cluster.client())
        delay = Delay(monkeypatch)
        submitting = asyncio.create_task(client.create(payload=echo.envelope(LARGE, 8)))
        await delay.reached.wait()
        assert await erase(client) == 1
        delay.ended.set()
        await submitting
        assert len(values_in(store)) == 1


async def test_a_snapshot_has_the_barrier(store):
    async with VirtualCluster(temporary_store=False) as cluster:
        await cancelled_job(client := cluster.client())
        await erase(client)
        (successor := StateMachine()).load(list(cluster._parts()[1].group.state.dump()))
        assert successor.erasures.barrier == (await client._store_info()).barrier > 0


@pytest.mark.parametrize("barrier", ["", "-1", "²", "9" * 30])
async def test_an_invalid_barrier_is_rejected(barrier):
    async with VirtualCluster() as cluster:
        headers = {"timeball-store-barrier": barrier, "content-type": "application/json"}
        response = await cluster._handle(Request("POST", "/v1/jobs", headers=headers, body=b"{}"))
        assert (response.status, b"timeball-store-barrier" in response.body) == (400, True)
