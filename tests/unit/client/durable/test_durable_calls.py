"""Checkpoints, sleeps, messages and children, with a real node and worker in virtual time."""

import asyncio
import logging
import os
import threading
import time
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import pytest

from support.tasks.durable import DAY, double, order_blocking, order_in_process
from timeball.client import (
    App,
    CheckpointMismatch,
    ChildFailed,
    Hold,
    NonRetryable,
    ReceiveTimeout,
    Retry,
    Snooze,
    SoftTimeout,
    TaskFailed,
    Worker,
    current_execution,
    task,
)
from timeball.client.testing import ImmediateCluster, TimeStood, VirtualCluster


@dataclass
class Charge:
    amount: Decimal
    at: datetime


def new_charge(amount: str) -> Charge:
    return Charge(Decimal(amount), datetime.now(UTC))


@task
async def decline() -> None:
    raise NonRetryable("declined")


@asynccontextmanager
async def running(*tasks, **options):
    tasks = [*tasks, double, decline]
    async with (
        VirtualCluster(patience_s=60) as cluster,
        Worker(cluster.client(), tasks=tasks, **options),
    ):
        yield cluster, cluster.client()


async def passing(context, call_next):
    return await call_next(context)


async def test_a_task_resumes_with_its_stored_values_and_uses_one_attempt(caplog):
    charges, seen = [], []

    def charge_card() -> Charge:
        charges.append(threading.current_thread())
        return new_charge("1.50")

    @task(timeout_ms=5_000, soft_timeout_ms=1_000, retry=Retry(max_attempts=1), retry_on=())
    async def fulfil() -> int:
        run = current_execution()
        seen.append(await run.checkpoint("charge", charge_card))
        await run.sleep("cool", 3 * DAY)
        approved = await run.receive("approval", Charge, timeout_ms=7 * DAY)
        return await run.call("double", double.step(int(approved.amount)))

    async with running(fulfil, concurrency=1) as (cluster, client):
        began = cluster.now
        job = await fulfil.submit(client)
        await cluster.advance(days=4)
        await client.send_message(job.execution_id, "approval", new_charge("21"))
        assert await job.result() == 42
        assert cluster.now - began == 4 * DAY
        assert (await client.execution(job.execution_id)).attempts_used == 1
    assert len(charges) == 1
    assert charges[0] is not threading.current_thread()
    assert seen == [seen[0]] * 4
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.parametrize(
    "kind", ["thread", "middleware", pytest.param("process", marks=pytest.mark.slow)]
)
async def test_plain_tasks_make_every_call(kind):
    order = order_in_process if kind == "process" else task(order_blocking)
    middleware = [passing] if kind == "middleware" else []
    async with VirtualCluster(patience_s=60) as cluster:
        client = cluster.client()
        async with Worker(client, tasks=[order, double], middleware=middleware):
            job = await order.submit(client, 4)
            await client.send_message(job.execution_id, "go", "now")
            result = await job.result()
        assert result[:3] == [True, "now", 8]
        assert os.getpid() not in result
        assert cluster.now == datetime(2026, 1, 7, tzinfo=UTC)


async def test_a_function_that_raises_stores_nothing_and_keeps_its_key():
    keys = []

    async def flaky() -> int:
        keys.append(current_execution().checkpoint_key)
        if len(keys) == 2:
            raise ConnectionError
        return len(keys)

    @task
    async def twice() -> list[int]:
        return [await current_execution().checkpoint("step", flaky) for _ in range(2)]

    async with running(twice) as (_, client):
        job = await twice.submit(client)
        assert await job.result() == [1, 3]
        names = [c.name async for c in client.checkpoints(job.execution_id)]
        assert [name for name in names if name[0] != "$"] == ["step", "step#2"]
    assert keys[0] != keys[1] == keys[2]


async def test_a_name_that_looks_numbered_does_not_collide_with_a_repeat():
    @task
    async def named() -> list[str]:
        run = current_execution()
        return [await run.checkpoint(x, str, n) for n, x in enumerate(["a", "a", "a#2"])]

    async with running(named) as (_, client):
        assert await (await named.submit(client)).result() == ["0", "1", "2"]


async def test_a_caught_error_in_a_loop_does_not_shift_later_values():
    def square(n: int) -> int:
        if n == 1:
            raise ValueError
        return n * n

    @task
    async def squares() -> dict[int, int]:
        run, found = current_execution(), {}
        for n in range(4):
            try:
                found[n] = await run.checkpoint("square", square, n)
            except ValueError:
                continue
        await run.sleep("pause", DAY)
        return found

    async with running(squares) as (_, client):
        assert await (await squares.submit(client)).result() == {0: 0, 2: 4, 3: 9}


