"""A cancelled durable task resumes to clean up."""

import asyncio
import runpy
import threading
from contextlib import asynccontextmanager, suppress
from datetime import timedelta

import pytest

from timeball.client import Retry, Snooze, Worker, current_execution, task
from timeball.client.testing import ImmediateCluster, VirtualCluster

HOUR, DAY = timedelta(hours=1), timedelta(days=1)
MINUTES = timedelta(minutes=10)


@pytest.fixture
async def cluster():
    async with VirtualCluster(patience_s=60) as cluster:
        yield cluster


async def cancelled_after(cluster, seconds, parent, *others, **cancel):
    """Cancel a task at a time, and return its execution a day later."""
    client = cluster.client()
    async with Worker(client, tasks=[parent, *others]):
        job = await parent.submit(client)
        await cluster.advance(seconds=seconds)
        await client.cancel(job.job_id, **cancel)
        await cluster.advance(minutes=15)
    return await client.execution(job.execution_id)


def recorder(effects):
    async def effect(what: str, seconds: int = 0) -> None:
        await asyncio.sleep(seconds)
        effects.append(what)

    return effect


@pytest.mark.parametrize("cancel_s", [1, 3, 5, 9, 11, 13])
async def test_the_machine_is_destroyed_whenever_its_task_is_cancelled(cluster, cancel_s):
    effect = recorder(effects := [])

    @task(cleanup_timeout_ms=MINUTES)
    async def render() -> None:
        run = current_execution()
        await asyncio.shield(run.checkpoint("create", effect, "create", 2))
        try:
            await run.checkpoint("load", effect, "load", 2)
            await run.sleep("wait", timedelta(seconds=6))
            await run.checkpoint("render", effect, "render", 2)
        finally:
            await run.checkpoint("destroy", effect, "destroy", 2)
        await run.checkpoint("bill", effect, "bill")

    view = await cancelled_after(cluster, cancel_s, render)
    finished = ["create", "load", "render"][: 1 + (cancel_s > 4) + (cancel_s > 12)]
    assert effects == [*finished, "destroy"]
    assert (view.state, view.warnings) == ("cancelled", ())


@pytest.mark.parametrize("way", ["no option", "force"])
async def test_nothing_runs_without_the_option_or_with_force(cluster, way):
    effect = recorder(effects := [])

    @task(cleanup_timeout_ms=MINUTES if way == "force" else None)
    async def render() -> None:
        try:
            await current_execution().sleep("wait", DAY)
        finally:
            await current_execution().checkpoint("destroy", effect, "destroy")

    view = await cancelled_after(cluster, 5, render, force=way == "force")
    assert (view.state, effects, len(view.warnings)) == ("cancelled", [], way == "force")


@pytest.mark.parametrize("form", ["group", "gather", "manager"])
async def test_every_branch_and_child_cleans_up_and_a_cleanup_can_wait(cluster, form):
    effect = recorder(effects := [])

    @task
    async def release(what: str) -> None:
        effects.append(what)

    @asynccontextmanager
    async def machine(name):
        try:
            yield
        finally:
            await current_execution().sleep(f"drain {name}", timedelta(minutes=1))
            await current_execution().call(f"release {name}", release.step(name))

    @task(cleanup_timeout_ms=MINUTES)
    async def child() -> None:
        async with machine("child"):
            await current_execution().receive("never")

    async def branch(name):
        async with machine(name):
            await current_execution().sleep(name, DAY)

    @task(cleanup_timeout_ms=MINUTES)
    async def parent() -> None:
        run = current_execution()
        async with machine("parent"):
            if form == "manager":
                async with machine("a"), machine("b"):
                    await run.call("child", child.step())
            elif form == "gather":
                calls = [branch("a"), branch("b"), run.call("child", child.step())]
                await asyncio.gather(*calls, return_exceptions=True)
            else:
                async with asyncio.TaskGroup() as group:
                    for each in (branch("a"), branch("b"), run.call("child", child.step())):
                        group.create_task(each)
            await run.checkpoint("ship", effect, "ship")

    view = await cancelled_after(cluster, 5, parent, child, release)
    assert sorted(effects) == ["a", "b", "child", "parent"]
    assert (view.state, view.warnings) == ("cancelled", ())


