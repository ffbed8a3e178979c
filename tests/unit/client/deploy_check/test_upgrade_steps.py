"""`deploy check` names the upgrade steps that a program and its cluster show."""

from datetime import timedelta

import pytest

from support.deploy_checks import release, started
from timeball import App, Every
from timeball.client import messages
from timeball.client.deploy_check.upgrade import upgrade_steps
from timeball.client.runtime.release import VERSION
from timeball.client.worker.hosting.discovery import Discovered

ONE_AT_A_TIME = "max_concurrency_per_key=N"
DEAD_LETTER = "until_dead"


async def steps(client, *tasks, forced=True):
    """Return the subjects of each step, by a part of its text."""
    found = await upgrade_steps(client, Discovered(list(tasks)), forced=forced)
    parts = ONE_AT_A_TIME, DEAD_LETTER
    return {next(x for x in parts if x in text): names for text, names in found.items()}


async def order(number: int): ...


@pytest.mark.parametrize(
    ("version", "is_listed"), [("0.25.0", True), (VERSION, False), ("", False)]
)
async def test_steps_are_listed_unasked_only_beside_the_previous_release(
    client, version, is_listed
):
    task = release(order, concurrency_key="ann")
    await client.describe_worker("w", [messages.ServedQueue(queue="default")], version=version)
    assert bool(await steps(client, task, forced=False)) == is_listed


@pytest.mark.parametrize("stated_by", ["task", "call", "ended call", "schedule"])
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"partition_key": "ann"}, []),
        ({"concurrency_key": "ann"}, [ONE_AT_A_TIME]),
        ({"concurrency_key": "ann", "hold_key": "until_dead"}, [ONE_AT_A_TIME]),
        ({"concurrency_key": "ann", "hold_key": True}, [ONE_AT_A_TIME, DEAD_LETTER]),
    ],
)
async def test_tasks_whose_keys_change_their_effect_are_named(client, stated_by, options, expected):
    task = release(order, **options) if stated_by == "task" else release(order)
    if stated_by == "call":
        await task.with_options(queue="other", **options).submit(client, 1)
    elif stated_by == "ended call":
        await started(client, task.with_options(**options), 1)
    elif stated_by == "schedule":
        await task.with_options(schedule=Every(timedelta(days=1)), **options).submit(client, 1)
    assert await steps(client, task) == {part: ["order"] for part in expected}


async def test_jobs_without_a_task_are_named_by_their_queue(client):
    await client.create(concurrency_key="ann")
    assert await steps(client, release(order)) == {ONE_AT_A_TIME: ["jobs of queue default"]}


@pytest.mark.parametrize("stated_by", ["code", "operator"])
async def test_a_stated_limit_leaves_only_the_step_for_dead_letters(client, stated_by):
    app = App("shop")
    if stated_by == "code":
        app.queue("default", max_concurrency_per_key=1)
    else:
        await client.update_queue("default", max_concurrency_per_key=1)
    assert await steps(client, release(order, app, hold_key=True)) == {DEAD_LETTER: ["order"]}
