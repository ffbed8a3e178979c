"""An enqueue makes one job, or the run is stopped before it makes a second."""

import asyncio
import contextvars
import sqlite3
from contextlib import closing, nullcontext

import pytest

from support.tasks.replays import HOUR, started
from timeball.client import (
    NewJob,
    Outbox,
    Overloaded,
    Snooze,
    TaskFailed,
    Worker,
    Workflow,
    current_client,
    current_execution,
    task,
)
from timeball.client.durable.base import enqueue_log
from timeball.client.testing import VirtualCluster

MINUTE = HOUR / 60


@task
async def mail(to: str) -> None:
    pass


async def mails(client) -> list[str]:
    return sorted([job.payload["args"]["to"] async for job in client.jobs(task="mail")])


async def mails_of(body) -> list[str]:
    async with started(body, mail) as execution:
        await execution.result()
        await asyncio.sleep(1)
        return await mails(execution.client)


def die_in(*attempts: int) -> None:
    run = current_execution()
    if run.attempt in attempts:
        run.lose("its worker has died")
        run.raise_if_lost()


def traced() -> dict[str, str]:
    return {"trace": str(current_execution().token)}


WAYS = {
    "enqueue": lambda: mail.aenqueue("ann"),
    "with a new trace": lambda: mail.with_options(headers=traced()).aenqueue("ann"),
    "batch": lambda: mail.aenqueue_many([("ann",)]),
    "create_many": lambda: current_client().create_many([NewJob(payload=mail.envelope("ann"))]),
    "workflow": lambda: Workflow(mail.step("ann")).aenqueue(),
    "thread": lambda: asyncio.to_thread(mail.enqueue, "ann"),
}


@pytest.mark.parametrize("place", ["first", "after a step", "in a step"])
@pytest.mark.parametrize("way", WAYS)
async def test_workers_that_die_just_after_an_enqueue_make_one_job(way, place):
    async def send_twice() -> None:
        await WAYS[way]()
        die_in(1)
        await WAYS[way]()
        die_in(2)

    async def body(run):
        if place == "after a step":
            await run.checkpoint("begin", int)
        await (run.checkpoint("send", send_twice) if place == "in a step" else send_twice())
        await run.sleep("pause", HOUR)

    assert await mails_of(body) == ["ann", "ann"]


@pytest.mark.parametrize("then", ["wait", "fail", "blocking wait"])
async def test_a_lost_enqueue_makes_one_job_if_the_next_attempt_ends_before_it(then):
    """So it is if another branch gets a semaphore first."""
    leases = []

    async def body(run):
        leases.append(None)
        await run.checkpoint("begin", int)
        if len(leases) == 2 and then == "fail":
            raise ConnectionError
        if len(leases) > 1 and then == "blocking wait":
            await asyncio.to_thread(run.sync.sleep, "turn", MINUTE)
        elif len(leases) > 1:
            await run.sleep("turn", MINUTE)
        await mail.aenqueue("ann")
        if len(leases) == 1:
            die_in(1)

    assert await mails_of(body) == ["ann"]


@pytest.mark.parametrize("waits", [0, 1])
async def test_a_retry_sends_the_rest_of_a_refused_batch_also_after_a_crash(waits, monkeypatch):
    # The task gets the refusal, as where it cannot wait for room.
    monkeypatch.setattr("timeball.client.api.client.can_wait", lambda *_: False)
    post = task(mail.function, name="mail", queue="post")
    outside = contextvars.copy_context()
    leases = []

    async def set_quota(jobs: int | None) -> None:
        await execution.client.update_queue("post", max_pending=jobs)

    async def body(run):
        leases.append(None)
        await run.checkpoint("begin", set_quota, 2)
        if len(leases) == 1:
            die_in(1)
        for _ in range(waits):
            await run.sleep("pause", MINUTE)
        try:
            await post.aenqueue_many([("a",), ("b",), ("c",)])
        except Overloaded:
            await asyncio.create_task(set_quota(None), context=outside)
            raise

    async with started(body) as execution:
        await execution.result()
        assert await mails(execution.client) == list("abc")


