"""Which jobs a command or a webhook gets."""

from datetime import timedelta

import pytest

from timeball.client import App, Worker, task
from timeball.client.runners import CommandRunner, WebhookRunner
from timeball.client.testing import VirtualCluster

app = App("shop")


@app.task(name="of-app")
async def of_app() -> str:
    return "python"


@task
async def plain() -> str:
    return "python"


class Echo:
    """In place of a runner's process or request, which would take real time."""

    async def __call__(self, _context):
        return "runner"


class Command(Echo, CommandRunner):
    pass


class Webhook(Echo, WebhookRunner):
    pass


@pytest.mark.parametrize("tasks", [(), ("of-app",), ("of-app", "plain")])
@pytest.mark.parametrize("kind", ["command", "webhook"])
async def test_runner_gets_only_the_tasks_that_it_names_and_jobs_without_one(kind, tasks):
    if kind == "command":
        runner = Command("true", tasks=tasks)
    else:
        runner = Webhook("http://127.0.0.1/", most=1, tasks=tasks)
    async with VirtualCluster() as cluster:
        client = cluster.client()
        async with Worker(client, "default", runner):
            calls = {each.name: await each.aenqueue() for each in (of_app, plain)}
            raw = await client.create(payload={"task": "backup", "directory": "data"})
            await cluster.advance(timedelta(seconds=5))
        assert (await client.execution(raw.execution_id)).result == "runner"
        async with Worker(client, tasks=[app, plain]):
            for name, job in calls.items():
                assert await job.result() == ("runner" if name in tasks else "python")
