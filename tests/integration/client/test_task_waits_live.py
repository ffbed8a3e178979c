"""Real tasks that fill their queue and their tenant's limit, and wait for jobs that need both."""

import pytest

from support.tasks.worker_programs import open_project

pytestmark = pytest.mark.asyncio(loop_scope="session")

COUNTS = {"loop": 20, "thread": 20, "pool": 4, "own_client": 4, "process": 4}
TASKS = """\
from concurrent.futures import ThreadPoolExecutor
from timeball.client import App, SyncClient

app = App("{queue}", queue="{queue}")
app.limit("{queue}-seats", max_concurrency=3, per_tenant=True, all_tasks=True)

@app.task(name="child")
def child(name):
    return name

@app.task(name="start")
def start(name):
    kind, count = name.split()
    tasks = [globals()[kind].with_options(tenant="acme") for _ in range(int(count))]
    return [task.enqueue(str(number)).id for number, task in enumerate(tasks)]

@app.task
async def loop(name):
    return await (await child.aenqueue(name)).result()

@app.task
def thread(name):
    return child.enqueue(name).result()

@app.task
def pool(name):
    with ThreadPoolExecutor(1) as threads:
        return threads.submit(child.enqueue(name).result).result()

@app.task
def own_client(name):
    with SyncClient() as client:
        return child.submit(client, name).result()

@app.task(run_in="process")
def process(name):
    return child.enqueue(name).result()
"""


async def test_tasks_that_wait_for_jobs_of_their_own_queue_finish(tmp_path, shared_cluster):
    async with open_project(tmp_path, shared_cluster.urls) as project:
        project.write(TASKS)
        await (await project.run("worker tasks --concurrency 3")).ready()
        for kind, count in COUNTS.items():
            started = await project.result(await project.call("start", f"{kind} {count}"))
            results = [await project.result(execution_id) for execution_id in started]
            assert results == list(map(str, range(count)))
