"""Plain, async and process tasks that record each start and end in the file `ledger`.

A job runs until the file that `until` names exists. `RELEASE` is the app's version.
"""

import asyncio
import os
import subprocess
import time
from datetime import timedelta
from pathlib import Path

from timeball import App, Retry, current_execution

app = App(
    "shop",
    queue="shop",
    version=os.environ.get("RELEASE", "1"),
    retry=Retry(max_attempts=5, initial_ms=100),
    timeout=timedelta(minutes=10),
)
app.queue("shop", max_concurrency=50)


def entry(event):
    run = current_execution()
    return f"{event} {run.execution_id} {run.token}"


def record(event):
    with Path("ledger").open("a") as ledger:
        ledger.write(f"{entry(event)}\n")


def tokens_in(ledger, event, execution_id):
    """Return the token of each run of a job that has recorded an event."""
    entries = map(str.split, ledger.read_text().splitlines())
    return [int(token) for *key, token in entries if key == [event, execution_id]]


@app.task(name="plain")
def plain(until: str = "ledger") -> None:
    record("start")
    while not os.path.exists(until):
        time.sleep(0.05)
    record("end")


@app.task(name="async")
async def in_loop(until: str = "ledger") -> None:
    record("start")
    while not os.path.exists(until):  # noqa: ASYNC110, ASYNC240
        await asyncio.sleep(0.05)
    record("end")


@app.task(name="process", run_in="process")
def in_process(until: str = "ledger") -> None:
    """Its program records the end, and the task does not notice if that is killed."""
    record("start")
    script = f"until [ -e {until} ]; do sleep 0.2; done; echo {entry('end')} >> ledger"
    subprocess.run(["sh", "-c", script], check=False)


@app.task(name="hang", timeout=timedelta(seconds=4))
def hang() -> None:
    """The first run never returns."""
    record("start")
    if len(tokens_in(Path("ledger"), "start", current_execution().execution_id)) == 1:
        time.sleep(3_600)
    record("end")
