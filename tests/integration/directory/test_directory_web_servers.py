"""Four processes of gunicorn or uvicorn share a directory through reloads and kills."""

import os
import signal
import urllib.request
from collections import Counter
from contextlib import suppress
from http.client import HTTPException
from itertools import count, pairwise

import pytest

from support.directories import processes_in, until
from timeball.cluster.dev.local_cluster import free_ports

TASKS = """
import os, time
from datetime import timedelta
from timeball import App, Every, configure, current_execution

configure(failover_wait=timedelta(seconds=3))
app = App("shop")

def note(name, line):
    with open(name, "a") as file:
        file.write(f"{line}\\n")

@app.task
def work(name: str) -> None:
    note("began", name)
    while name == "slow" and not os.path.exists("go"):
        time.sleep(0.05)
    note("done", name)

@app.task(schedule=Every(timedelta(seconds=1), catch_up="all", overlap="allow"))
def tick() -> None:
    run = current_execution()
    note("ticks", f"{run.nominal_ms} {run.execution_id} {run.attempt}")
"""
WSGI = """
from tasks import *

app.running().start()

def web(request, respond):
    work.enqueue(request["PATH_INFO"][1:])
    respond("200 OK", [])
    return []
"""
ASGI = """
from contextlib import asynccontextmanager
from starlette.applications import Starlette
from starlette.responses import Response
from starlette.routing import Route
from tasks import *

@asynccontextmanager
async def lifespan(_):
    async with app.running():
        note("ready", os.getpid())
        yield

async def view(request):
    await work.aenqueue(request.path_params["name"])
    return Response()

web = Starlette(routes=[Route("/{name}", view)], lifespan=lifespan)
"""
GUNICORN = """
def post_worker_init(worker):
    from tasks import note
    note("ready", worker.pid)
"""
SERVERS = {
    "gunicorn": "gunicorn wsgi:web --workers 4 --bind 127.0.0.1:{}",
    "preload": "gunicorn wsgi:web --workers 4 --bind 127.0.0.1:{} --preload",
    "uvicorn": "uvicorn asgi:web --workers 4 --timeout-worker-healthcheck 60 --port {}",
}


@pytest.mark.timeout(400)
@pytest.mark.parametrize("kind", SERVERS)
def test_four_processes_lose_no_job_and_run_each_time_once(product, kind):
    for name, text in {
        "tasks": TASKS,
        "wsgi": WSGI,
        "asgi": ASGI,
        "gunicorn.conf": GUNICORN,
    }.items():
        product.write(f"{name}.py", text)
    (port,), acknowledged, numbers = free_ports(1), set(), count()

    def enqueue(name=None):
        name = name or str(next(numbers))
        urllib.request.urlopen(f"http://127.0.0.1:{port}/{name}", timeout=60).close()
        acknowledged.add(name)

    def load_until_ready(processes):
        def step():
            with suppress(OSError, HTTPException):
                enqueue()
            return len(product.lines("ready")) >= processes

        until(step)
        for _ in range(20):
            enqueue()

    def start():
        ready = len(product.lines("ready"))
        server = product.start("-m", *SERVERS[kind].format(port).split(), HOME=str(product.root))
        load_until_ready(ready + 4)
        return server

    server = start()
    server.send_signal(signal.SIGHUP)
    load_until_ready(8)
    enqueue("slow")
    until(lambda: "slow" in product.lines("began"))
    starts = product.node_starts
    for pid in processes_in(product.root):  # as systemd stops a service
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)
    until(lambda: "Shutting down" in server.output()[-600:] or "term" in server.output())
    product.write("go", "")
    product.wait_until_no_process_is_left()
    assert ("slow" in product.lines("done"), product.node_starts) == (True, starts)

    server = start()
    until(lambda: acknowledged <= set(product.lines("done")))
    assert max(Counter(product.lines("began")).values()) == 1
    assert max(Counter(line.split()[0] for line in product.lines("ticks")).values()) == 1

    os.kill(product.node, signal.SIGKILL)
    for _ in range(20):
        enqueue()
    os.killpg(server.pid, signal.SIGKILL)
    product.wait_until_no_process_is_left()

    def has_every_time():
        times = sorted({int(line.split()[0]) for line in product.lines("ticks")})
        return {later - earlier for earlier, later in pairwise(times)} == {1_000}

    before, server = len(product.lines("ticks")), start()
    until(lambda: acknowledged <= set(product.lines("done")))
    until(lambda: len(product.lines("ticks")) > before + 3 and has_every_time())
    server.terminate()
    product.wait_until_no_process_is_left()
    ticks = [tuple(line.split()) for line in product.lines("ticks")]
    assert len(set(ticks)) == len(ticks)  # only a kill repeats a run, as its next attempt
    assert len({tick[0] for tick in ticks}) == len({tick[1] for tick in ticks})
    print(len(acknowledged), "jobs;", len(product.lines("began")), "runs;", len(ticks), "ticks")
