"""`run.timeout`: a limit that holds across suspensions, crashes, retries and deploys."""

import asyncio
from contextlib import suppress
from datetime import timedelta

import pytest

from support.tasks.durable import DAY, double
from support.tasks.replays import HOUR, MINUTE, result_of, started
from support.tasks.signatures import collect_in_process, collect_in_thread
from timeball.client import BlockTimeout, Client, Snooze, TaskFailed, current_execution, task
from timeball.client.testing import ImmediateCluster

SECOND = timedelta(seconds=1)


@task
async def collect_async() -> list[str]:
    run, signed = current_execution(), []
    try:
        async with run.timeout("signing", DAY):
            signed.append((await run.first(run.receive("a"), run.receive("b")))[1])
            while True:
                signed.append(await run.receive("signature"))
    except TimeoutError:
        await run.sleep("pause", HOUR)
        return [*signed, "expired", await run.receive("signature")]


@task
def collect_in_own_loop() -> list[str]:
    return asyncio.run(collect_async.function())


@task
def collect_around_own_loop() -> list[str]:
    run, signed = current_execution(), []

    async def collect():
        signed.append((await run.first(run.receive("a"), run.receive("b")))[1])
        while True:
            signed.append(await run.receive("signature"))

    try:
        with run.sync.timeout("signing", DAY), run.scope("own loop"):
            asyncio.run(collect())
    except TimeoutError:
        run.sync.sleep("pause", HOUR)
        return [*signed, "expired", run.sync.receive("signature")]


FORMS = [collect_async, collect_in_thread, collect_in_own_loop, collect_around_own_loop]


@pytest.mark.parametrize(
    "parent", [*FORMS, pytest.param(collect_in_process, marks=pytest.mark.slow)]
)
@pytest.mark.parametrize("has_worker", [True, False])
async def test_a_limit_ends_on_time_and_a_late_message_stays_unread(parent, has_worker):
    async with started(parent) as execution:
        advance = execution.cluster.advance
        await advance(hours=16)
        assert (await execution.view()).state == "scheduled"
        await execution.send("b", "bob")
        await advance(hours=7, minutes=59)
        if not has_worker:
            await execution.client.pause_queue("default")
        await execution.send("signature", "in time")
        await advance(minutes=2)
        await execution.send("signature", "late")
        await execution.client.resume_queue("default")
        assert await execution.result() == ["bob", "in time", "expired", "late"]
        assert execution.elapsed < DAY + HOUR + 2 * MINUTE
        assert not (await execution.view()).warnings


@pytest.mark.parametrize("work", ["checkpoints", "one checkpoint", "no calls"])
@pytest.mark.parametrize("fault", ["crash", "error"])
async def test_a_limit_holds_across_attempts(work, fault):
    async def step(seconds: int) -> None:
        run = current_execution()
        for _ in range(seconds):
            await asyncio.sleep(1)
            if run.attempt == 1 and execution.elapsed > 25 * SECOND and not faults:
                faults.append(fault)
                if fault == "error":
                    raise ConnectionError
                run.lose("its worker has died")
                run.raise_if_lost()

    async def body(run):
        with suppress(BlockTimeout):
            async with run.timeout("work", 2 * MINUTE):
                if work == "no calls":
                    await step(600)
                for _ in range(100):
                    await run.checkpoint("step", step, 10 if work == "checkpoints" else 600)

    faults = []
    async with started(body) as execution:
        await execution.result()
        assert faults
        assert 2 * MINUTE <= execution.elapsed < 2 * MINUTE + SECOND


async def test_a_limit_holds_when_a_deploy_changes_its_block_and_duration():
    async def body(run):
        is_deployed = execution.elapsed > MINUTE
        with suppress(BlockTimeout):
            async with run.timeout("signing", DAY if is_deployed else 2 * HOUR):
                if is_deployed:
                    with run.unchecked():
                        await run.checkpoint("added", asyncio.sleep, 0)
                await run.sleep("nap", HOUR)
                await run.receive("signature")

    async with started(body) as execution:
        await execution.result()
        assert 2 * HOUR <= execution.elapsed < 2 * HOUR + SECOND
        assert not (await execution.view()).warnings


