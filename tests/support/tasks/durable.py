"""Durable tasks that a handler's process can import."""

import os
import uuid
from datetime import timedelta

from timeball.client import current_execution, task

DAY = timedelta(days=1)


@task
def double(n: int) -> int:
    return 2 * n


def order_blocking(order: int) -> list[object]:
    run = current_execution()
    first = run.sync.checkpoint("id", uuid.uuid4)
    run.sync.checkpoint("seen", str, first)
    try:
        run.sync.sleep("cool", 3 * DAY)
    except BaseException:  # noqa: BLE001 (the suspension must survive this)
        return ["swallowed"]
    if run.restart_value(int, 0) == 0:
        run.restart(1)
    word = run.sync.receive("go", str)
    doubled = run.sync.call("double", double.step(order))
    return [run.sync.checkpoint("seen again", str, first) == str(first), word, doubled]


@task(run_in="process")
def order_in_process(order: int) -> list[object]:
    return [*order_blocking(order), os.getpid()]


@task(run_in="process")
def steps_in_process() -> list[int]:
    return [current_execution().sync.checkpoint("step", int, n) for n in range(4)]


def enqueue_blocking() -> list[str]:
    run = current_execution()
    jobs = [double.enqueue(1), double.enqueue(1), *double.enqueue_many([(2,), (3,)])]
    first_ids = run.sync.checkpoint("ids", lambda: [job.job_id for job in jobs])
    run.sync.sleep("pause", DAY)
    assert first_ids == [job.job_id for job in jobs]
    return first_ids


@task(run_in="process")
def enqueue_in_process() -> list[str]:
    return enqueue_blocking()


@task
async def inbox() -> list[int]:
    """Return the amounts that it receives until one is None."""
    amounts = []
    while (amount := await current_execution().receive("pay", int | None)) is not None:
        amounts.append(amount)
    return amounts


def send_blocking() -> str:
    job = inbox.enqueue()
    job.send_message("pay", 100)
    for _ in range(2):
        current_execution().sync.sleep("pause", timedelta(hours=1))
    return job.id


@task(run_in="process")
def send_in_process() -> str:
    return send_blocking()
