"""A stored receive follows the same runs of agents in every replay."""

import asyncio
import time
from contextlib import nullcontext
from datetime import timedelta

import pytest

from support.agents.frameworks import FRAMEWORKS, pydantic_ai
from support.agents.model_server import Refuse, Say
from timeball.client import CheckpointMismatch, current_execution, current_sync_client


def waiting(jobs, model, steps, framework=pydantic_ai, form="async"):
    """Start a task with these steps. One that is no keyword is the name of an agent."""

    async def prepare():
        run = current_execution()
        for step in steps:
            if step == "checkpoint":
                await run.checkpoint("new", int)
            elif step == "sleep":
                await run.sleep("new", timedelta(minutes=1))
            elif step == "patch":
                if await run.patched("shorter"):
                    return
            else:
                with run.unchecked() if step == "unchecked" else nullcontext():
                    await framework(model.url, name=step)()

    async def ask():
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
    assert "'revise'" in str(jobs.cluster.errors)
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
    assert len(model.requests) == 1 or form == "joined"


@pytest.mark.parametrize(("form", "step"), [("branch", "checkpoint"), ("async", "sleep")])
def test_an_added_agent_that_has_run_does_not_get_the_approval(jobs, model, form, step):
    waiting(jobs, model, steps := [], form=form)
    steps += [step, "find"]
    assert_every_attempt_fails(jobs)


@pytest.mark.parametrize(
    "later", [["patch", "find"], ["checkpoint", "find"], ["find", "checkpoint", "unchecked"]]
)
def test_a_compatible_deploy_keeps_the_approval(jobs, model, later):
    waiting(jobs, model, steps := ["find"])
    steps[:] = later
    assert jobs.send("approval", None) == "succeeded"


def test_a_replay_from_the_receive_accepts_the_new_code(jobs, model):
    waiting(jobs, model, steps := ["find"])
    steps.clear()
    assert_every_attempt_fails(jobs)
    current_sync_client().replay([jobs.job.execution_id], from_checkpoint="approval")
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
