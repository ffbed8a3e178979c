"""What a task's threads and processes enqueue reaches its worker's cluster, and no other tenant."""

import shlex

import pytest
import pytest_asyncio

from support.api_keys import WORKER
from support.tasks.worker_programs import open_project

pytestmark = pytest.mark.asyncio(loop_scope="session")

TASKS = """\
import asyncio, contextvars, multiprocessing, os, threading
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from multiprocessing.pool import ThreadPool
from timeball import App, configure

configure({address})
app = App("{queue}")
task = lambda function: app.task(name=function.__name__, queue="{queue}")(function)
POOL = ThreadPoolExecutor(1)
CUSTOMER = contextvars.ContextVar("customer", default="")
later_pools = []

@task
def follow_up(): ...

def enqueue():
    return follow_up.enqueue().execution_id

def in_thread():
    return [enqueue(), CUSTOMER.get()]

@task
def pool(name: str):
    CUSTOMER.set(name)
    return POOL.submit(in_thread).result()

@task
async def executor(name: str):
    CUSTOMER.set(name)
    return await asyncio.get_running_loop().run_in_executor(None, in_thread)

@task
def library(name: str):
    if not later_pools:
        later_pools.append(ThreadPool(1))
    return later_pools[0].apply(in_thread)

@task
def thread(name: str):
    CUSTOMER.set(name)
    seen = []
    started = threading.Thread(target=lambda: seen.append(CUSTOMER.get()))
    started.start()
    started.join()
    return seen

def in_process():
    return [enqueue(), "TIMEBALL_API_KEY" in os.environ]

@task
def processes(name: str):
    with ProcessPoolExecutor(1, multiprocessing.get_context(name)) as pool:
        return pool.submit(in_process).result()

@app.task(name="nested", queue="{queue}", run_in="process")
def nested(name: str):
    return processes(name)
"""


@pytest_asyncio.fixture(loop_scope="session")
async def project(tmp_path, shared_cluster):
    async with open_project(tmp_path, shared_cluster.urls) as project:
        yield project


@pytest.mark.parametrize("inherits", [0, 1])
async def test_a_shared_thread_never_enqueues_for_an_earlier_jobs_tenant(project, inherits):
    project.write(TASKS.replace("{address}", ""))
    worker = await project.run("worker tasks", ("env", f"PYTHON_THREAD_INHERIT_CONTEXT={inherits}"))
    await worker.ready()

    async def run(task, tenant):
        return await project.result(await project.call(task, tenant, tenant=tenant))

    for task in ("pool", "executor", "library"):
        for tenant in ("ann", "bob"):
            execution_id, customer = await run(task, tenant)
            enqueued = await project.ended(execution_id)
            # Nothing says which job has given work to a library's own thread.
            assert (enqueued.tenant or "") == ("" if task == "library" else tenant), task
            assert customer == ""
    assert await run("thread", "eve") == ["eve" if inherits else ""]


@pytest.mark.parametrize("address", ['default="dir:unserved"', '"dir:unserved"'])
async def test_a_pool_of_processes_enqueues_to_the_address_of_its_worker(project, address):
    project.write(TASKS.replace("{address}", address))
    (project.directory / "key").write_text(WORKER.secret)
    ca_file = shlex.quote(str(WORKER.options["ca_file"]))
    options = f"--url {','.join(project.urls)} --api-key-file key --ca-file {ca_file}"
    unset = ("env", "-u", "TIMEBALL_URLS", "-u", "TIMEBALL_API_KEY")
    await (await project.run(f"worker tasks {options}", unset)).ready()
    calls = [("processes", "forkserver"), ("processes", "spawn"), ("nested", "forkserver")]
    for task, method in calls:
        execution_id, sees_key = await project.result(await project.call(task, method))
        assert not (project.directory / "unserved").exists()
        assert (await project.ended(execution_id)).state == "succeeded"
        assert not sees_key