async def test_a_poll_goes_on_reminding_after_a_crash():
    leases = []

    async def body(run):
        leases.append(None)
        await run.checkpoint("begin", int)
        if len(leases) == 1:
            die_in(1)
        await run.sleep("pause", MINUTE)
        if len(leases) <= 5:
            await mail.aenqueue("ann")
            raise Snooze(delay_ms=5_000)

    assert await mails_of(body) == ["ann"] * 3


async def test_a_crash_loses_no_enqueue_that_equals_a_logged_one():
    async def body(run):
        await run.checkpoint("begin", int)
        for _ in range(2):
            await mail.aenqueue("ann")
            await run.checkpoint("step", int)
            die_in(1)

    assert await mails_of(body) == ["ann", "ann"]


async def test_middleware_that_sends_two_jobs_for_one_loses_none():
    async def copy_to_bob(job, call_next):
        await call_next(NewJob(payload=mail.envelope("bob")))
        return await call_next(job)

    @task
    async def sender() -> None:
        await copying.create(payload=mail.envelope("ann"))

    async with VirtualCluster() as cluster, Worker(cluster.client(), tasks=[sender]):
        copying = cluster.client(middleware=[copy_to_bob])
        await (await sender.submit(cluster.client())).result()
        assert await mails(cluster.client()) == ["ann", "bob"]


@pytest.mark.parametrize(("is_step", "count"), [(True, 1), (False, 3)])
async def test_an_enqueue_before_a_poll_is_repeated_only_without_a_durable_call(is_step, count):
    answers = iter([False, False, True])

    async def poll() -> None:
        if not next(answers):
            raise Snooze(delay_ms=5_000)

    async def body(run):
        await mail.aenqueue("ann")
        await (run.checkpoint("poll", poll) if is_step else poll())

    assert await mails_of(body) == ["ann"] * count


@pytest.mark.parametrize("kind", ["async", "plain", "unchecked"])
async def test_an_enqueue_in_a_finally_block_is_made_when_the_block_ends(kind):
    @task
    def plain() -> None:
        try:
            for _ in range(2):
                current_execution().sync.sleep("pause", HOUR)
        finally:
            mail.enqueue("ann")

    async def body(run):
        try:
            for _ in range(2):
                await run.sleep("pause", HOUR)
        finally:
            with run.unchecked() if kind == "unchecked" else nullcontext():
                await mail.aenqueue("ann")

    count = 3 if kind == "unchecked" else 1
    assert await mails_of(plain if kind == "plain" else body) == ["ann"] * count


@pytest.mark.parametrize("then", ["return", "step", "wait", "snooze"])
async def test_a_replay_fails_before_it_repeats_what_a_full_log_left_out(monkeypatch, then):
    monkeypatch.setattr(enqueue_log, "MAX_ENQUEUES", 3)

    async def last_step() -> None:
        if then == "snooze":
            raise Snooze(delay_ms=5_000)

    async def body(run):
        await run.checkpoint("begin", int)
        for name in "abcde":
            await mail.aenqueue(name)
        if then != "return":
            await (run.sleep("pause", HOUR) if then == "wait" else run.checkpoint("end", last_step))

    async with started(body, mail) as execution:
        if then in ("wait", "snooze"):
            with pytest.raises(TaskFailed, match="this replay would repeat some"):
                await execution.result()
        else:
            await execution.result()
        assert await mails(execution.client) == list("abcde")


@pytest.mark.parametrize("key", [None, "once"])
async def test_a_replay_repeats_an_enqueue_in_a_transaction_only_if_it_has_a_key(tmp_path, key):
    Outbox(tmp_path / "app.db").create_tables()
    runs = []

    async def body(run):
        with closing(sqlite3.connect(tmp_path / "app.db")) as connection, connection:
            await mail.with_options(idempotency_key=key).using(connection).aenqueue("ann")
        runs.append(None)
        await run.sleep("pause", HOUR)

    async with started(body) as execution:
        await execution.cluster.advance(minutes=61)
        assert len(runs) == (2 if key else 1)
        assert (await execution.job.state() == "succeeded") == bool(key)
