"""Periodic tasks across deploys, with real workers in virtual time."""

import asyncio
import logging
import sys
from datetime import timedelta
from types import ModuleType

import pytest
from msgspec.structs import replace

from timeball.client import Cron, Every, Worker, current_execution, task
from timeball.client.definitions.job_names import name_of
from timeball.client.tasks.periodic import PeriodicTasks
from timeball.client.testing import VirtualCluster

HOURLY, DAILY = Cron("0 * * * *"), Cron("0 3 * * *")
NAME = "default.report"


def release(schedule, ran=None, module="shop.tasks", **options):
    """One version of a module with the task `report`, and the task `other`."""

    def make(name, **options):
        async def function():
            if ran is not None:
                ran.append((name, current_execution().delivery))

        function.__module__ = module
        return task(name=name, **options)(function)

    reports = [] if schedule is None else [make("report", schedule=schedule, **options)]
    return [*reports, make("other")]


@pytest.fixture
async def cluster():
    async with VirtualCluster() as cluster:
        cluster.workers = []
        cluster.api = cluster.client()
        yield cluster
        await asyncio.gather(*(worker.stop() for worker in cluster.workers))


async def start(cluster, *releases):
    workers = [Worker(cluster.client(), tasks=tasks) for tasks in releases]
    for worker in workers:
        worker.start()
    cluster.workers += workers
    await cluster.advance(seconds=1)
    return workers[0]


async def schedules(cluster):
    return [view async for view in cluster.api.schedules()]


async def expression(cluster):
    (view,) = await schedules(cluster)
    return view.job.schedule.expression


async def declare(cluster, tasks, **flags):
    results = await cluster.api.declare_schedules(replace(PeriodicTasks(tasks).request, **flags))
    return [(result.name, result.status) for result in results]


@pytest.mark.parametrize("schedule", [HOURLY, Every(timedelta(hours=1))])
async def test_workers_that_start_together_declare_one_job_and_write_nothing_more(
    cluster, schedule
):
    await start(cluster, *(release(schedule, timeout_ms=timedelta(minutes=1)) for _ in range(8)))
    (view,) = await schedules(cluster)
    assert (view.name, view.owner, view.job.version) == (NAME, "code", 1)
    index = (await cluster.api.cluster()).applied_index
    await start(cluster, release(schedule, timeout_ms=60_000))
    await cluster.advance(minutes=1)
    assert (await cluster.api.cluster()).applied_index == index


