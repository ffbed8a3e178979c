"""Schedules with arguments, and those that an app owns, with real workers in virtual time."""

import sys
from types import ModuleType

import pytest
from msgspec.structs import replace

from timeball.client import (
    After,
    App,
    Cron,
    Every,
    Retry,
    Worker,
    current_execution,
    task,
    use_client,
)
from timeball.client.errors import Conflict
from timeball.client.tasks.periodic import InvalidSchedule, PeriodicTasks
from timeball.client.testing import SyncVirtualCluster, VirtualCluster

HOURLY, MINUTELY = Cron("0 * * * *"), Cron("* * * * *")


@pytest.fixture
async def cluster():
    async with VirtualCluster(start="2026-03-02T09:00:30Z") as cluster:
        cluster.api = cluster.client()
        with use_client(cluster.api):
            yield cluster


def define(decorate, ran, module="shop.reports", function="digest"):
    async def digest(region: str = "") -> None:
        ran.append((region, current_execution().nominal_ms))

    digest.__module__, digest.__name__, digest.__qualname__ = module, function, function
    return decorate(digest)


async def work(cluster, tasks, **duration):
    async with Worker(cluster.client(), tasks=tasks):
        await cluster.advance(**duration)


async def jobs(cluster):
    return {view.name: view.job async for view in cluster.api.schedules()}


async def prune(cluster, tasks):
    request = await PeriodicTasks(tasks).resolve(cluster.api)
    results = await cluster.api.declare_schedules(replace(request, force=True, prune=True))
    return {result.name: result.status for result in results}


async def test_task_runs_on_each_declared_schedule_with_its_arguments_and_options(cluster):
    ran = []
    digest = define(task(queue="mail", retry=Retry(max_attempts=1)), ran)
    digest.declare_schedule("digest-eu", MINUTELY, "eu")
    digest.with_options(priority=9).declare_schedule("digest-us", Cron("*/2 * * * *"), region="us")
    await work(cluster, [digest], minutes=2)
    assert sorted(region for region, _ in ran) == ["eu", "eu", "us"]
    found = {name: (j.priority, j.retry.max_attempts) for name, j in (await jobs(cluster)).items()}
    assert found == {"mail.digest-eu": (5, 1), "mail.digest-us": (9, 1)}


async def test_removed_declaration_is_pruned_but_a_schedule_put_at_run_time_is_not(cluster):
    old, new = define(task, []), define(task, [])
    old.declare_schedule("eu", HOURLY, "eu")
    old.declare_schedule("us", HOURLY, "us")
    new.declare_schedule("eu", HOURLY, "eu")
    await old.aput_schedule("user-1", HOURLY, "eu")  # it stands in for no declaration
    assert await prune(cluster, [old]) == {"default.eu": "created", "default.us": "created"}
    assert await prune(cluster, [new]) == {"default.eu": "unchanged", "default.us": "removed"}
    assert set(await jobs(cluster)) == {"default.eu", "default.user-1"}


async def test_submitted_job_stands_in_only_for_the_declaration_with_its_arguments(cluster):
    digest = define(task, [])
    await digest.with_options(schedule=HOURLY).submit(cluster.api, "eu")
    digest.declare_schedule("eu", HOURLY, "eu")
    digest.declare_schedule("us", HOURLY, "us")
    assert await prune(cluster, [digest]) == {"default.eu": "submitted", "default.us": "created"}


def test_mistakes_in_a_declaration_are_refused():
    digest, other = define(task, []), define(task, [], function="other")
    with pytest.raises(TypeError, match="colour"):
        digest.declare_schedule("eu", HOURLY, colour="red")
    with pytest.raises(TypeError, match="an Every, a Cron or a Union"):
        digest.declare_schedule("eu", After(delay_ms=5))
    with pytest.raises(TypeError, match="idempotency_key does not apply"):
        digest.with_options(idempotency_key="k").declare_schedule("eu", HOURLY)
    digest.declare_schedule("eu", HOURLY, "eu")
    with pytest.raises(ValueError, match="two schedules are named 'eu'"):
        digest.declare_schedule("eu", HOURLY, "us")
    other.declare_schedule("eu", HOURLY)
    with pytest.raises(InvalidSchedule, match="task 'digest' has a schedule of the same name"):
        PeriodicTasks([digest, other])


