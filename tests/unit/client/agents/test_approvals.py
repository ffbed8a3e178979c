"""A stored receive follows the same runs of agents in every replay."""

import asyncio
import re
import time
from contextlib import nullcontext
from datetime import timedelta

import pytest
from pydantic_ai import ModelHTTPError

from support.agents.frameworks import FRAMEWORKS, langgraph, pydantic_ai
from support.agents.model_server import Call, Refuse, Say
from timeball.client import CheckpointMismatch, current_execution, current_sync_client


class UnclosedClient:
    def __del__(self):
        asyncio.get_running_loop().create_task(asyncio.sleep(0))


def waiting(jobs, model, steps, framework=pydantic_ai, form="async"):
    """Start a task with these steps. One that is no keyword is the name of an agent."""

    async def prepare():
        run = current_execution()
        for step in steps:
            if step == "checkpoint":
                await run.checkpoint("new", int)
            elif step == "sleep":
                await run.sleep("new", timedelta(minutes=1))
            elif step == "garbage":
                UnclosedClient()
            elif step == "patch":
                if await run.patched("shorter"):
                    return
            else:
                with run.unchecked() if step == "unchecked" else nullcontext():
                    await framework(model.url, name=step)()

    async def ask():
        if form == "group":
            async with asyncio.TaskGroup() as group:
                group.create_task(prepare())
                group.create_task(asyncio.to_thread(time.sleep, 0.1))
        else:
            await (asyncio.gather(prepare()) if form == "joined" else prepare())
        await current_execution().receive("approval")

    async def in_branch():
        await asyncio.gather(ask())

    def plain():
        asyncio.run(prepare())
        current_execution().sync.receive("approval")

    model.script += [Say()] * 4
    assert jobs.start({"branch": in_branch, "plain": plain}.get(form, ask)) == "suspended"


def assert_every_attempt_fails(jobs):
    jobs.send("approval", None)
    jobs.cluster.run_until_idle()
    assert jobs.job.state() == "dead"
    assert {type(error) for error in jobs.cluster.errors} == {CheckpointMismatch}


@pytest.mark.parametrize("form", ["async", "joined", "branch", "plain"])
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_an_approval_is_not_used_without_a_removed_agent(jobs, model, framework, form):
    waiting(jobs, model, steps := ["find", "revise"], framework, form)
    steps.pop()
    assert jobs.send("approval", None) == "retry"
    assert "stored step 'revise/" in str(jobs.cluster.errors)
    steps.append("revise")
    jobs.finish()
    assert len(model.requests) == 2


@pytest.mark.parametrize("form", ["async", "joined"])
@pytest.mark.parametrize("kept", [[], ["find"]], ids=["renamed", "added"])
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_a_new_checkpoint_does_not_hide_a_new_agent(jobs, model, framework, kept, form):
    waiting(jobs, model, steps := ["find"], framework, form)
    steps[:] = [*kept, "checkpoint", "revise"]
    assert_every_attempt_fails(jobs)
    assert len(model.requests) == 1


@pytest.mark.parametrize(
    ("form", "step"),
    [
        ("branch", "checkpoint"),
        ("joined", "checkpoint"),
        ("group", "checkpoint"),
        ("async", "sleep"),
    ],
)
def test_an_added_agent_that_has_run_does_not_get_the_approval(jobs, model, form, step):
    waiting(jobs, model, steps := [], form=form)
    steps += [step, "find"]
    assert_every_attempt_fails(jobs)


@pytest.mark.parametrize("later", [["patch", "find"], ["find", "unchecked"]])
def test_a_compatible_deploy_keeps_the_approval(jobs, model, later):
    waiting(jobs, model, steps := ["find"])
    steps[:] = later
    assert jobs.send("approval", None) == "succeeded"


def test_a_replay_from_the_removed_step_accepts_the_new_code(jobs, model):
    waiting(jobs, model, steps := ["find"])
    steps.clear()
    assert_every_attempt_fails(jobs)
    current_sync_client().replay(
        [jobs.job.execution_id], from_checkpoint="find/model", drop_messages=True
    )
    jobs.send("approval", None)
    jobs.cluster.run_until_idle()
    assert jobs.job.state() == "succeeded"


