"""The JSON Schema of a task's arguments, as msgspec and Pydantic describe their annotations."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from enum import Enum
from pathlib import PurePath
from typing import Any

import msgspec

from timeball.client.errors import InvalidRequest
from timeball.client.tasks.arguments import Parameters
from timeball.client.values import pydantic_models
from timeball.client.values.annotations import parts
from timeball.client.values.value_types import ValueType

_DEFINITIONS = "$defs"


def schema_of(parameters: Parameters, compared: Collection[str]) -> dict[str, Any]:
    """Return the schema of a call's `args`. `compared` are those that limits or a debounce read.

    The cluster needs the defaults of those. Other defaults are published only if they cannot be a
    secret, as a string can.
    """
    schema: dict[str, Any] = {"type": "object", "properties": {}, "additionalProperties": False}
    named = parameters.signature.parameters
    for name, parameter in named.items():
        own = _schema_of_type(parameters.type_of(name), f"#/{_DEFINITIONS}/{name}.")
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


def _other_type(kind: type) -> dict[str, Any]:
    is_text = isinstance(kind, type) and issubclass(kind, PurePath | str)
    return {"type": "string"} if is_text else {"description": getattr(kind, "__name__", "any")}
