"""A task's C call holds the GIL of a real worker for longer than its leases."""

import asyncio
import os
import signal
import time
from pathlib import Path

import pytest
import pytest_asyncio

from support.real_clusters import RealCluster
from support.tasks.worker_programs import open_project
from timeball.client import Client

pytestmark = pytest.mark.asyncio(loop_scope="session")

LEASE_S = 3
WORKER = f"worker tasks --lease {LEASE_S}s"
TASKS = f"""\
import ctypes, os, time
from datetime import timedelta
from timeball import App

app = App("{{queue}}")
task = lambda function: app.task(name=function.__name__, queue="{{queue}}")(function)
libc = ctypes.PyDLL(None)  # its calls keep the GIL

@task
def solve(name: int = {3 * LEASE_S}):
    print("solving", os.getpid())
    libc.sleep(name)
    return os.getpid()

@task
def parse():
    print("parsing", os.getpid())
    for _ in range({3 * LEASE_S * 2}):
        libc.usleep(500_000)

@task
def neighbour():
    print("idling", os.getpid())
    while not os.path.exists("go"):
        time.sleep(0.02)

@task
def fork():
    if not (child := os.fork()):
        os._exit(7)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])

if __name__ == "__main__":
    app.run(lease=timedelta(seconds={LEASE_S}))
"""
AS_SCRIPT = ("sh", "-c", 'exec "$0" tasks.py')
"""Runs the script in place of the command that follows."""


@pytest_asyncio.fixture(loop_scope="session")
async def project(tmp_path, shared_cluster):
    async with open_project(tmp_path, shared_cluster.urls) as project:
        project.write(TASKS)
        yield project


async def outcomes(project, job):
    return [attempt.outcome for attempt in (await project.ended(job)).attempts]


def stand_ins(worker):
    """List the worker's children, which with these tasks are only its stand-ins."""
    files = Path(f"/proc/{worker}/task").glob("*/children")
    return [int(pid) for file in files for pid in file.read_text().split()]


def has_idle_stand_in(worker):
    """Whether it has imported the client, which on a busy host takes as long as these leases."""
    directories = [Path(f"/proc/{pid}") for pid in stand_ins(worker)]
    return any(
        "msgspec" in (each / "maps").read_text() and ") S " in (each / "stat").read_text()
        for each in directories
    )


async def test_a_call_of_three_leases_runs_once_in_each_kind_of_worker(tmp_path, shared_cluster):
    async def solve(name, options, before=()):
        (directory := tmp_path / f"gil-{name}").mkdir()
        async with open_project(directory, shared_cluster.urls) as project:
            project.write(TASKS)
            worker = await project.run(f"{WORKER} {options}", before)
            pids = await worker.ready(2 if options else 1)
            async with asyncio.timeout(60):
                while not all(map(has_idle_stand_in, pids)):  # noqa: ASYNC110 (it tells nobody)
                    await asyncio.sleep(0.05)
            neighbour = await project.call("neighbour", attempts=2)
            await worker.expect("idling")
            job = await project.call("solve", attempts=2)
            await worker.expect("solving")
            later = await project.call("fork")  # an open claim gets it, and it has one attempt
            assert await outcomes(project, job) == ["succeeded"]
            (directory / "go").touch()
            assert await outcomes(project, neighbour) == ["succeeded"]
            assert await project.result(later) == 7
            worker.process.terminate()
            assert await worker.exit_code() == 0
            assert worker.output.count("solving") == worker.output.count("idling") == 1
            assert "could not run" not in worker.output

    async with asyncio.TaskGroup() as group:
        group.create_task(solve("alone", ""))
        group.create_task(solve("two", "--processes 2"))
        group.create_task(solve("script", "", AS_SCRIPT))


async def test_many_shorter_calls_in_a_row_run_once(project):
    await project.run(WORKER)
    assert await outcomes(project, await project.call("parse", attempts=2)) == ["succeeded"]


