"""What a task does after a time limit or a cancellation has cut it short."""

import asyncio
from contextlib import suppress
from datetime import timedelta

import anyio
import pytest

from support.tasks.replays import HOUR, MINUTE, started
from timeball.client import BlockTimeout, Snooze, current_execution, task
from timeball.client.testing import ImmediateCluster

SECOND = timedelta(seconds=1)


async def cancel_after(execution, seconds):
    await execution.cluster.advance(seconds=seconds)
    await execution.job.cancel()
    await execution.cluster.advance(seconds=40)
    view = await execution.view()
    assert (view.state, view.warnings) == ("cancelled", ())


def notifier(sent):
    @task
    async def notify(what: str) -> None:
        sent.append(what)

    return notify


@pytest.mark.parametrize("how", ["limiter", "event", "as_completed", "slow branch"])
async def test_a_task_that_cannot_suspend_cleans_up(how):
    removed, limiter = [], anyio.CapacityLimiter(1)

    async def remove(name: str) -> None:
        await asyncio.sleep(2)
        removed.append(name)

    async def use(run, name):
        await asyncio.sleep(8 if name == "slow" else 0)
        try:
            await run.receive(name)
        finally:
            await run.checkpoint(f"remove {name}", remove, name)

    async def limited(run, name):
        async with limiter:
            await use(run, name)

    async def body(run):
        try:
            if how == "as_completed":
                for each in asyncio.as_completed([run.receive("a"), run.receive("b")]):
                    await each
            async with asyncio.TaskGroup() as group:
                group.create_task(limited(run, "a"))
                group.create_task(limited(run, "b") if how == "limiter" else asyncio.Event().wait())
                if how == "slow branch":
                    group.create_task(use(run, "slow"))
        finally:
            await run.sleep("drain", 5 * SECOND)
            await run.checkpoint("remove all", remove, "all")

    async with started(body, cleanup_timeout=35 * SECOND) as execution:
        await cancel_after(execution, 10)
    expected = {"as_completed": ["all"], "slow branch": ["a", "all", "slow"]}
    assert sorted(removed) == expected.get(how, ["a", "all"])


@pytest.mark.parametrize("form", ["one", "many", "branch", "thread"])
async def test_a_faster_replay_makes_no_change_that_an_expiry_has_prevented(form):
    notify, outcomes = notifier(sent := []), []

    async def work(run):
        await notify.aenqueue("before")
        await run.checkpoint("first", asyncio.sleep, 0)
        await asyncio.sleep(600 if execution.elapsed < MINUTE else 0)
        if form == "many":
            await notify.submit_many(run.client, [{"what": "too late"}])
        elif form == "thread":
            await asyncio.to_thread(notify.enqueue, "too late")
        else:
            await notify.aenqueue("too late")

    async def other(run):
        await asyncio.sleep(2)
        await run.checkpoint("other", asyncio.sleep, 0)

    async def body(run):
        try:
            async with run.timeout("work", MINUTE):
                await (asyncio.gather(work(run), other(run)) if form == "branch" else work(run))
        except BlockTimeout:
            outcomes.append(await notify.aenqueue("expired"))
        await run.sleep("pause", HOUR)

    async with started(body, notify) as execution:
        await execution.result()
        await execution.cluster.advance(seconds=1)
        assert not (await execution.view()).warnings
    assert (sent, len(outcomes)) == (["before", "expired"], 2)


async def test_a_change_that_a_deploy_adds_to_an_expired_block_is_warned_of():
    notify = notifier(sent := [])

    async def body(run):
        with suppress(BlockTimeout):
            async with run.timeout("work", MINUTE):
                if execution.elapsed > HOUR:
                    with run.unchecked():
                        await notify.aenqueue("added")
                await run.receive("never")
        await run.sleep("pause", HOUR)

    async with started(body, notify) as execution:
        await execution.result()
        assert "may never have got that far" in (await execution.view()).warnings[0]
    assert sent == ["added"]


