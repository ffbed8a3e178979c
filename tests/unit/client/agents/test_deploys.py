"""A deploy under a waiting agent ends with the right result or a mismatch, in each framework.

`suspended-agents-0.16.0.json` has the checkpoints that this release wrote for `Travel`.
"""

import asyncio
import functools
import json
import time
from datetime import timedelta

import msgspec
import pytest
from pydantic import Field, create_model

from support.agents.flights import Flight, Travel
from support.agents.frameworks import FRAMEWORKS, langgraph, pydantic_ai
from support.agents.model_server import Call, Say
from support.building import ROOT
from timeball.client import (
    CheckpointMismatch,
    NonRetryable,
    current_execution,
    current_sync_client,
    task,
)
from timeball.client.agents import uses_durable_calls
from timeball.client.messages import CheckpointWrite, Suspension

RECORDED = ROOT / "tests/compatibility/suspended-agents-0.16.0.json"
WITH_SEAT = create_model("Flight", number=int, seat=str)
STRICTER = create_model("Flight", number=(int, Field(gt=2)))


def find(city: str) -> str:
    """Search."""
    return city


ALONE = {"roles": []}
TRIPS = {
    "prompts": """
        ROLES = ["Translate.", "Summarise."]
        PLANNER = "Find a flight."
        UNUSED = "Find a hotel."
    """,
    "tasks": '''
        import world
        from pydantic import BaseModel
        from timeball.client import current_execution, task

        from . import prompts

        class Flight(BaseModel):
            number: int

        def search(city: str) -> str:
            """Search."""
            world.effects.append("searched")
            return city

        @task
        async def main():
            run = current_execution()
            for role in prompts.ROLES:
                await world.agent(role)("Ciao.")
            planner = world.agent(prompts.PLANNER, [search], Flight, name="a")
            flight = await planner("To Rome.")
            await run.receive("approval")
            await run.checkpoint("buy", world.effects.append, f"bought {flight.number}")
    ''',
}
APPROVAL = 'await run.receive("approval")'
DEPLOYS = {
    "a changed prompt": ("tasks", "To Rome.", "To Oslo.", "another prompt"),
    "a changed output type": ("tasks", ": int", ": int; seat: str", "stored answer"),
    "a renamed tool": ("tasks", "@task", "search.__name__ = 'find'\n@task", "a tool that is gone"),
    "an added agent": ("prompts", "[", '["Moderate.", ', "stored answer"),
    "a removed agent": ("prompts", '"Translate.", ', "", "stored"),
    "a replaced agent": ("tasks", '"a"', '"b"', "the stored step 'a/"),
    "swapped agents": ("prompts", '."]', '."][::-1]', "the question of another call"),
    "an added last agent": (
        "tasks",
        APPROVAL,
        f'flight = await planner("Cheaper."); {APPROVAL}',
        "the stored receive 'approval'",
    ),
}


def deployed(jobs, model, framework, checkout):
    """Start the task of `TRIPS`, and return its effects."""
    Travel(framework, model)  # its model gives the answers
    checkout.world.agent = functools.partial(framework, model.url)
    checkout.write(**TRIPS)
    jobs.job = checkout.deploy().enqueue()
    jobs.cluster.run_due()
    assert jobs.job.state() == "suspended", jobs.cluster.errors
    return checkout.world.effects


def waiting(jobs, model, framework, **code):
    travel = Travel(framework, model)
    vars(travel).update(code)
    assert jobs.start(travel.task()) == "suspended", jobs.cluster.errors
    return travel


def mismatch_after_approval(jobs, model, effects):
    before = len(model.requests), list(effects)
    state = jobs.send("approval", None)
    assert (len(model.requests), effects, state) == (*before, "retry")
    [error] = jobs.cluster.errors
    assert isinstance(error, CheckpointMismatch)
    return str(error)


