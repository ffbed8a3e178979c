"""Which differences between a run and its replay make another question, and which do not."""

import asyncio
import time
import uuid
from datetime import timedelta

import agents
import pytest
from langchain.chat_models.base import _ConfigurableModel, init_chat_model
from langchain_core.language_models import FakeListChatModel
from langgraph.graph import START, MessagesState, StateGraph
from pydantic_ai import Agent, ImageUrl, ModelResponse, TextPart

from support.agents import langgraph_shop, pydantic_ai_shop
from support.agents.frameworks import FRAMEWORKS, openai_agents, pydantic_ai
from support.agents.model_server import Call, Refuse, Say
from timeball.client import CheckpointMismatch, current_execution
from timeball.client.agents import checkpointed, uses_durable_calls
from timeball.client.agents.langgraph import durable
from timeball.client.agents.pydantic_ai import Durable


def system_prompt(url, instructions):
    agent = Agent(pydantic_ai_shop.model_at(url), capabilities=[Durable()])
    agent.system_prompt(instructions)
    return lambda prompt="Help me.": agent.run(prompt)


def wait_after(jobs, model, function):
    async def ask():
        await function()
        await current_execution().receive("approval")

    model.script += [Say()] * 4
    assert jobs.start(ask) == "suspended", jobs.cluster.errors


def replay(jobs, model):
    """Send the approval. Return the state or the mismatch, after no new request."""
    before, state = len(model.requests), jobs.send("approval", None)
    assert len(model.requests) == before
    assert all(isinstance(x, CheckpointMismatch) for x in jobs.cluster.errors), jobs.cluster.errors
    return str(jobs.cluster.errors or state)


@pytest.mark.parametrize("framework", [*FRAMEWORKS, system_prompt])
def test_a_function_may_build_instructions_from_live_data(jobs, model, framework):
    async def chat():
        for prompt in "Hello.", "Refund it.":
            await ask(prompt)

    account = {"balance": 100}
    ask = framework(model.url, lambda _, __=None: f"The balance is {account['balance']}.")
    wait_after(jobs, model, chat)
    account["balance"] = 70
    assert replay(jobs, model) == "succeeded"
    assert "other instructions" in jobs.execution().warnings[0]


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_checkpointed_instructions_give_no_warning(jobs, model, framework):
    @checkpointed
    async def instructions(_, __=None) -> str:
        return f"{len(model.requests)} requests so far."

    wait_after(jobs, model, framework(model.url, instructions))
    assert (replay(jobs, model), jobs.execution().warnings) == ("succeeded", ())


@pytest.mark.parametrize("later", [["Bob"], ["Bob", "Ann"]])
def test_runs_that_differ_only_in_computed_instructions_must_not_shift(jobs, model, later):
    async def greet():
        for customer in customers:
            await ask(state=customer)

    customers, ask = ["Ann", "Bob"], pydantic_ai(model.url, lambda ctx: f"Greet {ctx.deps}.")
    wait_after(jobs, model, greet)
    customers[:] = later
    assert "CheckpointMismatch" in replay(jobs, model)


@pytest.mark.parametrize("instructions", ["Sell.", None])
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_an_unused_tool_may_go_if_the_agent_has_instructions(jobs, model, framework, instructions):
    def call_support() -> None:
        """Offered during office hours, or by an MCP server."""

    tools = [call_support]
    wait_after(jobs, model, lambda: framework(model.url, instructions, tools)())
    tools.clear()
    assert ("succeeded" if instructions else "a tool that is gone") in replay(jobs, model)


@pytest.mark.parametrize(("key", "result"), [("id", "another prompt"), ("sig", "succeeded")])
@pytest.mark.parametrize("framework", [pydantic_ai, openai_agents])
def test_the_query_of_a_url_counts_unless_it_is_signed(jobs, model, framework, key, result):
    def ask():
        url = f"{model.url}/scan.png?{key}={len(model.requests)}"
        item = {"role": "user", "content": [{"type": "input_image", "image_url": url}]}
        return framework(model.url)([ImageUrl(url) if framework is pydantic_ai else item])

    wait_after(jobs, model, ask)
    assert result in replay(jobs, model)


