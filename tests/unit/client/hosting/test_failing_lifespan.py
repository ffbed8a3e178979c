"""A lifespan whose background task fails while the worker runs."""

import socket
import subprocess
import sys

import pytest

PROGRAM = """
import sys
import anyio
from timeball.client import run_worker, task

@task(name="idle")
def idle(): ...

async def refresh_prices():
    raise OSError("the price feed " + "is down")

async def lifespan():
    async with anyio.create_task_group() as group:
        group.start_soon(refresh_prices)
        yield

run_worker([idle], urls=sys.argv[1], on_startup=[lifespan], on_shutdown=[lambda: anyio.sleep(60)])
"""


@pytest.mark.slow
def test_the_worker_closes_the_lifespan_and_logs_its_error():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        command = [sys.executable, "-P", "-c", PROGRAM, url]
        done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert "hook 'lifespan' failed" in done.stderr, done.stderr
    assert ("the price feed is down" in done.stderr, done.returncode) == (True, 1)
