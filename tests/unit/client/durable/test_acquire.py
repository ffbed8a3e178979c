"""`run.acquire` and `run.hold_limit`, with a real node and worker in virtual time."""

import asyncio
from contextlib import suppress

import pytest

from support.tasks.limited_shop import HOUR, MINUTE, SECOND, Shop
from timeball.client import (
    BlockTimeout,
    Limit,
    RateLimit,
    Retry,
    RetryLater,
    Snooze,
    TaskFailed,
    Worker,
    current_execution,
    current_sync_client,
)
from timeball.client.messages import Hold
from timeball.client.testing import RecordingCluster, VirtualCluster


@pytest.fixture
def shop():
    return Shop()


async def test_a_step_waits_for_its_window_without_a_slot(shop):
    @shop.app.task
    async def ask(name: str) -> None:
        run = current_execution()
        await run.acquire("quota", shop.tokens.cost(60))
        await run.checkpoint("ask", shop.call, name)

    @shop.app.task
    async def other() -> None:
        shop.note("other")

    await shop.run((ask, "a"), (ask, "b"), (ask, "c"), (other,), slots=1)
    assert shop.made == [("a", 0), ("other", 0), ("b", 1), ("c", 2)]


async def test_with_capacity_it_costs_one_write_and_a_replay_does_not_pay(shop):
    @shop.app.task
    async def ask() -> list[int]:
        run = current_execution()
        before = (await run.client.cluster()).applied_index
        await run.acquire("quota", shop.tokens.cost(60))
        writes.append((await run.client.cluster()).applied_index - before)
        await run.checkpoint("ask", shop.call)
        await run.sleep("later", 10 * SECOND)
        return [await shop.used("tokens"), *writes]

    writes = []
    assert await shop.run((ask,)) == [[60, 1, 0]]


async def test_an_acquisition_may_share_its_request_with_a_large_value(shop):
    together = asyncio.Barrier(2)

    @shop.app.task
    async def ask() -> int:
        await together.wait()
        await current_execution().acquire("quota", shop.tokens.cost(60))
        return await shop.used("tokens")

    @shop.app.task
    async def load() -> int:
        await together.wait()
        return len(await current_execution().checkpoint("page", page))

    async def page() -> str:
        return "." * 300_000

    assert await shop.run((ask,), (load,)) == [60, 300_000]


async def test_it_takes_from_all_limits_or_from_none(shop):
    @shop.app.task
    async def ask() -> None:
        await current_execution().acquire("quota", shop.tokens.cost(10), shop.calls)

    async with shop.serving():
        jobs = [await ask.submit(shop.client) for _ in range(2)]
        await shop.cluster.advance(seconds=30)
        assert [await job.state() for job in jobs] == ["succeeded", "suspended"]
        assert await shop.used("tokens") == 10
        (wait,) = (await shop.client.execution(jobs[1].execution_id)).waiting_for
        assert (wait.name, {use.name for use in wait.limits}) == ("quota", {"calls", "tokens"})
        await jobs[1].result(wait_ms=MINUTE)


@pytest.mark.parametrize("can_suspend", [True, False])
async def test_steps_and_jobs_of_one_key_take_turns(shop, can_suspend):
    @shop.app.task(limits=[shop.calls])
    async def job() -> None:
        shop.note("job")

    @shop.app.task
    async def step() -> None:
        run = current_execution()
        busy = asyncio.create_task(asyncio.sleep(0 if can_suspend else 9_999))
        await run.acquire("quota", shop.calls)
        shop.note("step")
        busy.cancel()

    async with shop.serving():
        for task in job, job, job, step, step, step, job, job:
            await task.submit(shop.client)
            await shop.cluster.advance(seconds=1)
        await shop.cluster.advance(minutes=8)
    assert [minute for _, minute in shop.made] == list(range(8))
    assert [minute for what, minute in shop.made if what == "step"] == [3, 4, 5]


