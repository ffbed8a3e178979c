"""Gives an encoded set the same order in every process, so that equal values have equal digests.

A set of numbers keeps its order. A set without an annotation is not sorted if its items need type
hints, as bytes do.
"""

from collections.abc import Sequence
from datetime import datetime, timedelta
from numbers import Number
from typing import Any
from uuid import UUID

from timeball.client.runtime.containers import COLLECTION_TYPES, DICT_TYPES, SET_TYPES
from timeball.client.values.record_defaults import encoded_names, fields_of_record


def sort_sets(value: Any, plain: Any, hints: Sequence[Sequence[Any]], depth: int = 2) -> None:
    """Sort the lists in `plain` that stand for sets of `value`, unless a hint has their indexes.

    `depth` is the position in a hint of the next step of its path.
    """
    pairs: Any = ()
    if type(plain) is list and isinstance(value, COLLECTION_TYPES):
        pairs = zip(value, plain, strict=False)
    elif type(plain) is dict and isinstance(value, DICT_TYPES):
        pairs = zip(value.values(), plain.values(), strict=False)
    elif type(plain) is dict:
        pairs = (
            (getattr(value, x, None), plain.get(key))
            for x, key in encoded_names(type(value)).items()
        )
    for inner, inner_plain in pairs:
        sort_sets(inner, inner_plain, hints, depth + 1)
    if (
        type(plain) is list
        and isinstance(value, SET_TYPES)
        and not has_fixed_hash(value)
        # Such a hint names an item by its index, and after a sort it would restore another.
        and not any(len(hint) > depth and type(hint[depth]) is int for hint in hints)
    ):
        # The items may be dicts or of mixed types, which `<` cannot compare.
        plain.sort(key=repr)


def has_fixed_hash(value: Any) -> bool:
    """A set of such values has one order anyway, on which stored digests depend."""
    if isinstance(value, tuple | set | frozenset):
        return all(map(has_fixed_hash, value))
    if isinstance(value, frozendict):
        return has_fixed_hash(tuple(value.items()))
    if (fields := fields_of_record(value)) is not None:
        return all(map(has_fixed_hash, fields.values()))
    # A naive datetime is hashed by its bytes, which Python salts in each process, like a string.
    if isinstance(value, datetime):
        return value.tzinfo is not None
    return isinstance(value, Number | UUID | timedelta)
