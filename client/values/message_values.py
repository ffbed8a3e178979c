"""Encodes the value of a message for its sender, and decodes it for the task that receives it.

The rule is that of arguments, but the sender does not know the receiver's annotation. It checks
the value against its own type instead, and sends what is needed to restore it as `ResultTypes`.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from timeball.client.errors import InvalidRequest
from timeball.client.messages import TYPES_KEY, ResultTypes, split_result
from timeball.client.values.plain import to_plain
from timeball.client.values.value_types import (
    ANY,
    ValueType,
    compare_result,
    decode_result,
    type_of,
)


def encode_message(value: Any, annotation: Any = None) -> Any:
    """Return a value as it travels. Raises `InvalidRequest` if no annotation would restore it."""
    plain = to_plain(value, "value")
    types = compare_result(value, plain, ANY)
    if types.altered:
        kind = type_of(value) if annotation is None else ValueType(annotation)
        typed = types if kind is None else compare_result(value, plain, kind)
        if kind is None or typed.altered:
            field, _, detail = typed.altered.removeprefix("result").partition(": ")
            remedy = "" if annotation is not None else " (`value_type` is the annotation)"
            raise InvalidRequest.at(f"value{field}", detail + remedy)
        types = ResultTypes(typed.hints, f"it is a {type(value).__name__}", kind.key)
    if types == ResultTypes() and split_result(plain)[1] is None:
        return plain
    return {TYPES_KEY: types, "value": plain}


def decode_message(kind: ValueType, stored: Any) -> Any:
    """Convert a message's value to the receiver's type. Raises ValueError."""
    plain, types = split_result(stored)
    if types is not None and types.altered and kind.kind is Any:
        raise ValueError(f"{types.altered}, which would arrive as plain data; pass its type")
    if types is not None and types.actual_type in ("", kind.key):
        with suppress(ValueError):  # the annotation may give the value another shape
            return decode_result(kind, plain, types)
    return kind.decode_stored(plain)
