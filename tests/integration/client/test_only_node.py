"""A real worker finishes jobs while the only node is down, or stops with it."""

import asyncio
import signal
from itertools import product

import pytest

from support.real_clusters import RealCluster
from support.tasks.worker_programs import open_project

TASKS = """\
import os, time
from timeball import task

@task(queue="{queue}")
def work(name):
    os.write(1, f"began {name}\\n".encode())
    while not os.path.exists(name):
        time.sleep(0.05)
"""
STEPS = """
import sentry_sdk
from timeball import current_execution
from timeball.client.sentry import TimeballIntegration

class Discard(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        pass

sentry_sdk.init(
    dsn="http://key@127.0.0.1/1",
    transport=Discard(),
    integrations=[TimeballIntegration()],
    auto_enabling_integrations=False,
)

@task(queue="{queue}")
def in_thread(name):
    current_execution().sync.checkpoint("charge", work.function, name)

@task(queue="{queue}", run_in="process")
def in_process(name):
    in_thread.function(name)
"""


@pytest.fixture
async def node(tmp_path):
    async with RealCluster.in_directory(tmp_path, names=["a"]) as cluster:
        yield cluster


@pytest.fixture
async def project(tmp_path, node):
    async with open_project(tmp_path, node.urls) as project:
        project.write(TASKS)
        yield project


@pytest.mark.parametrize("options", ["", "--max-jobs 14"], ids=["stuck", "recycled"])
async def test_a_process_that_is_replaced_in_an_outage_keeps_its_outcomes(node, project, options):
    worker = await project.run(
        f"worker tasks --concurrency 20 --lease 4s --kill-grace 0s {options}"
    )
    await project.call("work", "export")
    payments = [await project.call("work", "payment") for _ in range(13)]
    await worker.expect("began", 14)
    await node.kill("a")
    (project.directory / "payment").touch()
    await asyncio.sleep(16)
    await node.restart("a")
    for payment in payments:
        await project.result(payment)
    await worker.expect("is stuck")
    await worker.ready(2)
    assert worker.output.count("began payment") == 13


async def test_a_job_runs_once_if_its_worker_and_the_node_get_sigterm_together(node, project):
    worker = await project.run("worker tasks --processes 2")
    job = await project.call("work", "payment")
    await worker.expect("began")
    node.signal("a", signal.SIGTERM)
    worker.process.terminate()
    await asyncio.sleep(7)
    (project.directory / "payment").touch()
    assert (await worker.exit_code(), await node.wait("a")) == (0, 0)
    await node.restart("a")
    assert (await project.ended(job)).state == "succeeded"


async def test_steps_that_finish_before_or_after_their_lease_in_an_outage_run_once(node, project):
    project.write(TASKS + STEPS)
    worker = await project.run("worker tasks --concurrency 6 --lease 4s")
    calls = [*product(("work", "in_thread"), ("early", "late")), ("in_process", "early")]
    jobs = [await project.call(*call, attempts=2) for call in calls]
    await worker.expect("began", 5)
    await node.kill("a")
    (project.directory / "early").touch()
    await worker.expect("lost its lease", 2)
    (project.directory / "late").touch()
    await worker.expect("lost its lease", 3)
    await node.restart("a")
    for job in jobs:
        await project.result(job)
    worker.process.terminate()
    assert await worker.exit_code() == 0  # which reads the rest of its output
    assert (worker.output.count("began early"), worker.output.count("began late")) == (3, 2)
