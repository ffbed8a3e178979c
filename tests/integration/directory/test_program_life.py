"""The client, the stops and the log of a real program that has a worker."""

import re

import pytest

from support.directories import payloads, processes_in, until
from timeball.cluster.dev.local_cluster import free_ports

TASKS = """
import asyncio, os, signal, sys, threading, time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from timeball import *
from timeball.client import Worker, Workflow, TaskFailed, TimeballError, current_sync_client

configure(default="dir:data/jobs")
app = App("shop", retry=Retry(max_attempts=1))
WAIT = timedelta(seconds=25)

@app.task
def seven() -> int:
    return 7

def in_thread(function):
    found = []
    thread = threading.Thread(target=lambda: found.append(function()))
    thread.start()
    thread.join()
    return found[0]

def after_main_thread(function, name="server"):
    threading.Thread(target=lambda: (threading.main_thread().join(), function()), name=name).start()
"""


def start(product, main, *arguments):
    product.write("main.py", TASKS + main)
    return product.start("-u", "main.py", *arguments, TIMEBALL_URLS="")


def run(product, main, *arguments):
    return product.finish(start(product, main, *arguments))


def test_handles_outlive_every_kind_of_worker(product):
    main = """
with app.running():
    jobs = [seven.enqueue(), in_thread(seven.enqueue)]
    flow = Workflow(seven.step()).enqueue()
    seven.put_schedule("yearly", Cron("0 0 1 1 *", "UTC"))
    schedule = seven.get_schedule("yearly")

async def bare():
    async with Worker(tasks=app):
        jobs.append(await asyncio.to_thread(seven.enqueue))
asyncio.run(bare())

@on_startup
def beside_run():
    jobs.append(in_thread(seven.enqueue))
app.run(until_empty=True)
schedule.pause()
flow.result()
print([job.result() for job in jobs])
"""
    assert run(product, main).endswith("[7, 7, 7, 7]\n")


def test_threads_of_a_task_keep_their_workers_client_and_its_loop_refuses_waits(product):
    main = """
@app.task
def spawn() -> bool:
    return in_thread(current_sync_client) is not outside

async def main():
    async with app.running():
        print(await (await spawn.aenqueue()).result())
        try:
            seven.with_options(delay=WAIT).enqueue().result(wait=WAIT / 5)
        except RuntimeError:
            print("refused")
    configure(default="dir:unused")
    async with Worker(urls="dir:data/jobs", tasks=app):
        print(await (await child.aenqueue()).result(), os.path.exists("unused"))

@app.task
def child() -> int:
    return in_thread(lambda: seven.enqueue().result())

outside = current_sync_client()
asyncio.run(main())
"""
    assert run(product, main) == "True\nrefused\n7 False\n"


def test_failover_wait_applies_beside_a_worker_but_not_in_its_tasks(product):
    main = """
configure(failover_wait=timedelta(seconds=3))
began, frozen = threading.Event(), threading.Event()

@app.task
def patient() -> None:
    began.set()
    frozen.wait()
    seven.enqueue()
    print("enqueued in the task")

with app.running(lease=timedelta(minutes=5)):
    patient.enqueue()
    began.wait()
    node = int(open("data/jobs/node.lock").read().split()[1])
    os.kill(node, signal.SIGSTOP)
    frozen.set()
    signal.signal(signal.SIGALRM, lambda *_: os.kill(node, signal.SIGCONT))
    signal.alarm(25)  # a call that waits for this long succeeds
    for _ in range(3):
        try:
            seven.enqueue()
        except TimeballError as error:
            print("gave up waiting:", type(error).__name__)
    os.kill(node, signal.SIGCONT)
"""
    output = run(product, main)
    assert (output.count("gave up waiting"), output.count("enqueued in the task")) == (3, 1)
    # A call that waits at the frozen node ends in `OutcomeUnknown`. These two have sent nothing.
    assert re.findall(r"gave up waiting: (\w+)", output)[1:] == ["Unavailable"] * 2


