"""Large values at the limits: sizes, timeouts, no store, and workers that cannot use one."""

import asyncio
import threading
from contextlib import asynccontextmanager
from datetime import timedelta
from typing import Any

import msgspec
import pytest

from support.tasks.large import double, echo_in_process
from timeball.client import (
    Conflict,
    InvalidRequest,
    Retry,
    SoftTimeout,
    StoredValueLost,
    TaskFailed,
    TooLarge,
    Unavailable,
    Workflow,
    current_execution,
    messages,
    task,
)
from timeball.client.api.leases import lease_call
from timeball.client.api.stored_values import StoreCalls
from timeball.client.messages import CheckpointWrite, Success, Suspension
from timeball.client.testing import VirtualCluster
from timeball.client.worker import transfers
from timeball.cluster.api.views.parents import INLINE_PARENTS

LARGE = "x" * 100_000
HUGE = "y" * 2_000_000
ONCE = Retry(max_attempts=1)
SOON = timedelta(seconds=1)
HOW_TO_SET = "set TIMEBALL_STORE"


@task(retry=ONCE)
async def echo(value: Any, other: Any = None) -> Any:
    return value


@task(retry=ONCE)
async def collect(sizes: list[int]) -> str:
    run = current_execution()
    pages = [await run.checkpoint("page", str.zfill, "", size) for size in sizes]
    return "".join(pages) + await run.receive("notes", str)


@asynccontextmanager
async def running(*tasks):
    async with VirtualCluster(tasks=tasks, temporary_store=False) as cluster:
        yield cluster, cluster.client()


@pytest.mark.parametrize("during", ["argument", "checkpoint", "message", "result"])
async def test_an_outage_does_not_count_towards_the_timeout(store, during):
    calls = []

    async def reach(step: str) -> str:
        calls.append(step)
        if step == during:
            await store.kill()
        return LARGE + step

    @task(retry=ONCE, timeout_ms=2_000)
    async def work(text: str) -> str:
        run = current_execution()
        await asyncio.sleep(1)
        await run.checkpoint("download", reach, "checkpoint")
        await reach("message")
        await run.receive("notes", str)
        return await reach("result")

    async with running(work) as (cluster, client):
        job = await work.with_options(delay=SOON).submit(client, LARGE)
        await job.send_message("notes", HUGE)
        await reach("argument")
        await cluster.advance(minutes=2)
        assert calls[-1] == during
        await store.start()
        assert await job.result() == LARGE + "result"
        assert calls == ["argument", "checkpoint", "message", "result"]


async def test_an_outage_is_logged_at_once_and_then_once_in_30_seconds(store, caplog):
    await store.kill()
    async with running(echo) as (cluster, client):
        await cluster.advance(seconds=3)
        assert "will wait until the store is writable: the store file:" in caplog.text
    caplog.clear()
    async with running() as (_, client):
        submits = [echo.submit(client, LARGE + str(number)) for number in range(5)]
        failures = asyncio.gather(*submits, return_exceptions=True)
        for seconds in (1, 20):
            await asyncio.sleep(seconds)
            [line] = [text for text in caplog.messages if "retrying a request" in text]
            assert "Not a directory" in line
        assert all(isinstance(error, Unavailable) for error in await failures)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(echo.submit(client, LARGE), 10)
        assert caplog.text.count("retrying a request") == 2


async def test_a_process_with_another_store_or_none_learns_the_cause(store, monkeypatch):
    async with running(double) as (_, client):
        later = double.with_options(delay=SOON, retry=Retry(max_attempts=20))
        job = await later.submit(client, LARGE)
        monkeypatch.setenv("TIMEBALL_STORE", str(store.root.with_name("other")))
        with pytest.raises(TimeoutError, match=r"last error was \S*StoredValueLost: .* same store"):
            await job.result(wait=3 * SOON)
        monkeypatch.delenv("TIMEBALL_STORE")
        with pytest.raises(StoredValueLost, match=f"is not lost.*{HOW_TO_SET}"):
            await client._load_payload((await client.job(job.job_id)).payload)


