"""`timeball worker` with tasks that hang, crash and leak, and in awkward surroundings."""

import asyncio
import os
import random
import re
import signal
import sys
from collections import defaultdict

import pytest
import pytest_asyncio

from support.tasks.worker_programs import open_project

pytestmark = pytest.mark.asyncio(loop_scope="session")

TASKS = """\
import asyncio, fcntl, logging, os, signal, subprocess, threading, time
from timeball.client import *

task = task(queue="{queue}")

def enter():
    '''Lock a file until this attempt or its process ends, and note whether another holds it.'''
    execution = current_execution().execution_id
    lock = open(execution, "w")
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.write(1, f"OVERLAP {execution}\\n".encode())
    os.write(1, f"began {execution} in {os.getpid()}\\n".encode())
    return lock

@task
def healthy(name: str = ""):
    with enter():
        time.sleep(0.02)
        while name and not os.path.exists(name):
            time.sleep(0.02)
    return os.getpid()

@task
def probe():
    open(current_execution().execution_id, "w").close()
    while not os.path.exists("go"):
        time.sleep(0.02)

@task
def hang():
    with enter():
        logging.getLogger("app").warning("calling the bank")
        time.sleep(600)

@task
async def block():
    with enter():
        time.sleep(600)

@task
def slow():
    with enter():
        time.sleep(0.5)

@task
def crash():
    with enter():
        os.kill(os.getpid(), signal.SIGKILL)

@task
def leak():
    threading.Thread(target=time.sleep, args=(600,), name="leaked", daemon=False).start()
    return os.getpid()

@task
def fail():
    raise ValueError("no such user")

@task
def shell():
    command = "echo shell began; until [ -e go ]; do sleep 0.02; done"
    subprocess.run(command, shell=True, check=True)
"""


@pytest_asyncio.fixture(loop_scope="session")
async def project(tmp_path, shared_cluster):
    async with open_project(tmp_path, shared_cluster.urls) as project:
        project.write(TASKS)
        yield project


async def until(condition):
    async with asyncio.timeout(40):
        while not condition():  # noqa: ASYNC110 (it observes other processes)
            await asyncio.sleep(0.05)


def has_ended(pid):
    return not os.path.exists(f"/proc/{pid}")


async def test_a_stuck_task_is_shown_and_its_process_is_replaced(project):
    client, name = project.client, project.queue
    worker = await project.run(f"worker tasks --name {name} --kill-grace 0s")
    long, hung = await project.call("healthy", "go"), await project.call("hang", timeout_ms=2_500)
    await worker.expect(rf"ERROR .*{hung}.* failed: AttemptTimedOut: .* \(at tasks.py:\d+\)")
    first, second = await worker.ready(2)
    assert await project.result(await project.call("healthy")) == second
    [listed] = [one async for one in client.workers(queue=name)]
    assert (listed.running, listed.stuck) == (2, 1)
    (project.directory / "go").touch()
    assert await project.result(long) == first
    [attempt] = (await project.ended(hung)).attempts
    assert (attempt.outcome, attempt.error_type) == ("timed_out", "AttemptTimedOut")
    assert "time.sleep(600)" in attempt.backtrace
    assert "calling the bank" in attempt.output
    assert await project.result(await project.call("healthy")) == second
    worker.process.terminate()
    assert await worker.exit_code() == 0


SIGNALS_ITSELF_AFTER_EXEC = """\
import os, signal
if "_TIMEBALL_HANDOVER" in os.environ:
    os.kill(os.getpid(), signal.SIGTERM)
"""


async def test_a_signal_just_after_a_worker_has_replaced_its_process_stops_it_cleanly(project):
    (project.directory / "sitecustomize.py").write_text(SIGNALS_ITSELF_AFTER_EXEC)
    before = ("env", f"PYTHONPATH={project.directory}")
    worker = await project.run("worker tasks --kill-grace 0s", before)
    hung = await project.call("hang", timeout_ms=2_500)
    assert await worker.exit_code() == 0
    assert (await project.ended(hung)).attempts[0].outcome == "timed_out"


async def test_a_recycled_process_ends_despite_a_thread_and_is_replaced_despite_a_task(project):
    worker = await project.run("worker tasks --max-jobs 1 --drain 1ms")
    leaker = await project.result(await project.call("leak"))
    hung = await project.call("hang", attempts=2)
    await worker.expect(f"began {hung}")
    await until(lambda: has_ended(leaker))
    await worker.expect(r"thread 'leaked' is at")
    await worker.ready(3)
    worker.process.terminate()
    assert await worker.exit_code() == 0
    view = await project.client.execution(hung, consistency="strong")
    assert (view.attempts_used, view.attempts[0].outcome) == (0, "released")


