"""`send_or_start` and `close_inbox`, with a real node and worker in virtual time."""

import asyncio
import sqlite3
from contextlib import asynccontextmanager, closing
from datetime import UTC, datetime

import pytest

from support.tasks.accounts import IDLE, account, collect
from support.tasks.replays import HOUR, MINUTE, result_of, started
from timeball.client import (
    App,
    Conflict,
    Debounce,
    InvalidRequest,
    KeyReused,
    NonRetryable,
    Outbox,
    Retry,
    TaskFailed,
    Worker,
    current_execution,
    task,
    use_client,
)
from timeball.client.testing import ImmediateCluster, VirtualCluster


@asynccontextmanager
async def serving(*tasks):
    async with (
        VirtualCluster(patience_s=60) as cluster,
        Worker(cluster.client(), tasks=[collect, *tasks], concurrency=10),
    ):
        with use_client(cluster.client()):
            yield cluster


async def test_first_message_starts_the_job_and_later_ones_reach_it_until_it_ends():
    async with serving():
        first = await collect.asend_or_start("k", "add", 1, args=(7,))
        second = await collect.asend_or_start("k", "add", 2, args={"first": 8})
        assert (first.merged, second.merged, second.id) == (False, True, first.id)
        assert await first.result() == [7, 1, 2]
        assert await (await collect.asend_or_start("k", "add", 3)).result() == [0, 3]


async def test_repeat_is_delivered_once_also_after_its_job_and_its_receipt_are_gone():
    async with serving() as cluster:
        first = await collect.asend_or_start("k", "add", 1, message_id="a")
        for wait in (MINUTE / 2, 3 * MINUTE, HOUR):
            await cluster.advance(wait)
            again = await collect.asend_or_start("k", "add", 1, message_id="a")
            assert (again.status, again.id) == ("duplicate", first.id)
        assert await first.result() == [0, 1]


async def test_message_after_the_close_goes_to_a_job_that_begins_when_the_first_has_ended():
    async with serving() as cluster:
        first = await collect.asend_or_start("k", "add", 1)
        await cluster.advance(1.5 * IDLE)
        with pytest.raises(Conflict, match="closed its inbox"):
            await first.send_message("add", 9)
        second = await collect.asend_or_start("k", "add", 2)
        assert (await collect.asend_or_start("k", "add", 3)).id == second.id != first.id
        assert await second.state() == "suspended"
        assert (await first.result(), await second.result()) == ([0, 1], [0, 2, 3])
        earlier, later = [await cluster.client().execution(x.id) for x in (first, second)]
        assert later.attempts[0].claimed_at >= earlier.finished_at


async def test_message_that_arrives_just_before_the_close_keeps_the_inbox_open():
    async def body(run):
        await run.sleep("busy", MINUTE)
        outcomes = [await run.close_inbox(), await run.receive("late"), await run.close_inbox()]
        await run.sleep("replay", MINUTE)
        return outcomes

    async with started(body) as execution:
        await execution.send("late", 1)
        assert await execution.result() == [False, 1, True]


async def test_message_of_a_cancelled_receive_keeps_the_inbox_open():
    async def body(run):
        receiving = asyncio.create_task(run.receive("late"))
        await run.checkpoint("work", asyncio.sleep, 0.1)
        await run.checkpoint("send", run.client.send_message, run.execution_id, "late")
        receiving.cancel()
        await asyncio.wait([receiving])
        return receiving.cancelled(), await run.close_inbox()

    assert list(await result_of(body)) == [True, False]


@pytest.mark.parametrize("mistake", ["receive", "restart", "waiting"])
async def test_call_that_would_hang_or_lose_a_message_around_a_close_is_refused(mistake):
    async def body(run):
        if mistake == "waiting":
            waiting = asyncio.create_task(run.receive("add"))
            await run.sleep("idle", MINUTE)
            await asyncio.gather(run.close_inbox(), waiting)
        await run.close_inbox()
        run.restart() if mistake == "restart" else await run.receive("add")

    with pytest.raises(TaskFailed, match=r"CheckpointError.*(close_inbox|inbox is closed)"):
        await result_of(body)


async def test_job_that_is_being_cancelled_passes_its_key_on():
    slow = collect.with_options(cleanup_timeout=HOUR)
    async with VirtualCluster() as cluster:
        with use_client(cluster.client()):
            first = await slow.asend_or_start("k", "add", 1)
            async with Worker(cluster.client(), tasks=[collect]):
                await cluster.advance(seconds=1)
            await first.cancel()
            second = await slow.asend_or_start("k", "add", 2)
            async with Worker(cluster.client(), tasks=[collect]):
                assert await second.result() == [0, 2]


