"""Tasks of every kind that ignore each error of a row, and note their starts and their ends.

A slow job works until it is interrupted, or until the file `calm` exists. The notes are lines of
the file `notes`, in the working directory: "start NAME PID" and "done NAME".
"""

import asyncio
import contextlib
import os
import re
import time
from datetime import timedelta
from pathlib import Path

from timeball.client import App, current_execution

app = App("careless", queue="careless")
WAIT = timedelta(milliseconds=50)
SCRIPT = """
echo "start $name $$" >> notes
case $name in *slow*) timeout 600 sh -c 'echo "child $0 $$" >> notes
    until [ -e calm ]; do sleep 0.1; done' "$name" || exit;; esac
echo "done $name" >> notes
"""
"""The same for a shell that has `$name`. `timeout` moves its program to another process group."""


def note(kind, names):
    with Path("notes").open("a") as file:
        file.writelines(f"{kind} {name} {os.getpid()}\n" for name in names)


def rows(names):
    for _ in range(3_000 if any("slow" in name for name in names) else 10):
        if not Path("calm").exists():
            yield


def work(names):
    note("start", names)
    has_skipped = False
    for _ in rows(names):
        try:
            current_execution().raise_if_cancelled()
            time.sleep(0.02)
        except Exception:  # noqa: BLE001
            has_skipped = True
    if not has_skipped:
        note("done", names)


async def work_async(names):
    note("start", names)
    with contextlib.suppress(BaseException):
        for _ in rows(names):
            await asyncio.sleep(0.02)
        note("done", names)


@app.task(name="async")
async def in_loop(name: str) -> None:
    await work_async([name])


@app.task(name="plain")
def in_thread(name: str) -> None:
    work([name])


@app.task(name="deaf")
def never_checks(name: str) -> None:
    note("start", [name])
    for _ in rows([name]):
        time.sleep(0.02)
    note("done", [name])


@app.task(name="process", run_in="process")
def in_process(name: str) -> None:
    work([name])


@app.task(name="gil", run_in="process")
def holds_the_gil(name: str) -> None:
    note("start", [name])
    re.fullmatch(r"(a+)+b", "a" * 99)


@app.batch(name="batch", size=4, wait=WAIT)
def batch(names: list[str]) -> None:
    work(names)


@app.batch(name="async-batch", size=4, wait=WAIT)
async def async_batch(names: list[str]) -> None:
    await work_async(names)


@app.task(name="forks")
def forks(name: str) -> None:
    """Leave a child that has a copy of the worker's descriptors."""
    if not os.fork():
        note("start", [name])
        time.sleep(60)
        os._exit(0)