async def test_ctrl_c_does_not_use_the_attempt_of_a_task_with_a_subprocess(project):
    worker = await project.run("worker tasks")
    job = await project.call("shell", attempts=2)
    await worker.expect("shell began")
    os.killpg(worker.process.pid, signal.SIGINT)
    assert await worker.exit_code() == 0
    assert (await project.client.execution(job, consistency="strong")).attempts_used == 0


async def test_process_tasks_run_beside_files_named_like_standard_modules(project):
    for name in ("signal", "email", "queue"):
        (project.directory / f"{name}.py").write_text("raise ImportError('the wrong module')\n")
    project.write(
        "import email.utils\nfrom timeball.client import task\n"
        "@task(queue='{queue}', run_in='process')\ndef work(): return 1\n"
    )
    await project.run("worker tasks")
    assert await project.result(await project.submit()) == 1


async def test_a_worker_that_adopts_orphans_reaps_them(project):
    like_process_1 = (
        "import ctypes, os, sys; ctypes.CDLL(None).prctl(36, 1, 0, 0, 0);"
        "os.execv(sys.argv[1], sys.argv[1:])"
    )
    worker = await project.run(
        f"worker --queue {project.queue} --task work --exec 'sleep 30 & echo $!'",
        before=(sys.executable, "-c", like_process_1),
    )
    orphan = await project.result(await project.submit())
    await until(lambda: has_ended(int(orphan)))
    worker.process.terminate()
    assert await worker.exit_code() == 0


async def test_the_logging_configuration_of_the_tasks_wins_and_failures_are_logged(project):
    configuration = (
        "import logging.config\nlogging.config.dictConfig({'version': 1})\n"
        "logging.basicConfig(format='own format: %(message)s')\n"
    )
    project.write(configuration + TASKS)
    worker = await project.run("worker tasks")
    job = await project.call("fail")
    await project.ended(job)
    worker.process.terminate()
    await worker.exit_code()
    assert re.search(rf"own format: task 'fail' \(execution {job}.* no such user", worker.output)


async def test_hanging_and_crashing_tasks_are_logged_and_leave_every_slot_usable(project):
    """Set TIMEBALL_CHAOS_SEED and TIMEBALL_CHAOS_ROUNDS for other and longer runs."""
    rng = random.Random(int(os.environ.get("TIMEBALL_CHAOS_SEED", "1")))
    client, slots = project.client, 4
    options = f"--concurrency {slots} --processes 2 --lease 3s --kill-grace 0s --drain 1s"
    worker = await project.run(f"worker tasks {options}")
    reading = asyncio.create_task(worker.process.stdout.read())
    kinds = ["healthy"] * 30 + ["hang", "block", "slow", "crash", "leak", "fail"]
    kinds *= int(os.environ.get("TIMEBALL_CHAOS_ROUNDS", "1"))
    rng.shuffle(kinds)
    jobs = {}
    for kind in kinds:
        timeout_ms = 200 if kind in ("hang", "block", "slow") else None
        attempts = {"healthy": 10, "leak": 10, "slow": 2, "crash": 2}.get(kind, 1)
        jobs[await project.call(kind, attempts=attempts, timeout_ms=timeout_ms)] = kind
        await asyncio.sleep(rng.random() / 50)
    views = {job: await project.ended(job) for job in jobs}
    for job, kind in jobs.items():
        assert views[job].state == ("succeeded" if kind in ("healthy", "leak") else "dead"), kind

    probes = [await project.call("probe", attempts=10) for _ in range(2 * slots)]

    await until(lambda: all((project.directory / job).exists() for job in probes))
    (project.directory / "go").touch()
    for job in probes:
        await project.result(job)
    listed = [one async for one in client.workers(queue=project.queue)]
    assert sum(one.running for one in listed) == 0
    worker.process.terminate()
    async with asyncio.timeout(60):
        output = (await reading).decode()
        assert await worker.process.wait() == 0

    assert "OVERLAP" not in output
    logged = defaultdict(set)
    for job, text in re.findall(r"\(execution (\S+), attempt .*?\) (failed|follows)", output):
        logged[job].add(text)
    for job, view in views.items():
        for attempt in view.attempts:
            if attempt.error_type:
                assert "failed" in logged[job], (attempt, output)
            elif attempt.outcome in ("lease_expired", "timed_out") and f"began {job}" in output:
                pid = attempt.worker.split("-")[-2]
                assert logged[job] or f"process {pid} was ended by signal 9" in output, attempt
