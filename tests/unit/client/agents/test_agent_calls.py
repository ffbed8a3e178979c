"""What the integrations share: the decorators, and the reading of a provider's errors."""

from contextlib import nullcontext
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime
from uuid import uuid4

import openai
import pytest
from langchain_core.messages import HumanMessage

from support.agents.model_server import Refuse
from timeball.client import Retry, current_execution
from timeball.client.agents import checkpointed, uses_durable_calls
from timeball.client.handlers.service_errors import mark_provider_error


def test_a_plain_checkpointed_function_runs_once_for_each_call_and_keeps_its_type(jobs):
    calls = []

    @checkpointed
    def stamp() -> tuple[int, timedelta]:
        calls.append(None)
        return len(calls), timedelta(1)

    def body():
        stamps = [stamp(), stamp()]
        current_execution().sync.sleep("later", timedelta(hours=1))
        return stamps == [(2, timedelta(1)), (3, timedelta(1))]

    assert stamp()[0] == 1  # outside a task
    assert jobs.run(body) is True
    assert len(calls) == 3


@dataclass
class Topic:
    name: str


def replay_with_other_calls(jobs, first, second, is_async=False, around=lambda _: nullcontext()):
    """Return the topics that were looked up, and the values that the replay has got."""
    topics, effects, seen = list(first), [], []

    def look_up(topic) -> str:
        effects.append(topic)
        return f"about {topic}"

    async def look_up_async(topic) -> str:
        return look_up(topic)

    def plain():
        with around(run := current_execution()):
            seen.extend(checkpointed(look_up)(topic) for topic in topics)
        run.sync.receive("go")

    async def body():
        with around(run := current_execution()):
            seen.extend([await checkpointed(look_up_async)(topic=topic) for topic in topics])
        await run.receive("go")

    assert jobs.start(body if is_async else plain, retry=Retry(max_attempts=1)) == "suspended"
    topics[:], seen[:] = second, []
    jobs.send("go", None)
    return effects, seen


@pytest.mark.parametrize(
    ("first", "second", "is_async"),
    [
        ("ab", "ba", False),
        ("ab", "ba", True),
        ("ab", "b", False),
        ("ab", "ac", False),
        ("a", "ba", True),
        ([Topic("a"), Topic("b")], [Topic("b")], False),
    ],
)
def test_a_checkpointed_call_does_not_get_the_value_of_another(jobs, first, second, is_async):
    effects, _ = replay_with_other_calls(jobs, first, second, is_async)
    assert (jobs.job.state(), effects) == ("dead", list(first))
    message = str(jobs.cluster.errors[-1])
    assert "test_agent_calls.py" in message
    assert "other arguments" in message


def test_checkpointed_calls_are_not_compared_inside_unchecked(jobs):
    _, seen = replay_with_other_calls(jobs, "ab", "ba", around=lambda run: run.unchecked())
    assert seen == ["about a", "about b"]
    jobs.finish()


def test_self_and_the_objects_of_a_framework_may_differ_in_a_replay(jobs):
    @dataclass
    class Audit:
        count: int = 0

        @checkpointed
        def note(self, state, step: str) -> None:
            self.count += 1

    audit = Audit()

    def body():
        for step in "ab":
            audit.note({"messages": [HumanMessage("Help me.", id=str(uuid4()))]}, step)
        current_execution().sync.sleep("later", timedelta(hours=1))

    jobs.run(body)
    assert audit.count == 2


def test_the_decorators_refuse_what_they_cannot_handle():
    with pytest.raises(TypeError, match="below the framework's decorator"):
        uses_durable_calls(object())
    with pytest.raises(TypeError, match="generator"):
        checkpointed(lambda: (yield))


def in_ten_hours():
    return {"Retry-After": format_datetime(datetime.now(UTC) + timedelta(hours=10), usegmt=True)}


@pytest.mark.parametrize(
    ("refusal", "delay_s"),
    [
        (Refuse(429, {"Retry-After": "600"}), 600),
        (Refuse(429, {"Retry-After": "1", "Retry-After-Ms": "90000"}), 90),
        (lambda _: Refuse(503, in_ten_hours()), 36_000),
        (Refuse(429, {"Retry-After": "1e30"}), 86_400),
        (Refuse(429, {"Retry-After": "nan"}), 1),
        (Refuse(429, {"Retry-After": "-5"}), 1),
        (Refuse(429, {"Retry-After": "soon"}), 1),
        (Refuse(400, {"X-Should-Retry": "true"}), 1),
        (Refuse(400), None),
        (Refuse(429, code="insufficient_quota"), None),
    ],
)
def test_a_providers_error_decides_the_retry(jobs, model, refusal, delay_s):
    def ask():
        with openai.OpenAI(base_url=model.url, api_key="none", max_retries=0) as client:
            try:
                client.chat.completions.create(model="mock", messages=[])
            except openai.APIError as error:
                mark_provider_error(error)
                raise

    model.script += [refusal]
    assert jobs.start(ask) == ("dead" if delay_s is None else "retry")
    if delay_s is not None:
        jobs.cluster.advance(seconds=0.7 * delay_s)
        assert len(model.requests) == 1
        jobs.cluster.advance(seconds=0.6 * delay_s)
        assert len(model.requests) >= 2
