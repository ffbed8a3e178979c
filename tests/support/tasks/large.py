"""A task whose argument, checkpoint and result are large, and its worker."""

import asyncio
import hashlib
from random import Random

from timeball.client import Retry, Worker, current_execution, task


def document(number: int, size: int) -> bytes:
    return Random(number).randbytes(size)


def digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def reverse(data: bytes) -> bytes:
    return data[::-1]


@task(queue="large", retry=Retry(max_attempts=50, initial_ms=100, max_ms=500))
async def convert(number: int, data: bytes) -> bytes:
    run = current_execution()
    backwards = await run.checkpoint("reverse", reverse, data)
    await asyncio.sleep(0.2)
    await run.sleep("pause", 3_100)  # long enough to suspend, so that the checkpoint is read
    return backwards + str(number).encode()


@task(run_in="process")
def double(text: str) -> str:
    return text * 2


async def work(setup) -> None:
    worker = Worker(urls=setup.urls, tasks=[convert], concurrency=4, lease_ms=setup.lease_ms)
    await worker.run(grace_ms=100)
