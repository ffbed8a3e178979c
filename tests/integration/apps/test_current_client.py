"""The current client against real nodes: in a worker's process, and in an application's."""

import sys
from pathlib import Path

from support.api_keys import DEVELOPER

BIN = Path(sys.executable).parent
NOWHERE = "http://127.0.0.1:1"

TASKS = """
import asyncio, os
from concurrent.futures import ThreadPoolExecutor
from msgspec.structs import replace
from timeball.client import App, Retry, configure, on_startup

async def tagging(job, call_next):
    return await call_next(replace(job, tags=("configured",)))

configure("http://127.0.0.1:1", timeout_ms=100, middleware=[tagging])
app = App("shop", queue=os.environ["QUEUE"], retry=Retry(max_attempts=1))
child = App("other", queue=os.environ["QUEUE"] + "-child").task(name="child")(lambda place: 0)

def in_new_thread(place):
    with ThreadPoolExecutor() as threads:
        threads.submit(child.enqueue, place).result()

@on_startup
def start():
    child.enqueue("hook")
    in_new_thread("hook's thread")

@app.task
async def in_loop():
    await child.aenqueue("loop")
    in_new_thread("loop's thread")
    try:
        child.enqueue("loop, blocking").result()
    except RuntimeError as error:
        return str(error)

def everywhere(place):
    child.enqueue(place)
    in_new_thread(place + "'s thread")
    asyncio.run(child.aenqueue(place + "'s loop"))

@app.task
def in_thread():
    everywhere("thread")

@app.task(run_in="process")
def in_process():
    everywhere("process")
"""

PROGRAM = """
import asyncio, gc, os, sys
from timeball.client import current_sync_client, task

send = task(name="send", queue=os.environ["QUEUE"])(lambda: 0)

async def blocking():
    send.enqueue()

def descriptors():
    gc.collect()
    return len(os.listdir("/dev/fd"))

os.environ["TIMEBALL_URLS"], urls = "http://127.0.0.1:1", os.environ["TIMEBALL_URLS"]
current_sync_client()
assert "django" not in sys.modules

from asgiref.sync import async_to_sync
from django.conf import settings

backend = {"BACKEND": "timeball.client.django.TimeballBackend", "OPTIONS": {"URLS": urls}}
settings.configure(TASKS={"default": backend})
with current_sync_client():  # closing it must not break later calls
    asyncio.run(blocking())
before = descriptors()
for _ in range(10):
    asyncio.run(send.aenqueue())
assert descriptors() == before
if (pid := os.fork()) == 0:
    send.enqueue()
    asyncio.run(send.aenqueue())
    os._exit(0)
assert os.waitpid(pid, 0)[1] == 0
for _ in range(10):
    async_to_sync(send.aenqueue)()
assert descriptors() == before
send.enqueue()
"""


def test_everything_in_a_worker_process_enqueues_with_its_client(start, shared_cluster, tmp_path):
    (tmp_path / "shop.py").write_text(TASKS)
    queue, urls = "current-worker", ",".join(shared_cluster.urls)
    start(BIN / "timeball", "worker", "shop:app", "--url", urls, QUEUE=queue, TIMEBALL_URLS=NOWHERE)
    with DEVELOPER.sync_client(urls) as client:
        jobs = [
            client.create(queue=queue, payload={"task": f"shop.in_{place}", "args": {}})
            for place in ("loop", "thread", "process")
        ]
        ended = [client.wait(job.execution_id, wait_ms=60_000) for job in jobs]
        children = list(client.jobs(queue=f"{queue}-child", consistency="strong"))
        places = {client.job(job.job_id).payload["args"]["place"] for job in children}
    assert [each.state for each in ended] == ["succeeded"] * 3
    assert "await task.aenqueue" in ended[0].result
    assert len(places) == len(children) == 11
    assert {job.tags for job in children} == {("configured",)}


def test_djangos_cluster_serves_forks_and_short_lived_loops(start, shared_cluster):
    program = start(sys.executable, "-W", "error", "-c", PROGRAM, QUEUE="current-program")
    assert program.wait(60) == 0
    (warning,) = program.log.read_text().splitlines()
    line = PROGRAM.splitlines().index("async def blocking():") + 2  # the first enqueue
    assert warning.startswith(f"<string>:{line}: no worker has ever served queue 'current-program'")
    with DEVELOPER.sync_client(shared_cluster.urls) as client:
        assert len(list(client.jobs(queue="current-program", consistency="strong"))) == 24
