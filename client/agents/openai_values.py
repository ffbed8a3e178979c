"""The stored forms of the OpenAI Agents SDK's values: JSON data, which the web UI shows as text.

The first run continues from the stored form too, so it sees the same values as each replay.
"""

from __future__ import annotations

import copy
import dataclasses
import functools
import itertools
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from datetime import datetime, timezone
from typing import Any
from zoneinfo import ZoneInfo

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
from pydantic import BaseModel, TypeAdapter

from timeball.client.agents.calls import TokenStream

_DETAILS = ("response_id", "request_id", "raw_usage", "checkpoint_reason", "end_turn")

# --- responses of a model --------------------------------------------------------------------


def dump_response(response: ModelResponse) -> dict[str, Any]:
    """Return the stored form of a response."""
    details = {name: getattr(response, name) for name in _DETAILS}
    # The SDK keeps these items out of `output`.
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
    response, items = None, []
    async for event in events:
        if event.type == "response.output_text.delta":
            tokens.write(event.delta)
        elif event.type == "response.output_item.done":
            items.append(event.item)
        elif event.type == "response.completed":
            response = event.response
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
        for number, part in enumerate(item.content if item.type == "message" else ()):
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


class _Shown(str):
    """Replaces an object that cannot be rebuilt. The SDK shows a model only its text anyway."""

    __slots__ = ("representation",)
    representation: str

    def __repr__(self) -> str:
        return self.representation


def dump_value(value: Any) -> Any:
    """Return the stored form of any value. It keeps the class if Pydantic can rebuild the value."""
    kind = type(value)
    if value is None or kind in (str, int, float, bool):
        return value
    if kind is list:
        return [dump_value(each) for each in value]
    if kind is tuple:
        return {"@tuple": dump_value(list(value))}
    if kind is dict:
        if all(type(key) is str and not key.startswith(("@", "$")) for key in value):
            return {key: dump_value(each) for key, each in value.items()}
        return {"@items": [dump_value(list(pair)) for pair in value.items()]}
    if kind in (GuardrailFunctionOutput, ToolGuardrailFunctionOutput):  # `output_info` has no type
        return {"@verdict": kind.__name__, **dump_value(vars(value))}
    with suppress(Exception):  # the class may be local, or have any validators
        name = f"{kind.__module__}:{kind.__qualname__}"
        data = _adapter(_class_named(name)).dump_python(value, mode="json", by_alias=True)
        stored = {"@class": name, "value": data}
        if zones := _dump_zones(value):
            stored["zones"] = zones
        if repr(load_value(stored)) == repr(value):
            return stored
    return {"@text": str(value), "repr": repr(value)}


def load_value(stored: Any) -> Any:
    """Reverse `dump_value`."""
    match stored:
        case {"@tuple": items}:
            return tuple(load_value(items))
        case {"@items": pairs}:
            return dict(load_value(pairs))
        case {"@verdict": "GuardrailFunctionOutput", **fields}:
            return GuardrailFunctionOutput(**load_value(fields))
        case {"@verdict": "ToolGuardrailFunctionOutput", **fields}:
            return ToolGuardrailFunctionOutput(**load_value(fields))
        case {"@class": name, "value": data}:
            try:
                value = _adapter(_class_named(name)).validate_python(data, strict=False)
                return _with_zones(value, stored["zones"]) if "zones" in stored else value
            except (KeyError, AttributeError, ValueError):  # a deploy has changed the class
                return data
        case {"@text": text, "repr": representation}:
            shown = _Shown(text)
            shown.representation = representation
            return shown
        case dict():
            return {key: load_value(each) for key, each in stored.items()}
        case list():
            return [load_value(each) for each in stored]
    return stored


def _dump_zones(value: Any) -> dict[str, dict[str, str]]:
    """Return the time zones in a value by their offsets, which are all that Pydantic stores."""
    zones = {}
    for moment in _datetimes_in(value):
        if isinstance(zone := moment.tzinfo, ZoneInfo):
            zones[f"{moment:%z}"] = {"key": zone.key}
        elif isinstance(zone, timezone):
            is_named = repr(zone) != repr(timezone(zone.utcoffset(None)))
            zones[f"{moment:%z}"] = {"name": zone.tzname(None)} if is_named else {}
    return zones


def _with_zones(value: Any, zones: dict[str, dict[str, str]]) -> Any:
    """Return a copy of a value whose datetimes have the zones from `_dump_zones`."""
    replacements = {}
    for moment in _datetimes_in(value):
        if (offset := moment.utcoffset()) is not None and f"{moment:%z}" in zones:
            stored = zones[f"{moment:%z}"]
            zone = ZoneInfo(stored["key"]) if "key" in stored else timezone(offset, **stored)
            replacements[id(moment)] = moment.astimezone(zone)
    return copy.deepcopy(value, memo=replacements)


def _datetimes_in(value: Any) -> Iterator[datetime]:
    if isinstance(value, datetime):
        yield value
    elif isinstance(value, BaseModel):
        yield from _datetimes_in(vars(value))
    elif dataclasses.is_dataclass(value):
        yield from _datetimes_in([getattr(value, each.name) for each in dataclasses.fields(value)])
    elif isinstance(value, dict):
        yield from _datetimes_in(list(value.items()))
    elif isinstance(value, list | tuple | set | frozenset):
        for each in value:
            yield from _datetimes_in(each)


def _class_named(name: str) -> type:
    """Stored data imports nothing."""
    module, _, path = name.partition(":")
    found: object = functools.reduce(getattr, path.split("."), sys.modules[module])
    if not isinstance(found, type):
        raise KeyError(name)
    return found


@functools.lru_cache(maxsize=256)
def _adapter(kind: type) -> TypeAdapter[Any]:
    return TypeAdapter(kind)