@pytest.mark.parametrize("has_expired", [False, True])
async def test_a_cancellation_is_not_taken_for_a_time_limit(cluster, has_expired):
    effect, runs = recorder(effects := []), []

    @task(cleanup_timeout_ms=MINUTES)
    async def render() -> None:
        run = current_execution()
        runs.append(run.cleaning_up)
        with suppress(TimeoutError):
            async with asyncio.timeout(10 if has_expired else 3_600):
                await run.receive("early")
        async with asyncio.timeout(3_600):
            try:
                await run.first(run.receive("done"), run.sleep("limit", DAY))
            finally:
                await run.sleep("drain", timedelta(minutes=1))
                await run.checkpoint("destroy", effect, "destroy")

    view = await cancelled_after(cluster, 30, render)
    assert (view.state, view.warnings, effects) == ("cancelled", (), ["destroy"] * has_expired)
    assert runs.count(True) == 1 + has_expired


async def test_a_long_checkpoint_is_interrupted_and_not_repeated(cluster):
    effect, starts = recorder(effects := []), []

    async def work() -> None:
        starts.append(1)
        await asyncio.sleep(3_600)

    @task(cleanup_timeout_ms=MINUTES)
    async def render() -> None:
        run = current_execution()
        await run.checkpoint("create", effect, "create")
        try:
            await run.checkpoint("work", work)
        finally:
            await run.checkpoint("destroy", effect, "destroy")

    view = await cancelled_after(cluster, 5, render)
    assert (view.state, effects, starts) == ("cancelled", ["create", "destroy"], [1])


@pytest.mark.parametrize("way", ["waits", "runs", "fails"])
async def test_a_cleanup_that_does_not_finish_ends_with_a_warning(cluster, way):
    async def destroy() -> None:
        if way == "fails":
            raise ConnectionError
        await asyncio.sleep(3_600)

    @task(cleanup_timeout_ms=timedelta(minutes=1), retry=Retry(3))
    async def render() -> None:
        run = current_execution()
        try:
            await run.sleep("wait", DAY)
        finally:
            await (run.receive("never") if way == "waits" else run.checkpoint("destroy", destroy))

    view = await cancelled_after(cluster, 5, render)
    reason = "cleanup_failed" if way == "fails" else "cleanup_timed_out"
    assert (view.state, view.reason, len(view.warnings)) == ("cancelled", reason, 1)


@pytest.mark.parametrize("waits_by", ["sleep", "snooze"])
def test_a_plain_task_cleans_up_and_cannot_swallow_the_cancellation(waits_by):
    effects, failures = [], []

    @task(cleanup_timeout_ms=MINUTES)
    def render() -> None:
        run = current_execution().sync
        run.checkpoint("create", effects.append, "create")
        try:
            with suppress(Exception):
                if waits_by == "snooze":
                    raise Snooze(HOUR)
                run.sleep("wait", DAY)
            run.checkpoint("ship", effects.append, "ship")
        finally:
            run.checkpoint("destroy", effects.append, "destroy")

    render.on_failure(failures.append)
    render.on_retry(failures.append)
    with ImmediateCluster() as cluster:
        job = render.enqueue()
        assert cluster.client().cancel(job.job_id).cleans_up
        view = cluster.client().execution(job.execution_id)
    assert (view.state, effects, failures) == ("cancelled", ["create", "destroy"], [])


@pytest.mark.parametrize("wait", ["sleep", "first", "call"])
async def test_a_wait_in_a_finally_block_outlasts_the_cancellation(cluster, wait):
    effect = recorder(effects := [])

    @task
    async def drain() -> None:
        await current_execution().sleep("drain", timedelta(minutes=1))

    @task(cleanup_timeout_ms=MINUTES)
    async def render() -> None:
        run = current_execution()
        try:
            await run.checkpoint("render", effect, "render")
        finally:
            if wait == "sleep":
                await run.sleep("drain", timedelta(minutes=1))
            elif wait == "first":
                await run.first(run.receive("idle"), run.sleep("drain", timedelta(minutes=1)))
            else:
                await run.call("drain", drain.step())
            await run.checkpoint("destroy", effect, "destroy")
        await run.checkpoint("bill", effect, "bill")

    view = await cancelled_after(cluster, 5, render, drain)
    assert (view.state, view.warnings, effects) == ("cancelled", (), ["render", "destroy"])


