"""Real jobs of one key never overlap, however they are cancelled, timed out or killed.

Each job's code holds a lock on its key's file, which the system frees if its process is killed. It
records whether it got the lock, and when it starts and stops.
"""

import asyncio
import os
import random
import signal
from collections import Counter
from contextlib import suppress

import pytest

from support.api_keys import ADMIN
from support.tasks.worker_programs import open_project
from timeball.client import Conflict

pytestmark = pytest.mark.asyncio(loop_scope="session")

TASKS = """\
import asyncio, fcntl, os, time
from timeball.client import current_execution, task

def record(*words):
    with open("records", "a") as file:
        print(*words, os.getpid(), time.monotonic(), file=file)

def work(name):
    key, job, seconds = name.split()
    with open(f"{key}.lock", "w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            record("overlap", key, job)
        record("start", key, job)
        time.sleep(float(seconds))
        record("stop", key, job)

@task(queue="{queue}")
async def to_thread(name):
    await asyncio.to_thread(work, name)

@task(queue="{queue}")
async def checkpoint(name):
    await current_execution().checkpoint("work", work, name)

@task(queue="{queue}")
def thread(name):
    work(name)

@task(queue="{queue}", run_in="process")
def process(name):
    work(name)
"""
KEYS = 50
ENDS = ("cancel", "timeout", "deadline", "kill", "none")


async def test_jobs_of_one_key_never_overlap(tmp_path, shared_cluster):
    await check_keys(tmp_path, shared_cluster, rounds=2, kills_worker=False)


async def test_many_jobs_of_one_key_never_overlap_when_their_worker_dies(tmp_path, shared_cluster):
    await check_keys(tmp_path, shared_cluster, rounds=8, kills_worker=True)


async def check_keys(tmp_path, shared_cluster, rounds, kills_worker):
    rng = random.Random(rounds)
    path = tmp_path / "records"
    path.touch()

    def records(kind):
        lines = path.read_text().splitlines(keepends=True)
        return [line.split()[1:] for line in lines if line.startswith(kind) and line[-1] == "\n"]

    async with open_project(tmp_path, shared_cluster.urls) as project:
        project.write(TASKS)
        async with ADMIN.client(shared_cluster.urls) as admin:
            await admin.update_queue(project.queue, max_concurrency_per_key=1)
        command = f"worker tasks --concurrency {KEYS} --lease 5s"
        worker = await project.run(command)
        await worker.ready()

        jobs = {}
        for number in range(rounds * KEYS):
            kind = rng.choices(["to_thread", "checkpoint", "thread", "process"], [5, 5, 3, 1])[0]
            end = rng.choice(ENDS)
            limit = {"timeout": {"timeout_ms": 300}, "deadline": {"deadline_ms": 1_000}}
            key = f"k{number % KEYS}"
            name = f"{key} {number} {rng.uniform(0.8, 1.5)}"
            started = await project.call(kind, name, concurrency_key=key, **limit.get(end, {}))
            jobs[str(number)] = started, kind, end

        async def interrupt():
            seen = set()
            while True:
                for _, job, pid, _ in records("start"):
                    execution_id, kind, end = jobs[job]
                    if job in seen:
                        continue
                    seen.add(job)
                    if end == "kill" and kind == "process":
                        with suppress(ProcessLookupError):
                            os.kill(int(pid), signal.SIGKILL)
                    elif end in ("cancel", "kill"):
                        with suppress(Conflict):  # it has ended
                            await project.client.cancel_execution(execution_id)
                    if kills_worker and len(seen) == 3 * KEYS:
                        worker.process.kill()
                        await project.run(command)
                await asyncio.sleep(0.02)

        async with asyncio.TaskGroup() as group:
            interrupting = group.create_task(interrupt())
            ended = [await project.ended(execution_id) for execution_id, _, _ in jobs.values()]
            interrupting.cancel()

    assert records("overlap") == []
    assert len({key for key, *_ in records("start")}) > KEYS // 2
    states = Counter(execution.state for execution in ended)
    assert states.keys() == {"succeeded", "cancelled", "dead"}
    print(len(records("start")), "starts;", states)
