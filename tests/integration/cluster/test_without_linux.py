"""`timeball dev`, `worker --exec` and the reports work in processes without Linux-only calls."""

import asyncio
import json
import os
import subprocess
import sys
from contextlib import asynccontextmanager
from pathlib import Path

from timeball.client import After, Client
from timeball.cluster.dev.local_cluster import free_ports, write_config

TIMEBALL = str(Path(sys.executable).parent / "timeball")
ENVIRONMENT = os.environ | {"PYTHONPATH": str(Path(__file__).parents[2] / "support/macos")}


@asynccontextmanager
async def timeball(*arguments):
    """Run a command until the block ends; it must then exit cleanly on SIGTERM."""
    process = await asyncio.create_subprocess_exec(
        TIMEBALL, *arguments, env=ENVIRONMENT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.terminate()
        output, _ = await process.communicate()
    assert process.returncode == 0, output.decode()
    assert b"Traceback" not in output, output.decode()


def free_dev_ports():
    """Three consecutive HTTP ports, as `timeball dev` expects, and three Raft ports."""
    ports = free_ports(2_000)
    base = next(port for port in ports if port + 1 in ports and port + 2 in ports)
    http_ports = [base, base + 1, base + 2]
    return http_ports, [port for port in ports if port not in http_ports][:3]


async def test_dev_and_an_exec_worker_run_a_job_without_linux_only_calls(tmp_path):
    http_ports, raft_ports = free_dev_ports()
    write_config(tmp_path / "timeball.toml", http_ports=http_ports, raft_ports=raft_ports)
    urls = [f"http://127.0.0.1:{port}" for port in http_ports]
    async with timeball("dev", "--data", str(tmp_path), "--base-port", str(http_ports[0])) as dev:
        await dev.stdout.readuntil(b"Ctrl-C")
        async with Client(urls) as client, timeball("worker", "--exec", "cat", "--url", urls[0]):
            job = await client.create(payload={"n": 1}, schedule=After(delay_ms=200))
            execution = await client.wait(job.execution_id, wait_ms=60_000)
    assert (execution.state, execution.result) == ("succeeded", {"n": 1})
    assert execution.attempts[0].started_at >= execution.nominal_at
    for name in "abc":
        assert "Traceback" not in (tmp_path / f"{name}.log").read_text("utf-8")


def test_machine_description_works_without_linux_only_calls(tmp_path):
    program = """
import json, os, pathlib, sys
import timeball.bench.cli
from timeball.bench.harness import machine as surroundings
from timeball._system.clocks import HAS_TIMERFD
assert not (HAS_TIMERFD or hasattr(os, "fdatasync") or surroundings.read_processors())
print(json.dumps(surroundings.describe(surroundings.measure_speed(pathlib.Path(sys.argv[1])))))
"""
    output = subprocess.check_output([sys.executable, "-c", program, tmp_path], env=ENVIRONMENT)
    machine = json.loads(output)["machine"]
    assert machine["cores"] == os.cpu_count()
    assert machine["fdatasync_ms"]["max"] >= machine["fdatasync_ms"]["p50"]
