"""A task that waits in `result` gives up what the awaited job needs, and nothing else."""

import asyncio
from collections import Counter
from contextlib import asynccontextmanager, contextmanager
from datetime import timedelta

import pytest

from timeball.client import App, Conflict, Retry, TaskFailed, Worker, Workflow, current_execution
from timeball.client.testing import ImmediateCluster, VirtualCluster
from timeball.client.worker import task_waits

HOUR = timedelta(hours=1)


class Working:
    """Counts the jobs that run their own code, in all and by key."""

    def __init__(self):
        self.now = Counter()
        self.most = Counter()

    @contextmanager
    def __call__(self, key=""):
        self.now[key] += 1
        self.most[key] = max(self.most[key], self.now[key])
        try:
            yield
        finally:
            self.now[key] -= 1

    async def work(self):
        with self():
            await asyncio.sleep(0.3)


@pytest.fixture
def app():
    return App("waits")


@asynccontextmanager
async def running(app, concurrency=10):
    async with (
        VirtualCluster(patience_s=60) as cluster,
        Worker(cluster.client(), tasks=app, concurrency=concurrency),
    ):
        await cluster.advance(seconds=1)
        yield cluster


async def results_of(jobs):
    return [await job.result(wait=HOUR) for job in jobs]


@pytest.mark.parametrize("limit", ["slots", "queue", "named", "tenant"])
async def test_twenty_waiting_tasks_finish_within_their_limit(app, limit):
    working = Working()
    options = {}
    if limit == "named":
        options = {"limits": [app.limit("api", max_concurrency=2)]}
    elif limit == "tenant":
        options = {"limits": [app.limit("plan", max_concurrency=2, per_tenant=True)]}

    @app.task(queue="children" if options else "default", **options)
    async def child(number: int) -> int:
        await working.work()
        return number

    @app.task(**options)
    async def parent(number: int) -> int:
        await working.work()
        result = await (await child.aenqueue(number)).result()
        await working.work()
        return result

    async with running(app, concurrency=2 if limit == "slots" else 10) as cluster:
        if limit == "queue":
            await cluster.client().update_queue("default", max_concurrency=2)
        jobs = [await parent.with_options(tenant="acme").aenqueue(n) for n in range(20)]
        assert await results_of(jobs) == list(range(20))
    assert working.most[""] == 2


@pytest.mark.parametrize("has_limit", [False, True])
async def test_awaited_job_goes_before_a_backlog_of_tasks_that_would_wait_too(app, has_limit):
    begun = Working()
    if has_limit:
        app.limit("seats", max_concurrency=2, per_tenant=True, all_tasks=True)

    @app.task
    async def child() -> None: ...

    @app.task
    async def parent() -> None:
        with begun():
            await (await child.aenqueue()).result()

    async with running(app, concurrency=3):
        calls = [parent.with_options(tenant="acme").prepare() for _ in range(60)]
        await results_of(await parent.aenqueue_many(calls))
    assert begun.most[""] < 15


@pytest.mark.parametrize("how", ["plain", "gather", "workflow", "durable", "stream", "ask"])
async def test_every_kind_of_wait_frees_the_slot(app, how):
    @app.task
    async def child(number: int) -> int:
        run = current_execution()
        if how == "stream":
            run.write("items", number)
        if how == "ask":
            await (await run.receive_request("number")).reply(number)
        return number

    @app.task
    async def middle(number: int) -> int:
        return await current_execution().call("child", child.step(number))

    @app.task
    def plain(number: int) -> int:
        return child.enqueue(number).result()

    @app.task
    async def parent(number: int) -> int:
        if how == "workflow":
            return await (await Workflow(child.step(child.step(number).output)).aenqueue()).result()
        job = await (middle if how == "durable" else child).aenqueue(number)
        if how == "stream":
            return sum([item async for item in job.stream("items")])
        if how == "ask":
            return await job.ask("number", None)
        other = await child.aenqueue(0)
        return sum(await asyncio.gather(job.result(), other.result()))

    async with running(app, concurrency=2):
        waiting = plain if how == "plain" else parent
        assert await results_of([await waiting.aenqueue(n) for n in range(6)]) == list(range(6))


async def test_waits_that_return_to_their_queue_through_another_finish(app):
    @app.task
    async def down(depth: int) -> int:
        if depth == 0:
            return 0
        queue = "other" if current_execution().queue == "default" else "default"
        return 1 + await (await tasks[queue].aenqueue(depth - 1)).result()

    tasks = {"default": down, "other": app.task(name="across", queue="other")(down.function)}
    async with running(app, concurrency=2):
        jobs = [await tasks[queue].aenqueue(3) for queue in tasks for _ in range(4)]
        assert await results_of(jobs) == [3] * 8


@pytest.mark.parametrize("limit", ["slots", "queue", "named"])
async def test_wait_for_a_job_that_needs_nothing_of_the_task_gives_nothing_up(app, limit):
    working = Working()

    @app.task(queue="slow", limits=[app.limit("slow", max_concurrency=1)])
    async def child() -> None:
        await asyncio.sleep(5)

    @app.task(limits=[app.limit("lock", max_concurrency=2 if limit == "named" else 100)])
    async def parent() -> None:
        with working():
            await (await child.aenqueue()).result()

    async with running(app, concurrency=2 if limit == "slots" else 10) as cluster:
        if limit == "queue":
            await cluster.client().update_queue("default", max_concurrency=2)
        await results_of([await parent.aenqueue() for _ in range(6)])
    assert working.most[""] == 2


