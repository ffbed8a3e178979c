"""`timeball worker MODULE` and `timeball dev MODULE` as real processes."""

import asyncio
import json
import os
import re
import signal
import time
from collections import Counter
from urllib.request import Request, urlopen

import pytest
import pytest_asyncio

from support.api_keys import READER
from support.certificates import trusting_context
from support.tasks.worker_programs import free_dev_port, open_project
from timeball.client import Outbox
from timeball.cluster.dev.local_cluster import LOOPBACK, port_problem

pytestmark = pytest.mark.asyncio(loop_scope="session")

TASKS = """\
import os, pathlib, time
from timeball.client import *

hoard = []

@on_startup
def up():
    if os.path.exists("broken"):
        raise OSError("no database")

@on_shutdown
def down():
    print("down", os.getpid())

@task(queue="{queue}")
def work(until: str = "", grow: int = 0):
    print("working", os.getpid())
    hoard.append(b"x" * grow)
    while until and not os.path.exists(until):
        current_execution().raise_if_cancelled()
        time.sleep(0.02)
    return os.getpid()
"""


@pytest_asyncio.fixture(loop_scope="session")
async def project(tmp_path, shared_cluster):
    async with open_project(tmp_path, shared_cluster.urls) as project:
        project.write(TASKS)
        yield project


async def test_dev_command_runs_a_periodic_task_shows_failures_and_reloads(project):
    five_lines = (
        "from timeball.client import Every, task\n\n"
        "@task(schedule=Every(interval_ms=500))\n"
        "def tick():\n    raise ValueError('first\\nversion')\n"
    )
    project.write(five_lines)
    dev = await project.run(f"dev tasks --base-port {free_dev_port()}")
    await dev.expect(r"task 'tick' .* failed: ValueError: first\\nversion \(at tasks.py:5\)\n", 2)
    assert re.search(r"web UI: http://127.0.0.1:\d+/ui/\n", dev.output)
    assert "queue 'default', 10 at a time: tick" in dev.output
    project.write(five_lines + "def (")
    await dev.expect("tasks.py:6: SyntaxError: .*; waiting for a file to change")
    project.write(five_lines.replace("first", "second").replace("500", "600"))
    await dev.expect(r"schedule 'default.tick' \(job \d+, changed\)")
    await dev.expect("ValueError: second")
    dev.process.send_signal(signal.SIGINT)
    assert await dev.exit_code() == 0
    assert "Traceback" not in dev.output


async def test_nodes_and_worker_stop_when_dev_is_killed(project):
    base = free_dev_port()
    dev = await project.run(f"dev tasks --base-port {base}")
    await dev.ready()
    dev.process.kill()
    await dev.exit_code()  # also waits for the worker
    async with asyncio.timeout(60):
        while any(port_problem(LOOPBACK, base + node) for node in range(3)):  # noqa: ASYNC110
            await asyncio.sleep(0.02)


async def test_worker_that_hangs_at_import_reloads_the_fix(project):
    fixed = f"from timeball import task\n@task(queue={project.queue!r})\ndef add(): ...\n"
    (module := project.directory / "shop" / "sums.py").parent.mkdir()
    module.write_text(fixed + "job = add.enqueue()\nprint('enqueued', flush=True)\njob.result()")
    worker = await project.run("worker shop.sums --reload")
    await worker.expect("enqueued")
    module.write_text(fixed)
    await worker.ready()


async def test_recycling_runs_exactly_n_jobs_per_process_and_loses_no_attempt(project):
    slow = await project.submit(until="go")
    worker = await project.run("worker tasks --max-jobs 4 --drain 1ms")
    await worker.expect("working")
    jobs = [slow] + [await project.submit() for _ in range(11)]
    await worker.expect("recycling this process")
    await asyncio.sleep(1)  # far beyond the drain time
    (project.directory / "go").touch()
    assert list(Counter([await project.result(job) for job in jobs]).values()) == [4, 4, 4]


async def test_worker_process_over_its_memory_limit_is_replaced(project):
    worker = await project.run("worker tasks --max-memory 200MB")
    first = await project.result(await project.submit())
    assert await project.result(await project.submit(grow=200 << 20)) == first
    await worker.expect("MiB of memory; the limit is 200 MiB")
    assert await project.result(await project.submit()) != first


