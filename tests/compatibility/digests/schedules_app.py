"""Periodic tasks that every release since 0.4.0 can declare. Never change them."""

from timeball.client import Cron, Every, Retry, task


@task(schedule=Cron("0 3 1 1 *"))
async def cancelled() -> None: ...


@task(schedule=Cron("0 4 1 1 *", "Europe/Berlin"), retry=Retry(3), tags=["b", "a"])
async def edited() -> None: ...


@task(schedule=Cron("0 5 1 1 *"), retry=Retry(), timeout_ms=60_000)
async def paused() -> None: ...


@task(schedule=Every(interval_ms=1_000, max_runs=1))
async def finished() -> None: ...


TASKS = [cancelled, edited, paused, finished]
