"""An agent whose prompt has live data finishes with one warning, and repeats no call."""

from datetime import datetime, timedelta

import pytest

from support.agents.frameworks import FRAMEWORKS, langgraph, pydantic_ai
from support.agents.model_server import Call, Refuse, Say
from timeball.client import CheckpointMismatch, current_execution

MONDAY = datetime.fromisoformat("2027-01-04T09:00Z")
LIVE = {
    "a date in words": lambda day: (f"Today is {MONDAY + timedelta(day):%B %d, %Y}.", "Refund."),
    "an ISO date": lambda day: (f"Today is {MONDAY + timedelta(day):%Y-%m-%d}.", "Refund."),
    "a row": lambda day: ("Help.", f"Refund Order(status={['new', 'drafted', 'paid'][day]!r})."),
}


def assert_finished(jobs, model, requests):
    jobs.cluster.run_until_idle()
    assert (jobs.job.state(), len(model.requests)) == ("succeeded", requests), jobs.cluster.errors
    [warning] = jobs.execution().warnings
    assert "The replay goes on" in warning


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
        await framework(model.url, tools=looking_up(effects))(f"It is {now:%H:%M}.")

    effects = []
    model.script += [Say(calls=[Call("look_up")]), Refuse(500), Say()]
    assert jobs.start(ask) == "retry"
    assert_finished(jobs, model, 3)
    assert effects == ["looked"]


def test_a_history_may_come_from_a_database_that_the_task_adds_to(jobs, model):
    async def chat():
        run = current_execution()
        for turn in "Hello.", "Refund it.":
            answer = await langgraph(model.url)("\n".join([*history, turn]))
            await run.checkpoint(f"save {turn}", history.extend, [turn, answer])
            await run.receive("next")

    history = []
    model.script += [Say(), Say()]
    jobs.start(chat)
    for _ in range(2):
        jobs.send("next", None)
    assert_finished(jobs, model, 2)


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


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_an_agent_may_be_skipped_once_its_draft_is_saved(jobs, model, framework):
    async def ask():
        if not drafts:
            await current_execution().checkpoint("save", drafts.append, await write())
        await current_execution().receive("approval")

    drafts, write = [], framework(model.url)
    model.script += [Say()]
    jobs.start(ask)
    jobs.send("approval", None)
    assert_finished(jobs, model, 1)


def test_a_daily_run_may_have_the_date_in_its_prompt(jobs, model):
    async def ask():
        for _ in range(3):
            await pydantic_ai(model.url)(f"Summarise day {day}.")
            await current_execution().receive("next")

    day = 0
    model.script += [Say()] * 3
    jobs.start(ask)
    while (day := day + 1) <= 3:
        jobs.send("next", None)
    assert_finished(jobs, model, 3)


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


SUPPORT = """
    import world
    from support.agents import frameworks
    from timeball.client import current_execution, task

    class Accounts:
        def balance(self):
            return world.day

    def instructions(_, __=None):
        return f"The balance is {Accounts().balance()}."

    @task(revision=world.revision)
    async def main():
        ask = getattr(frameworks, world.framework)
        if world.data == "date":
            await ask(world.url, "Help.")(f"Today is 2027-01-0{world.day}.")
        else:
            await ask(world.url, instructions)()
        await current_execution().receive("approval")
"""
UNUSED = "class Accounts:", "class Accounts:\n    def unused(self): ..."


@pytest.mark.parametrize(
    ("data", "edit", "revision", "mismatch"),
    [
        ("date", UNUSED, None, ""),
        ("function", UNUSED, None, ""),
        ("date", ("Today is", "Refund all since"), None, "another prompt"),
        ("function", ("The balance", "The debt"), None, "other instructions"),
        ("function", UNUSED, 1, "`revision` has changed"),
    ],
)
@pytest.mark.parametrize("framework", [each.__name__ for each in FRAMEWORKS])
def test_a_deploy_stops_a_waiting_agent_only_if_it_changes_the_question(
    jobs, model, checkout, framework, data, edit, revision, mismatch
):
    checkout.write(tasks=SUPPORT)
    world = vars(checkout.world)
    world.update(url=model.url, framework=framework, data=data, day=4, revision=revision)
    model.script += [Say()]
    jobs.job = checkout.deploy().enqueue()
    jobs.cluster.run_due()
    checkout.edit("tasks", *edit)
    world.update(day=5, revision=revision and revision + 1)
    checkout.deploy()
    jobs.send("approval", None)
    if mismatch:
        assert mismatch in str(jobs.cluster.errors[0])
    else:
        assert_finished(jobs, model, 1)
