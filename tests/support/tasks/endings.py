"""Tasks that hold memory, and then end in the way that their argument names."""

import asyncio
import time
from contextlib import suppress
from datetime import timedelta
from weakref import WeakSet

from timeball.client import App, Retry, RetryLater, Snooze, SoftTimeout, current_execution

DAY = timedelta(days=1)
ALIVE = WeakSet()
app = App(
    "endings", queue="endings", retry=Retry(max_attempts=2, backoff="list", delays_ms=(3_600_000,))
)


class Held:
    def __init__(self, size):
        self.data = b"x" * size
        ALIVE.add(self)


def fail(held):
    raise ValueError(held)  # as a JSONDecodeError keeps its document


def end(how, held):
    match how:
        case "error":
            fail(held)
        case "kept error":
            try:
                fail(held)
            except ValueError as error:
                last = error
            raise OSError from last
        case "retry":
            raise RetryLater(DAY)
        case "snooze":
            raise Snooze(DAY)


def _plain(how, size):
    held, run = Held(size), current_execution()
    match how:
        case "timeout" | "cancel":
            if how == "cancel":
                run.sync_client.cancel(run.job_id)
            run.interrupted.wait_in_thread()
            run.raise_if_cancelled()
        case "soft timeout":
            time.sleep(60)
        case "suspension":
            run.sync.checkpoint("size", lambda: len(held.data))
            run.sync.sleep("nap", DAY)
        case "failed checkpoint":
            run.sync.checkpoint("step", lambda: fail(held))
        case "caught checkpoint":
            with suppress(ValueError):
                run.sync.checkpoint("step", lambda: int(held.data[:1]))
            run.sync.checkpoint("size", lambda: len(held.data))
    end(how, held)


@app.task
def in_thread(how: str, size: int) -> None:
    _plain(how, size)


@app.task(run_in="process")
def in_process(how: str, size: int) -> None:
    assert not ALIVE
    _plain(how, size)


@app.task
async def in_loop(how: str, size: int) -> None:
    held, run = Held(size), current_execution()

    async def branch(seconds):
        await asyncio.sleep(seconds)
        fail(held)

    async def load(name):
        for _ in range(2):
            await run.checkpoint(name, lambda: len(held.data))
        return fail(held) if how == "failed branches" else held

    match how:
        case "timeout" | "cancel" | "soft timeout":
            if how == "cancel":
                await run.client.cancel(run.job_id)
            await asyncio.Event().wait()
        case "caught soft timeout":
            with suppress(SoftTimeout):
                await asyncio.Event().wait()
        case "group":
            async with asyncio.TaskGroup() as group:
                group.create_task(branch(60))
                group.create_task(branch(0))
        case "suspension":
            await run.checkpoint("size", lambda: len(held.data))
            await run.sleep("nap", DAY)
        case "durable branches" | "failed branches":
            await asyncio.gather(*map(load, "ab"), return_exceptions=True)
        case "time limit":
            async with run.timeout("limit", DAY):
                await run.checkpoint("size", len, held.data)
                await asyncio.gather(load("a"), run.receive("message"))
        case "suspended branches":
            await asyncio.gather(
                run.checkpoint("size", lambda: len(held.data)), run.receive("message")
            )
        case "failed checkpoint":
            await run.checkpoint("step", lambda: fail(held))
        case "caught checkpoint":
            with suppress(ValueError):
                await run.checkpoint("step", lambda: int(held.data[:1]))
            await run.checkpoint("size", lambda: len(held.data))
    end(how, held)


@app.task
async def with_argument(how: str, data: bytes) -> None:
    await in_loop(how, 1)


@app.batch(size=4)
async def in_batch(hows: list[str]) -> None:
    end(hows[0], Held(1))