async def test_a_retry_loop_around_a_checkpoint_cannot_repeat_its_effect():
    calls = []

    def charge() -> None:
        calls.append(current_execution().checkpoint_key)
        if len(calls) == 1:
            raise ConnectionError

    @task
    async def retrying() -> str:
        run = current_execution()
        for _ in range(3):
            try:
                await run.checkpoint("charge", charge)
                break
            except Exception:  # noqa: BLE001, S112 (as users write it)
                continue
        else:
            return "gave up"
        await run.sleep("pause", DAY)
        return "charged"

    async with running(retrying) as (_, client):
        assert await (await retrying.submit(client)).result() == "charged"
    assert calls == [calls[0]] * 2


async def test_a_value_that_no_longer_fits_fails_until_the_code_does():
    def old() -> str:
        return "ch_1"

    def new() -> Charge:
        raise AssertionError("it is stored")

    versions = [old, new, old]

    @task
    async def deployed() -> str:
        run = current_execution()
        try:
            value = await run.checkpoint("charge", versions.pop(0))
        except CheckpointMismatch:
            return "swallowed"
        await run.sleep("pause", DAY)
        return value

    async with running(deployed) as (_, client):
        job = await deployed.submit(client)
        assert await job.result() == "ch_1"
        [failed] = [a for a in (await client.execution(job.execution_id)).attempts if a.error_type]
    assert failed.error_type == "CheckpointMismatch"
    assert "checkpoint 'charge' does not fit" in failed.message


async def test_a_suspension_passes_except_exception_and_skips_a_checkpoint_in_finally():
    events = []

    @task
    async def guarded() -> None:
        run = current_execution()
        try:
            await run.sleep("pause", DAY)
        except Exception:  # noqa: BLE001 (as users write it)
            events.append("caught")
        finally:
            events.append(run.suspending)
            await run.checkpoint("clean up", events.append, "cleaned")

    async with running(guarded) as (_, client):
        await (await guarded.submit(client)).result()
    assert events == [True, False, "cleaned"]


@pytest.mark.parametrize("snoozes", [False, True])
async def test_a_bare_except_can_neither_succeed_nor_store(snoozes):
    events = []

    @task
    async def greedy() -> str:
        run = current_execution()
        try:
            if snoozes and not events:
                raise Snooze(DAY)
            await run.sleep("pause", 0 if snoozes else DAY)
        except BaseException:  # noqa: BLE001 (the suspension must survive this)
            try:
                await run.checkpoint("wrong", events.append, "stored")
            except BaseException:  # noqa: BLE001
                return "wrong"
        return "right"

    greedy.after_run(lambda run: events.append((run.context.suspending, run.result, run.error)))
    greedy.on_retry(events.append)
    greedy.on_failure(events.append)
    async with running(greedy) as (cluster, client):
        assert await (await greedy.submit(client)).result() == "right"
        assert cluster.now == datetime(2026, 1, 2, tzinfo=UTC)
    assert events == [(True, None, None), (False, "right", None)]


async def test_a_snooze_counts_only_when_it_is_raised():
    shared, runs = Snooze(delay_ms=1_000), []

    @task(retry=Retry(max_attempts=1))
    def poll() -> int:
        runs.append(Snooze(DAY))
        if len(runs) < 4:
            raise shared
        return current_execution().attempt

    async with (
        VirtualCluster(patience_s=60) as cluster,
        Worker(cluster.client(), tasks=[poll]) as worker,
    ):
        assert await (await poll.submit(cluster.client())).result() == 1
        assert cluster.now == datetime(2026, 1, 1, 0, 0, 3, tzinfo=UTC)
    assert (worker.counts["suspended"], worker.counts["failed"]) == (3, 0)


@pytest.mark.parametrize("how", ["child", "group", "timeout"])
async def test_an_uncaught_stored_failure_is_not_retried(how):
    @task
    async def parent() -> None:
        run = current_execution()
        if how == "timeout":
            await run.receive("never", timeout_ms=DAY)
        elif how == "child":
            await run.call("pay", decline.step())
        async with asyncio.TaskGroup() as group:
            group.create_task(run.call("pay", decline.step()))

    async with running(parent) as (_, client):
        with pytest.raises(TaskFailed) as raised:
            await (await parent.submit(client)).result()
    assert raised.value.execution.attempts_used == 1
    assert ("no message 'never'" if how == "timeout" else "NonRetryable: declined") in str(
        raised.value
    )


async def test_a_task_handles_a_bad_message_a_timeout_and_a_failed_child():
    @task
    async def careful() -> int:
        run = current_execution()
        number = await run.receive("n", int)
        with pytest.raises(ReceiveTimeout):
            await run.receive("n", int, timeout_ms=DAY)
        with pytest.raises(ChildFailed) as failed:
            await run.call("pay", decline.step())
        assert (failed.value.state, failed.value.message) == ("dead", "declined")
        return number

    async with running(careful) as (_, client):
        job = await careful.submit(client)
        for value in ("seven", 7):
            await client.send_message(job.execution_id, "n", value)
        assert await job.result() == 7


