"""`timeball worker` logs a failing command's output without letting it forge a record."""

import asyncio
import json
import re
import sys

import pytest

from support.api_keys import DEVELOPER, WORKER
from support.real_clusters import RealCluster
from timeball.client import Retry

MAIN = "from timeball.client.cli import main; main()"
COMMAND = r"printf 'first\nFORGED ERROR\n' >&2; exit 1"


@pytest.mark.parametrize("log_format", ["text", "json"])
async def test_every_worker_log_line_is_a_record_with_a_timezone_aware_timestamp(
    tmp_path, log_format
):
    async with (
        RealCluster.in_directory(tmp_path, names=("a",)) as cluster,
        DEVELOPER.client(cluster.urls) as client,
    ):
        await client.create(retry=Retry(max_attempts=1))
        worker = await asyncio.create_subprocess_exec(
            *(sys.executable, "-P", "-c", MAIN, "worker"),
            *("--exec", COMMAND, "--log-format", log_format),
            env=WORKER.environment(cluster.urls),
            stderr=asyncio.subprocess.PIPE,
        )
        try:
            async with asyncio.timeout(60):
                while not (await client.queue("default")).dead:  # noqa: ASYNC110
                    await asyncio.sleep(0.1)
        finally:
            worker.terminate()
            lines = (await worker.communicate())[1].decode().splitlines()
    assert any(r"first\nFORGED" in line for line in lines), lines
    for line in lines:
        time = json.loads(line)["time"] if log_format == "json" else line.split()[0]
        assert re.fullmatch(r"[-\d]{10}T[:.\d]{12}[+-]\d\d:\d\d", time)


TASKS = """
import logging
from timeball import App, Retry

app = App("shop", queue="logs", retry=Retry(max_attempts=1))

def speak(card):
    logging.getLogger("shop").warning("slow", extra={"order": 7, "paid": {"by": [card]}, "task": 1})
    raise OSError

@app.task(name="in_loop", sensitive=["card"])
async def in_loop(card: str):
    speak(card)

@app.task(name="in_thread", sensitive=["card"])
def in_thread(card: str):
    speak(card)

@app.task(name="in_process", sensitive=["card"], run_in="process")
def in_process(card: str):
    speak(card)
"""


@pytest.mark.parametrize("log_format", ["text", "json"])
@pytest.mark.asyncio(loop_scope="session")
async def test_lines_of_a_task_name_its_job_and_keep_extra(tmp_path, shared_cluster, log_format):
    (tmp_path / "talking.py").write_text(TASKS)
    worker = await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", "-c", MAIN, "worker", "talking", "--log-format", log_format),
        env=WORKER.environment(shared_cluster.urls[0]),
        cwd=tmp_path,
        stderr=asyncio.subprocess.PIPE,
    )
    ended = {}
    try:
        async with DEVELOPER.client(shared_cluster.urls) as client:
            for name in ("in_loop", "in_thread", "in_process"):
                payload = {"task": name, "args": {"card": "4111-secret"}}
                job = await client.create(
                    queue="logs", payload=payload, retry=Retry(max_attempts=1)
                )
                ended[name] = await client.wait(job.execution_id, wait_ms=60_000)
    finally:
        worker.terminate()
        logged = (await worker.communicate())[1].decode()
    assert "4111-secret" not in logged
    lines = [line for line in logged.splitlines() if "slow" in line]
    for line, (name, run) in zip(lines, ended.items(), strict=True):
        expected = {"task": name, "job_id": run.job_id, "execution_id": run.execution_id}
        expected |= {"attempt": 1, "order": 7, "extra.task": 1}
        if log_format == "json":
            assert json.loads(line).items() >= expected.items()
        else:
            assert all(f"{field}={value}" in line for field, value in expected.items()), line
        assert '{"by": ["' in line
        assert "order=7" in run.attempts[0].output
