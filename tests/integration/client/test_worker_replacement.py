"""A worker with an API key and a private CA replaces its process, and reports what it abandons."""

import pytest
import pytest_asyncio

from support import api_keys
from support.tasks.worker_programs import open_project

pytestmark = pytest.mark.asyncio(loop_scope="session")

TASKS = """\
import os, subprocess, time
from timeball.client import task

@task(queue="{queue}")
def hang():
    os.chdir("/")  # the worker's files have relative paths
    print("hanging")
    time.sleep(600)

@task(queue="{queue}")
def healthy():
    return "well"

@task(queue="{queue}")
def pay():
    print("paying")
    while not os.path.exists("frozen"):
        time.sleep(0.05)

@task(queue="{queue}")
async def freeze():
    open("frozen", "w").close()
    time.sleep(600)

@task(queue="{queue}")
async def block():
    from timeball.client.worker.hosting import process
    process._STOP_S = 0.0
    report = process.Abandoned.report
    process.Abandoned.report = lambda self: (time.sleep(2), report(self))  # a slow connection
    subprocess.run("echo blocking; exec sleep 600", shell=True)
"""
WORKER = "worker tasks --api-key-file worker.key --ca-file ca.pem"


@pytest_asyncio.fixture(loop_scope="session")
async def project(tmp_path, shared_cluster):
    (tmp_path / "worker.key").write_text(api_keys.WORKER.secret)
    (tmp_path / "ca.pem").write_bytes(shared_cluster.ca_file.read_bytes())
    async with open_project(tmp_path, shared_cluster.urls) as project:
        project.write(TASKS)
        yield project


@pytest.mark.parametrize("options", ["", "--max-jobs 100"], ids=["alone", "supervised"])
async def test_a_stuck_task_is_reported_and_its_process_is_replaced(project, options):
    worker = await project.run(f"{WORKER} --kill-grace 0s {options}")
    hung = await project.call("hang", timeout_ms=2_500)
    await worker.expect("is stuck")
    await worker.ready(2)
    assert [one.outcome for one in (await project.ended(hung)).attempts] == ["timed_out"]
    assert await project.result(await project.call("healthy")) == "well"
    worker.process.terminate()
    assert await worker.exit_code() == 0
    assert "Traceback" not in worker.output


@pytest.mark.parametrize(("attempts", "ending"), [(2, (0, "released")), (1, (1, "failed"))])
async def test_a_supervisor_reports_the_job_that_outlasts_the_drain(project, attempts, ending):
    worker = await project.run(f"{WORKER} --max-jobs 100 --drain 1ms")
    hung = await project.call("hang", attempts=attempts)
    await worker.expect("hanging")
    worker.process.terminate()
    assert await worker.exit_code() == 0
    view = await project.client.execution(hung, consistency="strong")
    assert (view.attempts_used, view.attempts[0].outcome) == ending


async def test_a_job_whose_program_is_killed_at_the_exit_deadline_is_released(project):
    worker = await project.run(f"{WORKER} --drain 1ms")
    job = await project.call("block", attempts=2)
    await worker.expect("blocking")
    worker.process.terminate()
    await worker.exit_code()
    view = await project.client.execution(job, consistency="strong")
    assert (view.attempts_used, view.attempts[0].outcome) == (0, "released")


async def test_the_log_does_not_promise_a_retry_of_a_cancelled_job_that_is_stuck(project):
    worker = await project.run(f"{WORKER} --kill-grace 0s")
    hung = await project.call("hang", attempts=3)
    await worker.expect("hanging")
    await project.client.cancel((await project.client.execution(hung)).job_id)
    [line] = await worker.expect(".* is stuck.*")
    assert "retried" not in line
    assert (await project.ended(hung)).state == "cancelled"


async def test_a_job_that_ends_while_a_stuck_task_blocks_the_loop_runs_once(project):
    worker = await project.run(f"{WORKER} --kill-grace 0s")
    payment = await project.call("pay")
    await worker.expect("paying")
    await project.call("freeze", timeout_ms=2_500)
    await worker.ready(2)
    assert [one.outcome for one in (await project.ended(payment)).attempts] == ["succeeded"]