@pytest.mark.parametrize("options", ["", "--processes 2"])
async def test_first_signal_drains_the_workers_and_a_second_releases_their_jobs(project, options):
    worker = await project.run(f"worker tasks {options}")
    finishes = await project.submit(until="go")
    hangs = await project.submit(attempts=2, until="never")
    await worker.expect("working", 2)
    os.killpg(worker.process.pid, signal.SIGINT)
    await worker.expect("stopping when the running jobs end")
    await asyncio.sleep(0.3)
    (project.directory / "go").touch()
    pid = await project.result(finishes)
    worker.process.terminate()
    assert await worker.exit_code() == 0
    assert f"down {pid}" in worker.output
    assert "Traceback" not in worker.output
    assert (await project.client.execution(hangs, consistency="strong")).state in (
        "scheduled",
        "due",
    )
    await project.client.cancel(hangs.split("-")[0])


async def test_until_empty_ends_all_processes_after_the_last_job(project, shared_cluster):
    slow = await project.submit(until="go")
    for url in shared_cluster.urls:  # as KEDA reads it
        request = Request(f"{url}/v1/queues/{project.queue}/slots", headers=READER.headers)
        with await asyncio.to_thread(urlopen, request, context=trusting_context()) as response:
            assert json.load(response)["usable_slots"] == 1
    worker = await project.run("worker tasks --processes 2 --until-empty")
    await worker.ready(2)
    await asyncio.sleep(2)
    assert "queues are empty" not in worker.output
    (project.directory / "go").touch()
    assert await worker.exit_code() == 0
    assert worker.output.count("queues are empty") == 2
    assert await project.result(slow)


async def test_crashed_processes_restart_with_backoff_and_orphaned_processes_drain(project):
    worker = await project.run(f"worker tasks --processes 2 --name {project.queue}")
    first, second = await worker.ready(2)
    assert f"worker {project.queue}-2 is ready" in worker.output
    (project.directory / "broken").touch()
    killed_s = time.monotonic()
    os.kill(first, signal.SIGKILL)
    assert await worker.expect(r"starting another in (\S+) s", 2) == ["0.5", "1"]
    assert time.monotonic() - killed_s >= 0.5
    assert "tasks.py:9: OSError: no database" in worker.output
    job = await project.submit(until="go")
    await worker.expect("working")
    worker.process.kill()
    (project.directory / "go").touch()
    assert await project.result(job) == second
    await worker.exit_code()
    assert f"down {second}" in worker.output


PRINT_INDEX = 'print("index", os.environ["TIMEBALL_PROCESS_INDEX"], "is", os.getpid())\n'


async def test_each_process_has_its_own_index_which_its_replacement_keeps(project):
    project.write(TASKS + PRINT_INDEX)
    worker = await project.run("worker tasks --processes 2")
    await worker.ready(2)
    (second,) = await worker.expect(r"index 1 is (\d+)")
    os.kill(int(second), signal.SIGKILL)
    assert await worker.expect(r"index (\d+) is", 3) == ["0", "1", "1"]


async def test_worker_without_a_supervisor_has_index_zero(project):
    project.write(TASKS + PRINT_INDEX)
    worker = await project.run("worker tasks")
    assert await worker.expect(r"index (\d+) is") == ["0"]


SLOW_PRINT = """
class Slow:
    def __str__(self):
        os.write(2, b"another line\\n")
        return "whole"

@task(queue="{queue}")
def report():
    print("printed", Slow())
"""


async def test_other_output_does_not_split_a_printed_line(project, monkeypatch):
    monkeypatch.setenv("PYTHONUNBUFFERED", "1")
    project.write(TASKS + SLOW_PRINT)
    worker = await project.run("worker tasks --processes 2")
    await project.result(await project.call("report"))
    assert await worker.expect("printed.*") == ["printed whole"]


OUTBOX = """
import sqlite3

def connect():
    print("connected", os.getpid(), flush=True)
    return sqlite3.connect("shop.db")

@App("shop", outbox=Outbox(connect)).task(queue="{queue}")
def send(): ...
"""


