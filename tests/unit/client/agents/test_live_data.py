"""An agent may have live data in its instructions, and an ISO date in its prompt."""

from datetime import datetime, timedelta

import pytest

from support.agents.frameworks import FRAMEWORKS, pydantic_ai
from support.agents.model_server import Call, Refuse, Say
from timeball.client import CheckpointMismatch, current_execution

MONDAY = datetime.fromisoformat("2027-01-04T09:00Z")
LIVE = {
    "a date in words": lambda day: (f"Today is {MONDAY + timedelta(day):%B %d, %Y}.", "Refund."),
    "an ISO date": lambda day: (f"Today is {MONDAY + timedelta(day):%Y-%m-%d}.", "Refund."),
}


def assert_finished(jobs, model, requests):
    jobs.cluster.run_until_idle()
    assert (jobs.job.state(), len(model.requests)) == ("succeeded", requests), jobs.cluster.errors
    assert all("other instructions" in each for each in jobs.execution().warnings)


def looking_up(effects):
    def look_up() -> None:
        """Look."""
        effects.append("looked")

    return [look_up]


@pytest.mark.parametrize("data", LIVE)
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_a_question_may_have_changed_when_its_approval_comes(jobs, model, framework, data):
    async def ask():
        instructions, prompt = LIVE[data](day)
        await framework(model.url, instructions, looking_up(effects))(prompt)
        for name in "manager", "finance":
            await current_execution().receive(name)

    day, effects = 0, []
    model.script += [Say(calls=[Call("look_up")]), Say()]
    jobs.start(ask)
    for day in 1, 2:
        jobs.send("manager" if day == 1 else "finance", None)
    assert_finished(jobs, model, 2)
    assert effects == ["looked"]


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_a_retry_may_have_another_time_in_its_prompt(jobs, model, framework):
    async def ask():
        now = MONDAY + timedelta(minutes=len(model.requests))
        await framework(model.url, tools=looking_up(effects))(f"It is {now:%Y-%m-%d %H:%M}.")

    effects = []
    model.script += [Say(calls=[Call("look_up")]), Refuse(500), Say()]
    assert jobs.start(ask) == "retry"
    assert_finished(jobs, model, 3)
    assert effects == ["looked"]


def test_each_process_may_join_a_set_in_another_order(jobs, model, checkout):
    checkout.write(
        tasks="""
        import world
        from support.agents.frameworks import pydantic_ai
        from timeball.client import current_execution, task

        ask = pydantic_ai(world.url, "Discuss " + ", ".join(world.order({"fees", "refunds"})))

        @task
        async def main():
            await ask()
            await current_execution().receive("approval")
        """
    )
    vars(checkout.world).update(url=model.url, order=sorted)
    model.script += [Say()]
    jobs.job = checkout.deploy().enqueue()
    jobs.cluster.run_due()
    checkout.world.order = lambda topics: sorted(topics, reverse=True)
    checkout.deploy()
    jobs.send("approval", None)
    assert_finished(jobs, model, 1)


def test_a_daily_run_may_have_the_date_in_its_prompt(jobs, model):
    async def ask():
        for _ in range(3):
            await pydantic_ai(model.url)(f"Summarise 2027-01-0{day + 1}.")
            await current_execution().receive("next")

    day = 0
    model.script += [Say()] * 3
    jobs.start(ask)
    while (day := day + 1) <= 3:
        jobs.send("next", None)
    assert_finished(jobs, model, 3)


@pytest.mark.parametrize("changes", ["today", "the days"])
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_the_date_that_a_loop_asks_about_counts_but_not_today(jobs, model, framework, changes):
    async def ask():
        for day in days:
            await framework(model.url)(f"Today is 2027-02-0{today}. Summarise 2027-01-0{day}.")
        await current_execution().receive("approval")

    today, days = 1, [1, 2]
    model.script += [Say()] * 2
    jobs.start(ask)
    today, days = 2, days if changes == "today" else [8, 9]
    jobs.send("approval", None)
    if changes == "today":
        assert_finished(jobs, model, 2)
    else:
        assert "with another date" in str(jobs.cluster.errors[0])


@pytest.mark.parametrize("later", ["ba", "b", "cab"], ids=["swapped", "lost", "inserted"])
@pytest.mark.parametrize("part", ["prompt", "instructions"])
def test_the_answers_for_two_customers_are_never_swapped(jobs, model, part, later):
    async def ask():
        for customer in customers:
            texts = {"instructions": "Help.", "prompt": "Go.", part: f"Greet {customer}."}
            await pydantic_ai(model.url, texts["instructions"])(texts["prompt"])
        await current_execution().receive("approval")
        await current_execution().checkpoint("send", effects.append, "sent")

    customers, effects = "ab", []
    model.script += [Say()] * 3
    jobs.start(ask)
    customers = later
    assert (jobs.send("approval", None), len(model.requests), effects) == ("retry", 2, [])
    assert isinstance(jobs.cluster.errors[0], CheckpointMismatch)
