"""The timeout of a task in a process counts from its start, and not from its process's."""

import pytest
import pytest_asyncio

from support.tasks.worker_programs import open_project

pytestmark = pytest.mark.asyncio(loop_scope="session")

TASKS = """\
import multiprocessing, os, time
from timeball import task
from timeball.client.worker import heartbeats

heartbeats.IMPORT_MS = int(os.environ["LIMIT_MS"])
if multiprocessing.parent_process():
    time.sleep(int(os.environ["IMPORT_S"]))

@task(queue="{queue}", run_in="process")
def convert(name):
    time.sleep(600 if name == "endless" else 0)
"""


@pytest_asyncio.fixture(loop_scope="session")
async def project(tmp_path, shared_cluster):
    async with open_project(tmp_path, shared_cluster.urls) as project:
        project.write(TASKS)
        yield project


async def test_a_slow_import_neither_uses_nor_lifts_the_timeout(project):
    await project.run("worker tasks", before=("env", "IMPORT_S=3", "LIMIT_MS=600000"))
    quick = await project.call("convert", "quick", timeout_ms=2_500)
    endless = await project.call("convert", "endless", timeout_ms=2_500)
    assert (await project.ended(quick)).state == "succeeded"
    [attempt] = (await project.ended(endless)).attempts
    assert "exceeded its timeout_ms" in attempt.message


async def test_an_import_that_hangs_is_ended_and_named(project):
    await project.run("worker tasks", before=("env", "IMPORT_S=600", "LIMIT_MS=3000"))
    job = await project.call("convert", "quick", timeout_ms=2_500)
    [attempt] = (await project.ended(job)).attempts
    assert attempt.outcome == "timed_out"
    assert "did not finish importing" in attempt.message