async def test_a_block_that_has_finished_never_expires_in_a_replay():
    async def body(run):
        async with run.timeout("quick", MINUTE):
            await run.checkpoint("charge", asyncio.sleep, 0)
            await asyncio.sleep(1)
            if execution.elapsed > MINUTE:
                with run.unchecked():
                    await run.checkpoint("added by a deploy", asyncio.sleep, 0)
        await run.sleep("pause", HOUR)
        return "done"

    async with started(body) as execution:
        assert await execution.result() == "done"


async def test_a_replay_expires_only_after_it_has_repeated_what_the_block_had_done():
    async def body(run):
        seen = []

        async def branch(name, pause_s):
            await asyncio.sleep(pause_s)
            seen.append(await run.checkpoint(name, asyncio.sleep, 0, name))
            await run.receive(f"after {name}")

        with suppress(BlockTimeout):
            async with run.timeout("both", MINUTE):
                await asyncio.gather(branch("quick", 0), branch("slow", 5))
        await run.sleep("pause", HOUR)
        return seen

    assert await result_of(body) == ["quick", "slow"]


@pytest.mark.parametrize("calls_again", [True, False])
async def test_a_replay_that_is_faster_expires_at_the_same_place(calls_again):
    async def body(run):
        try:
            async with run.timeout("fetch", MINUTE):
                await run.checkpoint("note", asyncio.sleep, 0, "started")
                await asyncio.sleep(600 if execution.elapsed < MINUTE else 0)
                if calls_again:
                    seen.append(await run.checkpoint("note", asyncio.sleep, 0, "fetched"))
        except BlockTimeout:
            seen.append(await run.checkpoint("note", asyncio.sleep, 0, "expired"))
        await run.sleep("pause", HOUR)

    seen = []
    async with started(body) as execution:
        await execution.result()
        assert not (await execution.view()).warnings
    assert seen == ["expired", "expired"]


@pytest.mark.parametrize(("outer", "inner"), [(MINUTE, 2 * MINUTE), (2 * MINUTE, MINUTE)])
@pytest.mark.parametrize("is_plain", [False, True])
async def test_the_earlier_of_two_limits_expires_however_late_the_job_resumes(
    outer, inner, is_plain
):
    async def nested() -> str:
        run = current_execution()
        try:
            async with run.timeout("outer", outer), run.timeout("inner", inner):
                await run.receive("never")
        except BlockTimeout as error:
            await run.sleep("pause", HOUR)
            return error.name

    def plain() -> str:
        run = current_execution().sync
        try:
            with run.timeout("outer", outer), run.timeout("inner", inner), suppress(Exception):
                run.receive("never")
        except BlockTimeout as error:
            run.sleep("pause", HOUR)
            return error.name

    async with started(task(plain if is_plain else nested)) as execution:
        await execution.cluster.advance(seconds=1)
        await execution.client.pause_queue("default")
        await execution.cluster.advance(minutes=3)
        await execution.client.resume_queue("default")
        assert await execution.result() == ("outer" if outer < inner else "inner")


async def test_a_limit_around_a_wait_for_another_branch_resumes_the_job():
    async def body(run):
        approved = asyncio.Event()

        async def listen():
            await run.receive("approval")
            approved.set()

        with run.scope("approval", passive=True):
            listening = asyncio.create_task(listen())
            with suppress(BlockTimeout):
                async with run.timeout("approval", HOUR):
                    await approved.wait()
            listening.cancel()

    async with started(body) as execution:
        await execution.cluster.advance(minutes=5)
        assert (await execution.view()).state == "scheduled"
        await execution.result()
        assert HOUR <= execution.elapsed < HOUR + SECOND


