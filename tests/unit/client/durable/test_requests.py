"""`job.ask`, `run.receive_request` and `run.ask`, with a real node and worker in virtual time."""

import asyncio
import pickle
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import date, timedelta

import pytest

from support.tasks.accounts import account, collect, relay
from support.tasks.replays import HOUR, MINUTE, started
from timeball.client import (
    Conflict,
    NonRetryable,
    ReplyTimeout,
    RequestFailed,
    TaskFailed,
    Worker,
    current_execution,
    task,
)
from timeball.client.testing import ImmediateCluster, RecordingCluster, VirtualCluster
from timeball.cluster.state.model import durable as tables
from timeball.cluster.state.model import requests

AT_ONCE = timedelta(seconds=1)


@dataclass
class Stay:
    day: date
    nights: int


@asynccontextmanager
async def opened(*args, others=(), concurrency=10):
    async with (
        VirtualCluster(patience_s=60) as cluster,
        Worker(cluster.client(), tasks=[account, *others], concurrency=concurrency),
    ):
        yield cluster, await account.submit(cluster.client(), *args)


async def failure(asking):
    with pytest.raises(RequestFailed) as caught:
        await asking
    return caught.value


async def test_request_and_reply_arrive_with_their_types():
    async def body(run):
        request = await run.receive_request("extend", Stay)
        await request.reply(Stay(request.value.day, request.value.nights + 1))

    async with started(body) as execution:
        day = date(2030, 1, 2)
        assert await execution.job.ask("extend", Stay(day, 1), Stay, message_id="a") == Stay(day, 2)
        assert execution.elapsed < AT_ONCE
        with pytest.raises(TypeError, match="ask again with message_id='a'"):
            await execution.job.ask("extend", None, int, message_id="a")


async def test_rejection_carries_the_error_and_the_task_goes_on():
    async with opened(10) as (_, job):
        error = await failure(job.ask("withdraw", 11, int))
        assert (error.status, error.error_type) == ("rejected", "ValueError")
        assert pickle.loads(pickle.dumps(error)).message == "only 10 left"
        assert await job.ask("withdraw", 3, int) == 7


async def test_repeat_gets_the_same_reply_after_restarts_and_after_the_end():
    async with opened(100, 2) as (cluster, job):
        for _ in range(2):
            replies = [await job.ask("withdraw", 10, int, message_id=f"r{n}") for n in range(5)]
            assert replies == [90, 80, 70, 60, 50]
        await job.cancel()
        await cluster.advance(minutes=20)
        assert await job.ask("withdraw", 10, int, message_id="r0") == 90
        with pytest.raises(Conflict, match="has ended"):
            await job.ask("withdraw", 10, int)


async def test_repeat_of_a_forgotten_request_is_not_carried_out_again(monkeypatch):
    monkeypatch.setattr(requests, "KEPT_REPLIES", 2)
    monkeypatch.setattr(tables, "PAST_MESSAGE_IDS", 2)
    async with opened(100, 1) as (_, job):
        for n in range(5):
            await job.ask("withdraw", 10, int, message_id=f"r{n}")
        assert (await failure(job.ask("withdraw", 10, int, message_id="r0"))).status == "expired"
        assert await job.ask("withdraw", 0, int) == 50


async def test_restart_drops_the_values_of_older_large_replies(monkeypatch):
    monkeypatch.setattr(requests, "KEPT_REPLY_BYTES", 4_500)

    async def body(run):
        await (await run.receive_request("get")).reply("x" * 1_000)
        run.restart()

    async with started(body) as execution:
        for n in range(6):
            await execution.job.ask("get", message_id=f"r{n}")
        await execution.cluster.advance(seconds=1)
        views = [await execution.client.wait_for_reply(execution.job.id, f"r{n}") for n in range(6)]
        assert [view.status for view in views] == ["expired"] * 2 + ["replied"] * 4


@pytest.mark.usefixtures("with_store")
async def test_values_beyond_the_limit_of_the_cluster_go_through_the_store():
    async def body(run):
        request = await run.receive_request("echo", str)
        await request.reply(request.value + "!")

    async with started(body) as execution:
        assert await execution.job.ask("echo", "x" * 2_000_000, str) == "x" * 2_000_000 + "!"


@pytest.mark.parametrize("how", ["returns", "dies", "restarts", "is cancelled"])
async def test_asker_learns_at_once_that_no_reply_will_come(how):
    async def body(run):
        await run.receive_request("question")
        if how == "dies":
            raise NonRetryable("broken")
        if how == "restarts":
            run.restart()
        if how == "is cancelled":
            await run.sleep("thinking", HOUR)

    async with started(body) as execution:
        asking = asyncio.create_task(failure(execution.job.ask("question", wait=HOUR)))
        if how == "is cancelled":
            await asyncio.sleep(0.2)
            await execution.job.cancel()
        error = await asking
        assert (error.status, execution.elapsed < AT_ONCE) == ("unanswered", True)
        assert error.message == ("broken" if how == "dies" else "")
        assert ("has restarted" in str(error)) is (how == "restarts")


async def test_asker_waits_through_a_retry():
    async def body(run):
        request = await run.receive_request("question")
        if run.attempt == 1:
            raise OSError("again")
        await request.reply("answer")

    async with started(body) as execution:
        assert await execution.job.ask("question") == "answer"