@pytest.mark.parametrize("slow", [["receive", "agent"], ["agent", "receive"]])
def test_an_agent_in_the_background_may_end_before_or_after_a_receive(jobs, model, slow):
    async def background():
        await asyncio.to_thread(time.sleep, 0.2 * (slow[0] == "agent"))
        await pydantic_ai(model.url, name="find")()

    async def ask():
        agent = asyncio.create_task(background())
        await asyncio.to_thread(time.sleep, 0.3 * (slow[0] == "receive"))
        await asyncio.gather(current_execution().receive("approval"), agent)

    model.script += [Say()]
    assert jobs.start(ask) == "suspended"
    slow = slow[1:]
    assert jobs.send("approval", None) == "succeeded", jobs.cluster.errors


def test_a_retry_may_use_another_agent(jobs, model):
    async def ask():
        await pydantic_ai(model.url, name="spare" if model.requests else "usual")()
        await current_execution().receive("approval")

    model.script += [Refuse(500), Say()]
    assert jobs.start(ask) == "retry"
    jobs.cluster.advance(timedelta(minutes=10))
    assert jobs.send("approval", None) == "succeeded"


@pytest.mark.parametrize("form", ["joined", "group", "branch", "plain"])
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_a_renamed_agent_that_the_task_waits_for_makes_no_call(jobs, model, framework, form):
    waiting(jobs, model, steps := ["find"], framework, form)
    steps[:] = ["search"]
    assert (jobs.send("approval", None), len(model.requests)) == ("retry", 1)


def test_the_task_of_a_finalizer_is_no_branch(jobs, model):
    waiting(jobs, model, steps := ["find"], langgraph, "branch")
    steps[:] = ["garbage", "search"]
    assert (jobs.send("approval", None), len(model.requests)) == ("retry", 1)


def test_a_fallback_for_a_failed_agent_keeps_the_approval(jobs, model):
    async def ask():
        try:
            await pydantic_ai(model.url, name="usual")()
        except ModelHTTPError:
            await pydantic_ai(model.url, name="spare")()
        await current_execution().receive("approval")

    model.script += [Refuse(500), Say()]
    assert jobs.start(ask) == "suspended"
    assert jobs.send("approval", None) == "succeeded", jobs.cluster.errors


async def awaited_later(agent):
    task = asyncio.create_task(agent())
    await asyncio.wait([task], timeout=600)
    await current_execution().checkpoint("notify", str, await task)


@pytest.mark.parametrize(
    ("framework", "run_agent"),
    [
        *((each, awaited_later) for each in FRAMEWORKS),
    ],
)
def test_an_added_agent_that_ends_unawaited_does_not_get_the_approval(
    jobs, model, framework, run_agent
):
    async def ask():
        if is_deployed:
            await run_agent(framework(model.url, name="revise"))
        await current_execution().receive("approval")

    is_deployed = False
    model.script += [Say()]
    assert jobs.start(ask) == "suspended"
    is_deployed = True
    assert_every_attempt_fails(jobs)
    assert "the stored receive 'approval'" in str(jobs.cluster.errors[0])


def revising_in_background(jobs, model, framework, has_begun=False, checks=nullcontext):
    """Start a task, and deploy an agent that is still running when the task reaches its receive."""

    async def ask():
        async def search() -> None:
            """Search."""
            begun.set()
            await received.wait()

        run, begun, received = current_execution(), asyncio.Event(), asyncio.Event()
        await framework(model.url, name="find")()
        if is_deployed:
            with checks():
                task = asyncio.create_task(framework(model.url, name="revise", tools=[search])())
            if has_begun and run.attempt == 1:
                await begun.wait()
        try:
            await run.receive("approval")
        finally:
            received.set()
        await task

    is_deployed = False
    model.script += [Say(), Say(calls=[Call("search")]), Say()]
    assert jobs.start(ask) == "suspended"
    is_deployed = True


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_an_added_agent_that_outlasts_the_receive_does_not_get_the_approval(jobs, model, framework):
    revising_in_background(jobs, model, framework)
    assert jobs.send("approval", None) == "retry"
    jobs.cluster.run_until_idle()
    assert (jobs.job.state(), len(model.requests)) == ("dead", 1)
    assert re.search(
        r"/tests/\S+\.py:\d+: .* beside the stored receive", str(jobs.cluster.errors[0])
    )


@pytest.mark.parametrize("has_begun", [False, True])
def test_an_unchecked_agent_may_be_added_in_the_background(jobs, model, has_begun):
    revising_in_background(
        jobs, model, pydantic_ai, has_begun, lambda: current_execution().unchecked()
    )
    assert jobs.send("approval", None) == "succeeded", jobs.cluster.errors