async def test_a_supervisor_spares_a_process_whose_leases_are_kept(project):
    project.write(
        "from timeball.client.worker.hosting import run, supervisor\n"
        "supervisor.SILENCE_S = 0\n"
        "if __name__ == '__main__': run.run_worker(['tasks'], processes=2, lease_ms=3_000)\n"
        + TASKS
    )
    await project.run(WORKER, AS_SCRIPT)
    await project.result(await project.call("solve"))


async def test_a_call_runs_once_across_a_failover(tmp_path):
    (directory := tmp_path / "project").mkdir()
    async with (
        RealCluster.in_directory(tmp_path / "nodes") as cluster,
        open_project(directory, cluster.urls) as project,
    ):
        project.write(TASKS)
        worker = await project.run("worker tasks --lease 5s")
        job = await project.call("solve", 18, attempts=2)
        await worker.expect("solving")
        await asyncio.sleep(3)  # the stand-in has a connection by now
        await cluster.kill(await cluster.leader())
        assert await outcomes(project, job) == ["succeeded"]


async def test_a_call_runs_once_in_a_directory(project):
    address = f"dir:{project.directory}/jobs"
    variables = ("TIMEBALL_API_KEY=", "TIMEBALL_CA_FILE=", f"TIMEBALL_URLS={address}")
    await project.run(WORKER, ("env", *variables, *AS_SCRIPT))
    async with Client(address) as project.client:
        assert await outcomes(project, await project.call("solve", attempts=2)) == ["succeeded"]


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
async def test_a_worker_that_is_killed_or_stopped_in_the_call_loses_its_lease(project, number):
    worker = await project.run(WORKER)
    job = await project.call("solve", 600)
    (pid,) = map(int, await worker.expect(r"solving (\d+)"))
    await asyncio.sleep(LEASE_S + 1)
    assert (await project.client.execution(job)).state in ("leased", "running")
    os.kill(pid, number)
    signalled_s = time.monotonic()
    assert await outcomes(project, job) == ["lease_expired"]
    assert time.monotonic() - signalled_s < 3 * LEASE_S  # the host may stall
    if number == signal.SIGSTOP:
        worker.process.kill()
    await worker.exit_code()  # the stand-in shares its output, so that has ended too


@pytest.mark.parametrize("options", ["", "--processes 2"])
async def test_a_call_that_never_returns_times_out(project, options):
    worker = await project.run(f"{WORKER} --kill-grace 1s {options}")
    job = await project.call("solve", 600, timeout_ms=4_000)
    (pid,) = map(int, await worker.expect(r"solving (\d+)"))
    assert await outcomes(project, job) == ["timed_out"]
    if options:
        await worker.expect(f"process {pid} is stuck in C code")
        with pytest.raises(ProcessLookupError):
            os.kill(pid, 0)
    else:
        worker.process.kill()


async def test_the_timeout_of_a_neighbour_does_not_end_the_call(project):
    worker = await project.run(f"{WORKER} --kill-grace 1s --max-jobs 100")
    neighbour = await project.call("neighbour", timeout_ms=2_500)
    await worker.expect("idling")
    await project.result(await project.call("solve"))
    (project.directory / "go").touch()
    assert await outcomes(project, neighbour) == ["timed_out"]
    assert "killing it" not in worker.output


async def test_a_cancelled_call_ends_with_its_process(project):
    worker = await project.run(f"{WORKER} --kill-grace 1s --max-jobs 100")
    job = await project.call("solve", 600)
    await worker.expect("solving")
    await project.client.cancel(job.partition("-")[0])
    await worker.expect("is stuck in C code")
    assert (await project.ended(job)).state == "cancelled"


async def test_a_stand_in_that_dies_is_replaced(project):
    worker = await project.run(WORKER)
    (pid,) = await worker.ready()
    (first,) = stand_ins(pid)
    os.kill(first, signal.SIGKILL)
    async with asyncio.timeout(60):
        while stand_ins(pid) in ([], [first]):  # noqa: ASYNC110 (other processes tell nobody)
            await asyncio.sleep(0.05)
    await project.result(await project.call("solve", 2 * LEASE_S))