def test_app_stop_ends_run_from_a_job_a_thread_or_a_signal_handler(product):
    main = """
signal.signal(signal.SIGUSR1, lambda *_: app.stop())
ways = [app.stop, lambda: in_thread(app.stop), lambda: os.kill(os.getpid(), signal.SIGUSR1)]

@app.task
def last(way: int) -> int:
    ways[way]()
    time.sleep(0.2)
    return way

jobs = []
for way in range(3):
    jobs.append(last.enqueue(way))
    app.run()
jobs.append(last.enqueue(0))
in_thread(app.run)
print([job.result() for job in jobs])
"""
    output = run(product, main)
    assert output.endswith("[0, 1, 2, 0]\n")
    assert "WARNING" not in output


def test_job_outlasts_a_pause_of_the_loop_of_astart(product):
    main = """
began, paused = threading.Event(), threading.Event()

@app.task
def step() -> int:
    began.set()
    paused.wait()
    return current_execution().sync.checkpoint("seven", int, 7)

job = step.enqueue()
with asyncio.Runner() as stages:
    running = stages.run(app.running().astart())
    stages.run(asyncio.to_thread(began.wait))
    paused.set()
    time.sleep(0.2)
    print(stages.run(asyncio.to_thread(job.result)))
    stages.run(running.astop())
"""
    assert run(product, main).endswith("7\n")


def test_stop_returns_at_once_in_a_job_and_blocks_elsewhere(product):
    main = """
stopped = threading.Event()
on_shutdown(close := lambda: print("closed"))

@app.task
def last() -> None:
    running.stop()
    stopped.set()
    time.sleep(1)
    print("finished")

running = app.running(drain=timedelta(seconds=10)).start()
job = last.enqueue()
stopped.wait()
running.stop()
print(job.result(wait=WAIT))
"""
    assert run(product, main) == "finished\nclosed\nNone\n"


@pytest.mark.parametrize(
    "worker",
    [
        "with app.running(drain=timedelta(0)): began.wait()",
        "threading.Thread(target=lambda: (began.wait(), os.kill(os.getpid(), 15))).start()\n"
        "app.run(drain=timedelta(0))",
    ],
    ids=["with", "run"],
)
def test_outcome_after_the_drain_is_reported_unless_the_stop_has_caused_it(product, worker):
    main = f"""
began, go = threading.Barrier(4), threading.Event()

@app.task(retry=Retry(max_attempts=2, non_retryable_errors=[ValueError], initial_delay=99 * WAIT))
def slow(how: str) -> int:
    if not go.is_set():
        began.wait()
        go.wait()
    return seven.enqueue().result() if how == "enqueue" else int(how)

good, bad, cut_off = [slow.enqueue(how) for how in ("1", "x", "enqueue")]
{worker}
go.set()
results = [good.result(wait=WAIT)]
try:
    bad.result(wait=WAIT)
except TaskFailed as error:
    results.append("ValueError" in str(error))
with app.running():
    print(results, cut_off.result(wait=WAIT))
"""
    assert "[1, True] 7\n" in run(product, main)


def test_tasks_survive_the_pools_that_close_with_the_main_thread(product):
    main = """
import django, django.conf
from asgiref.sync import sync_to_async
django.conf.settings.configure()
django.setup()

@app.task
async def mail() -> int:
    return len({await sync_to_async(threading.current_thread)() for _ in range(3)})

@app.task(retry=Retry(max_attempts=2, initial_delay=99 * WAIT))
def pooled() -> int:
    with ThreadPoolExecutor() as pool:
        return pool.submit(int, 3).result()

def serve():
    print(pooled.enqueue().id, pooled.enqueue().id, file=open("ids", "w", buffering=1))
    print([task.enqueue().result(wait=WAIT) for task in (mail, seven, seven)])

app.running().start()
if os.path.exists("ids"):
    print([pooled.job(each).result(wait=WAIT) for each in open("ids").read().split()])
else:
    after_main_thread(serve)
"""
    output = run(product, main)
    assert "[1, 7, 7]" in output
    assert (output.count("left to other workers"), output.count("\n")) == (1, 2)
    assert run(product, main) == "[3, 3]\n"


def test_async_task_under_django_succeeds_if_the_main_thread_ends_during_it(product):
    main = """
import django, django.conf
django.conf.settings.configure()
django.setup()
started, has_ended = threading.Event(), threading.Event()

@app.task
async def mail() -> None:
    started.set()
    while not has_ended.is_set():
        await asyncio.sleep(0.01)
    print("mailed")

def serve():
    has_ended.set()
    job.result(wait=WAIT)

app.running(drain=timedelta(seconds=1)).start()
job = mail.enqueue()
started.wait()
after_main_thread(serve)
"""
    assert run(product, main) == "mailed\n"


