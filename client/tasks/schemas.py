"""The JSON Schema of a task's arguments, with those defaults that may be published."""

import re
from collections.abc import Collection, Iterator
from contextlib import suppress
from enum import Enum
from typing import Any

import msgspec

from timeball.client.errors import InvalidRequest
from timeball.client.tasks.arguments import Parameters
from timeball.client.values.schemas.keyword import KEYWORD, Schema, subschemas
from timeball.client.values.schemas.of_types import TypeSchemas

_ANCHORS = {r"\A": "^", r"\Z": "$"}
_ESCAPE = r"\\[dnrst^$\\.*+?()\[\]{}|/]"
_PORTABLE_PATTERN = re.compile(
    rf"(?:{_ESCAPE}|\[\^?+(?:{_ESCAPE}(?!-[^]])|\\-|(?!--|&&|~~)[^][\\])++]|\(\?:|\((?!\?)"
    r"|(?:[*+?]|\{\d{1,3}(?:,\d{0,3})?})(?!\+)|[^][\\(*+?{}])*+"
)
"""The syntax that Python shares with JSON Schema. There, `\\w` would refuse "José"."""
_BOUNDS = ("minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum")


def schema_of(parameters: Parameters, compared: Collection[str]) -> Schema:
    """Return the schema of a call's `args`. Keys and costs come from the paths in `compared`.

    The cluster needs the defaults on those paths. Other defaults are published only if they cannot
    be a secret, as a string can.
    """
    schema: Schema = {"type": "object", "properties": {}, "additionalProperties": False}
    definitions: dict[str, Schema] = {}
    named = parameters.signature.parameters
    for name, parameter in named.items():
        kind = parameters.type_of(name)
        own = TypeSchemas(kind, name, definitions).describe(kind.kind)
        if parameter.kind is parameter.VAR_KEYWORD:
            schema["additionalProperties"] = own
        else:
            schema["properties"][name] = own
    schema |= {KEYWORD: {}, "$defs": definitions} if definitions else {KEYWORD: {}}
    # Afterwards no two parts are one object.
    schema = msgspec.json.decode(msgspec.json.encode(schema), type=Schema)
    paths = [path.split(".") for path in compared]
    public = [path for path in paths if path[0] not in parameters.sensitive]
    # A node computes the keys of a call by name, so it needs the defaults that Python would use.
    needed = {id(part) for path in public for part in _along(schema, schema, path, set())}
    _make_publishable(schema, needed)
    keyed = {id(part) for path in paths for part in _along(schema, schema, path, set())}
    for name in parameters.sensitive:
        for part in _along(schema, schema, [name], set()):
            if id(part) not in keyed:
                part.pop("default", None)  # also a number may be a secret here
    for name, own in schema["properties"].items():
        default = named[name].default
        is_secret = name in parameters.sensitive
        is_compared = any(path[0] == name for path in paths)
        is_harmless = isinstance(default, int | float | Enum | None)
        if default is named[name].empty or (is_secret and is_compared and default is not None):
            # A key needs a sensitive default that cannot be published,
            # so the caller must give the value.
            schema.setdefault("required", []).append(name)
        elif default is None:  # also where the annotation forgets it, as in `user: str = None`
            own["default"] = None
        elif is_compared or (is_harmless and not is_secret):
            with suppress(InvalidRequest):  # a caller could not pass it either, such as a sentinel
                own["default"] = parameters.encode_one(name, default)[0]
    return schema


def _along(root: Schema, part: Any, path: list[str], seen: set[Any]) -> Iterator[Schema]:
    """Yield the schemas on the way to the value at `path`, and all within that value."""
    # A recursive type refers to itself through `$defs`.
    if not isinstance(part, dict) or (id(part), len(path)) in seen:
        return
    seen.add((id(part), len(path)))
    yield part
    target = root.get("$defs", {}).get(part.get("$ref", "").rpartition("/")[2])
    for same in (target, *part.get("anyOf", ())):
        yield from _along(root, same, path, seen)
    inner = list(subschemas(part))
    if path:
        fields = part.get("properties", {}) | dict(enumerate(part.get("prefixItems", ())))
        name = part.get(KEYWORD, {}).get("attributes", {}).get(path[0], path[0])
        inner = [fields.get(name, part.get("additionalProperties"))]
    for each in inner:
        yield from _along(root, each, path[1:], seen)


def _make_publishable(part: Schema, needed: set[int]) -> None:
    """Remove the defaults that may be secrets, and what other validators would misread."""
    if isinstance(part.get("default"), str | list | dict) and id(part) not in needed:
        del part["default"]
    elif part.get("uniqueItems") and isinstance(part.get("default"), list):
        part["default"].sort(key=repr)  # so that every process declares the same
    if "enum" in part and id(part) not in needed:
        part.get(KEYWORD, {}).pop("names", None)  # they would double the size of a large enum
    for name in _BOUNDS:
        if not isinstance(part.get(name, 0), int | float):  # an infinity, or a date
            del part[name]
    pattern = re.sub(
        r"\\.", lambda found: _ANCHORS.get(found[0], found[0]), part.pop("pattern", "")
    )
    # Dropping a pattern is safe, because the worker checks the arguments again.
    if pattern and _PORTABLE_PATTERN.fullmatch(pattern):
        part["pattern"] = pattern
    for each in subschemas(part):
        _make_publishable(each, needed)
