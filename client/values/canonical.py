"""Gives equal arguments one form, because a debounce compares them as they travel."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from decimal import Decimal
from typing import Any

import msgspec
from msgspec import UNSET

from timeball.client.values import codecs, numpy_values
from timeball.client.values.annotations import attributes_of
from timeball.client.values.plain import have_equal_parts, to_plain
from timeball.client.values.renamed_fields import stored_names

_encode = msgspec.json.Encoder(order="sorted").encode


def in_set_order(items: Iterable[Any]) -> list[Any]:
    """Return the travelling items of a set in an order that is the same in every process."""
    return sorted(items, key=_encode)


def canonical(plain: Any, value: Any, decode: Callable[[Any], Any]) -> Any:
    """Return `plain` with sorted sets, all fields of records, and numbers of the annotated types.

    `value` is what it decodes to. If that would change, `plain` stays as it is.
    """
    with suppress(ValueError):
        other = _canonical(plain, value)
        if other is plain or _encode(other) == _encode(plain):
            return plain
        if have_equal_parts(value, decode(other)):
            return other
    return plain


def _canonical(plain: Any, value: Any) -> Any:
    if codecs.find(type(value)) is not None:  # only the codec knows what its form means
        return plain
    if numpy_values.is_scalar_class(type(value)):
        value = numpy_values.item_of(value)
    if isinstance(plain, int | float):
        if isinstance(value, Decimal):
            return str(value)
        return value if type(value) in (int, float, bool) and value == plain else plain
    names = stored_names(type(value))  # type: ignore[arg-type]
    if type(plain) is list and isinstance(value, set | frozenset):
        numbers = {item: item for item in value}
        return in_set_order(_canonical(x, numbers.get(x)) if type(x) is int else x for x in plain)
    if type(plain) is list and isinstance(value, list | tuple | deque) and len(plain) == len(value):
        return list(map(_canonical, plain, value))
    if type(plain) is list and isinstance(value, msgspec.Struct):
        tag = () if value.__struct_config__.tag is None else (None,)
        return list(map(_canonical, plain, (*tag, *msgspec.structs.astuple(value))))
    if type(plain) is dict and names is not None:
        if attributes_of(type(value)):  # msgspec may omit a field that has its default
            fields = {k: getattr(value, x, UNSET) for k, x in names.items() if k not in plain}
            plain = plain | {k: to_plain(x)[0] for k, x in fields.items() if x is not UNSET}
        return {k: _canonical(x, getattr(value, names.get(k, ""), None)) for k, x in plain.items()}
    if type(plain) is dict and isinstance(value, dict) and len(plain) == len(value):
        pairs = zip(plain.items(), value.values(), strict=True)  # keys may have become strings
        return {key: _canonical(item, value.get(key, same)) for (key, item), same in pairs}
    return plain