async def test_a_limit_ends_a_block_in_which_one_branch_waits_and_another_works():
    async def body(run):
        with suppress(BlockTimeout):
            async with run.timeout("both", 10 * SECOND):
                await asyncio.gather(run.receive("never"), asyncio.sleep(600))

    async with started(body) as execution:
        await execution.result()
        assert 10 * SECOND <= execution.elapsed < 11 * SECOND


async def test_each_round_of_a_loop_and_each_scope_has_its_own_limit():
    async def body(run):
        async def remind(user):
            with run.scope(user):
                for _ in range(3):
                    with suppress(BlockTimeout):
                        async with run.timeout("reply", HOUR):
                            return await run.receive("reply")
            return None

        return await asyncio.gather(remind("ann"), remind("bob"))

    async with started(body) as execution:
        await execution.cluster.advance(minutes=90)
        await execution.send("reply", "yes")
        assert sorted(await execution.result(), key=str) == [None, "yes"]
        assert 3 * HOUR <= execution.elapsed < 3 * HOUR + SECOND


@pytest.mark.parametrize("wait", ["receive", "checkpoint", "plain"])
async def test_an_uncaught_timeout_is_not_retried_and_its_replay_gets_a_new_limit(wait):
    async def waiting() -> None:
        run = current_execution()
        async with run.timeout("go", MINUTE):
            if wait == "checkpoint":
                await run.checkpoint("work", asyncio.sleep, 600 if not replays else 20)
            await run.receive("go")

    def plain() -> None:
        with current_execution().sync.timeout("go", MINUTE):
            current_execution().sync.receive("go")

    replays = []
    async with started(task(plain if wait == "plain" else waiting)) as execution:
        with pytest.raises(TaskFailed, match="the time limit 'go' has expired"):
            await execution.result()
        assert (await execution.view()).attempts_used == 1
        replays.append(await execution.client.replay([execution.job.execution_id]))
        await execution.cluster.advance(seconds=30)
        await execution.send("go")
        await execution.result()


async def test_a_block_that_snoozes_expires():
    async def body(run):
        try:
            async with run.timeout(
                "export", execution.cluster.now + (90 * MINUTE - execution.elapsed)
            ):
                raise Snooze(HOUR)
        except BlockTimeout:
            await run.sleep("pause", MINUTE)

    async with started(body) as execution:
        await execution.result()
        assert 90 * MINUTE < execution.elapsed < 92 * MINUTE


async def test_a_cancelled_task_cleans_up_inside_a_block():
    effects = []

    async def destroy() -> None:
        effects.append("destroy")

    async def body(run):
        async with run.timeout("render", MINUTE):
            try:
                await run.receive("rendered")
            finally:
                await run.sleep("drain", 2 * MINUTE)
                async with run.timeout("destroy", MINUTE):
                    await run.checkpoint("destroy", destroy)

    async with started(body, cleanup_timeout=HOUR) as execution:
        await execution.cluster.advance(seconds=30)
        await execution.job.cancel()
        await execution.cluster.advance(minutes=3)
        view = await execution.view()
    assert (view.state, view.warnings, effects) == ("cancelled", (), ["destroy"])


def test_a_plain_block_can_clean_up_after_its_limit_in_an_immediate_cluster():
    effects = []

    @task
    def book() -> int:
        run = current_execution().sync
        with suppress(BlockTimeout), run.timeout("booking", DAY):
            try:
                run.sleep("wait", 2 * DAY)
                run.checkpoint("confirm", effects.append, "confirm")
            finally:
                run.checkpoint("release", effects.append, "release")
        run.sleep("pause", 2 * DAY)
        return run.call("double", double.step(2))

    with ImmediateCluster():
        assert book.enqueue().result() == 4
    assert effects == ["release"]


