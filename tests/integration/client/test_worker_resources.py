"""No job loses its lease while a neighbour blocks or uses up something in its worker's process."""

import asyncio
import contextlib
import re

import pytest

from support.real_clusters import RealCluster
from support.tasks.worker_programs import open_project

pytestmark = pytest.mark.asyncio(loop_scope="session")

LEASE_S = 12
"""The node has to restart in two thirds of this."""
KINDS = ("in_loop", "in_thread", "in_process")
TASKS = """\
import asyncio, contextlib, logging, os, resource, socket, threading, time
from unittest.mock import patch
from timeball.client import current_client, task as define

task = define(queue="{queue}")
log = logging.getLogger("shop")

def note(event):
    os.mkdir(event)  # it needs no file descriptor, and fails if a job runs twice

def is_over():
    return os.path.exists("../over")

def hold():
    while not is_over():
        time.sleep(0.1)

async def hold_async():
    while not is_over():
        await asyncio.sleep(0.1)

@task
async def in_loop():
    note("in_loop")
    await hold_async()

@task
def in_thread():
    note("in_thread")
    hold()

@define(queue="{queue}", run_in="process")
def in_process():
    note("in_process")
    hold()

@task
async def neighbour(name: str):
    with contextlib.ExitStack() as stack:
        blocked = name.split("+")
        for each in blocked:
            globals()[each](stack)
        note("blocked")
        if "event_loop" in blocked:
            hold()
        await hold_async()

def in_background(function):
    threading.Thread(target=function).start()

def event_loop(stack):
    pass

def default_pool(stack):
    for _ in range(64):
        asyncio.get_running_loop().run_in_executor(None, hold)

def name_lookups(stack):
    look_up = socket.getaddrinfo
    def silent(host, *arguments, **options):
        if host == "localhost":
            hold()
        return look_up(host, *arguments, **options)
    stack.enter_context(patch("socket.getaddrinfo", silent))

def stderr(stack):
    logging.basicConfig(force=True)  # unlike the worker's own handler, this one blocks the loop
    asyncio.get_running_loop().call_soon(log.warning, "x" * 2_000_000)

def lock(shared):
    taken = threading.Event()
    def keep():
        with shared:
            taken.set()
            hold()
    in_background(keep)
    taken.wait()
    asyncio.get_running_loop().call_soon(log.error, "a line")

def log_handler(stack):
    log.error("the first line")
    lock(logging.root.handlers[0].lock)

def logging_lock(stack):
    log.setLevel("INFO")  # as dictConfig does, this empties the caches
    lock(logging._lock)

def connections(stack):
    async def poll():
        await current_client().claim(worker="w", queue="empty", wait_ms=60_000)
    for _ in range(120):
        stack.callback(asyncio.create_task(poll()).cancel)

def open_files(stack):
    resource.setrlimit(resource.RLIMIT_NOFILE, (200, 200))
    def leak():
        files = []
        while not is_over():
            with contextlib.suppress(OSError):
                while True:
                    files.append(os.open(os.devnull, os.O_RDONLY))
            time.sleep(0.01)
        for each in files:
            os.close(each)
    in_background(leak)

def threads(stack):
    refusal = RuntimeError("can't start new thread")
    stack.enter_context(patch("threading.Thread.start", side_effect=refusal))
"""
BLOCKED = [
    "default_pool",
    "name_lookups",
    "name_lookups+event_loop",
    "stderr",
    "log_handler",
    "logging_lock",
    "connections",
    "open_files",
    "open_files+event_loop",
    "threads+event_loop",
]


async def until_noted(project, *events):
    async with asyncio.timeout(120):
        while not all((project.directory / event).exists() for event in events):  # noqa: ASYNC110
            await asyncio.sleep(0.1)