async def test_a_cheap_step_does_not_overtake_a_costly_job(shop):
    @shop.app.task(limits=[shop.tokens.cost(90)])
    async def job() -> None:
        shop.note("job")

    @shop.app.task
    async def step() -> None:
        await current_execution().acquire("quota", shop.tokens)
        shop.note("step")

    await shop.run((job,), (job,), (step,), slots=1)
    assert sorted(shop.made) == [("job", 0), ("job", 1), ("step", 1)]


async def test_branches_in_scopes_share_a_limit_and_each_pays_once(shop):
    @shop.app.task
    async def ask() -> None:
        async def one(item):
            with run.scope(item):
                await run.acquire("quota", shop.tokens.cost(50))
                await run.checkpoint("ask", shop.call)

        run = current_execution()
        await asyncio.gather(*map(one, "abcde"))

    await shop.run((ask,))
    assert [minute for _, minute in shop.made] == [0, 0, 1, 1, 2]


async def test_a_branch_with_a_paused_key_does_not_delay_that_of_another(shop):
    @shop.app.task
    async def ask() -> None:
        async def one(key):
            for _ in range(2):
                await run.acquire(f"quota {key}", shop.calls.key(key))
                await run.checkpoint(f"ask {key}", shop.call, key)

        run = current_execution()
        await asyncio.gather(one("paused"), one("free"))

    async with shop.serving():
        await shop.client.pause_limit("calls", key="paused")
        job = await ask.submit(shop.client)
        await shop.cluster.advance(minutes=3)
        assert shop.made == [("free", 0), ("free", 1)]
        await shop.client.resume_limit("calls", key="paused")
        await job.result(wait_ms=HOUR)


@pytest.mark.parametrize("in_checkpoint", [True, False])
async def test_a_step_that_runs_again_pays_again(shop, in_checkpoint):
    async def flaky() -> None:
        shop.note()
        if len(shop.made) < 4:
            raise ConnectionError

    @shop.app.task
    async def ask() -> int:
        run = current_execution()
        await run.acquire("quota", shop.calls)
        if in_checkpoint:  # a later call of another branch must not hide the failure
            await asyncio.gather(run.checkpoint("ask", later), run.checkpoint("other", int))
        else:
            await flaky()
        names = [each.name async for each in run.client.checkpoints(run.execution_id)]
        return sum(name.startswith("$renewal") for name in names)

    async def later() -> None:
        await asyncio.sleep(1)
        await flaky()

    assert await shop.run((ask,)) == [1]
    assert [minute for _, minute in shop.made] == [0, 1, 2, 3]


async def test_a_retry_of_a_later_step_does_not_pay(shop):
    @shop.app.task
    async def ask() -> None:
        run = current_execution()
        await run.acquire("quota", shop.calls)
        await run.checkpoint("ask", shop.call)
        await run.checkpoint("save", save)

    async def save() -> None:
        shop.note("save")
        if len(shop.made) < 3:
            raise ConnectionError

    await shop.run((ask,))
    assert shop.made == [("call", 0), ("save", 0), ("save", 0)]


@pytest.mark.parametrize(("real", "minute"), [(10, 0), (150, 1)])
async def test_settling_corrects_the_cost_once(shop, real, minute):
    @shop.app.task
    async def ask() -> int:
        run = current_execution()
        quota = await run.acquire("quota", shop.tokens.key("k").cost(60), shop.calls)
        await run.checkpoint("ask", shop.call)
        await quota.settle(shop.tokens.cost(real))
        with pytest.raises(ValueError, match="settled already"):
            await quota.settle()
        await run.sleep("later", 10 * SECOND)
        used = await shop.used("tokens", "k")
        await run.acquire("more", shop.tokens.key("k").cost(90))
        shop.note("more")
        return used

    assert (await shop.run((ask,)))[0] in (real, 90)  # 90 if it has had to wait
    assert shop.made == [("call", 0), ("more", minute)]