async def test_the_warning_does_not_say_that_a_parked_run_has_made_its_change():
    notify = notifier(sent := [])

    async def body(run):
        with suppress(BlockTimeout):
            async with run.timeout("work", MINUTE):
                if execution.elapsed > HOUR:
                    await notify.aenqueue("added")
                await run.receive("never")
        await run.checkpoint("give up", int)
        await run.sleep("pause", HOUR)

    async with started(body, notify, check_replays=False) as execution:
        await execution.cluster.advance(minutes=62)
        view = await execution.view()
    assert view.parked
    assert not sent
    assert view.warnings[0].startswith("a replay has come to a new enqueue")


async def test_a_cleanup_makes_no_change_that_the_cancellation_has_prevented():
    notify = notifier(sent := [])

    async def body(run):
        await run.checkpoint("create", asyncio.sleep, 0)
        await notify.aenqueue("created")
        try:
            await asyncio.sleep(4)
            await notify.aenqueue("too late")
        finally:
            if run.cleaning_up:
                await run.sleep("drain", 5 * SECOND)
                await run.checkpoint("remove", asyncio.sleep, 0)
                await notify.aenqueue("removed")

    async with started(body, notify, cleanup_timeout=MINUTE) as execution:
        await cancel_after(execution, 2)
    assert sent == ["created", "removed"]


@pytest.mark.parametrize("how", ["at once", "slow exit", "later"])
async def test_a_receive_that_an_expired_block_leaves_behind_takes_no_message(how):
    async def later(run):
        await asyncio.sleep(12 if execution.elapsed < MINUTE else 3)
        return await run.receive("b")

    async def body(run):
        seen = []
        with suppress(BlockTimeout):
            async with run.timeout("both", 10 * SECOND):
                second = later(run) if how == "later" else run.receive("b")
                try:
                    for each in asyncio.as_completed([run.receive("a"), second]):
                        seen.append(await each)  # noqa: PERF401
                finally:
                    await asyncio.sleep(10 if how == "slow exit" else 0)
        await asyncio.sleep(5)
        await run.sleep("pause", MINUTE)
        return [*seen, await run.receive("b", timeout=MINUTE)]

    async with started(body) as execution:
        await execution.send("a", 1)
        await execution.cluster.advance(seconds=14)
        await execution.send("b", 2)
        assert await execution.result() == [1, 2]
        assert not (await execution.view()).warnings


async def test_an_expiry_spares_an_older_branch_and_a_shielded_checkpoint():
    async def body(run):
        older = asyncio.create_task(run.receive("a"))
        with suppress(BlockTimeout):
            async with run.timeout("both", 10 * SECOND):
                created = asyncio.create_task(run.checkpoint("create", asyncio.sleep, 20, "made"))
                await asyncio.wait([older, created])
        newer = asyncio.create_task(run.receive("b"))
        return await asyncio.gather(older, created, newer)

    async with started(body) as execution:
        await execution.cluster.advance(minutes=1)
        await execution.send("a", 1)
        await execution.send("b", 2)
        assert await execution.result() == [1, "made", 2]


def test_a_plain_cleanup_makes_no_change_that_the_cancellation_has_prevented():
    sent = []

    @task
    def notify(what: str) -> None:
        sent.append(what)

    @task(cleanup_timeout=MINUTE)
    def render() -> None:
        run = current_execution()
        run.sync.checkpoint("create", int)
        try:
            if not run.cleaning_up:
                raise Snooze(HOUR)
            notify.enqueue("too late")
        finally:
            if run.cleaning_up:
                notify.enqueue("removed")

    with ImmediateCluster() as cluster:
        job = render.enqueue()
        cluster.client().cancel(job.job_id)
        view = cluster.client().execution(job.execution_id)
    assert (view.state, view.warnings, sent) == ("cancelled", (), ["removed"])