@pytest.mark.timeout(400)
async def test_no_lease_is_lost_while_a_resource_is_blocked_through_a_restart(tmp_path):
    async with contextlib.AsyncExitStack() as stack:
        enter = stack.enter_async_context
        cluster = await enter(RealCluster.in_directory(tmp_path / "cluster", names=["a"]))
        url = cluster.url("a").replace("127.0.0.1", "localhost")
        projects, jobs = {}, {}
        for blocked in BLOCKED:
            directory = tmp_path / blocked.replace("+", "-")
            directory.mkdir()
            projects[blocked] = project = await enter(open_project(directory, [url]))
            project.write(TASKS)
            await (await project.run(f"worker tasks --lease {LEASE_S}s")).ready()
            jobs |= {(blocked, kind): await project.call(kind) for kind in KINDS}
        stack.callback((tmp_path / "over").touch)
        for project in projects.values():
            await until_noted(project, *KINDS)
        for blocked, project in projects.items():
            jobs[blocked, "neighbour"] = await project.call("neighbour", blocked)
            await until_noted(project, "blocked")

        await asyncio.sleep(LEASE_S)
        await cluster.kill("a")
        await cluster.restart("a")
        await asyncio.sleep(2 * LEASE_S)

        (tmp_path / "over").touch()
        (unread,) = projects["stderr"].programs
        await unread.process.stdout.readexactly(2_000_000)
        ended = {key: await projects[key[0]].ended(job) for key, job in jobs.items()}
        assert {key: view.reason for key, view in ended.items() if view.state != "succeeded"} == {}
        await unread.expect("has blocked the event loop")
        await unread.expect(r"stream\.write\(")


UNREAD_TASKS = """\
import asyncio, logging, os, time
from timeball.client import task as define

task = define(queue="{queue}")

@define(queue="{queue}", timeout_ms=10_000)
async def healthy():
    os.mkdir("healthy")
    while not os.path.exists("logging"):
        await asyncio.sleep(0.05)
    await asyncio.sleep(1)

@task
async def fails():
    os.mkdir("logging")
    for number in range(1_000):
        logging.getLogger("shop").warning("line %d %s", number, "x" * 1_000)
    raise ValueError("the last line")

@task
def prints():
    os.mkdir("printing")
    print("x" * 2_000_000)
"""


async def test_jobs_end_and_no_line_is_lost_while_nobody_reads_the_log(tmp_path, shared_cluster):
    async with open_project(tmp_path, shared_cluster.urls) as project:
        project.write(UNREAD_TASKS)
        worker = await project.run("worker tasks")
        await worker.ready()
        healthy = await project.call("healthy")
        await until_noted(project, "healthy")
        failing = await project.call("fails")
        await project.result(healthy)
        assert (await project.ended(failing)).attempts[0].message == "the last line"

        worker.process.terminate()
        assert await worker.exit_code() == 0
        assert re.findall(r"shop: line (\d+)", worker.output) == [str(n) for n in range(1_000)]
        assert "ValueError: the last line" in worker.output


async def test_stopping_worker_releases_a_job_that_hangs_in_the_unread_log(
    tmp_path, shared_cluster
):
    async with open_project(tmp_path, shared_cluster.urls) as project:
        project.write(UNREAD_TASKS)
        worker = await project.run("worker tasks --drain 100ms")
        await worker.ready()
        job = await project.call("prints", attempts=2)
        await until_noted(project, "printing")
        worker.process.terminate()
        async with asyncio.timeout(60):
            while worker.process.returncode is None:  # noqa: ASYNC110 (`wait` needs the pipe read)
                await asyncio.sleep(0.1)
        assert (await project.client.wait(job, wait_ms=0)).state == "scheduled"


LEAKING_TASK = """\
import os, resource
from timeball.client import task

@task(queue="{queue}", run_in="{run_in}")
def leaks():
    resource.setrlimit(resource.RLIMIT_NOFILE, (200, 200))
    while True:
        os.open(os.devnull, os.O_RDONLY)
"""


@pytest.mark.parametrize("run_in", ["thread", "process"])
async def test_task_that_has_used_up_the_open_files_fails_with_its_error(
    tmp_path, shared_cluster, run_in
):
    async with open_project(tmp_path, shared_cluster.urls) as project:
        project.write(LEAKING_TASK.replace("{run_in}", run_in))
        await (await project.run("worker tasks")).ready()
        (attempt,) = (await project.ended(await project.call("leaks"))).attempts
        assert "Too many open files" in attempt.message
        assert "in leaks" in attempt.backtrace
