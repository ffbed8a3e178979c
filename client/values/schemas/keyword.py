"""The keyword `x-python`, with which a schema states what JSON Schema cannot.

Workers write it and nodes read it. Other validators ignore it, and so accept more values.
"""

from collections.abc import Iterator
from enum import Enum, Flag
from numbers import Number
from typing import Any

import msgspec

from timeball.client.runtime.containers import CONTAINER_TYPES

KEYWORD = "x-python"
Schema = dict[str, Any]

PARSER_CHECKS = frozenset({"pattern", "minLength", "maxLength", "multipleOf"})
"""Beside `constraints` or a `core`, these keywords only approximate what the parser checks."""
EMPTY_FACTORIES = (*CONTAINER_TYPES, bytearray, str, int, float)
"""The factories of defaults that are known to return the same value each time."""


class PythonFacts(msgspec.Struct, frozen=True, kw_only=True):
    """The value of the keyword. A node ignores fields and types that it does not know."""

    type: str = ""
    """Names the parser of a single value, such as "timedelta"."""
    constraints: dict[str, Any] = {}
    """The arguments of that parser. For msgspec's types, those of `msgspec.Meta`."""
    core: dict[str, Any] = {}
    """Pydantic's core schema of a single value. It parses the value, unless `type` does."""
    config: dict[str, Any] = {}
    """The settings of the Pydantic model that apply to `core`."""
    is_sent_by_msgspec: bool = False
    """Whether `enqueue` spells the value as msgspec does, although `core` parses it."""
    names: list[str] = []
    """The names of the values in `enum`, if they are the members of an `Enum`."""
    is_hashed_by_name: bool = False
    """Whether it is an `Enum` whose members are no numbers, so that `enqueue` sorts their sets."""
    keys: Schema | None = None
    """The schema of a dict's keys before they become strings."""
    attributes: dict[str, str | int] = {}
    """The name or position under which an attribute of a record travels, if not its own name."""
    aliases: dict[str, str] = {}
    """The properties that are another name of a field, each with that field."""
    omitted: list[str] = []
    """The properties that `enqueue` omits if they have their defaults."""
    is_smart: bool = False
    """Whether a union chooses its member as in Pydantic's smart mode."""
    has_validator: bool = False
    """Whether the application's code gets the value first, and may accept other spellings."""


def with_facts(schema: Schema, **facts: Any) -> Schema:
    """Return a schema with those fields of `PythonFacts` added that are not empty."""
    stated = schema.get(KEYWORD, {}) | {name: fact for name, fact in facts.items() if fact}
    return schema | {KEYWORD: stated} if stated else schema


def enum_schema(cls: type[Enum], listed: Schema) -> Schema:
    """Describe an enum. `listed` is the schema that lists its members."""
    # A node must order a set as `enqueue` does, so that a call by name gets the same digest.
    schema = _flag_schema(cls) if issubclass(cls, Flag) else listed
    return with_facts(schema, is_hashed_by_name=not issubclass(cls, Number | str))


def _flag_schema(cls: type[Flag]) -> Schema:
    """Describe every combination of flags, where msgspec and Pydantic list only the members."""
    mask = 0
    for member in cls.__members__.values():
        mask |= member.value
    names = ", ".join(f"{member.name} = {member.value}" for member in cls)
    schema = {"type": "integer", "minimum": 0, "description": f"A sum of {names}."}
    try:
        # This tries a bit that no member has, to learn whether the class accepts unknown ones.
        cls(1 << mask.bit_length())
    except ValueError:
        return with_facts(schema, type="flag", constraints={"mask": mask})
    return schema  # it keeps unknown bits, as `IntFlag` does


def subschemas(schema: Schema) -> Iterator[Schema]:
    """Yield the schemas that a worker writes directly within this one."""
    found = [schema.get(name) for name in ("items", "additionalProperties", "contentSchema")]
    found += [each for name in ("anyOf", "allOf", "prefixItems") for each in schema.get(name, ())]
    found += [each for name in ("properties", "$defs") for each in schema.get(name, {}).values()]
    found.append(schema.get(KEYWORD, {}).get("keys"))
    yield from (each for each in found if isinstance(each, dict))