async def test_the_timeout_goes_on_after_a_transfer(store):
    @task(retry=ONCE, timeout_ms=2_000)
    async def slow(text: str) -> None:
        await asyncio.sleep(1.5)
        await current_execution().checkpoint("upper", str.upper, text)
        await asyncio.sleep(0.6)

    async with running(slow) as (_, client):
        with pytest.raises(TaskFailed, match="exceeded its timeout"):
            await (await slow.submit(client, LARGE)).result()


async def test_a_soft_timeout_waits_until_a_finished_checkpoint_is_stored(store):
    calls = []

    async def download() -> str:
        calls.append("download")
        if len(calls) == 1:
            await store.kill()
        return LARGE

    @task(soft_timeout_ms=2_000)
    async def work() -> str:
        page = await current_execution().checkpoint("download", download)
        try:
            await asyncio.sleep(1)
        except SoftTimeout:
            calls.append("soft timeout")
            raise
        return page

    async with running(work) as (cluster, client):
        job = await work.submit(client)
        await cluster.advance(seconds=40)
        await store.start()
        assert await job.result() == LARGE
        assert calls == ["download", "soft timeout"]


async def test_outputs_that_are_too_many_for_a_delivery_are_limited_and_awaited(store, monkeypatch):
    @task(retry=ONCE, timeout_ms=2_000)
    def total(pages: list[str]) -> int:
        return sum(map(len, pages))

    @task
    async def break_store() -> None:
        await store.kill()

    async with running(echo, total, break_store) as (cluster, client):
        pages = [echo.step(LARGE) for _ in range(INLINE_PARENTS + 1)]
        last = total.step([page.output for page in pages])
        with monkeypatch.context() as patch:
            patch.setattr(transfers, "MAX_LOADED_BYTES", 250_000)
            await Workflow(last).submit(client)
            await cluster.run_until_idle()
            [dead] = [each async for each in client.executions(state="dead")]
            view = await client.execution(dead.execution_id)
            assert "at most 250000" in view.attempts[-1].message
        run = await Workflow(last.after(break_store.step().after(pages))).submit(client)
        await cluster.advance(seconds=40)
        await store.start()
        assert await run.result() == len(LARGE) * len(pages)


@pytest.mark.parametrize("beyond", ["checkpoint", "message", "delivery"])
async def test_the_stored_values_of_an_execution_are_limited(store, monkeypatch, beyond):
    monkeypatch.setattr(transfers, "MAX_LOADED_BYTES", 250_000)
    async with running(collect) as (cluster, client):
        job = await collect.with_options(delay=SOON).submit(
            client, [100_000] * (3 if beyond == "checkpoint" else 2)
        )
        if beyond == "delivery":
            await cluster.advance(minutes=1)
        await job.send_message("notes", "short" if beyond == "checkpoint" else LARGE)
        with pytest.raises(TaskFailed, match="at most 250000; split the work"):
            await job.result()


async def test_without_a_store_each_error_says_how_to_set_one():
    async with running(echo, collect, double) as (_, client):
        for arguments in ([HUGE], [LARGE * 6, LARGE * 6]):
            with pytest.raises(TooLarge, match=HOW_TO_SET):
                await echo.submit(client, *arguments)
        for sizes in ([2_000_000], [600_000, 600_000]):  # a checkpoint, and the result
            job = await collect.with_options(delay=SOON).submit(client, sizes)
            with pytest.raises(TooLarge, match=HOW_TO_SET):
                await job.send_message("notes", HUGE)
            await job.send_message("notes", "short")
            with pytest.raises(TaskFailed, match=HOW_TO_SET):
                await job.result()


async def test_bytes_of_almost_1_mib_need_no_store():
    async with running(echo) as (_, client):
        assert await (await echo.submit(client, bytes(1_048_000))).result() == bytes(1_048_000)


