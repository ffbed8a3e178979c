"""The JSON Schema of a task's arguments, as msgspec and Pydantic describe their annotations."""

from __future__ import annotations

import re
from collections.abc import Collection
from contextlib import suppress
from datetime import datetime
from enum import Enum
from pathlib import PurePath
from types import NoneType
from typing import Any

import msgspec

from timeball.client.errors import InvalidRequest
from timeball.client.tasks.arguments import Parameters
from timeball.client.values import pydantic_models
from timeball.client.values.annotations import members, parts
from timeball.client.values.value_types import ValueType

_DEFINITIONS = "$defs"
_ANCHORS = {r"\A": "^", r"\Z": "$"}


def schema_of(parameters: Parameters, compared: Collection[str]) -> dict[str, Any]:
    """Return the schema of a call's `args`. `compared` are those that limits or a debounce read.

    The cluster needs the defaults of those. Other defaults are published only if they cannot be a
    secret, as a string can.
    """
    schema: dict[str, Any] = {"type": "object", "properties": {}, "additionalProperties": False}
    named = parameters.signature.parameters
    for name, parameter in named.items():
        kind = parameters.type_of(name)
        own = _portable(_schema_of_type(kind, f"#/{_DEFINITIONS}/{name}."))
        if [each for each in members(kind.kind) if each is not NoneType] == [datetime]:
            own["format"] = "date-time"  # which msgspec omits if the time zone is optional
        for title, definition in own.pop(_DEFINITIONS, {}).items():
            schema.setdefault(_DEFINITIONS, {})[f"{name}.{title}"] = definition
        if parameter.kind is parameter.VAR_KEYWORD:
            schema["additionalProperties"] = own
            continue
        schema["properties"][name] = own
        default, is_secret = parameter.default, name in parameters.sensitive
        is_harmless = isinstance(default, int | float | Enum | None)
        if default is parameter.empty or (is_secret and name in compared and default is not None):
            schema.setdefault("required", []).append(name)
        elif name in compared or (is_harmless and not is_secret):
            with suppress(InvalidRequest):  # a caller could not pass it either, such as a sentinel
                others = frozenset(named.keys() - {name})
                own["default"] = parameters.encode({name: default}, others)[0][name]
    return schema


def _schema_of_type(kind: ValueType, prefix: str) -> dict[str, Any]:
    """A type that neither library can describe accepts any value, which the worker then checks."""
    template = prefix + "{name}"
    with suppress(Exception):  # annotations may run the user's code
        if kind.has_dumpers or any(map(pydantic_models.is_used_by, parts(kind.kind))):
            return pydantic_models.json_schema(kind.kind, template.format(name="{model}"))
    with suppress(Exception):
        return msgspec.json.schema(kind.kind, schema_hook=_other_type, ref_template=template)
    return {}


def _portable(part: Any, is_schema: bool = True) -> Any:
    """Remove the defaults of fields that may be secrets, and Python's own anchors in patterns."""
    if isinstance(part, list):
        return [_portable(each) for each in part]
    if not isinstance(part, dict):
        return part
    copy = {
        key: _portable(inner, not is_schema or key != "properties") for key, inner in part.items()
    }
    if is_schema and isinstance(copy.get("default"), str | list | tuple | dict):
        del copy["default"]
    if isinstance(pattern := copy.get("pattern"), str):
        copy["pattern"] = re.sub(r"\\.", lambda found: _ANCHORS.get(found[0], found[0]), pattern)
    return copy


def _other_type(kind: type) -> dict[str, Any]:
    is_text = isinstance(kind, type) and issubclass(kind, PurePath | str)
    return {"type": "string"} if is_text else {"description": getattr(kind, "__name__", "any")}
