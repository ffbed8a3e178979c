"""Clients and workers in a process that gevent has patched."""

import asyncio
import os
import sys

import pytest

from support.api_keys import APP
from support.tasks.worker_programs import open_project

pytestmark = pytest.mark.asyncio(loop_scope="session")

TASKS = """\
from timeball.client import task

@task(queue="{queue}")
def double(number: int) -> int:
    return 2 * number

@task(queue="{queue}")
def parent():
    double.enqueue(1)
"""
PATCH = "from gevent import monkey; monkey.patch_all()\n"
WEB_SERVER = """\
import gevent, tasks
requests = [gevent.spawn(lambda n=n: tasks.double.enqueue(n).result()) for n in range(20)]
assert [request.get() for request in requests] == list(range(0, 40, 2))

def enqueue(n):
    with gevent.Timeout(0.002 * n if n < 10 else None, RuntimeError(n)):
        return tasks.double.enqueue(n)

gevent.get_hub().exception_stream = None
gevent.joinall(requests := [gevent.spawn(enqueue, n) for n in range(20)])
assert all(each.successful() or each.exception.args == (n,) for n, each in enumerate(requests))
assert [each.get().result() for each in requests[10:]] == list(range(20, 40, 2))
"""


async def test_greenlets_can_enqueue_and_a_patched_worker_says_why_its_tasks_cannot(
    tmp_path, shared_cluster
):
    async with open_project(tmp_path, shared_cluster.urls) as project:
        project.write(TASKS)
        (tmp_path / "site").mkdir()
        (tmp_path / "site/sitecustomize.py").write_text(PATCH)
        worker = await project.run("worker tasks", ("env", f"PYTHONPATH={tmp_path / 'site'}"))
        [attempt] = (await project.ended(await project.call("parent"))).attempts
        assert "gevent has patched" in attempt.message
        await worker.expect("WARNING .* Do not call monkey.patch_all")
        variables = APP.variables(shared_cluster.urls) | {"PYTHONPATH": str(tmp_path)}
        server = await asyncio.create_subprocess_exec(
            sys.executable, "-c", PATCH + WEB_SERVER, cwd=tmp_path, env=os.environ | variables
        )
        assert await server.wait() == 0


READERS = """\
from gevent import monkey; monkey.patch_all(thread=False)
import gevent
from timeball.client import SyncClient
client = SyncClient(timeout_ms=10_000)
job = client.create(queue="greenlets")
waits = [gevent.spawn(client.wait, job.execution_id, wait_ms=100) for _ in range(20)]
assert {each.get().state for each in waits} == {"scheduled"}
"""


async def test_greenlets_take_turns_to_connect_although_threads_are_not_patched(shared_cluster):
    environment = APP.environment(shared_cluster.urls)
    program = await asyncio.create_subprocess_exec(sys.executable, "-c", READERS, env=environment)
    assert await program.wait() == 0


async def test_patched_worker_stops_without_a_traceback(tmp_path, shared_cluster):
    async with open_project(tmp_path, shared_cluster.urls) as project:
        project.write(TASKS)
        (tmp_path / "site").mkdir()
        (tmp_path / "site/sitecustomize.py").write_text(PATCH)
        worker = await project.run("worker tasks", ("env", f"PYTHONPATH={tmp_path / 'site'}"))
        await worker.ready()
        worker.process.terminate()
        assert await worker.exit_code() == 0
        assert "Traceback" not in worker.output