ORDER = """\
# Three lines
# that a deploy
# removes.
async def order() -> None:
    run = current_execution()
    try:
        await run.sleep("wait", DAY)
        await run.checkpoint("charge", effect, "charge")
    finally:
        await run.checkpoint("release", effect, "release")
        await run.checkpoint("notify", effect, "notify")
"""


@pytest.mark.parametrize("on_disk", [ORDER.split("\n", 3)[3], None], ids=["edited", "deleted"])
@pytest.mark.parametrize("cancel_s", [5, DAY.total_seconds() + 15], ids=["waiting", "in finally"])
async def test_a_cleanup_does_not_depend_on_the_file_of_its_task(
    cluster, tmp_path, on_disk, cancel_s
):
    effect, path = recorder(effects := []), tmp_path / "orders.py"

    async def slow(what: str) -> None:
        await effect(what, 10)

    path.write_text(ORDER)
    given = {"current_execution": current_execution, "DAY": DAY, "effect": slow}
    order = task(cleanup_timeout_ms=MINUTES)(runpy.run_path(str(path), given, "orders")["order"])
    path.write_text(on_disk) if on_disk else path.unlink()
    view = await cancelled_after(cluster, cancel_s, order)
    assert (effects, view.warnings) == (["charge"] * (cancel_s > 5) + ["release", "notify"], ())


@pytest.mark.parametrize("cancel_s", [5, 610], ids=["while it sleeps", "while it is suspended"])
@pytest.mark.parametrize("sleeps_first", [False, True])
async def test_a_plain_sleep_does_not_keep_a_replay_from_cleaning_up(
    cluster, cancel_s, sleeps_first
):
    effect = recorder(effects := [])

    @task(cleanup_timeout_ms=MINUTES)
    async def render() -> None:
        run = current_execution()
        try:
            await asyncio.sleep(600 * (sleeps_first and run.cleaning_up))
            await run.checkpoint("create", effect, "create")
            await asyncio.sleep(600)
            await run.receive("rendered")
        finally:
            await run.checkpoint("destroy", effect, "destroy")

    view = await cancelled_after(cluster, cancel_s, render)
    assert (view.state, effects) == ("cancelled", ["create", "destroy"])
    assert ["use `run.sleep`" in each for each in view.warnings] == [True]


async def test_a_slow_replay_gets_to_its_place_and_a_slow_finally_block_finishes(cluster):
    effect = recorder(effects := [])

    @task(cleanup_timeout_ms=MINUTES)
    async def render() -> None:
        run = current_execution()
        await run.checkpoint("create", effect, "create")
        await asyncio.sleep(400)
        try:
            await run.checkpoint("render", effect, "render")
        finally:
            await run.checkpoint("destroy", effect, "destroy", 100)

    view = await cancelled_after(cluster, 450, render)
    assert (view.warnings, effects) == ((), ["create", "render", "destroy"])


async def test_a_plain_task_whose_replay_is_too_slow_is_told_why():
    may_go_on = threading.Event()

    @task(cleanup_timeout_ms=timedelta(minutes=1))
    def render() -> None:
        run = current_execution()
        if run.cleaning_up:
            may_go_on.wait(60)
        run.sync.receive("rendered")

    async with VirtualCluster(patience_s=60) as cluster:
        client = cluster.client()
        async with Worker(client, tasks=[render]):
            job = await render.submit(client)
            await cluster.advance(seconds=1)
            cluster._time._max_freeze_s = 0.001  # time passes while the thread waits
            await job.cancel()
            await cluster.advance(seconds=100)
            may_go_on.set()
            cluster._time._max_freeze_s = 60
            while (view := await client.wait(job.execution_id)).state == "running":
                pass  # virtual time no longer waits for the thread
    assert view.reason == "cleanup_timed_out"
    assert "also `time.sleep`" in view.warnings[-1]
