"""Three releases of one app, and their worker. Each records where its runs and children execute.

Release 2 adds an argument to `notify`, and release 3 requires it.
"""

import asyncio
from datetime import timedelta
from pathlib import Path

from timeball.client import App, Retry, Worker, current_execution

SUFFIX = ".ran"


def shop(release, record=None):
    app = App("shop", queue="shop", version=str(release), retry=Retry(max_attempts=5))

    @app.task(name="order", pinned=True, timeout_ms=600_000)
    async def order(number: int, holds: bool) -> None:
        run = current_execution()
        record(number)
        await run.checkpoint("charge", asyncio.sleep, 0.02)
        await run.sleep("cooling off", timedelta(milliseconds=500))
        if holds:
            await run.receive("go")
        await run.call("ship", ship.step(number))

    @app.task(name="ship")
    async def ship(number: int) -> None:
        record(number)

    async def without_channel(number: int) -> None: ...
    async def with_any_channel(number: int, channel: str = "mail") -> None: ...
    async def with_channel(number: int, channel: str) -> None: ...

    app.task(name="notify")([without_channel, with_any_channel, with_channel][release - 1])
    return app


async def work(setup):
    with Path(setup.directory, setup.name + SUFFIX).open("ab", buffering=0) as file:  # noqa: ASYNC230
        app = shop(setup.release, lambda number: file.write(b"%d %d\n" % (number, setup.release)))
        options = {"name": setup.name, "lease_ms": setup.lease_ms, "concurrency": 50}
        await Worker(urls=setup.urls, tasks=app, **options).run()
