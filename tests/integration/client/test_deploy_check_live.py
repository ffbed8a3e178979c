"""`timeball deploy check --replay` as a real command. TIMEBALL_WAITING_RUNS=10000 is a long run."""

import json
import os
import subprocess
import sys
import time

import pytest

from support.api_keys import APP, READER, WORKER
from timeball.client import NewJob
from timeball.client.messages import CheckpointWrite, Suspension

RUNS = int(os.environ.get("TIMEBALL_WAITING_RUNS", "20"))
QUEUE = "deploy-check"
SHOP = """
from timeball.client import App, current_execution

app = App("checked", queue="deploy-check")

@app.task
def order(number: int) -> None:
    print("outside a checkpoint")
    run = current_execution().sync
    run.checkpoint("charge", int)
    run.receive("renamed" if number == 7 else "paid")
"""


@pytest.mark.timeout(600)
def test_sample_of_many_runs_has_the_rare_place_and_ends_within_a_minute(shared_cluster, tmp_path):
    with WORKER.sync_client(shared_cluster.urls) as client:
        calls = ({"task": "shop.order", "args": {"number": n}} for n in range(RUNS))
        left = len(client.create_many([NewJob(queue=QUEUE, payload=call) for call in calls]))
        while left:
            claimed = client.claim(
                worker="w", queue=QUEUE, max_executions=500, wait_ms=20_000, lease_ms=60_000
            )
            waits = [
                (x.execution_id, x.token, "review" if x.payload["args"]["number"] == 7 else "paid")
                for x in claimed.executions
            ]
            client.write_checkpoints([CheckpointWrite(*x[:2], "charge", value=0) for x in waits])
            client.write_checkpoints([CheckpointWrite(*x, "receive") for x in waits])
            client.suspend([Suspension(*x[:2], [x[2]]) for x in waits])
            left -= len(waits)
    (tmp_path / "shop.py").write_text(SHOP)
    command = [sys.executable, "-m", "timeball.client.cli", "deploy", "check", "shop", "--replay"]
    command += ["--sample", str(RUNS // 10)]
    env = READER.environment(shared_cluster.urls)
    began_s = time.monotonic()
    done = subprocess.run(
        command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=60, check=False
    )
    print(done.stdout, f"{time.monotonic() - began_s:.1f} s")
    assert done.returncode == 1, done.stderr
    assert "code outside checkpoints really runs" in done.stderr
    assert "'renamed' without repeating the stored receive 'review'" in done.stdout, done.stderr
    assert f"of {RUNS:,} runs, at 2 of 2 places" in done.stdout
    assert "outside a checkpoint" not in done.stdout


DJANGO_SHOP = """
import os
import django
from django.conf import settings

backend = {"BACKEND": "timeball.client.django.TimeballBackend", "QUEUES": []}
settings.configure(TASKS={"default": backend})
django.setup()

from timeball.client import current_execution
from timeball.client.django.tasks_api import root, signals

for signal in (signals.task_started, signals.task_finished):
    signal.connect(lambda **_: print("a signal was sent"), weak=False)

@root.task(queue_name="django-check")
def order(number):
    current_execution().sync.receive(["paid"][number])
"""


def test_django_tasks_are_replayed_without_their_signals(shared_cluster, tmp_path):
    def python(key, *words):
        env = key.environment(shared_cluster.urls)
        return subprocess.run(
            [sys.executable, *words],
            cwd=tmp_path,
            env=env | {"PYTHONPATH": str(tmp_path)},
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )

    (tmp_path / "site_tasks.py").write_text(DJANGO_SHOP)
    calls = "order.enqueue(0); order.enqueue(1); order.using(queue_name='ad-hoc').enqueue(0)"
    done = python(APP, "-c", f"from site_tasks import order; {calls}")
    assert done.returncode == 0, done.stderr
    with WORKER.sync_client(shared_cluster.urls) as client:
        for _ in range(2):
            [held] = client.claim(worker="w", queue="django-check", wait_ms=20_000).executions
            client.write_checkpoints(
                [CheckpointWrite(held.execution_id, held.token, "paid", "receive")]
            )
            client.suspend([Suspension(held.execution_id, held.token, ["paid"])])
    done = python(
        READER, "-m", "timeball.client.cli", "deploy", "check", "site_tasks", "--replay", "--json"
    )
    assert done.stdout, done.stderr
    [found] = json.loads(done.stdout)["jobs"]["findings"]
    assert (found["count"], "raises IndexError" in found["detail"]) == (1, True)
    assert "a signal was sent" not in done.stderr