async def test_bytes_arrive_equal_whether_or_not_they_travel_in_base64(store):
    def copy(data: bytes) -> bytes:
        return data

    @task(retry=ONCE)
    async def relay(data: bytes, loose: Any, either: bytes | int, nested: list[bytes]) -> Any:
        run = current_execution()
        return [
            *(data, loose, either, *nested),
            await run.checkpoint("typed", copy, data),
            await run.checkpoint("untyped", lambda value: value, data),
            await run.call("child", echo_in_process.step(data)),
            await run.receive("typed message", bytes),
            await run.receive("untyped message"),
        ]

    async with running(relay, echo, echo_in_process) as (_, client):
        for size in (49_000, 65_536, 65_537, 1_100_000):
            data = b"\xff" * size
            once = relay.with_options(idempotency_key=str(size))
            job, again = [await once.submit(client, data, data, data, [data]) for _ in range(2)]
            assert (again.status, again.id) == ("duplicate", job.id)
            await job.send_message("typed message", data)
            await job.send_message("untyped message", data)
            assert [each == data for each in await job.result()] == [True] * 9
            run = await Workflow(echo.step(echo.step(data).output)).submit(client)
            assert await run.result() == data
            with pytest.raises(InvalidRequest):
                await double.submit(client, data)


async def test_small_values_cause_no_request_for_the_store_and_large_ones_no_thread(
    monkeypatch, request
):
    async with VirtualCluster(tasks=[echo, collect]) as cluster:
        client = cluster.client()
        with monkeypatch.context() as patch:
            patch.setattr(StoreCalls, "_store_info", None)
            job = await collect.submit(client, [10])
            await job.send_message("notes", "!")
            assert await job.result() == "0000000000!"
            await cluster.advance(days=1)
        request.getfixturevalue("with_store")
        before = set(threading.enumerate())  # a checkpoint's function may have started one
        assert await (await echo.submit(client, HUGE)).result() == HUGE
        assert set(threading.enumerate()) <= before


# --- workers that know no references -------------------------------------------------------------


async def without_preference(client, path, kind, request):
    return await client._call(lease_call(path, kind, msgspec.msgpack.encode(request)))


@pytest.mark.parametrize("kind", ["payload", "argument", "checkpoint"])
async def test_a_worker_that_cannot_load_references_gets_none(store, kind):
    async with running() as (_, client):
        if kind in ("payload", "argument"):
            payload = LARGE if kind == "payload" else echo.envelope(LARGE)
            await client.create(payload=payload, retry=ONCE)
        else:
            await client.create(retry=ONCE)
            [held] = (await client.claim(worker="new")).executions
            hold = held.execution_id, held.token
            await client.write_checkpoints([CheckpointWrite(*hold, "page", value=LARGE)])
            await client.suspend([Suspension(*hold, delay_ms=0)])
        plain = await client.create(payload=msgspec.to_builtins({"$stored": messages.STORED_MARK}))
        claim = messages.Claim(worker="old", max_executions=9, wait_ms=1_000)
        claimed = await without_preference(client, "/v1/claims", messages.Claimed, claim)
        assert [each.execution_id for each in claimed.executions] == [plain.execution_id]
        await asyncio.sleep(1)
        [dead] = [each async for each in client.executions(state="dead")]
        view = await client.execution(dead.execution_id)
        assert "Prefer: values=stored" in view.attempts[-1].message


async def test_such_a_worker_runs_a_step_but_cannot_read_a_stored_parent(store):
    async with running() as (_, client):
        await Workflow(echo.step(2).after(echo.step(1))).submit(client)
        [first] = (await client.claim(worker="new")).executions
        await client.complete([Success(first.execution_id, first.token, LARGE)])
        claim = messages.Claim(worker="old", wait_ms=1_000)
        [held] = (
            await without_preference(client, "/v1/claims", messages.Claimed, claim)
        ).executions
        assert held.step.parents is None
        with pytest.raises(Conflict, match="Prefer: values=stored"):
            await client._get(f"/v1/executions/{held.execution_id}/parents", messages.ParentResults)
        assert [each.result async for each in client.parent_results(held.execution_id)] == [LARGE]


async def test_such_a_worker_is_refused_a_stored_message(store):
    async with running() as (_, client):
        job = await client.create()
        [held] = (await client.claim(worker="old")).executions
        await client.send_message(job.execution_id, "notes", LARGE)
        write = CheckpointWrite(held.execution_id, held.token, "notes", "receive")
        path, kind = "/v1/executions/checkpoint", messages.CheckpointResults
        [refused] = (await without_preference(client, path, kind, {"items": [write]})).results
        assert (refused.verdict, refused.checkpoint) == ("refused", None)
        [result] = await client.write_checkpoints([write])
        assert await client.load(result.checkpoint.value) == LARGE
