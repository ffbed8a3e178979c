"""The health endpoint and the metrics of `timeball worker`, and its replacement of processes."""

import asyncio
import socket

import aiohttp
import pytest
import pytest_asyncio
from prometheus_client.parser import text_string_to_metric_families

from support.tasks.worker_programs import open_project
from timeball.cluster.dev.local_cluster import free_ports

pytestmark = [pytest.mark.asyncio(loop_scope="session"), pytest.mark.slow]

TASKS = """\
import os, time
from timeball.client import *
from timeball.client.worker import on_startup
from timeball.client.worker.hosting.health import probe

probe.BLOCKED_NOT_READY_S = probe.BLOCKED_NOT_LIVE_S = 0.5
task = task(queue="{queue}")

def wait_for(name):
    while name and not os.path.exists(name):
        time.sleep(0.02)

@on_startup
def start():
    while os.path.exists("hold"):
        time.sleep(0.02)

@task
def work(name: str = ""):
    print("working")
    wait_for(name)
    return os.getpid()

@task
async def block():
    wait_for("unblock")

@task
def fail():
    raise ValueError
"""


@pytest_asyncio.fixture(loop_scope="session")
async def project(tmp_path, shared_cluster):
    async with open_project(tmp_path, shared_cluster.urls) as project:
        project.write(TASKS)
        yield project


class Endpoint:
    def __init__(self):
        self.address = f"127.0.0.1:{free_ports(1)[0]}"

    async def get(self, path):
        try:
            async with aiohttp.request("GET", f"http://{self.address}{path}") as response:
                return response.status, await response.text()
        except aiohttp.ClientConnectorError:
            return 0, ""

    async def expect(self, path, status, text=""):
        async with asyncio.timeout(40):
            while (got := await self.get(path))[0] != status or text not in got[1]:  # noqa: ASYNC110
                await asyncio.sleep(0.05)

    async def value(self, name, **labels):
        _, text = await self.get("/metrics")
        return sum(
            sample.value
            for family in text_string_to_metric_families(text)
            for sample in family.samples
            if sample.name == f"timeball_worker_{name}" and labels.items() <= sample.labels.items()
        )

    async def expect_value(self, value, name, **labels):
        async with asyncio.timeout(40):
            while await self.value(name, **labels) != value:  # noqa: ASYNC110
                await asyncio.sleep(0.05)


async def test_health_follows_a_worker_from_its_start_to_its_drain(project):
    health = Endpoint()
    (project.directory / "hold").touch()
    worker = await project.run(f"worker tasks --health {health.address}")
    await health.expect("/readyz", 503, "starting")
    await health.expect("/healthz", 200)
    (project.directory / "hold").unlink()
    await health.expect("/readyz", 200, "ok")
    await project.call("block")
    await health.expect("/healthz", 503, "the event loop has been blocked")
    (project.directory / "unblock").touch()
    await health.expect("/readyz", 200)
    await project.ended(await project.call("fail"))
    assert await health.value("jobs_total", task="fail", outcome="failed") == 1
    await project.call("work", "go")
    await worker.expect("working")
    assert (await health.value("busy_slots"), await health.value("slots")) == (1, 10)
    worker.process.terminate()
    await health.expect("/readyz", 503, "draining")
    await health.expect("/healthz", 200)
    (project.directory / "go").touch()
    assert await worker.exit_code() == 0


async def test_a_worker_without_its_cluster_is_live_but_not_ready(project):
    health = Endpoint()
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{closed.getsockname()[1]}"
        worker = await project.run(f"worker --exec true --url {url} --health {health.address}")
        await worker.expect(f"WARNING .* is waiting for the cluster at {url}")
        assert "is ready" not in worker.output
        await health.expect("/readyz", 503, "the cluster")
        await health.expect("/healthz", 200)


SLOW_DECLARATION = """
import asyncio
declare = Client.declare_tasks

async def slowly(*args):
    await asyncio.sleep(0.5)
    return await declare(*args)

Client.declare_tasks = slowly
"""


async def test_a_task_can_be_called_by_name_once_its_worker_is_ready(project):
    project.write(TASKS + SLOW_DECLARATION)
    [pid] = await (await project.run("worker tasks")).ready()
    job = await project.client.enqueue_task("work", {}, queue=project.queue)
    assert await project.result(job.execution_id) == pid


async def test_recycling_replaces_a_busy_process_at_once_and_keeps_the_counters(project):
    health = Endpoint()
    slow = await project.call("work", "go")
    worker = await project.run(f"worker tasks --max-jobs 1 --drain 1h --health {health.address}")
    await worker.expect("working")
    second = await project.result(await project.call("work"))
    await health.expect_value(1, "busy_slots")
    (project.directory / "go").touch()
    assert await project.result(slow) != second
    await health.expect_value(2, "jobs_total", task="work", outcome="succeeded")
    assert await health.value("job_duration_seconds_bucket", le="+Inf") == 2
    assert await health.value("restarts_total", reason="recycled") == 2


async def test_recycling_does_not_exceed_the_concurrency_before_the_drain_time(project):
    slow = await project.call("work", "go")
    worker = await project.run("worker tasks --max-jobs 1 --concurrency 1 --drain 1h")
    await worker.expect("working")
    second = await project.call("work")  # only now, so that it cannot start first
    assert (await project.client.wait(second, wait_ms=2_000)).state != "succeeded"
    (project.directory / "go").touch()
    assert await project.result(slow) != await project.result(second)


async def test_the_port_and_the_counters_outlast_the_switch_to_a_supervisor(project):
    health = Endpoint()
    worker = await project.run(f"worker tasks --kill-grace 0s --health {health.address}")
    await project.result(await project.call("work"))
    await project.ended(await project.call("work", "never", timeout_ms=2_500))
    await worker.expect("serving /healthz", 2)
    await project.result(await project.call("work"))
    await health.expect_value(2, "jobs_total", outcome="succeeded")
    await health.expect("/readyz", 200)
    assert await health.value("jobs_total", outcome="timed_out") == 1
    assert await health.value("restarts_total", reason="stuck") == 1
