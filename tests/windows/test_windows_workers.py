"""Workers and commands on Windows: Ctrl-C, supervisors, reloaders, and what refuses."""

import asyncio
import json
import os
import subprocess
import sys
from contextlib import ExitStack

import pytest

from support import consoles, due_times
from support.directories import until
from support.tasks.worker_programs import free_dev_port
from timeball._system import signals
from timeball.client import Client, SyncClient

pytestmark = pytest.mark.timeout(600)

COMMAND = ("-P", "-m", "timeball.client.cli")
TASKS = """
import os, pathlib, time
from timeball import App

app = App("shop")

def wait_for_go():
    print("began", flush=True)
    while not pathlib.Path("go").exists():
        time.sleep(0.05)
    return "finished"

@app.task(name="slow")
def slow() -> str:
    return wait_for_go()

@app.task(name="apart", run_in="process")
def apart() -> str:
    return wait_for_go()

@app.task(name="which")
def which() -> list:
    return ["first", os.getpid()]

@app.task(name="stuck")
def stuck() -> None:
    time.sleep(3_600)
"""
RUN = "import tasks; tasks.app.run()"
SELECTOR = "import asyncio; asyncio.set_event_loop_policy(asyncio.WindowsSelectorEventLoopPolicy())"
WAITING = """
import datetime, tasks
try:
    with tasks.app.running():
        tasks.which.with_options(delay=datetime.timedelta(hours=1)).enqueue().result()
except KeyboardInterrupt:
    print("interrupted")
"""
RELOADER = """
import subprocess, sys, tasks
tasks.app.running().start()
print("started", flush=True)
input()
if len(sys.argv) == 1:
    subprocess.run([sys.executable, __file__, "child"])
"""


@pytest.fixture
def client(product):
    product.write("tasks.py", TASKS)
    with SyncClient(product.url, timeout_ms=200_000) as client:  # Wine starts a node slowly
        yield client


@pytest.fixture
def start(product):
    """Start Python in a console of its own."""

    def start(*arguments):
        path = product.root / "console"
        with path.open("w") as output:
            process = subprocess.Popen(
                [sys.executable, "-u", *map(str, arguments)],
                cwd=product.root,
                env=os.environ | product.variables,
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                **consoles.start_options(),
            )
        process.output = path.read_text
        stack.enter_context(process)
        stack.callback(process.kill)
        return process

    with ExitStack() as stack:
        yield start


def see(process, text, count=1):
    until(lambda: process.output().count(text) >= count or process.poll() is not None, 300)
    assert process.output().count(text) >= count, process.output()


def submit(client, task, **options):
    return client.create(payload={"task": task, "args": {}}, **options).execution_id


def result(client, execution_id):
    execution = client.wait(execution_id, wait_ms=200_000)
    assert (execution.state, len(execution.attempts)) == ("succeeded", 1)
    return execution.result


def edit(product):
    product.write("tasks.py", TASKS.replace("first", "the second"))


@pytest.mark.parametrize(
    ("program", "task"),
    [
        (("-c", RUN), "slow"),
        (("-c", f"{SELECTOR}; {RUN}"), "slow"),
        ((*COMMAND, "worker", "tasks"), "apart"),
        ((*COMMAND, "worker", "tasks", "--reload"), "slow"),
    ],
    ids=["app.run", "selector loop", "task in a process", "reload"],
)
def test_ctrl_c_drains(product, client, start, program, task):
    job = submit(client, task)
    worker = start(*program)
    see(worker, "began")
    consoles.press_ctrl_c(worker)
    see(worker, "stopping when the running jobs end")
    product.write("go", "")
    assert "Traceback" not in product.finish(worker)
    assert result(client, job) == "finished"


def test_second_ctrl_c_interrupts_the_jobs(product, client, start):
    job = submit(client, "slow")
    worker = start(*COMMAND, "worker", "tasks", "--reload", "--drain", "1h")
    see(worker, "began")
    consoles.press_ctrl_c(worker)
    see(worker, "signal again")
    consoles.press_ctrl_c(worker)
    product.finish(worker)
    assert client.execution(job).state != "running"


