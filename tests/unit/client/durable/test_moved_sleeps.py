"""A deploy does not start a sleep over unnoticed, and polls and guarded sleeps go on."""

import asyncio

import pytest

from support.tasks.replays import HOUR
from timeball.client import Worker, current_execution, task
from timeball.client.durable.methods import call_runner
from timeball.client.testing import VirtualCluster

EFFECTS = []
_BEGAN_S = [0.0]


def hours():
    return int(asyncio.get_running_loop().time() - _BEGAN_S[0]) // 3_600


async def do(what):
    EFFECTS.append((what, hours()))


async def deploy(old, new, go_on=False):
    """Deploy during a run's first hour. Return its state and its effects."""
    EFFECTS.clear()
    old, new = (task(name="work")(each) for each in (old, new))
    async with VirtualCluster(check_replays=False) as cluster:
        client = cluster.client()
        _BEGAN_S[0] = asyncio.get_running_loop().time()
        job = await old.submit(client)
        async with Worker(client, tasks=[old]):
            await cluster.advance(minutes=30)
        async with Worker(client, tasks=[new]):
            await cluster.advance(minutes=45)
            if go_on:
                await client.go_on(job.execution_id)
            await cluster.advance(minutes=90)
        view = await client.execution(job.execution_id)
    return "parked" if view.parked else view.state, EFFECTS


async def plain():
    run = current_execution()
    await run.sleep("wait", HOUR)
    await run.checkpoint("remind", do, "remind")


async def renamed():
    run = current_execution()
    await run.sleep("pause", HOUR)
    await run.checkpoint("remind", do, "remind")


async def with_step():
    run = current_execution()
    await run.checkpoint("log", int)
    await run.sleep("wait", HOUR)
    await run.checkpoint("remind", do, "remind")


async def with_patch():
    run = current_execution()
    if await run.patched("log"):
        await run.checkpoint("log", do, "log")
    await run.sleep("wait", HOUR)
    await run.checkpoint("remind", do, "remind")


@pytest.mark.parametrize("new", [renamed, with_step])
async def test_a_deploy_that_would_start_a_sleep_over_parks_the_run(new):
    assert await deploy(plain, new) == ("parked", [])


@pytest.mark.parametrize("new", [renamed, with_step])
async def test_an_operator_may_let_the_sleep_start_over(new):
    assert await deploy(plain, new, go_on=True) == ("succeeded", [("remind", 2)])


async def test_a_change_in_a_function_that_the_task_calls_is_noticed(monkeypatch):
    async def work():
        await plain()

    async def new_work():
        await plain()

    asyncio.get_running_loop().call_later(600, monkeypatch.setitem, globals(), "plain", renamed)
    assert await deploy(work, new_work) == ("parked", [])


async def test_a_sleep_of_the_previous_release_is_not_started_over(monkeypatch):
    async def work():
        run = current_execution()
        await run.sleep("pause" if hours() else "wait", HOUR)

    monkeypatch.setattr(call_runner, "origin_of", lambda *_: "")
    assert await deploy(work, work) == ("parked", [])


async def test_a_patch_before_a_sleep_keeps_the_old_code():
    assert await deploy(plain, with_patch) == ("succeeded", [("remind", 1)])


async def test_a_poll_goes_on_after_a_deploy():
    async def old():
        while hours() < 1:
            await current_execution().sleep("poll", HOUR)

    async def new():
        await old()
        await current_execution().sleep("cool off", HOUR / 2)
        await plain()

    assert await deploy(old, new) == ("succeeded", [("remind", 2)])


async def test_the_polls_of_a_loop_go_on_after_a_deploy():
    async def new():
        run = current_execution()
        for hour in 1, 2:
            while hours() < hour:
                await run.sleep("poll", HOUR * 0.3)
            await run.checkpoint("remind", do, hour)

    async def old():
        run = current_execution()
        while True:
            await run.sleep("poll", HOUR * 0.3)

    assert await deploy(old, new) == ("succeeded", [(1, 1), (2, 2)])


async def test_equal_guarded_sleeps_are_neither_parked_nor_early():
    async def work():
        run = current_execution()
        for hour in 1, 2:
            if hours() < hour:
                await run.sleep("wait", HOUR)
            await run.checkpoint("remind", do, hour)

    assert await deploy(work, work) == ("succeeded", [(1, 1), (2, 2)])
