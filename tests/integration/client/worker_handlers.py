"""Process handlers that start children. As a program: a worker for them, given URLs and a queue."""

import asyncio
import multiprocessing
import os
import subprocess
import sys
import time
from pathlib import Path

from timeball.client import Client, Worker


def _record(context, pids):
    path = Path(context.payload["path"])
    path.with_suffix(".new").write_text(" ".join(map(str, pids)))
    path.with_suffix(".new").rename(path)


def start_children(context):
    """Start a plain child, one that ignores SIGTERM, and a daemon in a session of its own."""
    if context.payload is None:
        return
    plain = subprocess.Popen(["sleep", "100"])
    stubborn = subprocess.Popen(["sh", "-c", "trap '' TERM; exec sleep 100"])
    daemon = subprocess.check_output(
        "sleep 100 >/dev/null & echo $!", shell=True, start_new_session=True
    )
    _record(context, [plain.pid, stubborn.pid, int(daemon)])
    if context.payload["hang"]:
        time.sleep(100)


def crash_with_child(context):
    """Die while a forked child, which inherited the pipe to the worker, lives on."""
    child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(100,))
    child.start()
    _record(context, [child.pid])
    os._exit(1)


def square(number):
    return number * number


def square_in_pool(context):
    with multiprocessing.Pool(2) as pool:  # through a fork server
        return pool.map(square, context.payload)


def terminate_forked_child(context):
    """Do what the end of `with Pool()` does, before the child has had time to start."""
    child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(20,))
    child.start()
    child.terminate()
    child.join()
    return child.exitcode


async def work(urls, queue, handler="start_children", run_in="process"):
    async with Client(urls) as client:
        options = {"run_in": run_in, "concurrency": 1, "prefetch": 5, "lease_ms": 4_000}
        await Worker(client, queue, globals()[handler], **options).run()


if __name__ == "__main__":
    asyncio.run(work(*sys.argv[1:]))
