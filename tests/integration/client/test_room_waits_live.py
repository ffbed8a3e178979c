"""Real tasks that enqueue more jobs than their queue has room for."""

import asyncio

import pytest

from support.api_keys import ADMIN
from support.tasks.worker_programs import open_project

pytestmark = pytest.mark.asyncio(loop_scope="session")

TASKS = """\
from timeball.client import App, Retry, current_execution

app = App("{queue}", queue="{queue}")
app.queue("{queue}", max_pending=2)

@app.task
def child(number):
    return str(number)

def fan_out():
    return [job.id for job in child.enqueue_many([(number,) for number in range(4)])]

@app.task(name="thread", retry=Retry(1))
def thread(name):
    return fan_out()

@app.task(name="process", retry=Retry(1), run_in="process")
def process(name):
    return fan_out()

@app.task(name="blocking")
async def blocking(name):
    child.with_options(queue=name).enqueue(0)
    return current_execution().attempt
"""


async def test_a_fan_out_of_a_plain_task_passes_through_its_own_queue(tmp_path, shared_cluster):
    async with open_project(tmp_path, shared_cluster.urls) as project:
        project.write(TASKS)
        await (await project.run("worker tasks --concurrency 1")).ready()
        for kind in ("thread", "process"):
            children = await project.result(await project.call(kind, ""))
            assert [await project.result(each) for each in children] == list("0123")


async def test_a_blocking_enqueue_in_async_code_stops_no_other_job(tmp_path, shared_cluster):
    urls = shared_cluster.urls
    async with open_project(tmp_path, urls) as project, ADMIN.client(urls) as admin:
        project.write(TASKS)
        worker = await project.run("worker tasks")
        await worker.ready()
        full = f"{project.queue}-full"
        await admin.update_queue(full, max_bytes=1)
        execution_id = await project.call("blocking", full, attempts=2)
        async with asyncio.timeout(25):  # a call that keeps trying would block the loop for 30 s
            await worker.expect("waits for room")
            assert await project.result(await project.call("blocking", f"{full}-not")) == 1
        await admin.update_queue(full, max_bytes=None)
        assert await project.result(execution_id) == 1
