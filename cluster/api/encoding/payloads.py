"""Validates and encodes users' opaque values: payloads, results and progress."""

# Compiled with mypyc.

from __future__ import annotations

import math
from datetime import datetime
from typing import Any, Final

import msgspec

from timeball.client.errors import InvalidRequest, TooLarge
from timeball.client.messages import MAX_PAYLOAD_BYTES, FieldError
from timeball.cluster.http.messages import Format

MAX_DEPTH: Final = 64
"""Deepest nesting of lists and maps in a payload or result."""
MIN_INTEGER: Final = -(2**63)
MAX_INTEGER: Final = 2**64 - 1
EMPTY: Final = b"\xc0"
"""MessagePack's nil: a payload or result that was not given."""

_msgpack: Final = msgspec.msgpack.Encoder()
_Raw: Final = msgspec.Raw


def pack_value(
    value: Any, field: str, prefix: str = "", max_bytes: int = MAX_PAYLOAD_BYTES
) -> bytes:
    """Encode a decoded payload, result or progress as MessagePack, in which it is stored.

    Raises TooLarge above `max_bytes`. Raises InvalidRequest for the field `prefix` + `field` if
    only one of the two formats can carry the value: extension types other than timestamps, NaN,
    infinities, integers beyond 64 bits, and keys that are not strings.
    """
    if value is None:
        return EMPTY
    if type(value) not in _ALWAYS_VALID:
        _check_value(value, f"{prefix}{field}")
    try:
        packed = _msgpack.encode(value)
    except OverflowError as error:
        raise InvalidRequest.at(
            f"{prefix}{field}", f"an integer is outside of {MIN_INTEGER} to {MAX_INTEGER}"
        ) from error
    if len(packed) > max_bytes:
        field = f"{prefix}{field}"
        detail = (
            f"{len(packed)} bytes as MessagePack, more than {max_bytes};"
            " send a reference to the data"
        )
        raise TooLarge(f"{field}: {detail}", errors=[FieldError(field=field, detail=detail)])
    return packed


_ALWAYS_VALID: Final = frozenset({type(None), str, bool, int, bytes, datetime})
"""Types that both formats can carry. The encoder itself rejects oversized integers. JSON shows
bytes in Base64 and timestamps in RFC 3339.
"""


def _check_value(value: Any, field: str, depth: int = 1) -> None:
    """Check floats and containers recursively, down to `MAX_DEPTH`."""
    kind = type(value)
    if kind is float:
        if not math.isfinite(value):
            raise InvalidRequest.at(field, f"{value} is not a number; use null or a string")
    elif depth > MAX_DEPTH:
        raise InvalidRequest.at(field, f"nested more than {MAX_DEPTH} deep")
    elif kind is dict:
        for key, inner in value.items():
            if type(key) is not str:
                raise InvalidRequest.at(
                    field, "the keys of a map must be text; convert them to strings"
                )
            if type(inner) not in _ALWAYS_VALID:
                _check_value(inner, field, depth + 1)
    elif kind is list:
        for inner in value:
            if type(inner) not in _ALWAYS_VALID:
                _check_value(inner, field, depth + 1)
    else:
        raise InvalidRequest.at(
            field, "the only MessagePack extension type that is supported is the timestamp"
        )


def render_value(packed: bytes, form: Format) -> Any:
    """Prepare a stored payload or result for a response in the given format."""
    if not packed:
        return None
    return _Raw(packed) if form == "msgpack" else msgspec.msgpack.decode(packed)
