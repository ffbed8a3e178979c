"""A task whose argument, checkpoint and result are large, and its worker."""

import asyncio
from datetime import timedelta
from random import Random
from typing import Any

from timeball.client import Retry, Worker, current_execution, task


def document(number: int, size: int) -> bytes:
    return Random(number).randbytes(size)


def reverse(data: bytes) -> bytes:
    return data[::-1]


@task(queue="large", retry=Retry(max_attempts=50, initial_ms=100, max_ms=500))
async def convert(number: int, data: bytes) -> bytes:
    run = current_execution()
    backwards = await run.checkpoint("reverse", reverse, data)
    await asyncio.sleep(0.2)
    await run.sleep(
        "pause", timedelta(milliseconds=3_100)
    )  # long enough to suspend, so that the checkpoint is read
    return backwards + str(number).encode()


@task(run_in="process")
def double(text: str) -> str:
    return text * 2


@task(run_in="process")
def echo_in_process(value: Any) -> Any:
    return value


def make(kind: str, size: int) -> Any:
    """Return a value of about this size in MessagePack, all of whose memory is in use."""
    if kind == "records":
        return [{"id": number, "text": f"{number:0180}"} for number in range(size // 200)]
    return "t" * size if kind == "text" else b"b" * size


@task(queue="large")
async def move(role: str, kind: str, size: int, argument: Any = None) -> Any:
    """Hold one large value, which is the argument, a checkpoint that is replayed, or the result."""
    if role == "checkpoint":
        run = current_execution()
        await run.checkpoint("use", len, await run.checkpoint("make", make, kind, size))
        await run.receive("go on")
    return make(kind, size) if role == "result" else None


async def work(setup) -> None:
    tasks = [convert, move]
    worker = Worker(urls=setup.urls, tasks=tasks, concurrency=4, lease_ms=setup.lease_ms)
    await worker.run(grace_ms=100)