def test_ctrl_c_ends_a_wait_for_a_result_and_drains_the_block(product, client, start):
    job = submit(client, "slow")
    program = start("-c", WAITING)
    see(program, "began")
    until(lambda: len(list(client.jobs())) == 2)
    consoles.press_ctrl_c(program)
    see(program, "running jobs")
    product.write("go", "")
    assert "interrupted" in product.finish(program)
    assert result(client, job) == "finished"


def test_reload_outlasts_broken_code_and_drains_when_its_supervisor_is_killed(product, client):
    psutil = pytest.importorskip("psutil")  # installed only on Windows
    worker = product.start_direct(*COMMAND, "worker", "tasks", "--reload")
    assert result(client, submit(client, "which"))[0] == "first"
    product.write("tasks.py", "broken(")
    see(worker, "SyntaxError")
    edit(product)
    version, pid = result(client, submit(client, "which"))
    assert version == "the second"
    job = submit(client, "slow")
    see(worker, "began")
    worker.kill()
    product.write("go", "")
    assert result(client, job) == "finished"
    until(lambda: not psutil.pid_exists(pid))


def test_processes_are_recycled_and_end_when_the_queue_is_empty(product, client):
    jobs = [submit(client, "which") for _ in range(3)]
    product.timeball("worker", "tasks", "--processes=2", "--max-jobs=1", "--until-empty")
    assert len({client.execution(job).result[1] for job in jobs}) == 3


def test_supervised_process_with_a_stuck_task_is_replaced(product, client):
    worker = product.start_direct(*COMMAND, "worker", "tasks", "--reload", "--kill-grace=100ms")
    _, before = result(client, submit(client, "which"))
    submit(client, "stuck", timeout_ms=2_500)
    see(worker, "is ready", 2)
    assert result(client, submit(client, "which"))[1] != before
    signals.terminate(worker)
    product.finish(worker)


def test_worker_of_dev_reloads_and_drains(product, start):
    product.write("tasks.py", TASKS)
    product.variables["TIMEBALL_URLS"] = ""
    port = free_dev_port()
    dev = start(*COMMAND, "dev", "tasks", "--base-port", port)
    see(dev, "is ready")
    edit(product)
    see(dev, "is ready", 2)
    with SyncClient(f"http://127.0.0.1:{port}") as client:
        assert result(client, submit(client, "which"))[0] == "the second"
    consoles.press_ctrl_c(dev)
    assert "Traceback" not in product.finish(dev)


def test_old_code_yields_under_a_reloader(product, client):
    product.write("site_.py", RELOADER)
    parent = product.start("site_.py")
    see(parent, "started")
    edit(product)
    parent.stdin.write(b"\n")
    parent.stdin.flush()
    see(parent, "started", 2)
    jobs = [submit(client, "which") for _ in range(20)]
    assert {client.wait(job, wait_ms=200_000).result[0] for job in jobs} == {"the second"}
    parent.stdin.write(b"\n")
    product.finish(parent)


def test_commands_take_and_print_any_text(product, client):
    product.variables |= {"PYTHONIOENCODING": "", "PYTHONUTF8": "0"}
    payload = {"task": "greet", "args": {"name": "Łukasz", "path": "%PATH%"}}
    product.timeball("job", "create", "--payload", json.dumps(payload, ensure_ascii=False))
    assert client.job(next(iter(client.jobs())).job_id).payload == payload
    listing = product.start(*COMMAND, "job", "list")
    assert listing.wait() == 0
    assert "Łukasz" in listing.output("utf-8")


@pytest.mark.parametrize(
    "options", ["--exec=dir", "--allow-commands --queue=q", "tasks --max-memory=1GiB"]
)
def test_what_a_worker_cannot_do_refuses_before_a_node_starts(product, options):
    product.write("tasks.py", TASKS)
    worker = product.start(*COMMAND, "worker", *options.split())
    assert worker.wait(100) != 0
    assert "on Windows" in worker.output()
    assert "Traceback" not in worker.output()
    assert not product.jobs.exists()


@pytest.mark.parametrize("measure", due_times.MEASURES)
def test_nothing_is_early(product, measure):
    client = Client(product.url, timeout_ms=300_000, failover_wait_ms=300_000)
    assert [lag_ms for lag_ms in asyncio.run(measure(client)) if lag_ms < 0] == []