@pytest.mark.parametrize(
    ("mistake", "advice"),
    [
        ("with", "write `async with run.timeout"),
        ("sync", "write `async with run.timeout"),
        ("in checkpoint", "move it to the task itself"),
        ("no name", "the first argument of a durable call is its name"),
    ],
)
async def test_a_misused_limit_says_what_to_do(mistake, advice):
    async def limited() -> None:
        async with current_execution().timeout("limit", MINUTE):
            pass

    async def body(run):
        if mistake == "in checkpoint":
            await run.checkpoint("work", limited)
        name = MINUTE if mistake == "no name" else "limit"
        with (run.sync if mistake == "sync" else run).timeout(name, MINUTE):
            pass

    with pytest.raises(TaskFailed, match=advice):
        await result_of(body)


async def test_a_stored_call_that_the_replay_does_not_make_does_not_extend_a_limit():
    async def body(run):
        async def limited():
            with suppress(BlockTimeout):
                async with run.timeout("limit", 4 * SECOND):
                    await run.checkpoint("slow", asyncio.sleep, 30)
                    return "finished"
            return "expired"

        async def removed_by_a_deploy():
            if run.attempt == 1:
                await asyncio.sleep(1)
                with run.unchecked():
                    await run.checkpoint("old", int)
                raise ConnectionError

        async with asyncio.TaskGroup() as group:
            outcome = group.create_task(limited())
            group.create_task(removed_by_a_deploy())
        return outcome.result()

    async with started(body) as execution:
        assert await execution.result() == "expired"
        assert execution.elapsed < 5 * SECOND


@pytest.mark.parametrize("removed_in", ["block", "sibling"])
async def test_a_removed_call_holds_a_block_that_waits_for_an_event_for_a_minute_at_most(
    removed_in,
):
    async def removed(run, place):
        if run.attempt == 1 and place == removed_in:
            await asyncio.sleep(1)
            with run.unchecked():
                await run.checkpoint("old", int)
            raise ConnectionError

    async def limited(run):
        with suppress(BlockTimeout):
            async with run.timeout("limit", 20 * SECOND):
                waits = run.receive("never"), asyncio.Event().wait()
                await asyncio.gather(removed(run, "block"), *waits)

    async with started(lambda run: asyncio.gather(limited(run), removed(run, "sibling"))) as job:
        await job.result()
        assert MINUTE <= job.elapsed < MINUTE + 2 * SECOND
        assert "'limit' has expired before a replay" in (await job.view()).warnings[0]


@pytest.mark.parametrize(("call", "first_s"), [("checkpoint", 30), ("receive", 0)])
async def test_a_limit_waits_for_a_branch_that_was_slow_before_or_has_a_message(call, first_s):
    async def body(run):
        seen = []

        async def slow():
            await asyncio.sleep(first_s if execution.elapsed < SECOND else 30)
            calls = {"receive": run.receive, "checkpoint": lambda x: run.checkpoint(x, str, x)}
            seen.append(await calls[call]("made"))

        with suppress(BlockTimeout):
            async with run.timeout("both", HOUR):
                await asyncio.gather(run.receive("never"), slow())
        return seen

    async with started(body) as execution:
        await execution.send("made", "made")
        assert await execution.result() == ["made"]


async def test_a_block_replays_its_calls_before_another_branch_cancels_it(monkeypatch):
    async def wait_in_time() -> None:
        async with current_execution().timeout("signing", DAY):
            await current_execution().receive("approval")

    @task
    async def parent() -> str:
        run = current_execution()
        waiting = asyncio.create_task(wait_in_time())
        await run.sleep("patience", HOUR)
        waiting.cancel()
        await asyncio.wait([waiting])
        return await run.receive("signature", timeout_ms=DAY)

    async def slowly(*args, **options):
        await asyncio.sleep(0.01)
        return await write(*args, **options)

    write = Client.write_checkpoints
    monkeypatch.setattr(Client, "write_checkpoints", slowly)
    async with started(parent) as execution:
        await execution.cluster.advance(hours=2)
        await execution.send("signature", "ann")
        assert await execution.result() == "ann"
        assert not (await execution.view()).warnings
