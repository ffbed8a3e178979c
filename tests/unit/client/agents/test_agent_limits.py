"""Each framework's agent takes from named limits for its model calls, and holds them on a 429."""

from datetime import timedelta

import agents
import pytest
from pydantic_ai import Agent
from pydantic_ai.capabilities import ModelFallback

from support.agents import langgraph_shop, openai_agents_shop, pydantic_ai_shop
from support.agents.model_server import Call, Refuse, Say
from timeball.client import Limit, RateLimit, current_execution, current_sync_client
from timeball.client.agents.langgraph import create_agent
from timeball.client.agents.openai_agents import DurableRunner
from timeball.client.agents.pydantic_ai import Durable

HOUR = timedelta(hours=1)
REQUESTS, TOKENS = Limit("requests").per("model"), Limit("tokens").cost(400)
LIMITS = {"limits": [REQUESTS], "token_limits": [TOKENS]}
QUESTION = {"messages": [("user", "Help me.")]}


def search() -> str:
    """Search."""
    return "found"


def pydantic_ai(url, **options):
    agent = Agent(pydantic_ai_shop.model_at(url), tools=[search], capabilities=[Durable(**options)])

    async def ask():
        await agent.run("Help me.")

    return ask


def openai_agents(url, **options):
    agents.set_tracing_disabled(True)
    model, tools = openai_agents_shop.model_at(url), [agents.function_tool(search)]

    async def ask():
        await DurableRunner(**options).run(agents.Agent("a", model=model, tools=tools), "Help me.")

    return ask


def langgraph(url, **options):
    async def ask():
        await create_agent(langgraph_shop.model_at(url), [search], **options).ainvoke(QUESTION)

    return ask


def langgraph_plain(url, **options):
    def ask():
        create_agent(langgraph_shop.model_at(url), [search], **options).invoke(QUESTION)

    return ask


FRAMEWORKS = [pydantic_ai, openai_agents, langgraph, langgraph_plain]


@pytest.fixture
def client(jobs):
    client = current_sync_client()
    client.set_limit("requests", rate_limit=RateLimit(executions=1, per=HOUR))
    client.set_limit("tokens", rate_limit=RateLimit(executions=500, per=24 * HOUR))
    return client


@pytest.mark.parametrize("stream", [None, "tokens"])
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_each_model_call_waits_and_pays_its_real_tokens_once(
    jobs, model, client, framework, stream
):
    model.script += [Say("Looking.", [Call("search")]), Say("Found.")]
    assert jobs.start(framework(model.url, stream=stream, **LIMITS)) == "suspended"
    assert (len(model.requests), client.limit("tokens", key="").used) == (1, 15)
    assert client.limit("requests", key="mock").used == 1
    jobs.finish()
    assert (len(model.requests), client.limit("tokens", key="").used) == (2, 30)


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_a_429_holds_the_limits_and_its_retry_pays_again(jobs, model, client, framework):
    model.script += [Refuse(429, {"Retry-After": "7200"}), Say("Done.")]
    jobs.start(framework(model.url, limits=[REQUESTS]))
    jobs.cluster.advance(minutes=119)
    assert client.limit("requests", key="mock").held_until_at is not None
    assert client.limit("requests", key="another").held_until_at is None
    jobs.cluster.advance(minutes=2)
    assert (jobs.job.state(), client.limit("requests", key="mock").used) == ("succeeded", 1)


def test_a_fallback_model_does_not_wait_for_the_hold_of_another(jobs, model, client):
    model.script += [Refuse(429, {"Retry-After": "7200"}), Say("Done.")]
    backup = pydantic_ai_shop.model_at(model.url, "backup")
    capabilities = [ModelFallback(backup), Durable(limits=[REQUESTS], models={"backup": backup})]
    agent = Agent(pydantic_ai_shop.model_at(model.url), capabilities=capabilities)

    async def ask():
        await agent.run("Help me.")

    assert jobs.start(ask) == "succeeded", jobs.cluster.errors
    assert client.limit("requests", key="mock").held_until_at is not None


@pytest.mark.parametrize("framework", FRAMEWORKS[:3])
def test_an_agent_inside_a_checkpoint_fails_before_it_exceeds_its_limits(
    jobs, model, client, framework
):
    model.script += [Say("Done.")]

    async def ask():
        await current_execution().checkpoint("all", framework(model.url, **LIMITS))

    assert (jobs.start(ask), model.requests) == ("dead", [])
    assert "where it cannot wait" in str(jobs.cluster.errors)
