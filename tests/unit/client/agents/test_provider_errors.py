"""Streams that fail after their status 200, and the errors of providers other than OpenAI."""

from datetime import timedelta

import pytest
from botocore.exceptions import ClientError, EventStreamError
from langchain_core.exceptions import ModelRateLimitError
from langchain_core.language_models import GenericFakeChatModel

from support.agents import langgraph_shop
from support.agents.frameworks import FRAMEWORKS, openai_agents
from support.agents.model_server import Call, FailInStream, Say
from timeball.client import Limit, RateLimit, current_sync_client
from timeball.client.agents.langgraph import create_agent

FINAL, HELD, RETRIED = ("dead", False), ("retry", True), ("retry", False)


def outcome_of(jobs, ask):
    """Return the job's state, and whether the limit is held."""
    client = current_sync_client()
    client.set_limit("requests", rate_limit=RateLimit(executions=9, per=timedelta(hours=1)))
    return jobs.start(ask), client.limit("requests", key="").held_until_at is not None


@pytest.mark.parametrize("responses", [False, True])
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_a_stream_that_ends_early_is_retried(jobs, model, framework, responses):
    model.script += [Say("Do not pay.", ends_early=True), Say("Do not pay.", exact=True)]
    ask = framework(model.url, responses=responses, stream="tokens")
    assert jobs.run(ask) == jobs.text() == "Do not pay."


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_a_stream_that_ends_with_done_needs_no_finish_reason(jobs, model, framework):
    def look_up() -> str:
        """Look."""
        return "found"

    model.script += [Say("", [Call("look_up")], exact=True, has_finish_reason=False)]
    model.script += [Say("Do not pay.", exact=True, has_finish_reason=False)]
    ask = framework(model.url, tools=[look_up], stream="tokens")
    assert jobs.run(ask) == jobs.text() == "Do not pay."
    assert (len(model.requests), model.tool_results()) == (2, ["found"])


def test_a_stream_that_ends_with_done_needs_no_finish_reason_in_a_plain_task(jobs, model):
    def ask():
        agent = create_agent(langgraph_shop.model_at(model.url), stream="tokens")
        return agent.invoke({"messages": ["Pay?"]})["messages"][-1].content

    model.script += [Say("Do not pay.", exact=True, has_finish_reason=False)]
    assert jobs.run(ask) == "Do not pay."


def test_a_provider_without_finish_reasons_can_be_allowed(jobs, model):
    model.script += [Say("Yes.Yes.", exact=True, ends_early=True)]
    assert (
        jobs.run(openai_agents(model.url, stream="tokens", require_finish_reason=False)) == "Yes."
    )


@pytest.mark.parametrize("event", ["response.failed", "error"])
@pytest.mark.parametrize(
    ("code", "outcome"),
    [
        ("insufficient_quota", FINAL),
        ("context_length_exceeded", FINAL),
        ("rate_limit_exceeded", HELD),
        ("server_error", RETRIED),
    ],
)
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_an_error_inside_a_stream_decides_the_retry(jobs, model, framework, code, outcome, event):
    model.script += [FailInStream(code, event)]
    ask = framework(model.url, responses=True, stream="tokens", limits=[Limit("requests")])
    assert outcome_of(jobs, ask) == outcome, jobs.cluster.errors


def gemini(status):
    """LangChain raises its own error from that of Google's client, whose `code` is the status."""
    error = RuntimeError("Error calling model")
    error.__cause__ = Exception()
    error.__cause__.code = status
    return error


def bedrock(code, status):
    metadata = {"HTTPStatusCode": status, "HTTPHeaders": {}}
    return ClientError({"Error": {"Code": code}, "ResponseMetadata": metadata}, "Converse")


@pytest.mark.parametrize(
    ("error", "outcome"),
    [
        (gemini(400), FINAL),
        (gemini(429), HELD),
        (gemini(503), RETRIED),
        (type("GoogleRateLimitError", (ModelRateLimitError,), {})("Slow down."), HELD),
        (bedrock("ValidationException", 400), FINAL),
        (bedrock("ThrottlingException", 429), HELD),
        (bedrock("ModelErrorException", 424), RETRIED),
        (EventStreamError({"Error": {"Code": "throttlingException"}}, "ConverseStream"), HELD),
    ],
)
def test_the_errors_of_gemini_and_bedrock_decide_the_retry(jobs, error, outcome):
    def fail():
        raise error

    async def ask():
        chat = GenericFakeChatModel(messages=iter(fail, None))
        await create_agent(chat, limits=[Limit("requests")]).ainvoke({"messages": ["Hi."]})

    assert outcome_of(jobs, ask) == outcome