async def test_a_place_is_kept_for_a_block_and_for_its_retry(shop):
    running, peaks = [], []

    async def talk(name: str) -> None:
        running.append(name)
        peaks.append(len(running))
        await asyncio.sleep(5)
        running.remove(name)
        if len(peaks) == 1:
            raise ConnectionError

    @shop.app.task
    async def phone(name: str) -> None:
        run = current_execution()
        async with await run.acquire("line", shop.lines):
            await run.checkpoint("dial", int)
            await run.checkpoint("talk", talk, name)
        await run.checkpoint("rest", asyncio.sleep, 600)
        shop.note(name)

    await shop.run(*[(phone, name) for name in "abc"])
    assert peaks == [1] * 4
    assert [minute for _, minute in shop.made] == [10] * 3


async def test_a_place_is_given_back_when_the_task_goes_on_after_an_error(shop):
    @shop.app.task
    async def phone() -> int:
        run = current_execution()
        with suppress(ZeroDivisionError):
            async with await run.acquire("line", shop.lines):
                await run.checkpoint("talk", divmod, 1, 0)
        await run.checkpoint("next", int)
        return (await run.client.limit("lines", key="")).running

    assert await shop.run((phone,)) == [0]


@pytest.mark.parametrize("then", ["retry", "snooze", "sleep", "step"])
@pytest.mark.parametrize("times_out", [False, True])
async def test_a_failed_block_has_no_place_during_a_long_wait(shop, then, times_out):
    @shop.app.task
    async def fail() -> None:
        run = current_execution()
        with suppress(ZeroDivisionError, BlockTimeout):
            async with run.timeout("t", 5 * SECOND), await run.acquire("line", shop.lines):
                await run.checkpoint("talk", asyncio.sleep, 60 if times_out else 1)
                raise ZeroDivisionError
        if then == "sleep":
            await run.sleep("z", HOUR)
        elif then == "step":
            await run.checkpoint("z", asyncio.sleep, 600)
        elif not shop.made:
            raise (RetryLater if then == "retry" else Snooze)(HOUR)

    @shop.app.task
    async def follow() -> None:
        await asyncio.sleep(0.5)
        async with await current_execution().acquire("line", shop.lines):
            shop.note()

    await shop.run((fail,), (follow,))
    assert shop.made == [("call", 0)]


async def test_a_wait_beyond_the_year_9999_can_be_shown(shop):
    daily = shop.app.limit("daily", rate_limit=RateLimit(executions=1, per=24 * HOUR, burst=1))

    @shop.app.task
    async def spend() -> None:
        await (await current_execution().acquire("quota", daily)).settle(daily.cost(10**9))

    async with shop.serving():
        await (await spend.submit(shop.client)).result()
        job = await shop.client.create(queue="q", limits=[daily])
        (wait,) = (await shop.client.execution(job.execution_id)).waiting_for_limits
        assert wait.until_at.startswith("9999")


@pytest.mark.parametrize("how", ["timeout", "first", "asyncio"])
async def test_a_wait_that_is_given_up_takes_nothing(shop, how):
    @shop.app.task
    async def ask() -> int:
        run = current_execution()
        await run.checkpoint("pause", run.client.pause_limit, "tokens")
        if how == "first":
            await run.first(run.acquire("quota", shop.tokens), run.sleep("limit", 2 * MINUTE))
        else:
            with suppress(BlockTimeout, TimeoutError):
                limit = asyncio.timeout(120) if how == "asyncio" else run.timeout("t", 2 * MINUTE)
                async with limit:
                    await run.acquire("quota", shop.tokens)
        await run.checkpoint("late", shop.call)
        await run.checkpoint("resume", run.client.resume_limit, "tokens")
        await run.sleep("later", 10 * SECOND)
        return await shop.used("tokens")

    assert await shop.run((ask,)) == [0]
    assert shop.made == [("call", 2)]


