"""Turns the messages and commands of LangGraph into readable JSON data, and back.

LangGraph's own serialiser writes bytes. Here an object is its class and its content:

    {"$type": "langgraph.types:Command", "value": {"goto": "billing", "update": {…}}}

A tool may return messages of the state that it was given, as a handoff does. These are stored as
their positions. Copies would grow with the square of the conversation, and would have ids that a
replay does not assign again.
"""

import base64
import dataclasses
import functools
from collections.abc import Iterator, Mapping
from typing import Any

from langchain_core.messages import BaseMessage
from langgraph.prebuilt import ToolRuntime
from langgraph.types import Send
from pydantic import BaseModel, PydanticUserError, TypeAdapter

from timeball.client.agents import calls, runs
from timeball.client.durable.errors import CheckpointError, CheckpointMismatch
from timeball.client.runtime.containers import DICT_TYPES
from timeball.client.runtime.lazy_imports import imported_module
from timeball.client.runtime.script_names import SCRIPT_FIELD, module_here, script_field

_TYPE = "$type"
_MESSAGES = "$messages"
_ID = "$id of message"
_COLLECTIONS = (tuple, set, frozenset)


def leaves(value: object) -> Iterator[object]:
    """Yield the messages and the other single values in a state or in a tool's arguments."""
    if isinstance(value, ToolRuntime):
        yield from leaves(value.state)
    elif isinstance(value, list | tuple):
        for each in value:
            yield from leaves(each)
    elif isinstance(value, Mapping):
        yield from leaves(list(value.values()))
    elif isinstance(value, BaseMessage) or (fields := _fields_of(value)) is None:
        yield value
    else:
        yield from leaves(fields)


def tokens_of(stored: Any) -> int:
    """Return the tokens that the stored call of a model has used; 0 if they are unknown."""
    usage = getattr(ResultCodec().load(stored["response"]), "usage_metadata", None) or {}
    return int(usage.get("total_tokens", 0))


class ResultCodec:
    """Stores the result of one call. `given` is what a tool was called with."""

    def __init__(self, given: object = None) -> None:
        self._history = [each for each in leaves(given) if isinstance(each, BaseMessage)]
        self._positions = {each.id: at for at, each in enumerate(self._history) if each.id}

    def dump(self, value: object) -> Any:
        """Return the value of the checkpoint."""
        try:
            stored = calls.storable(self._encode(value))
            # A value that cannot be rebuilt must fail now, or it would be stored and fail each
            # replay.
            self._decode(calls.restored(stored))
        except (CheckpointMismatch, PydanticUserError, TypeError, ValueError) as error:
            raise CheckpointError(
                f"a tool or model has run, but its result cannot be stored: {error}; return "
                "JSON data, or dataclasses and Pydantic models from the top level of a module"
            ) from error
        return stored

    def load(self, stored: Any) -> Any:
        try:
            return self._decode(calls.restored(stored))
        except (CheckpointMismatch, TypeError, ValueError) as error:
            if (run := calls.durable_run()) is None:
                raise
            runs.refuse(run, f"a result stored in {run.scope_name!r} does not fit: {error}")

    def _encode(self, value: Any) -> Any:
        kind = type(value)
        # A replay gives the messages other ids, so an id is stored as its message's position.
        if kind is str and value in self._positions:
            return {_ID: self._positions[value]}
        if value is None or kind in (str, int, float, bool):
            return value
        if kind is list:
            return self._encode_list(value)
        # A key that starts with "$" could be taken for a marker, so such a dict is stored as pairs.
        if kind is dict and all(type(key) is str and key[:1] != "$" for key in value):
            return {key: self._encode(each) for key, each in value.items()}
        if (fields := _fields_of(value)) is not None:
            content = self._encode(fields)
        elif isinstance(value, DICT_TYPES):
            kind = kind if kind in DICT_TYPES else dict
            content = self._encode([list(pair) for pair in value.items()])
        elif kind in _COLLECTIONS:
            content = self._encode(list(value))
        elif kind is bytes:
            content = base64.b64encode(value).decode()
        else:
            content = TypeAdapter(kind).dump_python(value, mode="json")
        # A script's module name depends on how its worker is started, so `script_field` adds the
        # importable one.
        name = f"{kind.__module__}:{kind.__qualname__}"
        return {_TYPE: name, "value": content, **script_field(kind.__module__)}

    def _encode_list(self, values: list[Any]) -> list[Any]:
        items: list[Any] = []
        span: list[int] = []
        for value in values:
            at = self._positions.get(value.id or "") if isinstance(value, BaseMessage) else None
            # A tool may return an edited message under the same id, which must be stored whole.
            if at is None or self._history[at] != value:
                items.append(self._encode(value))
                span = []
            elif span and span[1] == at:
                span[1] += 1
            else:
                span = [at, at + 1]
                items.append({_MESSAGES: span})
        return items

    def _decode(self, data: Any) -> Any:
        if isinstance(data, list):
            items: list[Any] = []
            for each in data:
                is_span = isinstance(each, dict) and _MESSAGES in each
                items += self._messages(*each[_MESSAGES]) if is_span else [self._decode(each)]
            return items
        if not isinstance(data, dict):
            return data
        if _ID in data:
            return self._messages(data[_ID], data[_ID] + 1)[0].id
        if _TYPE in data:
            kind = _find(data[_TYPE], data.get(SCRIPT_FIELD))
            return _build(kind, self._decode(data["value"]))
        return {key: self._decode(each) for key, each in data.items()}

    def _messages(self, start: int, stop: int) -> list[BaseMessage]:
        if stop > len(self._history):
            raise CheckpointMismatch(
                f"a tool has returned message {stop} of its state, but this replay has only "
                f"{len(self._history)}; get the graph's input from a checkpoint"
            )
        return self._history[start:stop]


def _fields_of(value: Any) -> dict[str, Any] | None:
    """Return the fields of a record, except a model's unset options. None for other values."""
    if isinstance(value, BaseModel):
        declared = type(value).model_fields
        return {
            name: each
            for name, each in value
            if not (name in declared and each is None and declared[name].default is None)
        }
    if isinstance(value, Send):
        return {"node": value.node, "arg": value.arg, "timeout": value.timeout}
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return {x.name: getattr(value, x.name) for x in dataclasses.fields(value) if x.init}
    return None


def _find(name: str, script: str | None) -> Any:
    """Stored data must not choose what is imported, so only the program's modules count."""
    module, _, path = name.partition(":")
    module = module_here(module, path, script)
    try:
        return functools.reduce(getattr, path.split("."), imported_module(module))
    except AttributeError:
        raise CheckpointMismatch(f"no imported module has the class {name}") from None


def _build(kind: Any, content: Any) -> object:
    if issubclass(kind, BaseModel):
        # The fields were validated before they were stored, and a validator could change them
        # again.
        return kind.model_construct(**content)
    if kind is Send:
        return Send(content["node"], content["arg"], timeout=content["timeout"])
    if isinstance(kind, type) and dataclasses.is_dataclass(kind):
        return kind(**content)
    if kind in DICT_TYPES or kind in _COLLECTIONS:
        return kind(content)
    if kind is bytes:
        return base64.b64decode(content)
    return TypeAdapter(kind).validate_python(content)
