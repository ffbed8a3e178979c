"""A pinned run, with its children, stays on the version of its app that began it."""

import asyncio
from datetime import timedelta

import pytest

from timeball.client import (
    App,
    Conflict,
    Every,
    InvalidRequest,
    NonRetryable,
    Retry,
    Worker,
    current_execution,
    task,
)
from timeball.client.testing import VirtualCluster

SECOND, MINUTE = timedelta(seconds=1), timedelta(minutes=1)
billing = App("billing", queue="billing", version="7")


@billing.task(name="bill")
async def bill() -> str:
    return "billed"


def shop(version):
    """Return one version of an app. Each action of an order notes the version that performs it."""
    app = App("shop", queue="shop", version=version)

    def begin() -> str:
        return version

    @app.task(name="order", pinned=True, retry=Retry(max_attempts=2, initial_ms=600_000))
    async def order(actions: list[str]) -> list[str]:
        run = current_execution()
        if restarted := run.restart_value(list[str], []):
            return [*restarted, version]
        seen = [await run.checkpoint("begin", begin)]
        for action in actions:
            if action == "sleep":
                await run.sleep("sleep", 10 * MINUTE)
            elif action in ("retry", "die") and run.token == await run.checkpoint("t", _token):
                raise RuntimeError if action == "retry" else NonRetryable("once")
            elif action == "restart":
                run.restart(seen)
            elif action in steps:
                seen.append(await run.call(action, steps[action]))
        return [*seen, version]

    @app.task(name="ship")
    async def ship(wait: bool = False) -> str:
        await current_execution().sleep("sleep", 10 * MINUTE if wait else 0)
        return version

    steps = {
        "child": ship.step(),
        "slow child": ship.step(True),
        "free child": ship.with_options(pinned=False).step(),
        "child elsewhere": ship.with_options(queue="elsewhere").step(),
        "other app": bill.step(),
    }
    return app


def _token() -> int:
    return current_execution().token


class Fleet:
    def __init__(self, cluster):
        self.cluster, self.client, self.workers = cluster, cluster.client(), {}
        self.tasks = shop(None).tasks

    async def start(self, version, **options):
        worker = Worker(self.cluster.client(), tasks=shop(version), name=f"w{version}", **options)
        self.workers[version] = worker
        worker.start()
        await self.cluster.advance(SECOND)

    async def order(self, *actions):
        job = await self.tasks["order"].submit(self.client, list(actions))
        await self.cluster.advance(5 * SECOND)
        return job

    async def roll_over(self):
        await self.start("2")
        await self.client.drain_version("shop@1")

    async def held(self):
        return {x.name: (x.runs, x.workers) for x in await self.client.versions()}


@pytest.fixture
async def fleet():
    async with VirtualCluster() as cluster:
        fleet = Fleet(cluster)
        await fleet.start("1")
        yield fleet
        for worker in fleet.workers.values():
            await worker.stop(0)


async def test_run_and_its_children_stay_while_new_work_goes_to_the_new_version(fleet):
    job = await fleet.order("sleep", "retry", "child", "free child", "other app")
    await fleet.roll_over()
    assert await fleet.held() == {"shop@1": (1, ["w1"]), "shop@2": (0, ["w2"])}
    assert (await fleet.client.execution(job.execution_id)).pinned_to == "shop@1"
    for _ in range(4):
        assert await (await fleet.order()).result() == ["2", "2"]
        assert await (await fleet.tasks["ship"].submit(fleet.client)).result() == "2"
    async with Worker(fleet.cluster.client(), tasks=billing):
        assert await job.result() == ["1", "1", "2", "billed", "1"]
    assert (await fleet.held())["shop@1"] == (0, ["w1"])


async def test_replayed_dead_letter_returns_to_its_version(fleet):
    job = await fleet.order("die")
    await fleet.roll_over()
    await fleet.workers["1"].stop()
    assert "shop@1" not in await fleet.held()
    await fleet.client.replay([job.execution_id])
    await fleet.cluster.advance(MINUTE)
    assert (await fleet.held())["shop@1"] == (1, [])
    await fleet.start("1")
    assert await job.result() == ["1", "1"]


async def test_restart_lets_the_new_version_take_over(fleet):
    job = await fleet.order("sleep", "restart")
    await fleet.roll_over()
    assert await job.result() == ["1", "2"]


async def test_each_run_of_a_schedule_is_pinned_by_itself(fleet):
    order, client = fleet.tasks["order"], fleet.client
    await order.aput_schedule("often", Every(8 * MINUTE, overlap="allow"), ["sleep"])
    await fleet.cluster.advance(9 * MINUTE)
    await fleet.roll_over()
    await fleet.cluster.advance(18 * MINUTE)
    results = [x.result async for x in client.executions(queue="shop", state="succeeded")]
    assert sorted(results) == [["1", "1"], ["2", "2"]]


