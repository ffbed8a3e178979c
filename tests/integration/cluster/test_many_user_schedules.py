"""A deploy that moves a task with 100,000 schedules to another queue, on three real nodes."""

import asyncio
import os
import time
from collections import Counter

import pytest

from support.api_keys import APP, READER, WORKER
from support.real_clusters import RealCluster
from timeball.client import App, Cron, Every, messages, use_client
from timeball.client.definitions.job_names import schedule_job_name
from timeball.client.tasks import schedule_lookups, schedules
from timeball.client.tasks.declarations import own_queues, task_declarations

pytestmark = pytest.mark.asyncio(loop_scope="session")
COUNT = int(os.environ.get("TIMEBALL_TEST_SCHEDULES", "100000"))
FREQUENT = 200
"""These run every two seconds. Their names are spread over the others, which run once a year."""


def release(queue):
    async def remind(user: int) -> None: ...

    return App("shop").task(name="remind", queue=queue)(remind)


async def deploy(client, task):
    declared = tuple(task_declarations([task]))
    await client.declare_tasks(messages.TaskDeclarations(declared, own_queues=own_queues([task])))


def named_job(task, user):
    """What `put_schedule` sends, for a request with many."""
    is_frequent = user % (COUNT // FREQUENT) == 0
    often = Every(interval_ms=2_000, catch_up="all", overlap="allow")
    job = schedules._job(task, often if is_frequent else Cron("0 0 29 2 *"), (user,), {})
    put = messages.JobPut(**job, of_task=schedule_lookups.of_task(task, str(user)))
    return messages.NamedJob(schedule_job_name(task.queue, str(user)), put)


async def work(client, queue, ran):
    while True:
        claim = {"max_executions": 200, "wait_ms": 1_000, "lease_ms": 60_000}
        held = (await client.claim(worker=queue, queue=queue, **claim)).executions
        if held:
            await client.complete([messages.Success(x.execution_id, x.token) for x in held])
            ran.update((run.job_id, run.nominal_ms) for run in held)


@pytest.mark.timeout(1_800)
async def test_new_queue_of_a_task_with_many_schedules_loses_no_run_and_no_leader(tmp_path):
    old, new, ran = release("default"), release("mail"), Counter()
    async with (
        RealCluster.in_directory(tmp_path) as cluster,
        APP.client(cluster.urls, timeout_ms=120_000) as web,
        WORKER.client(cluster.urls, timeout_ms=120_000) as worker,
        READER.client(cluster.urls, timeout_ms=120_000) as reader,
    ):
        await deploy(worker, old)
        users = sorted(range(COUNT), key=lambda user: user % (COUNT // FREQUENT) == 0)
        for start in range(0, COUNT, 500):
            jobs = tuple(named_job(old, user) for user in users[start : start + 500])
            assert not any(
                x.problem for x in (await web.apply_schedules(messages.ScheduleApply(jobs))).results
            )
        term = (await cluster.view(await cluster.leader())).term
        began_s = time.monotonic()
        await deploy(worker, new)  # the old queue has no worker, so its runs wait to be moved
        working = asyncio.create_task(work(worker, "mail", ran))
        while (await reader.queue("default")).scheduled:  # noqa: ASYNC110
            await asyncio.sleep(0.5)
        print(f"moved {COUNT:,} schedules in {time.monotonic() - began_s:.0f} s")
        assert {(await cluster.view(name)).term for name in cluster.names} == {term}

        with use_client(web):
            listed = await new.alist_schedules()
            assert (await new.aget_schedule(str(COUNT - 1))).args == {"user": COUNT - 1}
        assert Counter(each.queue for each in listed) == {"mail": COUNT}
        frequent = [each for each in listed if isinstance(each.schedule, Every)]
        for schedule in frequent:
            await schedule.pause()
        views = [(await web.job(each.job_id, consistency="strong")).timetable for each in frequent]
        assert {view.missed + view.skipped + view.coalesced for view in views} == {0}
        while len(ran) < sum(view.fired for view in views):  # noqa: ASYNC110
            await asyncio.sleep(0.5)
        working.cancel()
    assert (len(frequent), set(ran.values())) == (FREQUENT, {1})
    assert {job_id for job_id, _ in ran} == {each.job_id for each in frequent}
