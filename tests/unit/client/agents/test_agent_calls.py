"""What the integrations share: the decorators, and the reading of a provider's errors."""

from datetime import UTC, datetime, timedelta
from email.utils import format_datetime

import openai
import pytest

from support.agents.model_server import Refuse
from timeball.client import current_execution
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