async def test_rolling_deploy_loses_no_attempt_and_no_occurrence(cluster):
    ran = []
    began_ms = cluster.now_ms
    old = release(Cron("*/20 * * * * *"), ran)
    new = release(Cron("*/10 * * * * *"), ran)

    @task
    async def added():
        ran.append(("added", current_execution().delivery))

    first = await start(cluster, old)
    second = await start(cluster, old)
    for _ in range(20):
        await added.submit(cluster.api)
    await cluster.advance(seconds=63)
    await start(cluster, [*new, added])  # at 65 s
    await first.stop()
    restarted = await start(cluster, old)
    for _ in range(20):
        await added.submit(cluster.api)
        await cluster.advance(seconds=9)
    await start(cluster, [*new, added])
    await asyncio.gather(second.stop(), restarted.stop())
    await cluster.advance(milliseconds=began_ms + 305_000 - cluster.now_ms)

    times = [(each.nominal_ms - began_ms) // 1_000 for name, each in ran if name == "report"]
    assert [time for time in times if time] == [20, 40, 60, *range(70, 301, 10)]
    assert sum(name == "added" for name, _ in ran) == 40
    assert {each.attempt for _, each in ran} == {1}
    assert [view.job.version for view in await schedules(cluster)] == [2]


async def test_worker_that_a_deploy_replaces_does_not_warn(cluster, caplog):
    caplog.set_level(logging.INFO, "timeball.worker")
    await start(cluster, release(HOURLY))
    await start(cluster, release(DAILY, timeout_ms=60_000))
    await cluster.advance(minutes=1)
    levels = {each.levelname for each in caplog.records if "is superseded" in each.getMessage()}
    assert caplog.text.count("is superseded") == 2
    assert levels == {"INFO"}


async def test_old_worker_does_not_undo_a_schedule_change_but_a_rollback_does(cluster, caplog):
    await (await start(cluster, release(HOURLY))).stop()
    await cluster.advance(minutes=5)
    new = await start(cluster, release(DAILY))
    await start(cluster, release(HOURLY))
    await cluster.advance(minutes=5)
    assert await expression(cluster) == DAILY.expression
    assert caplog.text.count("is superseded: a later deploy has changed it") == 1

    await new.stop()
    await cluster.advance(seconds=90)
    assert await expression(cluster) == DAILY.expression
    await cluster.advance(seconds=60)
    assert await expression(cluster) == HOURLY.expression
    assert await declare(cluster, release(DAILY)) == [(NAME, "superseded")]
    assert await declare(cluster, release(DAILY), force=True) == [(NAME, "changed")]
    assert await expression(cluster) == DAILY.expression


async def test_a_pause_survives_a_deploy_and_an_edit_survives_a_restart(cluster):
    await start(cluster, release(HOURLY))
    (view,) = await schedules(cluster)
    await cluster.api.pause_job(view.job_id)
    await cluster.api.update_job(view.job_id, schedule=Cron("5 * * * *"))
    await start(cluster, release(HOURLY))
    assert await expression(cluster) == "5 * * * *"
    await start(cluster, release(DAILY))
    await declare(cluster, release(DAILY), force=True)
    assert await expression(cluster) == DAILY.expression
    assert [(each.job_id, each.state) for each in await schedules(cluster)] == [
        (view.job_id, "paused")
    ]


async def test_pruned_schedule_stays_removed_until_the_new_workers_are_gone(cluster, caplog):
    await declare(cluster, release(HOURLY))
    await declare(cluster, release(HOURLY, module="crm.tasks", queue="crm"))
    caplog.set_level("INFO", "timeball.worker")
    new = await start(cluster, release(None))
    assert "shop.tasks no longer declares it" in caplog.text
    assert await declare(cluster, release(None), prune=True, dry_run=True) == [(NAME, "removed")]
    assert len(await schedules(cluster)) == 2
    assert await declare(cluster, release(None), prune=True) == [(NAME, "removed")]

    await start(cluster, release(HOURLY))
    await cluster.advance(minutes=5)
    assert [view.name for view in await schedules(cluster)] == ["crm.report"]
    assert "a later deploy has removed it" in caplog.text
    await new.stop()
    await cluster.advance(minutes=3)
    assert [view.name for view in await schedules(cluster)] == ["crm.report", NAME]


async def test_a_worker_for_part_of_a_module_does_not_disown_the_rest(cluster, monkeypatch):
    module = ModuleType("shop.tasks")
    module.report, module.other = release(HOURLY, queue="reports")
    monkeypatch.setitem(sys.modules, "shop.tasks", module)
    await declare(cluster, [module.report])
    assert await declare(cluster, [module.other], prune=True) == []


async def test_ended_periodic_job_is_not_restarted_by_a_declaration(cluster, caplog):
    ran = []
    await start(cluster, release(Every(interval_ms=1_000, max_runs=2), ran))
    await cluster.advance(minutes=3)
    assert len(ran) == 2
    assert "is ended" not in caplog.text


async def test_declarations_leave_jobs_of_other_owners_alone(cluster):
    tasks = release(HOURLY)
    await cluster.api.put_job(NAME, schedule=DAILY, tags=["managed-by:billing"])
    assert await declare(cluster, tasks, force=True) == [(NAME, "refused")]
    await cluster.api.put_job(NAME, schedule=DAILY)
    assert await declare(cluster, tasks) == [(NAME, "refused")]
    assert await declare(cluster, tasks, force=True) == [(NAME, "changed")]
    await cluster.api.put_job(NAME, schedule=DAILY, tags=["managed-by:billing"])
    assert await declare(cluster, release(None), prune=True) == []
    assert await expression(cluster) == DAILY.expression


@pytest.mark.parametrize("key", [None, "nightly"])
@pytest.mark.parametrize("order", ["before the upgrade", "first", "together", "last"])
@pytest.mark.parametrize("schedule", [Cron("* * * * *"), Every(timedelta(minutes=1))])
async def test_periodic_task_both_submitted_and_declared_has_one_job(
    cluster, caplog, schedule, order, key
):
    ran = []
    tasks = release(schedule, ran)
    submit = tasks[0].with_options(idempotency_key=key).submit
    jobs = []
    if order == "before the upgrade":
        payload = {"task": "report", "headers": {"traceparent": "00-1-2-01"}}
        jobs += [await cluster.api.create(payload=payload, schedule=schedule, idempotency_key=key)]
    elif order == "first":
        jobs += [await submit(cluster.api)]
        assert jobs[0].status == "created"
    elif order == "together":
        *jobs, _ = await asyncio.gather(
            submit(cluster.api), submit(cluster.client()), declare(cluster, tasks)
        )
    await start(cluster, tasks, tasks, tasks)
    again = await submit(cluster.api)
    await declare(cluster, tasks, force=True)

    (view,) = await schedules(cluster)
    assert {job.job_id for job in [*jobs, again]} == {view.job_id}
    assert (again.status, again.next_fires[0]) == ("duplicate", view.job.next_fires[0])
    assert await again.result() is None
    await cluster.advance(minutes=2, seconds=5)
    assert len(ran) == len({each.nominal_ms // 60_000 for _, each in ran}) == 3
    assert not [
        r for r in caplog.records if r.name == "timeball.worker" and r.levelno > logging.INFO
    ]


@pytest.mark.parametrize(("args", "schedule"), [({}, DAILY), ({"region": "us"}, HOURLY)])
async def test_differing_submitted_job_blocks_the_declaration_until_it_is_cancelled(
    cluster, caplog, args, schedule
):
    for _ in range(250):
        await cluster.api.create(payload="no task", schedule=DAILY)
    old = await cluster.api.create(payload={"task": "report", "args": args}, schedule=schedule)
    await start(cluster, release(HOURLY))
    assert not any(view.name for view in await schedules(cluster))
    assert f"job {old.job_id}, which was submitted" in caplog.text
    await cluster.api.cancel(old.job_id)
    await cluster.advance(seconds=20)
    assert [view.name for view in await schedules(cluster) if view.name] == [NAME]


async def test_periodic_submit_changes_no_job_but_replaces_a_cancelled_one(cluster):
    await start(cluster, release(DAILY))
    job = await release(HOURLY)[0].submit(cluster.api)
    assert await expression(cluster) == DAILY.expression
    await cluster.api.cancel(job.job_id)
    assert (await release(DAILY)[0].submit(cluster.api)).status == "created"


@pytest.mark.parametrize(
    "options", [{"schedule": DAILY}, {"schedule": None}, {"queue": "b"}, {"partition_key": "b"}]
)
async def test_periodic_submit_with_another_schedule_or_queue_creates_a_separate_job(
    cluster, options
):
    report = release(HOURLY)[0]
    first = await report.with_options(**options).submit(cluster.api)
    await cluster.api.cancel(first.job_id)
    await declare(cluster, [report])
    assert (await report.with_options(**options).submit(cluster.api)).status == "created"


async def test_periodic_submit_passes_through_middleware_and_keeps_its_options(cluster):
    async def tagged(job, call_next):
        return await call_next(replace(job, tags=("seen",)))

    tasks = release(HOURLY)
    await tasks[0].with_options(priority=9).submit(cluster.client(middleware=[tagged]))
    await start(cluster, tasks)
    (view,) = await schedules(cluster)
    assert (view.name, view.job.priority, "seen" in view.job.tags) == (NAME, 9, True)


def test_repeated_sync_submits_of_a_periodic_task_leave_one_job(timeball_sync_cluster):
    client = timeball_sync_cluster.client()
    assert [release(HOURLY)[0].submit(client).status for _ in range(2)] == ["created", "duplicate"]


async def test_only_the_schedule_of_a_decorator_is_declared(cluster):
    await start(cluster, [release(None)[0].with_options(schedule=HOURLY)])
    assert await schedules(cluster) == []


async def test_one_invalid_schedule_prevents_all_declarations(cluster, caplog):
    broken = release(Cron("61 * * * *"), queue="b")[0]
    await start(cluster, [*release(HOURLY), broken])
    await cluster.advance(minutes=1)
    assert await schedules(cluster) == []
    (error,) = (r.getMessage() for r in caplog.records if r.levelno == logging.ERROR)
    assert "the periodic task 'report' is invalid: schedule.expression" in error


async def test_worker_that_starts_during_an_outage_declares_its_schedules_afterwards(cluster):
    with cluster.unreachable():
        await start(cluster, release(HOURLY))
        await cluster.advance(minutes=1)
    await cluster.advance(seconds=30)
    assert await expression(cluster) == HOURLY.expression


async def test_every_task_name_maps_to_a_distinct_job_name(cluster):
    names = ["größe", "grüße", "x" * 100, "x" * 101]
    tasks = [task(name=name, schedule=HOURLY)(lambda: None) for name in names]
    assert await declare(cluster, tasks) == [(name_of("default", x), "created") for x in names]


def application(queue, *, periodic=True):
    """The one task of an application's module `tasks`."""

    async def function(): ...

    function.__module__ = "tasks"
    return [
        task(name=f"{queue}_task", queue=queue, schedule=HOURLY if periodic else None)(function)
    ]


@pytest.mark.parametrize("periodic", [True, False])
async def test_applications_with_the_same_module_name_do_not_affect_each_others_schedules(
    cluster, caplog, periodic
):
    shop, crm = application("shop"), application("crm", periodic=periodic)
    await start(cluster, shop)
    await start(cluster, crm)
    await cluster.advance(minutes=3)
    assert "prune" not in caplog.text
    results = await declare(cluster, crm, force=True, prune=True)
    assert results == [("crm.crm_task", "unchanged")] * periodic
    assert "shop.shop_task" in [view.name for view in await schedules(cluster)]


async def test_a_module_without_tasks_prunes_only_if_its_name_is_unambiguous(cluster):
    empty = {"modules": ("tasks",), "prune": True}
    await declare(cluster, application("shop"))
    assert await declare(cluster, [], dry_run=True, **empty) == [("shop.shop_task", "removed")]
    await declare(cluster, application("crm"))
    assert {status for _, status in await declare(cluster, [], **empty)} == {"undeclared"}
    assert await declare(cluster, [], queues=("crm",), **empty) == [("crm.crm_task", "removed")]
    assert await declare(cluster, [], **empty) == [("shop.shop_task", "undeclared")]
    assert [view.name for view in await schedules(cluster)] == ["shop.shop_task"]


async def test_a_job_left_in_a_former_queue_is_reported_but_not_pruned(cluster, caplog):
    await declare(cluster, release(HOURLY, queue="old")[:1])
    moved = release(HOURLY, queue="new")[:1]
    await start(cluster, moved)
    await cluster.advance(minutes=3)
    assert "--prune --queue old`" in caplog.text
    assert ("old.report", "undeclared") in await declare(cluster, moved, prune=True)
    assert ("old.report", "removed") in await declare(cluster, moved, prune=True, queues=("old",))


async def test_a_submit_does_not_return_the_job_of_another_queue(cluster):
    theirs = task(name="c", queue="a.b", schedule=HOURLY)(lambda: None)
    ours = task(name="b.c", queue="a", schedule=HOURLY)(lambda: None)
    await declare(cluster, [theirs])
    assert (await cluster.api.job((await ours.submit(cluster.api)).job_id)).queue == "a"


async def test_submit_of_a_periodic_task_warns_that_it_does_not_run_now(cluster):
    @task(schedule=DAILY)
    async def sync(full: bool = False) -> bool:
        return full

    await start(cluster, [sync])
    (own,) = (await sync.submit(cluster.api)).warnings
    (added,) = (await sync.submit(cluster.api, full=True)).warnings
    assert (await sync.submit_many(cluster.api, [{"full": True}]))[0].warnings == [added]
    assert ("its recurring job" in own, "a recurring job of its own" in added) == (True, True)
    assert all("use sync.enqueue(" in each for each in (own, added))
    once = await sync.with_options(schedule=None).submit(cluster.api, full=True)
    assert (once.warnings, await once.result(wait_ms=1_000)) == ([], True)
    assert (await sync.with_options(schedule=HOURLY).submit(cluster.api)).warnings == []


@pytest.mark.parametrize("end", ["passed", "reached", "cancelled"])
async def test_workers_warn_only_of_a_schedule_that_ended_before_its_time(cluster, caplog, end):
    until = cluster.now + timedelta(seconds={"passed": -60, "reached": 2, "cancelled": 600}[end])
    await start(cluster, release(Every(interval_ms=1_000, until=until), []))
    if end == "cancelled":
        await cluster.api.cancel((await cluster.api.job_by_name(NAME)).job_id)
    await cluster.advance(seconds=20)
    warnings = [each.message for each in caplog.records if each.levelname == "WARNING"]
    assert ["--reset" in each for each in warnings] == [True] * (end == "cancelled")