@pytest.mark.parametrize("in_first", [False, True])
async def test_request_of_the_wrong_type_is_rejected_without_failing_the_task(in_first):
    async def body(run):
        receiving = run.receive_request("double", int)
        request = (
            (await run.first(receiving, run.receive("stop")))[1] if in_first else await receiving
        )
        await run.sleep("replay", MINUTE)
        await request.reply(2 * request.value)
        await run.sleep("replay again", MINUTE)

    async with started(body) as execution:
        for value in ("two", [2]):
            error = await failure(execution.job.ask("double", value))
            assert (error.status, error.error_type) == ("rejected", "InvalidRequest")
        assert await execution.job.ask("double", 2) == 4
        await execution.result()
        view = await execution.view()
        assert (view.attempts_used, view.warnings) == (1, ())


async def test_first_still_hears_its_other_waits_after_a_rejection():
    async def body(run):
        return (await run.first(run.receive_request("double", int), run.receive("stop")))[0]

    async with started(body) as execution:
        await failure(execution.job.ask("double", "two"))
        await execution.send("stop")
        assert await execution.result() == "stop"


async def test_deploy_that_changes_the_type_does_not_skip_an_answered_request():
    kinds = [int]

    async def body(run):
        await (await run.receive_request("question", kinds[0])).reply()
        await run.sleep("pause", MINUTE)

    async with started(body) as execution:
        await execution.job.ask("question", 1)
        kinds[0] = str
        with pytest.raises(TaskFailed, match="CheckpointMismatch"):
            await execution.result()


async def test_paused_run_keeps_a_request_and_the_asker_can_wait_again():
    async with opened(10) as (_, job):
        assert await job.ask("withdraw", 1, int) == 9
        await job.pause()
        with pytest.raises(ReplyTimeout) as caught:
            await job.ask("withdraw", 1, int, wait=MINUTE)
        await job.resume()
        assert await job.ask("withdraw", 1, int, message_id=caught.value.message_id) == 8


async def test_second_reply_changes_nothing():
    async def body(run):
        request = await run.receive_request("question")
        await request.reply({"$raised": 1})
        await request.reject("no")
        await run.sleep("replay", MINUTE)

    async with started(body) as execution:
        await execution.job.ask("question", message_id="a")
        await execution.result()
        assert await execution.job.ask("question", message_id="a") == {"$raised": 1}
        assert "replied twice" in (await execution.view()).warnings[0]


async def test_tasks_that_ask_hold_no_slot_and_ask_once():
    @task
    async def spend(account_id: str) -> int | str:
        run = current_execution()
        try:
            left = await run.ask("pay", account_id, "withdraw", 10, int)
        except RequestFailed as error:
            return error.message
        await run.sleep("replay", MINUTE)
        return left

    async with opened(35, 2, others=[spend], concurrency=1) as (cluster, job):
        began = cluster.now
        spenders = [await spend.submit(cluster.client(), job.id) for _ in range(4)]
        results = {await each.result(wait=HOUR) for each in spenders}
        assert results == {25, 15, 5, "only 5 left"}
        assert cluster.now - began < MINUTE + AT_ONCE


@pytest.mark.parametrize(("wait", "error"), [(MINUTE, "ReplyTimeout"), (None, "RequestFailed")])
async def test_task_that_gets_no_reply_dies_without_a_retry(wait, error):
    @task
    async def silent() -> None:
        await current_execution().sleep("nap", HOUR)

    async def body(run):
        await run.ask("question", await silent.aenqueue(), "question", wait=wait)

    async with started(body, silent) as execution:
        with pytest.raises(TaskFailed, match=error) as caught:
            await execution.result()
        assert caught.value.execution.attempts_used == 1


async def test_ask_of_a_handle_inside_a_task_is_sent_once_and_warns():
    async def body(run):
        job = await account.aenqueue(10)
        left = await job.ask("withdraw", 1, int)
        await run.sleep("replay", MINUTE)
        return left, await job.ask("withdraw", 0, int)

    async with started(body, account) as execution:
        assert list(await execution.result()) == [9, 9]
        assert "run.ask(" in (await execution.view()).warnings[0]


async def test_plain_task_in_a_process_replies_asks_and_starts():
    async with opened(10, others=[relay, collect]) as (cluster, job):
        forwarder = await relay.submit(cluster.client(), job.id)
        assert await forwarder.ask("withdraw", 4, int) == 6
        assert await collect.result(cluster.client(), await forwarder.result()) == [0, 4]


def test_recording_cluster_says_how_to_get_a_reply():
    with RecordingCluster(tasks=[account]) as cluster:
        job = account.enqueue(10)
        job.send_message("withdraw", 1, message_id="a")
        cluster.run_due()
        assert job.ask("withdraw", 1, int, message_id="a") == 9
        with pytest.raises(AssertionError, match="with the same message_id"):
            job.ask("withdraw", 1, int)


def test_requests_work_in_an_inline_cluster():
    with ImmediateCluster(tasks=[account, relay, collect]):
        job = account.enqueue(10)
        assert job.ask("withdraw", 1, int) == 9
        assert relay.enqueue(job.id).ask("withdraw", 4, int) == 5
        with pytest.raises(ReplyTimeout):
            job.ask("deposit", 1, wait=HOUR)