@pytest.mark.parametrize("child_has_key", [True, False])
async def test_waiting_task_keeps_its_key_from_all_but_the_awaited_job(app, child_has_key):
    families = Working()
    working = Working()

    @app.task
    async def member(key: str, depth: int) -> int:
        with working(key):
            await asyncio.sleep(0.3)
        if depth == 0:
            return 0
        options = {"concurrency_key": key} if child_has_key else {}
        jobs = [await member.with_options(**options).aenqueue(key, depth - 1) for _ in range(2)]
        return 1 + min(await asyncio.gather(*(job.result() for job in jobs)))

    @app.task
    async def head(key: str) -> int:
        with families(key):
            return await member.function(key, 2)

    async with running(app, concurrency=3) as cluster:
        await cluster.client().update_queue("default", max_concurrency=2)
        keys = [f"k{n % 5}" for n in range(20)]
        jobs = [await head.with_options(concurrency_key=key).aenqueue(key) for key in keys]
        assert await results_of(jobs) == [2] * 20
    assert set(families.most.values()) == {1}
    assert set(working.most.values()) == {1} or not child_has_key


async def test_wait_for_a_later_job_of_a_strict_order_fails_with_the_remedy(app):
    @app.task(concurrency_key="account", hold_key=True)
    async def book(waits: bool) -> str:
        if not waits:
            return "booked"
        with pytest.raises(Conflict, match=r"run\.call"):
            await (await book.aenqueue(False)).result()
        return "refused"

    async with running(app):
        assert await (await book.aenqueue(True)).result(wait_ms=1_000) == "refused"


async def test_one_of_two_tasks_that_wait_for_each_others_key_fails(app):
    @app.task(retry=Retry(1))
    async def transfer(to: str) -> None:
        await asyncio.sleep(1)
        if to:
            await (await transfer.with_options(concurrency_key=to).aenqueue("")).result()

    async with running(app):
        jobs = [await transfer.with_options(concurrency_key=a).aenqueue(b) for a, b in ("ab", "ba")]
        ends = await asyncio.gather(*(x.result(wait=HOUR) for x in jobs), return_exceptions=True)
    (failed,) = filter(None, ends)
    assert "Take keys in one order" in failed.message


async def test_too_many_waiting_tasks_fail_with_the_remedy(app, monkeypatch):
    monkeypatch.setattr(task_waits, "MAX_WAITERS", 3)

    @app.task(priority=0)  # so every parent goes first
    async def child() -> None: ...

    @app.task(retry=Retry(1))
    async def parent() -> None:
        await (await child.aenqueue()).result()

    async with running(app, concurrency=2):
        jobs = await parent.aenqueue_many([parent.prepare() for _ in range(10)])
        ends = await asyncio.gather(*(x.result(wait=HOUR) for x in jobs), return_exceptions=True)
    assert 3 <= ends.count(None) < 10
    assert all(isinstance(x, TaskFailed) and "run.call" in x.message for x in filter(None, ends))


async def test_time_limits_and_cancellations_end_a_wait_and_restore_the_limits(app):

    @app.task
    async def child() -> None:
        await asyncio.sleep(60)

    @app.task(retry=Retry(1))
    async def parent(seconds: int) -> float:
        began_s = asyncio.get_running_loop().time()
        with pytest.raises(TimeoutError):
            await (await child.aenqueue()).result(wait=timedelta(seconds=seconds))
        return asyncio.get_running_loop().time() - began_s

    later = app.task(name="later")(lambda: None)
    async with running(app, concurrency=1) as cluster:
        await cluster.client().update_queue("default", max_concurrency=1)
        assert await (await parent.aenqueue(2)).result() < 3
        timed = await parent.with_options(timeout=timedelta(seconds=5)).aenqueue(1_000)
        with pytest.raises(TaskFailed, match="TimedOut"):
            await timed.result()
        cancelled = await parent.aenqueue(1_000)
        await cluster.advance(seconds=70)
        await cancelled.cancel()
        await cluster.run_until_idle()
        await results_of([await later.aenqueue()])
        assert (await cluster.client().queue("default")).leased == 0


@pytest.mark.parametrize("is_direct", [True, False])
@pytest.mark.parametrize("limit", ["key", "queue", "named"])
def test_a_task_in_an_inline_cluster_gives_up_what_it_would_in_a_worker(app, limit, is_direct):
    options = {"queue": "shared", "concurrency_key": "ann" if limit == "key" else None}
    if limit == "queue":
        app.queue("shared", max_concurrency=1)
    elif limit == "named":
        options["limits"] = [app.limit("one", max_concurrency=1)]

    @app.task(name="leaf", **options)
    def leaf() -> int:
        return 1

    @app.task(name="middle")
    def middle() -> int:
        return leaf.enqueue().result()

    @app.task(name="top", **options)
    def top() -> int:
        return sum((leaf if is_direct else middle).enqueue().result() for _ in range(2))

    with ImmediateCluster(tasks=app):
        assert [top.enqueue().result() for _ in range(2)] == [2, 2]


def test_an_inline_cluster_refuses_a_wait_that_a_worker_refuses(app):
    @app.task(name="leaf", concurrency_key="ann", hold_key=True)
    def leaf() -> None:
        pass

    @app.task(name="top", concurrency_key="ann")
    def top() -> None:
        leaf.enqueue().result()

    with pytest.raises(Conflict, match="hold_key"), ImmediateCluster(tasks=app):
        top.enqueue()
