"""Starts runs with one version of a task, and checks another against them, in virtual time."""

import asyncio
from datetime import timedelta

from timeball.client import App, Retry, Worker
from timeball.client.deploy_check.check import ReplayOptions, check_jobs
from timeball.client.worker.hosting.discovery import Discovered

DAY = timedelta(days=1)


def release(function, app=None, **options):
    """Return a function as the task "order" of a new app. Its variables may stand for a deploy."""
    retry = Retry(initial_ms=10**8, max_ms=10**8)
    defaults = {"name": "order", "retry": retry}
    return (app or App("shop")).task(**defaults | options)(function)


async def work(client, *tasks):
    async with Worker(client, tasks=tasks):
        await asyncio.sleep(30)


async def started(client, task, *args):
    job = await task.submit(client, *args)
    await work(client, task)
    return job


async def report(client, *tasks, **options):
    return await check_jobs(client, Discovered(list(tasks)), ReplayOptions(**options))


async def findings(client, *tasks, **options):
    found = (await report(client, *tasks, **options)).findings
    return "\n".join(f"{each.severity}: {each.detail}" for each in found)
