"""Durable tasks that cancel their own job, and log their effects to a file."""

import time
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

from timeball.client import App, current_execution

app = App("cancelled")
MINUTE = timedelta(minutes=1)


def write_line(path: str, line: str) -> None:
    with Path(path).open("a") as file:
        print(line, file=file)


def cancel_own_job() -> None:
    run = current_execution()
    run.sync_client.cancel(run.job_id)


def create(stops: bool) -> str:
    cancel_own_job()
    if not current_execution().cancelled.wait_in_thread(timeout=timedelta(seconds=8)):
        return "without notice"
    if stops:
        current_execution().raise_if_cancelled()
    time.sleep(0.05)
    return "m1"


def render(path: str, stops: bool) -> None:
    run, machine = current_execution().sync, "unknown"
    try:
        machine = run.checkpoint("create", create, stops)
        run.checkpoint("render", write_line, path, "render")
    finally:
        run.checkpoint("destroy", write_line, path, f"destroy {machine}")


@app.task(queue="cancelled-thread", cleanup_timeout=MINUTE)
def render_in_thread(path: str, stops: bool) -> None:
    render(path, stops)


@app.task(queue="cancelled-process", cleanup_timeout=MINUTE, run_in="process")
def render_in_process(path: str, stops: bool) -> None:
    render(path, stops)


@app.task(queue="cancelled-loop", cleanup_timeout=MINUTE)
async def render_in_loop(path: str, stops: bool) -> None:
    run, machine = current_execution(), "unknown"
    try:
        machine = await run.checkpoint("create", create, stops)
        await run.checkpoint("render", write_line, path, "render")
    finally:
        await run.checkpoint("destroy", write_line, path, f"destroy {machine}")


def ship(path: str) -> None:
    run = current_execution()
    run.sync.checkpoint("cancel", cancel_own_job)
    with suppress(Exception):
        run.sync.checkpoint("ship", write_line, path, "ship")
    run.raise_if_cancelled()


@app.task(queue="cancelled-thread")
def ship_in_thread(path: str) -> None:
    ship(path)


@app.task(queue="cancelled-process", run_in="process")
def ship_in_process(path: str) -> None:
    ship(path)


def review(path: str) -> None:
    run = current_execution()
    run.sync.checkpoint("pause", lambda: run.sync_client.pause_execution(run.execution_id).status)
    run.sync.checkpoint("publish", write_line, path, "publish")


@app.task(queue="paused-thread")
def review_in_thread(path: str) -> None:
    review(path)


@app.task(queue="paused-process", run_in="process")
def review_in_process(path: str) -> None:
    review(path)


@app.task(queue="continued-thread", cleanup_timeout=MINUTE)
def charge_in_thread(path: str) -> None:
    write_line(path, "charge")


@app.task(queue="continued-process", cleanup_timeout=MINUTE, run_in="process")
def charge_in_process(path: str) -> None:
    write_line(path, "charge")