def test_schedule_put_at_run_time_keeps_the_options_and_can_be_changed_and_deleted():
    digest = define(task(queue="mail", retry=Retry(max_attempts=1), tags=["a"]), [])
    with SyncVirtualCluster() as cluster, use_client(client := cluster.client()):
        created = digest.put_schedule("ann@example.com", HOURLY, "eu")
        assert digest.put_schedule("ann@example.com", HOURLY, "eu").status == "unchanged"
        changed = digest.put_schedule("ann@example.com", MINUTELY, region="us")
        assert (changed.status, changed.job_id) == ("changed", created.job_id)
        job = client.job(created.job_id)
        assert (job.queue, job.retry.max_attempts) == ("mail", 1)
        assert job.payload["args"] == {"region": "us"}
        assert digest.put_schedule("ann+example.com", HOURLY).status == "created"
        assert [digest.delete_schedule("ann@example.com") for _ in range(2)] == [True, False]
        assert client.job(created.job_id).state == "cancelled"


async def test_task_does_not_replace_or_delete_the_schedule_of_another(cluster):
    digest, other = define(task, []), define(task, [], function="other")
    created = await digest.aput_schedule("user-1", HOURLY)
    with pytest.raises(Conflict, match="managed by 'task:digest'"):
        await other.aput_schedule("user-1", HOURLY)
    with pytest.raises(Conflict):
        await other.adelete_schedule("user-1")
    renamed = define(task(aliases=["digest"]), [], function="summary")
    assert (await renamed.aput_schedule("user-1", HOURLY)).job_id == created.job_id
    assert (await cluster.api.job(created.job_id)).task == "summary"


@pytest.mark.parametrize(
    ("schedule", "runs"), [(MINUTELY, 1), (Cron("* * * * *", overlap="allow"), 5)]
)
async def test_runs_of_an_app_do_not_pile_up_without_workers_unless_it_says_so(
    cluster, schedule, runs
):
    ran = []
    digest = define(App("shop").task(schedule=schedule), ran)
    digest.declare_schedule("eu", schedule, "eu")
    await digest.aput_schedule("us", schedule, "us")
    await work(cluster, [digest], seconds=1)
    await cluster.advance(minutes=5)
    await work(cluster, [digest], seconds=1)
    assert sorted(region for region, _ in ran) == sorted(["", "eu", "us"] * runs)


async def test_moved_periodic_task_keeps_its_one_job(cluster):
    ran = []
    old = define(App("shop").task(schedule=MINUTELY), ran)
    moved = App("shop").task(schedule=Cron("*/2 * * * *"), aliases=[old.name])
    new = define(moved, ran, module="shop.mail")
    await work(cluster, [old], minutes=1)
    (before,) = (await jobs(cluster)).values()
    await work(cluster, [new], minutes=4)
    assert [job.job_id for job in (await jobs(cluster)).values()] == [before.job_id]
    assert [(ms - ran[0][1]) // 60_000 for _, ms in ran] == [0, 1, 3]
    assert await prune(cluster, [new]) == {"default.shop.reports.digest": "unchanged"}


@pytest.mark.parametrize("has_old_job", [False, True])
async def test_submit_of_a_moved_periodic_task_leaves_one_job(cluster, has_old_job):
    old = define(App("shop").task(schedule=HOURLY), [])
    new = define(App("shop").task(schedule=HOURLY, aliases=[old.name]), [], module="shop.mail")
    await prune(cluster, [old] if has_old_job else [])
    job = await new.submit(cluster.api)
    await work(cluster, [new], seconds=1)
    found = {name: view.job_id for name, view in (await jobs(cluster)).items()}
    assert found == {f"default.{(old if has_old_job else new).name}": job.job_id}


async def test_new_periodic_task_with_an_alias_gets_a_job_of_its_own_name(cluster):
    digest = define(App("shop").task(schedule=HOURLY, aliases=["old"]), [])
    assert await prune(cluster, [digest]) == {"default.shop.reports.digest": "created"}


async def test_app_prunes_emptied_modules_but_not_unloaded_ones_or_other_apps(cluster, monkeypatch):
    def release(app, *modules):
        return [
            define(app.task(schedule=Every(interval_ms=60_000)), [], module) for module in modules
        ]

    monkeypatch.setitem(sys.modules, "emptied", ModuleType("emptied"))
    monkeypatch.setitem(sys.modules, "shop", ModuleType("shop"))
    await prune(cluster, release(App("shop"), "shop", "billing", "emptied"))
    await prune(cluster, [define(App("blog").task(schedule=HOURLY), [], "shop", "post")])
    statuses = await prune(cluster, release(App("shop"), "shop"))
    assert statuses == {"default.shop.digest": "unchanged", "default.emptied.digest": "removed"}
    assert len(await jobs(cluster)) == 3


async def test_runs_of_a_named_schedule_have_the_headers_of_its_options(cluster):
    seen = []

    @task
    async def report() -> None:
        seen.append(dict(current_execution().headers))

    await report.with_options(headers={"tenant": "acme"}).aput_schedule("acme", MINUTELY)
    await work(cluster, [report], minutes=1)
    assert seen == [{"tenant": "acme"}]