@pytest.mark.parametrize("deploy", DEPLOYS)
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_an_incompatible_deploy_fails_until_its_rollback(jobs, model, checkout, framework, deploy):
    *edit, reason = DEPLOYS[deploy]
    effects, roll_back = deployed(jobs, model, framework, checkout), checkout.edit(*edit)
    checkout.deploy()
    error = mismatch_after_approval(jobs, model, effects)
    assert all(x in error for x in (reason, "run.patched")), error
    jobs.cluster.advance(timedelta(seconds=3))
    assert len(jobs.cluster.errors) > 1, "the retry is refused too"
    roll_back()
    checkout.deploy()
    jobs.cluster.run_until_idle()
    assert (effects, len(model.requests)) == (["searched", "bought 4"], 4)


BEFORE_THE_AGENTS = """
            for step in "ab":
                await run.sleep(f"pause {step}", world.pause)
                await run.checkpoint(f"load {step}", int)
            for role in ["Shorten.", "Summarise."]:"""
BESIDE_THE_APPROVAL = f"""
            async def revise():
                await run.checkpoint("load", int)
                await planner("Cheaper.")
            revising = world.start(revise())
            {APPROVAL}
            await revising"""


@pytest.mark.parametrize(
    ("old", "new"),
    [("for role in prompts.ROLES:", BEFORE_THE_AGENTS), (APPROVAL, BESIDE_THE_APPROVAL)],
    ids=["waits", "a branch"],
)
def test_new_calls_before_a_difference_do_not_end_its_refusal(jobs, model, checkout, old, new):
    effects = deployed(jobs, model, pydantic_ai, checkout)
    checkout.world.start = asyncio.create_task
    checkout.world.pause = timedelta(minutes=10)
    roll_back = checkout.edit("tasks", old, new.replace(" " * 12, " " * 4).lstrip())
    checkout.deploy()
    jobs.send("approval", None)
    jobs.cluster.advance(timedelta(seconds=3))
    assert {type(each) for each in jobs.cluster.errors} == {CheckpointMismatch}
    assert len(jobs.cluster.errors) > 1, "the retry is refused too"
    roll_back()
    checkout.deploy()
    jobs.cluster.run_until_idle()
    assert (effects, len(model.requests)) == (["searched", "bought 4"], 4)


def test_a_deploy_that_changes_no_question_keeps_the_approval(jobs, model, checkout):
    effects = deployed(jobs, model, pydantic_ai, checkout)
    checkout.edit("tasks", "bought", "booked")
    checkout.deploy()
    jobs.send("approval", None)
    jobs.finish()
    assert (effects, len(model.requests)) == (["searched", "booked 4"], 4)


@pytest.mark.parametrize(
    ("old", "new", "reason"),
    [(Flight, STRICTER, "stored"), (STRICTER, Flight, "stored")],
    ids=["stricter", "looser"],
)
@pytest.mark.parametrize("framework", [pydantic_ai, langgraph])
def test_another_validator_does_not_change_the_approved_result(
    jobs, model, framework, old, new, reason
):
    travel = waiting(jobs, model, framework, **ALONE, output=old)
    travel.output = new
    assert reason in mismatch_after_approval(jobs, model, travel.effects)


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_a_waiting_tool_that_now_rejects_its_arguments_is_a_mismatch(jobs, model, framework):
    async def ask():
        @uses_durable_calls
        async def buy(flight: kind) -> None:
            """Buy."""
            await current_execution().receive("approval")

        await framework(model.url, tools=[buy])()

    kind = str
    model.script += [Say(calls=[Call("buy", {"flight": "AZ 1"})]), Say()]
    assert jobs.start(ask) == "suspended"
    kind = int
    assert "without repeating" in mismatch_after_approval(jobs, model, [])