def test_the_address_of_an_object_is_no_part_of_a_question(jobs, model):
    class Local(FakeListChatModel):
        model: object

    def ask():
        clients.append(client := object())
        return durable(Local(responses=["Yes."], model=client)).ainvoke(f"Use {client}.")

    clients = []
    wait_after(jobs, model, ask)
    assert replay(jobs, model) == "succeeded"


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_an_agent_that_is_added_last_does_not_get_the_old_approval(jobs, model, framework):
    async def plan():
        for role in roles:
            await framework(model.url, role)()

    roles = ["Find a flight."]
    wait_after(jobs, model, plan)
    roles.append("Find a cheaper one.")
    assert "'approval'" in replay(jobs, model)
    jobs.cluster.run_until_idle()
    assert (jobs.job.state(), len(model.requests)) == ("dead", 1)


def test_an_agent_in_a_waiting_tool_is_not_replaced(jobs, model):
    @uses_durable_calls
    async def book() -> None:
        await pydantic_ai(model.url, name=name)()
        await current_execution().receive("approval")

    name = "a"
    model.script += [Say(calls=[Call("book")])]
    wait_after(jobs, model, pydantic_ai(model.url, tools=[book]))
    name = "b"
    assert "without repeating" in replay(jobs, model)


@pytest.mark.parametrize("later", [["choose"], ["plan", "revise"]], ids=["renamed", "added"])
def test_a_new_node_does_not_get_the_old_approval(jobs, model, later):
    async def plan(_):
        return {"messages": [await chat.ainvoke("Find a flight.")]}

    async def buy(_):
        await current_execution().receive("approval")

    def ask():
        builder = StateGraph(MessagesState).add_sequence([*((x, plan) for x in names), buy])
        return durable(builder.add_edge(START, names[0]).compile()).ainvoke({"messages": []})

    chat, names = durable(langgraph_shop.model_at(model.url)), ["plan"]
    wait_after(jobs, model, ask)
    names[:] = later
    assert "without repeating" in replay(jobs, model)


def test_a_failed_run_is_retried_beside_a_branch_that_replays_slowly(jobs, model):
    async def second():
        await asyncio.to_thread(time.sleep, 0.3)
        await pydantic_ai(model.url, name="b")()
        await current_execution().receive("approval")

    async def ask():
        await asyncio.gather(pydantic_ai(model.url, name="a")(), second())

    def fail_late(_):
        time.sleep(0.8)
        return Refuse(500)

    model.script += [fail_late, Say(), Say()]
    assert jobs.start(ask) == "retry"
    jobs.send("approval", None)
    jobs.finish()


def test_an_sdk_whose_streams_cannot_be_checked_is_refused(jobs, model, monkeypatch):
    async def ask():
        await openai_agents(model.url, stream="tokens")()

    monkeypatch.delattr(agents.OpenAIChatCompletionsModel, "_fetch_response")
    jobs.start(ask)
    assert "require_finish_reason=False" in str(jobs.cluster.errors)


def test_a_configurable_model_that_cannot_be_intercepted_is_refused(monkeypatch):
    monkeypatch.delattr(_ConfigurableModel, "_model")
    with pytest.raises(TypeError, match="this version of LangChain"):
        durable(init_chat_model())


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_the_id_of_an_order_is_part_of_a_question(jobs, model, framework):
    wait_after(jobs, model, lambda: framework(model.url)(f"Refund Order(id='{uuid.uuid4()}')."))
    assert "another prompt" in replay(jobs, model)


def test_a_run_whose_answer_an_added_run_has_taken_is_a_mismatch(jobs, model):
    async def greet():
        for customer in customers:
            await ask(state=customer)
        await current_execution().sleep("later", timedelta(minutes=1))

    customers, ask = ["Ann"], pydantic_ai(model.url, lambda ctx: f"Greet {ctx.deps}.")
    wait_after(jobs, model, greet)
    customers.insert(0, "Bob")
    jobs.cluster.run_until_idle()
    assert (jobs.job.state(), len(model.requests)) == ("dead", 1)


@pytest.mark.parametrize(("later", "result"), [("AZ 1?", "succeeded"), ("AZ 2?", "assistant")])
@pytest.mark.parametrize("framework", ["pydantic_ai", "openai_agents", "langgraph"])
def test_assistant_messages_are_part_of_a_question(jobs, model, framework, later, result):
    def ask():
        history = [{"role": "assistant", "content": offer}, {"role": "user", "content": "Yes."}]
        if framework == "openai_agents":
            return openai_agents(model.url)(history)
        if framework == "langgraph":
            return durable(langgraph_shop.model_at(model.url)).ainvoke(history)
        agent = Agent(pydantic_ai_shop.model_at(model.url), capabilities=[Durable()])
        return agent.run("Yes.", message_history=[ModelResponse([TextPart(offer)])])

    offer = "AZ 1?"
    wait_after(jobs, model, ask)
    offer = later
    assert result in replay(jobs, model)