def test_thread_that_is_named_like_a_pools_keeps_the_worker(product):
    main = """
app.running().start()
after_main_thread(lambda: print(seven.enqueue().result(wait=WAIT)), "consumer_1")
"""
    assert run(product, main) == "7\n"


def test_thread_that_waits_for_a_shutdown_hook_is_named(product):
    main = """
done = threading.Event()
on_shutdown(end := lambda: done.set())
app.running().start()
threading.Thread(target=done.wait, name="flusher").start()
"""
    program = start(product, main)
    until(lambda: "thread 'flusher'" in program.output(), 45)


def test_start_in_an_async_function_keeps_a_loop_of_its_own(product):
    main = """
@app.task
async def is_in_programs_loop() -> bool:
    return asyncio.get_running_loop() is loop

async def main():
    global loop
    loop = asyncio.get_running_loop()
    running = app.running().start()
    print(await (await is_in_programs_loop.aenqueue()).result())
    running.stop()

asyncio.run(main())
"""
    assert run(product, main).endswith("False\n")


def test_run_logs_tracebacks_on_request(product):
    main = """
@app.task
def fail() -> None:
    app.stop()
    1 / 0

for options in ({}, {"tracebacks": True}):
    fail.enqueue()
    app.run(**options)
    print("returned")
"""
    default, full, _ = run(product, main).split("returned")
    assert "ZeroDivisionError" in default
    assert ("Traceback" in default, "Traceback" in full) == (False, True)


@pytest.mark.timeout(200)
def test_hanging_runs_and_a_renamed_task_are_each_logged_once(product):
    main = """
import requests, socket
silent = socket.create_server(("127.0.0.1", 0))

def poll() -> None:
    print("polling")
    requests.get(f"http://127.0.0.1:{silent.getsockname()[1]}", proxies={"http": ""})

options = {"schedule": Every(timedelta(seconds=1)), "retry": Retry()}
app.task(name="endless", **options)(poll)
app.task(name="timed", timeout=timedelta(seconds=3), **options)(poll)
App("shop").task(name="old.remind")(lambda: None).enqueue()
app.run()
"""
    program = start(product, main)
    until(lambda: "holds up later ones" in program.output(), 150)
    counts = [program.output().count(each) for each in ("soft_timeout", "polling", "aliases=")]
    assert counts == [2, 2, 1], program.output()


@pytest.mark.parametrize("options", ["--master --lazy-apps", ""])
def test_worker_runs_in_uwsgi_that_does_not_fork_after_its_start(product, options):
    site = "app.running().start()\nprint('got', seven.enqueue().result())\napplication = id"
    product.write("wsgi.py", TASKS + site)
    arguments = f"--http-socket 127.0.0.1:{free_ports(1)[0]} --module wsgi {options}".split()
    server = product.start("-uc", "import pyuwsgi; pyuwsgi.run()", *arguments)
    until(lambda: "got 7" in server.output())


def test_lifespan_that_starts_before_the_tests_cluster_is_warned_of(product):
    tests = """
import contextlib, fastapi.testclient, pytest

@contextlib.asynccontextmanager
async def lifespan(web):
    async with app.running():
        yield

@pytest.fixture
def client():
    with fastapi.testclient.TestClient(fastapi.FastAPI(lifespan=lifespan)):
        yield

def test_wrong(client, timeball_immediate): pass
def test_right(timeball_immediate, client): pass
"""
    product.write("test_web.py", TASKS + tests)
    plugin = ("--disable-plugin-autoload", "-p", "timeball.pytest_plugin")
    summary = product.python("-m", "pytest", *plugin).partition("warnings summary")[2]
    assert "order the fixtures" in summary
    assert ("test_wrong" in summary, "test_right" in summary) == (True, False)


DJANGO = """
import django, django.conf, django.core.management
django.conf.settings.configure(INSTALLED_APPS=["timeball.client.django"], %s)
django.setup()
"""


def test_blank_list_in_djangos_settings_names_no_address(product):
    main = "django.core.management.call_command('check')\nseven.enqueue()"
    run(product, DJANGO % "TIMEBALL_URLS=['']" + main)
    assert product.jobs.exists()


