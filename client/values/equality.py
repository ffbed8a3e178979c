"""Decides whether a single value has arrived equal, also if its class cannot say so with `==`."""

import math
from collections.abc import Callable
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

from timeball.client.values import numpy_values

_EPOCH = datetime.fromtimestamp(0, UTC)
_COMPARABLE = frozenset({str, int, float, bool, type(None), bytes, date, time, timedelta, UUID})


def own_verdict(sent: Any, decoded: Any) -> bool | None:
    """Return what `==` says; None if it compares identities or items, as with a data frame."""
    # `object.__eq__` compares identities, by which no decoded copy would ever be equal.
    if sent is not None and not any("__eq__" in vars(each) for each in type(sent).__mro__[:-1]):
        return None
    try:
        verdict = sent == decoded
    except Exception:  # noqa: BLE001 (it has asked for the truth of an array)
        return None
    return verdict if type(verdict) is bool else None


def is_equal(sent: Any, decoded: Any, have_equal_parts: Callable[[Any, Any], bool]) -> bool:
    """An object without a verdict of its own is compared by its attributes, with that function."""
    if type(sent) in _COMPARABLE and type(decoded) in _COMPARABLE:
        return bool(sent == decoded) or (_is_nan(sent) and _is_nan(decoded))
    if isinstance(sent, datetime) and isinstance(decoded, datetime):
        # Not ==, which is false across zones during the hour that daylight saving time repeats.
        if sent.utcoffset() is None or decoded.utcoffset() is None:
            return sent.isoformat() == decoded.isoformat()
        return sent - _EPOCH == decoded - _EPOCH
    # `==` takes 1.0 for 1.00, is false for NaN, and raises for a signalling NaN.
    if isinstance(sent, Decimal):
        return isinstance(decoded, Decimal) and sent.compare_total(decoded) == 0
    if _is_nan(sent):  # a subclass, such as numpy's
        return _is_nan(decoded)
    if (verdict := own_verdict(sent, decoded)) is not None:
        return verdict
    if numpy_values.is_scalar_class(type(decoded)):
        return bool(sent == numpy_values.item_of(decoded))
    if type(sent) is not type(decoded):
        return False
    if hasattr(sent, "equals"):  # data frames and tables
        return bool(sent.equals(decoded))
    if hasattr(sent, "tolist"):  # tensors
        return bool(sent.tolist() == decoded.tolist())
    state = object.__getstate__(sent)  # the attributes, with those in slots
    # An object without attributes may keep its state in C, so nothing shows that it is equal.
    if sent is decoded or state is None:
        return sent is decoded
    return have_equal_parts(state, object.__getstate__(decoded))


def _is_nan(value: Any) -> bool:
    return isinstance(value, float) and math.isnan(value)


def is_cache(kind: type, name: str) -> bool:
    """Return whether a dataclass declares that this field is no part of its value."""
    field = getattr(kind, "__dataclass_fields__", {}).get(name)
    return field is not None and not field.compare
