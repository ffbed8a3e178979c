"""A checkpoint calls a method of an SDK, whose annotation the task cannot change."""

from dataclasses import dataclass
from uuid import SafeUUID

import pytest

from support.tasks.replays import HOUR, result_of
from timeball.client import TaskFailed
from timeball.client.durable.record.checkpoint_values import decode_value
from timeball.client.durable.record.returned_classes import decode_returned, encode_returned
from timeball.client.values.value_types import ANY, value_type

httpx = pytest.importorskip("httpx")
openai = pytest.importorskip("openai")

CHOICE = {"index": 0, "finish_reason": "stop", "message": {"role": "assistant", "content": "hi"}}
ANSWER = {"id": "1", "object": "chat.completion", "created": 1, "model": "m", "choices": [CHOICE]}
QUESTION = {"model": "m", "messages": [{"role": "user", "content": "hello"}]}


@pytest.mark.parametrize("in_lambda", [False, True])
@pytest.mark.parametrize(
    "answer", [ANSWER, {"choices": [CHOICE | {"finish_reason": "eos"}], "x": 1}]
)
async def test_the_answer_of_an_sdk_is_stored_and_paid_for_once(in_lambda, answer):
    requests = []

    def respond(request):
        requests.append(request)
        return httpx.Response(200, json=answer, headers={"x-request-id": "1"})

    http = httpx.AsyncClient(transport=httpx.MockTransport(respond))
    client = openai.AsyncOpenAI(api_key="key", base_url="http://127.0.0.1:9", http_client=http)
    create = client.chat.completions.create

    async def body(run):
        if in_lambda:
            completion = await run.checkpoint("llm", lambda: create(**QUESTION))
        else:
            completion = await run.checkpoint("llm", create, **QUESTION)
        await run.sleep("replay", HOUR)
        return type(completion).__name__, completion.choices[0].message.content

    assert await result_of(body) == ("ChatCompletion", "hi")
    assert len(requests) == 1


async def test_a_call_that_would_return_a_stream_is_refused_before_it_is_made():
    create = openai.AsyncOpenAI(api_key="key", base_url="http://127.0.0.1:9").responses.create
    with pytest.raises(TaskFailed, match="CheckpointTypeError"):
        await result_of(lambda run: run.checkpoint("llm", create, input="hello", stream=True))


@dataclass
class Seat:
    row: int


async def test_records_in_containers_need_no_annotation():
    value = {"seats": [Seat(1), None], "status": (SafeUUID.safe, b"ok")}

    async def body(run):
        stored = await run.checkpoint("seats", lambda: value)
        await run.sleep("replay", HOUR)
        return repr(stored)

    assert await result_of(body) == repr(value)


def test_a_stored_class_is_refused_by_another_annotation_and_by_older_workers():
    stored = encode_returned(ANY, Seat(1))
    assert decode_returned(value_type(Seat), stored) == Seat(1)
    with pytest.raises(ValueError, match="int"):
        decode_returned(value_type(int), stored)
    with pytest.raises(ValueError, match="classes"):
        decode_value(ANY, stored)


def test_plain_data_that_resembles_a_stored_class_stays_plain():
    stored = encode_returned(ANY, Seat(1))
    for data in (stored, stored | {"id": 1}, dict(reversed(stored.items()))):
        assert decode_returned(ANY, encode_returned(ANY, data)) == data


class Answer(openai.BaseModel):
    score: int


def test_an_unvalidated_model_may_have_a_field_of_any_name():
    answer = Answer.construct(score="high", cls="spam")
    assert decode_returned(ANY, encode_returned(ANY, answer)) == answer


@dataclass
class Unresolved:
    row: "Row"  # noqa: F821


@pytest.mark.parametrize(
    ("name", "message"),
    [("unloaded:Seat", "import unloaded at module level"), (f"{__name__}:Unresolved", "Row")],
)
def test_a_stored_class_that_cannot_be_used_is_a_mismatch(name, message):
    stored = encode_returned(ANY, Seat(1))
    stored["value"]["class"] = name
    with pytest.raises(ValueError, match=message):
        decode_returned(ANY, stored)
