"""Finds the fields of a stored value that its type lacks, and that decoding would drop.

It follows the type's schema, by which a node refuses the same fields in a call by name. So it runs
none of the application's code, and a worker can use it before it starts a job.
"""

from collections.abc import Callable
from itertools import chain, repeat
from typing import Any

from timeball.client.definitions.canonical import digest
from timeball.client.values.schemas.keyword import KEYWORD, Schema, subschemas

Loses = Callable[[Any, bool], bool]
"""Takes an unknown field's value, and whether a field of the type is missing beside it."""

_JSON_TYPES: dict[type, str] = {dict: "object", list: "array"}


def loses_argument(value: Any, has_gap: bool) -> bool:
    """An unknown field that is None loses nothing, which is how a field is removed."""
    return value is not None or has_gap


def is_renamed(_: Any, has_gap: bool) -> bool:
    """A result or checkpoint may be read as a type that takes only some of its fields."""
    return has_gap


class UnknownFields:
    """The check for the values of one annotation, which `schema` and its `definitions` describe."""

    def __init__(self, schema: Schema, definitions: dict[str, Schema]) -> None:
        self._schema = schema
        self._definitions = {f"#/$defs/{name}": each for name, each in definitions.items()}
        parts = [schema, *definitions.values()]
        for part in parts:
            parts.extend(subschemas(part))
        records = sorted(sorted(each["properties"]) for each in parts if _is_closed(each))
        self.shape = digest(repr(records).encode()) if records else ""
        """Equal for types that know the same fields; empty for one that takes any."""

    def find(self, plain: Any, loses: Loses) -> str:
        """Describe the first field that would be lost; "" if there is none."""
        return self._find(plain, self._schema, loses) if self.shape else ""

    def _find(self, plain: Any, schema: Schema, loses: Loses) -> str:
        if type(plain) not in _JSON_TYPES:
            return ""
        facts = schema.get(KEYWORD, {})
        if facts.get("has_validator"):  # the application's code may accept an earlier name
            return ""
        if "$ref" in schema:
            return self._find(plain, self._definitions[schema["$ref"]], loses)
        if "anyOf" in schema:
            found = [self._find(plain, x, loses) for x in schema["anyOf"] if self._suits(plain, x)]
            return found[0] if found and all(found) else ""
        if type(plain) is list:
            parts = chain(schema.get("prefixItems", ()), repeat(schema.get("items")))
            return self._first(zip(plain, parts, strict=False), loses)
        known = schema.get("properties", {})
        if not plain.keys() <= known.keys() and _is_closed(schema):
            aliases = facts.get("aliases", {})
            given = {aliases.get(name, name) for name in plain}
            has_gap = bool(known.keys() - given - aliases.keys())
            for name, value in plain.items():
                if name not in known and loses(value, has_gap):
                    return f"{schema.get('title', 'its type')} has no field {name!r}"
        others = schema.get("additionalProperties")
        return self._first(((x, known.get(name, others)) for name, x in plain.items()), loses)

    def _first(self, parts: Any, loses: Loses) -> str:
        for plain, schema in parts:
            is_nested = type(plain) in _JSON_TYPES and type(schema) is dict
            if is_nested and (found := self._find(plain, schema, loses)):
                return found
        return ""

    def _suits(self, plain: Any, schema: Schema) -> bool:
        """Whether this member of a union could decode the value, by its outer form and tags."""
        schema = self._definitions.get(schema.get("$ref", ""), schema)
        wanted = _JSON_TYPES[type(plain)]
        if wanted not in schema.get("type", wanted):
            return False
        return type(plain) is list or all(
            plain[name] in ([each["const"]] if "const" in each else each["enum"])
            for name, each in schema.get("properties", {}).items()
            if name in plain and each.keys() & {"const", "enum"}
        )


def _is_closed(schema: Schema) -> bool:
    return schema.get("additionalProperties") is False and "properties" in schema