async def test_deploys_that_each_leave_a_run_make_one_finding(fleet):
    for version in range(1, 9):
        await fleet.order("sleep")
        await fleet.workers[str(version)].stop()
        await fleet.start(str(version + 1))
    await fleet.cluster.advance(MINUTE)
    (finding,) = [x for x in (await fleet.client.findings()).findings if x.subject == "workers"]
    assert finding.title == "Version shop@1 and 7 more have no worker for 8 runs"
    await fleet.cluster.advance(20 * MINUTE)
    titles = [x.title for x in (await fleet.client.findings()).findings if x.subject != "cluster"]
    assert titles == ["Queue shop is stuck", finding.title]


async def test_run_without_a_worker_is_stuck_until_it_is_moved(fleet):
    job, client = await fleet.order("sleep"), fleet.client
    await fleet.roll_over()
    await fleet.workers["1"].stop()
    await fleet.cluster.advance(MINUTE)
    (finding,) = [x for x in (await client.findings()).findings if x.subject == "workers"]
    assert (finding.severity, finding.title) == ("info", "Version shop@1 has no worker for 1 run")
    assert (await client.versions())[0].examples == [job.execution_id]
    await fleet.cluster.advance(10 * MINUTE)
    reason = (await client.queue("shop")).wait_reason
    assert (reason.text, reason.stuck) == ("No worker has the task order (shop@1)", True)
    moved = await client.move_runs(version="shop@1", to="shop@2")
    assert (moved.moved, moved.warnings) == (1, [])
    assert await job.result(wait_ms=1_000) == ["1", "2"]
    assert (await client.findings()).findings == []


async def test_one_run_is_moved_with_its_children(fleet):
    moved, other = await fleet.order("slow child"), await fleet.order("slow child")
    await fleet.roll_over()
    assert (await fleet.client.move_runs(execution_id=moved.execution_id, to="shop@2")).moved == 2
    assert (await moved.result(), await other.result()) == (["1", "2", "2"], ["1", "1", "1"])


async def test_child_in_a_queue_that_the_version_does_not_serve_is_stuck(fleet):
    await fleet.order("child elsewhere")
    (version,) = await fleet.client.versions()
    assert (version.runs, version.stuck) == (2, {"elsewhere": 1})


async def test_rollback_to_a_draining_version_is_explained_and_resumed(fleet):
    await fleet.client.drain_version("shop@1")
    job = await fleet.order()
    assert "those of shop@1 are draining" in (await fleet.client.queue("shop")).wait_reason.text
    await fleet.client.resume_version("shop@1")
    assert await job.result(wait_ms=500) == ["1", "1"]


async def test_declined_job_is_not_pinned_to_the_version_that_declined_it(fleet):
    app = App("shop", queue="shop", version="3")

    @app.task(name="order", pinned=True)
    async def order(actions: list[str], gift: bool) -> str:
        return "3"

    job = await order.submit(fleet.client, [], True)
    await fleet.cluster.advance(MINUTE)
    async with Worker(fleet.cluster.client(), tasks=app):
        assert await job.result(wait_ms=1_000) == "3"


async def test_prefetched_job_that_never_started_is_not_pinned():
    app = App("shop", queue="shop", version="1")

    @app.task(name="order", pinned=True)
    async def order(actions: list[str]) -> None:
        await current_execution().checkpoint("long", asyncio.sleep, 60)

    async with VirtualCluster() as cluster:
        await order.submit_many(client := cluster.client(), [([],)] * 4)
        async with Worker(cluster.client(), tasks=app, concurrency=1, prefetch=3):
            await cluster.advance(SECOND)
            assert (await client.versions())[0].runs == 4
        assert (await client.versions())[0].runs == 1


async def test_plain_task_passes_its_version_to_its_child():
    app = App("shop", queue="shop", version="1")

    @app.task(name="child")
    def child() -> str:
        return current_execution().delivery.durable.pinned_to

    @app.task(name="parent", pinned=True)
    def parent() -> str:
        return current_execution().sync.call("child", child.step())

    async with VirtualCluster(tasks=app, patience_s=60):
        assert await (await parent.aenqueue()).result() == "shop@1"


async def test_worker_without_a_version_pins_nothing_and_says_so(fleet, caplog):
    await fleet.workers["1"].stop()
    await fleet.start(None)
    await fleet.order("sleep")
    assert await fleet.held() == {"shop@1": (0, [])}
    assert "its app has no version" in caplog.text


async def test_invalid_moves_are_refused(fleet):
    ended, client = await fleet.order(), fleet.client
    with pytest.raises(Conflict, match="has ended"):
        await client.move_runs(execution_id=ended.execution_id, to="shop@2")
    with pytest.raises(InvalidRequest, match="same app"):
        await client.move_runs(version="shop@1", to="billing@2")
    with pytest.raises(InvalidRequest, match="APP@VERSION"):
        await client.drain_version("1")
    with pytest.raises(InvalidRequest, match="either"):
        await client.move_runs(to="shop@2")
    assert (
        "no current worker" in (await client.move_runs(version="shop@1", to="shop@9")).warnings[0]
    )


def test_invalid_declarations_are_refused():
    for version in ("", "a b", 3, "x" * 60):
        with pytest.raises(ValueError, match="APP@VERSION"):
            App("shop", version=version)
    with pytest.raises(TypeError, match="only the task of an app"):
        task(pinned=True)(_token)