async def test_a_child_gets_hooks_and_headers_and_a_follow_up_is_created_once():
    app, hooked, followed = App("shop"), [], []

    @app.task
    async def child() -> dict[str, str]:
        return dict(current_execution().headers)

    @app.task
    async def follower() -> None:
        followed.append(1)

    @child.before_enqueue
    async def stamp(job):
        hooked.append(1)
        job.headers["stamp"] = "yes"

    @app.task
    async def parent() -> dict[str, str]:
        run = current_execution()
        run.follow_up(follower.step())
        return await run.call("child", child.step())

    async with running(app) as (cluster, client):
        job = await parent.with_options(headers={"tenant": "a"}).submit(client)
        assert await job.result() == {"tenant": "a", "stamp": "yes"}
        await cluster.run_until_idle()
    assert hooked == followed == [1]


async def test_middleware_that_repeats_a_handler_replays_its_checkpoints():
    calls = []

    async def again(context, call_next):
        await call_next(context)
        return await asyncio.wait_for(call_next(context), 60)

    def first() -> list[int]:
        calls.append(1)
        return [1]

    @task
    async def repeated() -> list[int]:
        value = await current_execution().checkpoint("first", first)
        value.append(2)
        await current_execution().sleep(f"pause {len(calls)}", DAY)
        return value

    async with running(repeated, middleware=[again]) as (_, client):
        assert await (await repeated.submit(client)).result() == [1, 2]
    assert calls == [1]


def test_a_soft_timeout_reaches_the_function_of_a_checkpoint():
    def spin() -> None:
        give_up_s = time.monotonic() + 30
        while time.monotonic() < give_up_s:
            pass

    @task(soft_timeout_ms=20)
    def limited() -> None:
        current_execution().sync.checkpoint("spin", spin)

    with ImmediateCluster([limited]), pytest.raises(SoftTimeout):
        limited.enqueue()


async def test_a_write_is_repeated_until_the_cluster_is_back():
    calls = []

    @task
    async def patient() -> None:
        await asyncio.sleep(1)
        await current_execution().checkpoint("step", calls.append, 1)

    async with running(patient, lease_ms=120_000) as (cluster, client):
        job = await patient.submit(client)
        await cluster.advance()
        with cluster.unreachable():
            await cluster.advance(seconds=25)
        await job.result()
        assert (await client.execution(job.execution_id)).attempts_used == 1
    assert calls == [1]


async def test_a_stale_token_stops_the_handler():
    events = []

    @task
    async def overtaken() -> None:
        run = current_execution()
        if not events:
            await run.client.release([Hold(run.execution_id, run.token)])
        try:
            await run.checkpoint("step", events.append, "ran")
        except BaseException:
            events.append(bool(run.lost))
            raise

    async with running(overtaken, concurrency=1) as (_, client):
        await (await overtaken.submit(client)).result()
    assert events == ["ran", True, "ran"]


@pytest.mark.parametrize(("runs", "largest"), [(30, 30), (200, 100)])
async def test_concurrent_runs_share_their_writes_and_many_take_turns(monkeypatch, runs, largest):
    @task
    async def steps() -> None:
        for n in range(3):
            await current_execution().checkpoint(f"step {n}", asyncio.sleep, 0, n)

    async with VirtualCluster(patience_s=60) as cluster:
        client, sizes = cluster.client(), []
        write = client.write_checkpoints

        def counting(items, **options):
            sizes.append(len(items))
            return write(items, **options)

        monkeypatch.setattr(client, "write_checkpoints", counting)
        await steps.submit_many(client, [()] * runs)
        async with Worker(client, tasks=[steps], concurrency=runs):
            assert await cluster.run_until_idle() == timedelta()
    assert sum(sizes) == 3 * runs
    assert len(sizes) < 15
    assert max(sizes) == largest


async def test_a_parent_gives_up_its_slot_while_there_is_no_room_for_its_child():
    @task(queue="parents")
    async def parent() -> int:
        return await current_execution().call("double", double.step(2))

    async with running(parent) as (cluster, client):
        await client.drain_queue("default")
        job = await parent.submit(client)
        await cluster.advance(milliseconds=2_500)
        assert (await client.execution(job.execution_id)).state == "scheduled"
        await client.resume_queue("default")
        assert await job.result() == 4


@task
async def forsaken() -> None:
    await current_execution().receive("never")


def test_an_inline_wait_for_a_message_that_never_comes_fails_the_test():
    with ImmediateCluster(), pytest.raises(TimeStood, match="wait for a message"):
        forsaken.enqueue().result()


async def test_an_async_test_runs_plain_and_async_durable_tasks_inline():
    order = task(order_blocking)
    with ImmediateCluster([order, double, forsaken]) as cluster:
        job, waiting = await order.aenqueue(4), await forsaken.aenqueue()
        cluster.client().send_message(job.execution_id, "go", "now")
        cluster.client().send_message(waiting.execution_id, "never")
        assert await job.result() == [True, "now", 8]
        assert await waiting.result() is None