def test_wait_in_migrate_says_that_start_was_skipped(product):
    main = "app.running().start()\nseven.enqueue().result(wait=timedelta(seconds=2))"
    product.write("manage.py", TASKS + DJANGO % "" + main)
    assert "start() was skipped in `migrate`" in product.python("manage.py", "migrate", code=1)


def test_jobs_that_need_no_pool_run_beside_one_of_their_task_that_does(product):
    main = """
@app.task(retry=Retry(max_attempts=2, initial_delay=99 * WAIT))
def resize(is_large: bool) -> int:
    print("large" if is_large else "small")
    if is_large:
        with ThreadPoolExecutor() as pool:
            return pool.submit(int, 3).result()
    return 1

def serve():
    print(resize.enqueue(True).id, file=open("id", "w", buffering=1))
    for _ in range(3):
        resize.enqueue(False).result(wait=WAIT)
        time.sleep(0.3)

app.running(concurrency=1).start()
if os.path.exists("id"):
    print(resize.job(open("id").read().strip()).result(wait=WAIT))
else:
    after_main_thread(serve)
"""
    large, warning, *rest = run(product, main).splitlines()
    assert (large, "left to other workers" in warning, rest) == ("large", True, ["small"] * 3)
    assert run(product, main) == "large\n3\n"


def test_stop_ends_a_run_that_is_still_importing_its_worker_but_no_later_run(product):
    main = """
class StopAtImport:
    def find_spec(self, name, *_):
        if name == "timeball.client.worker.hosting.embedded":
            in_thread(app.stop)

sys.meta_path.insert(0, StopAtImport())
app.run()
job = seven.enqueue()
app.run(until_empty=True)
print("result", job.result(wait=WAIT))
"""
    assert run(product, main).endswith("result 7\n")


RESTORE = """
import shutil, subprocess

def timeball(*arguments):
    command = [sys.executable, "-m", "timeball.client.cli", *arguments]
    subprocess.run(command, check=True, timeout=60, capture_output=True)

def in_block():
    with app.running():
        job = seven.enqueue()
        job.result()
        timeball("cluster", "backup", "saved", "--url", "dir:data/jobs")
    return job

async def in_async_block():
    async with app.running():
        job = await seven.aenqueue()
        await job.result()
        await asyncio.to_thread(timeball, "cluster", "backup", "saved", "--url", "dir:data/jobs")
"""


@pytest.mark.parametrize("block", ["in_block()", "asyncio.run(in_async_block())"])
def test_program_restores_its_directory_after_the_block(product, block):
    main = f"""
{block}
timeball("restore", "saved", "--into", "dir:data/jobs", "--replace")
with app.running():
    print(seven.enqueue().result(wait=WAIT))
"""
    assert run(product, RESTORE + main) == "7\n"


def test_handle_starts_the_node_again_after_the_block(product):
    program = start(
        product, RESTORE + "job = in_block()\nprint('left')\ninput()\nprint(job.result())"
    )
    until(program.output)
    until(lambda: product.node not in processes_in(product.root))
    program.stdin.write(b"\n")
    assert (product.finish(program), product.node_starts) == ("left\n7\n", 2)


@pytest.mark.parametrize("call", ["job.result()", "next(current_sync_client().events())"])
def test_call_of_another_thread_keeps_the_node_after_the_block(product, call):
    main = f"""
with app.running():
    job = seven.with_options(delay=timedelta(days=1)).enqueue()
    thread = threading.Thread(target=lambda: {call})
    thread.start()
    time.sleep(1)
time.sleep(5)  # the node outlives its last user by three seconds
with app.running():
    job.run_now()
    job.result()
    thread.join()
"""
    assert (run(product, main), product.node_starts) == ("", 1)


@pytest.mark.parametrize("remove", ["shutil.rmtree('data')", "os.rename('data', 'old')"])
def test_job_goes_to_a_new_directory_if_the_program_has_removed_the_old_one(product, remove):
    main = f"""
import shutil
with app.running():
    seven.enqueue().result()
{remove}
print(len(list(current_sync_client().jobs())))
current_sync_client().create(payload="kept")
"""
    assert run(product, main).startswith("0\n")
    assert payloads(product.url) == ["kept"]
