"""A message as earlier releases have encoded it, so that a replay recognises what they sent."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from msgspec import Raw, msgpack

from timeball.client.messages import TYPES_KEY, ResultTypes, split_result
from timeball.client.values.plain import find_hints, pack
from timeball.client.values.rewriting import Altered
from timeball.client.values.value_types import (
    ANY,
    IS_A,
    encode_message,
    encoded_as,
    type_of,
    value_type,
)

_ADDED_FIELDS = ("classes", "zones")
"""The fields of `ResultTypes` that release 0.25 lacks."""


def as_hashed(message: Any) -> Any:
    """Return a message, as it has travelled, in the form that stored hashes cover."""
    plain, types = split_result(message)
    if types is None or not (types.classes or types.zones):
        return message
    kept = {name: each for name, each in message[TYPES_KEY].items() if name not in _ADDED_FIELDS}
    is_bare = not kept and split_result(plain)[1] is None
    return plain if is_bare else {TYPES_KEY: kept, "value": plain}


def earlier_encodings(value: Any, annotation: Any) -> Iterator[bytes]:
    """Yield each form that a message, which can be sent, may have had."""
    if type(value) in ANY.simple_types:
        return
    yield pack(as_hashed(msgpack.decode(pack(encode_message(value, annotation)))))
    if type(value) is Raw:  # the process of a task has encoded it
        return
    # Without its type, as 0.24 has sent a named tuple.
    with suppress(Altered):
        plain = ANY.encode(value, "value")
        hints = find_hints("result", value, plain, {})
        ANY.sort_sets(value, plain, hints)
        yield pack({TYPES_KEY: ResultTypes(hints), "value": plain} if hints else plain)
    # With its type, as 0.25 has sent an enum's member, and by the key that each Python gave that.
    with suppress(TypeError, NameError):
        if kind := type_of(value) if annotation is None else value_type(annotation):
            plain, found = encoded_as(kind, value)
            for key in kind.keys:
                types = ResultTypes(found.hints, IS_A + type(value).__name__, key)
                yield pack({TYPES_KEY: types, "value": plain})
