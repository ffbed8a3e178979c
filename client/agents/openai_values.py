"""The stored forms of the OpenAI Agents SDK's values: JSON data, which the web UI shows as text.

The first run continues from the stored form too, so it sees the same values as each replay.
"""

import itertools
from collections.abc import AsyncIterator, Iterator
from typing import Any

from agents import (
    GuardrailFunctionOutput,
    Model,
    ModelBehaviorError,
    ModelResponse,
    ToolGuardrailFunctionOutput,
)
from agents.items import TResponseStreamEvent
from agents.usage import deserialize_usage, serialize_usage
from openai.types import responses
from pydantic import BaseModel

from timeball.client.agents import stored_values
from timeball.client.agents.calls import TokenStream

_DETAILS = ("response_id", "request_id", "raw_usage", "checkpoint_reason", "end_turn")

# --- responses of a model --------------------------------------------------------------------


def dump_response(response: ModelResponse) -> dict[str, Any]:
    """Return the stored form of a response."""
    details = {name: getattr(response, name) for name in _DETAILS}
    # The SDK keeps these items out of `output`.
    # They are stored so that the runner can refuse such a response, which a replay cannot rebuild.
    updates = [x for x in response.to_input_items() if x.get("type") == "configuration_update"]
    return {
        "output": [*map(_dump_item, response.output), *updates],
        "usage": serialize_usage(response.usage),
        **{name: value for name, value in details.items() if value is not None},
    }


async def dump_stream(
    events: AsyncIterator[TResponseStreamEvent], tokens: TokenStream, keeps_raw_usage: bool
) -> dict[str, Any]:
    """Write the text of a streamed response as it arrives, and return its stored form."""
    response = None
    items = []
    async for event in events:
        if event.type == "response.output_text.delta":
            tokens.write(event.delta)
        elif event.type == "response.output_item.done":
            items.append(event.item)
        elif event.type == "response.completed":
            response = event.response
    # A partial answer must not be stored, or every replay would return it.
    if response is None:
        raise ModelBehaviorError("the model's stream has ended without a complete response")
    usage = _dump_item(response.usage) if response.usage else {}
    return {
        "output": [_dump_item(item) for item in response.output or items],
        "usage": {**usage, "requests": 1},
        "response_id": response.id,
        **({"raw_usage": usage} if keeps_raw_usage and usage else {}),
    }


def _dump_item(item: BaseModel) -> dict[str, Any]:
    return item.model_dump(mode="json", by_alias=True, exclude_unset=True, warnings=False)


def load_response(stored: dict[str, Any]) -> ModelResponse:
    """Rebuild a response. Like the provider's client, this accepts fields that it does not know."""
    output = responses.Response.model_construct(output=stored["output"]).output
    details: dict[str, Any] = {name: stored.get(name) for name in _DETAILS}
    return ModelResponse(output, deserialize_usage(stored["usage"]), **details)


# A checkpoint is one value, so the SDK's runner gets its events only once the response is stored.
def events_of(response: ModelResponse) -> Iterator[TResponseStreamEvent]:
    """Yield a response as a stream in which each text arrives in one piece."""
    numbers = itertools.count()

    def event(kind: Any, name: str, **fields: Any) -> Any:
        return kind.model_construct(
            type=f"response.{name}", sequence_number=next(numbers), **fields
        )

    head: dict[str, Any] = {"id": response.response_id, "object": "response"}
    empty = responses.Response.model_construct(**head, status="in_progress", output=[])
    yield event(responses.ResponseCreatedEvent, "created", response=empty)
    for index, item in enumerate(response.output):
        whole = {"item": item, "output_index": index}
        piece = {"item_id": getattr(item, "id", None), "output_index": index}
        yield event(responses.ResponseOutputItemAddedEvent, "output_item.added", **whole)
        if item.type == "function_call":
            kind = responses.ResponseFunctionCallArgumentsDeltaEvent
            yield event(kind, "function_call_arguments.delta", delta=item.arguments, **piece)
        parts = item.content if item.type == "message" else ()
        for number, part in enumerate(parts):
            if part.type == "output_text":
                text = {"delta": part.text, "content_index": number, "logprobs": []}
                yield event(responses.ResponseTextDeltaEvent, "output_text.delta", **text, **piece)
        yield event(responses.ResponseOutputItemDoneEvent, "output_item.done", **whole)
    usage = responses.ResponseUsage.model_construct(
        **(response.raw_usage or {})
        | {name: getattr(response.usage, name) for name in responses.ResponseUsage.model_fields}
    )
    full = empty.model_copy(
        update={"status": "completed", "output": response.output, "usage": usage}
    )
    yield Model.with_turn_decision(
        event(responses.ResponseCompletedEvent, "completed", response=full),
        end_turn=response.end_turn,
        checkpoint_reason=response.checkpoint_reason,
    )


# --- results of tools and guardrails ---------------------------------------------------------


def dump_value(value: Any) -> Any:
    """Return the stored form of any value."""
    kind = type(value)
    if kind in (GuardrailFunctionOutput, ToolGuardrailFunctionOutput):  # `output_info` has no type
        return {"@verdict": kind.__name__, **dump_value(vars(value))}
    return stored_values.dump_value(value)


def load_value(stored: Any) -> Any:
    """Reverse `dump_value`."""
    match stored:
        case {"@verdict": "GuardrailFunctionOutput", **fields}:
            return GuardrailFunctionOutput(**load_value(fields))
        case {"@verdict": "ToolGuardrailFunctionOutput", **fields}:
            return ToolGuardrailFunctionOutput(**load_value(fields))
    return stored_values.load_value(stored)