async def test_a_replay_does_not_pay_for_a_step_that_has_timed_out(shop):
    @shop.app.task
    async def ask() -> int:
        run = current_execution()
        with suppress(BlockTimeout):
            async with run.timeout("limit", SECOND):
                await run.acquire("quota", shop.tokens)
                await run.checkpoint("ask", asyncio.sleep, 5)
        run.write("log", "late")
        await run.checkpoint("save", save)
        return await shop.used("tokens")

    async def save() -> None:
        current_execution().write("log", "saving")
        shop.note()
        if len(shop.made) == 1:
            await asyncio.sleep(1)
            raise ConnectionError

    async with shop.serving():
        job = await ask.submit(shop.client)
        assert await job.result(wait_ms=HOUR) == 1
        assert [each async for each in job.stream("log")].count("late") == 1


async def test_a_renewal_that_has_timed_out_does_so_in_every_replay(shop):
    @shop.app.task
    async def ask() -> None:
        run = current_execution()
        with suppress(BlockTimeout):
            async with run.timeout("limit", 10 * SECOND):
                await run.acquire("quota", shop.calls)
                await run.checkpoint("ask", divmod, 1, 0)
        run.write("log", "late")
        await run.checkpoint("save", shop.call)
        await run.sleep("later", HOUR)

    async with shop.serving():
        job = await ask.submit(shop.client)
        await job.result(wait_ms=2 * HOUR)
        assert [each async for each in job.stream("log")] == ["late"]
    assert shop.made == [("call", 0)]


async def test_a_cancelled_job_cleans_up_without_waiting_for_its_limit(shop):
    @shop.app.task(cleanup_timeout_ms=MINUTE)
    async def ask() -> None:
        run = current_execution()
        try:
            await run.acquire("quota", shop.tokens)
        finally:
            await run.checkpoint("undo", shop.call, "undo")

    async with shop.serving():
        await shop.client.pause_limit("tokens")
        job = await ask.submit(shop.client)
        await shop.cluster.advance(seconds=5)
        await job.cancel()
        await shop.cluster.advance(seconds=5)
        assert (await job.state(), shop.made) == ("cancelled", [("undo", 0)])


async def test_ending_its_sleep_does_not_let_a_step_past_its_limit(shop):
    @shop.app.task
    async def ask() -> None:
        await current_execution().acquire("quota", shop.tokens)

    async with shop.serving():
        await shop.client.pause_limit("tokens")
        job = await ask.submit(shop.client)
        await shop.cluster.advance(seconds=5)
        with pytest.raises(Exception, match="sleep"):
            await shop.client.end_sleep(job.execution_id, "quota")
        await shop.cluster.advance(seconds=5)
        assert await job.state() == "suspended"


@pytest.mark.parametrize(
    ("call", "text"),
    [
        (lambda run, shop: run.acquire("q", shop.tokens.cost(101)), "can never fit"),
        (lambda run, shop: run.acquire("q"), "takes a name and limits"),
        (lambda run, shop: run.acquire(shop.tokens, shop.calls), "first argument"),
        (lambda run, shop: run.acquire("q", shop.tokens.per("user")), "needs the argument 'user'"),
        (lambda run, shop: run.hold_limit(shop.tokens, 30), "timedelta"),
        (lambda run, _: run.hold_limit(Limit("typo"), SECOND), "typo"),
        (
            lambda run, shop: run.checkpoint("c", lambda: run.sync.acquire("q", shop.tokens)),
            "inside the function",
        ),
    ],
)
async def test_a_wrong_call_says_what_to_do(shop, call, text):
    @shop.app.task(retry=Retry(max_attempts=1))
    async def ask() -> None:
        await call(current_execution(), shop)

    with pytest.raises(TaskFailed, match=text):
        await shop.run((ask,))


