"""The peak memory of a real worker whose jobs hold 20 MB each. `-s` prints the figures.

`MEMORY_JOBS=1000` runs that many jobs for each ending, half in threads and half in the event loop.
`MEMORY_SLOTS` sets the concurrency.
"""

import os
import re
import subprocess
import sys
import time
from pathlib import Path

import pytest

from support.api_keys import APP, WORKER
from support.building import ROOT
from support.tasks import endings

JOBS = int(os.environ.get("MEMORY_JOBS", "16"))
SIZE, SLOTS = 20_000_000, int(os.environ.get("MEMORY_SLOTS", "2"))
STATES = {
    "success": "succeeded",
    "error": "retry",
    "retry": "retry",
    "timeout": "retry",
    "cancel": "cancelled",
    "suspension": "scheduled",
}


def peak_after(client, worker, task, how, size, count):
    limited = task.with_options(timeout_ms=40) if how == "timeout" else task
    for job in limited.submit_many(client, [(how, size)] * count):
        while (view := client.execution(job.id)).state != STATES[how] or (
            how == "suspension" and not view.waiting_for
        ):
            assert worker.poll() is None
            time.sleep(0.1)
        job.cancel()
    status = Path(f"/proc/{worker.pid}/status").read_text()
    return int(re.search(r"VmHWM:\s+(\d+)", status)[1]) * 1_024


@pytest.mark.slow
@pytest.mark.timeout(120 + JOBS)
@pytest.mark.parametrize("task", [endings.in_thread, endings.in_loop], ids=["thread", "loop"])
def test_a_worker_stays_within_twice_its_idle_memory_plus_its_running_jobs(shared_cluster, task):
    program = Path(sys.executable).with_name("timeball")
    command = [program, "worker", endings.__name__, f"--concurrency={SLOTS}"]
    variables = WORKER.environment(shared_cluster.urls)
    with (
        APP.sync_client(shared_cluster.urls) as client,
        subprocess.Popen(command, cwd=ROOT / "tests", env=variables) as worker,
    ):
        try:
            idle = peak_after(client, worker, task, "success", 1, 1)
            for how in STATES:
                peak = peak_after(client, worker, task, how, SIZE, JOBS // 2)
                print(f"{task.name}, {how}: idle {idle / 1e6:.0f} MB, peak {peak / 1e6:.0f} MB")
                assert idle + SIZE / 2 < peak <= 2 * idle + SLOTS * SIZE, how
        finally:
            worker.terminate()