async def test_only_one_of_a_workers_processes_connects_to_the_outbox(project):
    await asyncio.to_thread(Outbox(project.directory / "shop.db").create_tables)
    project.write(TASKS + OUTBOX)
    worker = await project.run("worker tasks --processes 2")
    await worker.ready(2)
    await worker.expect("connected")
    worker.process.terminate()
    assert await worker.exit_code() == 0
    assert len(set(re.findall(r"connected (\d+)", worker.output))) == 1


async def test_another_process_relays_the_outbox_when_the_first_is_terminated(project):
    await asyncio.to_thread(Outbox(project.directory / "shop.db").create_tables)
    project.write(TASKS + OUTBOX)
    worker = await project.run(f"worker tasks --processes 2 --name {project.queue}")
    await worker.ready(2)
    [second] = await worker.expect(r"-2 is ready \(process (\d+)")
    await project.terminate_worker(f"{project.queue}-1")
    await worker.expect(f"connected {second}")
    worker.process.terminate()
    assert await worker.exit_code() == 0


async def test_terminated_worker_process_is_not_replaced(project):
    worker = await project.run(f"worker tasks --max-jobs 9 --name {project.queue}")
    await worker.ready()
    await project.terminate_worker(project.queue)
    assert await worker.exit_code() == 0


async def test_a_worker_that_the_cluster_refuses_is_not_restarted(project):
    project.write(TASKS + "print('a process starts')\n")
    worker = await project.run(f"worker tasks --max-jobs 9 --tag {'x' * 65}")
    assert await worker.exit_code() == 1
    assert worker.output.count("a process starts") == 1
    assert re.match("Error: .*tags", worker.output.splitlines()[-1])


async def test_a_bad_schedule_is_reported_once_and_pruning_has_a_dry_run(project):
    head = "from timeball.client import Cron, task\n"
    good = "@task(queue='{queue}', schedule=Cron('0 3 1 1 *'))\ndef good(): ...\n"
    project.write(head + good + good.replace("good", "bad").replace("0 3", "0 25"))
    worker = await project.run("worker tasks --processes 3 --quiet")
    assert await worker.exit_code() == 1
    (line,) = worker.output.splitlines()
    assert line.startswith("Error: tasks.py:4: the periodic task 'bad' is invalid: schedule")

    for text, flags, status, left in (
        (head + good, "", "created", 1),
        (head, "--prune --dry-run", "removed", 1),
        (head, "--prune", "removed", 0),
    ):
        project.write(text)
        command = await project.run(f"deploy apply tasks {flags}")
        assert await command.exit_code() == 0, command.output
        assert re.search(rf"\.good +{status}", command.output)
        assert flags or re.search(r"^tasks: \d+ \w+", command.output, re.MULTILINE)
        listed = project.client.schedules(queue=project.queue, consistency="strong")
        assert len([view async for view in listed]) == left


PERIODIC = """\
import os
from timeball import App, Cron

app = App("{queue}", queue="{queue}", version=os.environ["RELEASE"])

@app.task(name="nightly", schedule=Cron(os.environ["RELEASE"] + " 3 * * *"))
def nightly():
    return "ran"
"""


async def test_no_schedules_neither_creates_nor_changes_one(project):
    async def schedules_after(variables, options=""):
        worker = await project.run(f"worker tasks {options}", before=("env", *variables.split()))
        await worker.ready()
        assert await project.result(await project.call("nightly")) == "ran"
        worker.process.terminate()
        assert await worker.exit_code() == 0
        jobs = [view.job async for view in project.client.schedules()]
        return [job.schedule.expression for job in jobs if job.queue == project.queue]

    project.write(PERIODIC)
    assert await schedules_after("RELEASE=1", "--no-schedules") == []
    assert await schedules_after("RELEASE=1 TIMEBALL_NO_SCHEDULES=0") == ["1 3 * * *"]
    assert await schedules_after("RELEASE=2 TIMEBALL_NO_SCHEDULES=1") == ["1 3 * * *"]