@pytest.mark.parametrize("how", ["returns", "dies", "is cancelled"])
async def test_messages_that_a_job_leaves_unread_are_kept_and_reported(how):
    @task
    async def careless() -> None:
        await current_execution().sleep("busy", MINUTE)
        if how == "dies":
            raise NonRetryable("broken")

    async with serving(careless) as cluster:
        job, client = await careless.asend_or_start("k", "add", 1), cluster.client()
        if how == "is cancelled":
            await job.cancel()
        view = await client.wait(job.id, wait_ms=HOUR)
        assert "the message 'add'" in view.warnings[-1]
        assert [each.value async for each in client.unread_messages(job.id)] == [1]
        assert not (await careless.asend_or_start("k", "add", 2)).merged


async def test_job_gets_the_options_hooks_and_middleware_of_its_task():
    seen = []

    async def middleware(job, call_next):
        seen.append(job.idempotency_key)
        return await call_next(job)

    app = App("shop", create_middleware=[middleware])

    @app.task(queue="carts", priority=7, tags=["cart"], retry=Retry(max_attempts=2))
    async def cart() -> None: ...

    @app.before_enqueue
    def stamp(job):
        job.headers["tenant"] = "ann"

    async with serving() as cluster:
        job = await cart.with_options(delay=HOUR).asend_or_start("k", "add")
        view = await cluster.client().job(job.id)
        assert (view.queue, view.priority, list(view.tags)) == ("carts", 7, ["cart"])
        assert (view.retry.max_attempts, view.payload["headers"]["tenant"]) == (2, "ann")
        assert seen == ["k"]


async def test_key_of_another_task_and_a_debounce_are_refused():
    async with serving():
        first = await collect.asend_or_start("k", "add", 1)
        with pytest.raises(KeyReused):
            await account.asend_or_start("k", "withdraw", 1, args=[5])
        with pytest.raises(InvalidRequest, match="debounce"):
            await collect.with_options(debounce=Debounce(delay=MINUTE, key="all")).asend_or_start(
                "d", "add"
            )
        renamed = task(name="gather", aliases=["collect"])(collect.function)
        assert (await renamed.asend_or_start("k", "add", 2)).id == first.id


async def test_job_that_was_enqueued_with_the_key_gets_messages_and_then_a_successor():
    async with serving():
        keyed = collect.with_options(idempotency_key="k")
        first = await keyed.aenqueue()
        assert (await collect.asend_or_start("k", "add", 1)).id == first.id
        assert await first.result() == [0, 1]
        assert await (await collect.asend_or_start("k", "add", 2)).result() == [0, 2]
        assert (await keyed.aenqueue()).id == first.id  # its window has not ended


async def test_durable_task_sends_once_in_all_its_replays():
    async def body(run):
        job = await collect.asend_or_start("k", "add", 1)
        await run.sleep("replay", MINUTE / 2)
        await run.sleep("replay after its end", HOUR)
        return job.id

    async with started(body, collect) as execution:
        assert await collect.result(execution.client, await execution.result()) == [0, 1]
        assert len([job async for job in execution.client.jobs(task="collect")]) == 1


async def test_reply_to_the_first_message_is_read_with_its_id():
    async with serving(account):
        job = await account.asend_or_start("k", "withdraw", 3, args=[10], message_id="a")
        assert await job.ask("withdraw", 3, int, message_id="a") == 7


def test_outbox_sends_in_order_and_only_if_the_transaction_commits(tmp_path):
    outbox = Outbox(tmp_path / "app.db")
    outbox.create_tables()
    gather = App("shop", outbox=outbox).task(collect.function)
    with ImmediateCluster(tasks=[gather]), closing(sqlite3.connect(tmp_path / "app.db")) as db:
        gather.using(db).send_or_start("k", "add", 9)
        db.rollback()
        jobs = [gather.using(db).send_or_start("k", "add", n, message_id=str(n)) for n in (1, 2, 1)]
        db.commit()
        assert [job.result() for job in jobs] == [[0, 1, 2]] * 3


async def test_job_that_would_expire_at_once_is_refused_for_its_expiry():
    async with serving():
        expired = collect.with_options(expires_at=datetime(2001, 1, 1, tzinfo=UTC))
        with pytest.raises(InvalidRequest, match=r"job\.expires_at: must be later"):
            await expired.asend_or_start("k", "add", 1)
        await collect.asend_or_start("k", "add", 1)
        assert (await expired.asend_or_start("k", "add", 2)).merged