async def test_a_hold_stops_the_jobs_and_steps_of_its_key_only(shop):
    per_customer = shop.tokens.per("customer")

    @shop.app.task(limits=[per_customer])
    async def job(customer: str) -> None:
        shop.note(f"job {customer}")
        if len(shop.made) == 1:
            await current_execution().hold_limit(per_customer, 5 * MINUTE)
            raise RetryLater(SECOND)

    @shop.app.task
    async def step(customer: str = "a") -> None:
        await current_execution().acquire("quota", per_customer)
        shop.note(f"step {customer}")

    async with shop.serving():
        first = await job.submit(shop.client, "a")
        await shop.cluster.advance(seconds=10)
        others = [await step.submit(shop.client), await job.submit(shop.client, "b")]
        for each in first, *others:
            await each.result(wait_ms=HOUR)
    assert sorted(shop.made) == [("job a", 0), ("job a", 5), ("job b", 0), ("step a", 5)]


async def test_a_replay_does_not_hold_again_but_a_new_429_does(shop):
    @shop.app.task
    async def ask() -> None:
        run = current_execution()
        await run.checkpoint("first", int)
        await run.hold_limit(shop.calls, HOUR)
        await run.sleep("later", 2 * HOUR)
        await run.acquire("quota", shop.calls.key("any"))
        shop.note()
        if len(shop.made) < 3:
            await run.hold_limit(shop.calls, 10 * MINUTE)
            raise Snooze(SECOND)

    await shop.run((ask,))
    assert [minute for _, minute in shop.made] == [120, 130, 140]


@pytest.mark.parametrize("key", [None, "any"])
async def test_a_replay_does_not_repeat_a_hold_of_the_client(shop, key):
    @shop.app.task
    async def ask() -> None:
        run = current_execution()
        await run.client.hold_limit(shop.calls.key(key) if key else shop.calls, HOUR)
        await run.sleep("later", 2 * HOUR)
        await run.acquire("quota", shop.calls.key("any"))
        shop.note()

    await shop.run((ask,))
    assert [minute for _, minute in shop.made] == [120]


@pytest.mark.parametrize("is_async", [True, False])
def test_an_inline_cluster_makes_a_task_wait(shop, is_async):
    per_customer = shop.tokens.per("customer")

    def plain(customer: str) -> None:
        run = current_execution()
        with run.sync.acquire("quota", per_customer.cost(100), shop.lines) as quota:
            run.sync.checkpoint("ask", shop.note, customer)
            quota.settle(per_customer.cost(90))
        run.sync.hold_limit(per_customer, 2 * MINUTE)

    async def awaiting(customer: str) -> None:
        run = current_execution()
        async with await run.acquire("quota", per_customer.cost(100), shop.lines) as quota:
            await run.checkpoint("ask", shop.call, customer)
            await quota.settle(per_customer.cost(90))
        await run.hold_limit(per_customer, 2 * MINUTE)

    ask = shop.app.task(awaiting if is_async else plain)
    with RecordingCluster(shop.app) as cluster:
        shop.watch(cluster)
        for customer in "aab":
            ask.enqueue(customer)
        cluster.run_due()
        assert current_sync_client().limit("tokens", key="a").used == 90
        cluster.advance(minutes=5)
    assert shop.made == [("a", 0), ("b", 0), ("a", 2)]


async def test_only_a_lease_that_has_not_started_gives_its_share_back(shop):
    @shop.app.task(limits=[shop.tokens.cost(10)])
    async def job() -> None:
        await asyncio.sleep(3_600)

    async with VirtualCluster(patience_s=60, temporary_store=False) as cluster:
        shop.client = client = cluster.client()
        async with Worker(client, tasks=shop.app, concurrency=1) as worker:
            await job.submit(client)
            await cluster.advance(seconds=1)
            await worker.stop(0)
        assert await shop.used("tokens") == 10
        for is_unstarted, used in (True, 10), (False, 20):
            (one,) = (await client.claim(worker="w")).executions
            await client.release([Hold(one.execution_id, one.token, is_unstarted)])
            assert await shop.used("tokens") == used
