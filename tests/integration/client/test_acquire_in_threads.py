"""Plain tasks acquire, settle and hold named limits from a thread and from a process."""

from datetime import timedelta

from support.api_keys import ADMIN, DEVELOPER, real_worker
from support.tasks import acquiring
from timeball.client import RateLimit, task


async def test_a_plain_task_waits_for_its_own_hold_and_pays_once(shared_cluster):
    tasks = {"a": task(acquiring.ask, queue="limited-steps"), "b": acquiring.ask_in_a_process}
    async with DEVELOPER.client(shared_cluster.urls) as client:
        rate = RateLimit(executions=100, per=timedelta(hours=1))
        async with ADMIN.client(shared_cluster.urls) as admin:
            await admin.set_limit("step-quota", rate_limit=rate)
        async with real_worker(client, tasks=list(tasks.values())):
            jobs = {key: await each.submit(client, key) for key, each in tasks.items()}
            for key, job in jobs.items():
                first, second = await job.result(wait_ms=30_000)
                assert second - first >= 0.39
                view = await client.limit("step-quota", key=key, consistency="strong")
                assert view.used == 8