def test_a_rejected_tool_call_does_not_run_in_a_replay(jobs, model):
    @uses_durable_calls
    async def wait() -> None:
        await current_execution().receive("approval")

    async def ask():
        def buy(flight: kind) -> None:
            bought.append(flight)

        await pydantic_ai(model.url, tools=[buy, wait])()

    kind, bought = int, []
    model.script += [Say(calls=[Call("buy", {"flight": "AZ 1"})]), Say(calls=[Call("wait")])]
    assert jobs.start(ask) == "suspended"
    kind = str
    assert "without repeating" in mismatch_after_approval(jobs, model, bought)


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_a_patch_and_unchecked_let_a_waiting_run_finish(jobs, model, framework):
    travel = waiting(jobs, model, framework, **ALONE)

    async def plan():
        if await current_execution().patched("moderate"):
            await framework(model.url, "Moderate.")()
        with current_execution().unchecked():
            return await Travel.plan(travel)

    vars(travel).update(plan=plan, prompt="To Rome, please.", instructions="Find one flight.")
    jobs.send("approval", None)
    jobs.finish()
    assert travel.effects == ["searched", "bought 2"]


def test_an_agent_is_not_replaced_after_an_earlier_wait(jobs, model):
    async def ask():
        await current_execution().receive("start")
        await pydantic_ai(model.url, name=name)()
        await current_execution().receive("approval")

    name = "a"
    model.script += [Say(), Say()]
    jobs.start(ask)
    assert jobs.send("start", None) == "suspended"
    name = "b"
    assert "without repeating" in mismatch_after_approval(jobs, model, [])


def test_a_new_run_beside_a_branch_that_replays_slowly_is_not_refused(jobs, model):
    async def first():
        await current_execution().receive("start")
        await pydantic_ai(model.url, name="a")()

    async def second():
        await asyncio.to_thread(time.sleep, 0.3 * len(model.requests[:1]))
        await pydantic_ai(model.url, name="b")()
        await current_execution().receive("approval")

    async def ask():
        await asyncio.gather(first(), second())

    model.script += [Say(), Say()]
    jobs.start(ask)
    assert (jobs.send("start", None), len(model.requests)) == ("suspended", 2)


def test_a_dead_letter_can_be_replayed_from_inside_a_run_that_had_ended(jobs, model):
    async def ask():
        await pydantic_ai(model.url)()
        await current_execution().checkpoint("after", int)
        if len(model.requests) == 1:
            raise NonRetryable("a bad answer")

    model.script += [Say(), Say()]
    assert jobs.start(ask) == "dead"
    current_sync_client().replay([jobs.job.execution_id], from_checkpoint="agent/model")
    jobs.finish()
    assert len(model.requests) == 2


def suspended_by_0_16(jobs, model, framework):
    travel, client = Travel(framework, model), current_sync_client()
    jobs.job = task(travel.task(), name="book", **jobs.options).enqueue()
    [held] = client.claim(worker="0.16.0").executions
    hold = {"execution_id": held.execution_id, "token": held.token}
    writes = json.loads(RECORDED.read_text("utf-8"))[framework.__name__]
    client.write_checkpoints([msgspec.convert(each | hold, CheckpointWrite) for each in writes])
    client.suspend([Suspension(**hold, waiting_for=["approval"])])
    return travel


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_a_run_that_0_16_has_suspended_finishes_and_repeats_no_call(jobs, model, framework):
    travel = suspended_by_0_16(jobs, model, framework)
    jobs.send("approval", None)
    jobs.finish()
    assert (travel.effects, model.requests) == (["bought 4"], [])


@pytest.mark.parametrize("change", [{"output": WITH_SEAT}, {"tool": find}], ids=["output", "tool"])
@pytest.mark.parametrize("framework", [pydantic_ai, langgraph])
def test_a_run_of_0_16_does_not_ask_again_after_a_deploy(jobs, model, framework, change):
    travel = suspended_by_0_16(jobs, model, framework)
    vars(travel).update(change)
    assert "run.patched" in mismatch_after_approval(jobs, model, travel.effects)
