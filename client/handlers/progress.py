"""Validates and encodes a handler's progress before it is added to a heartbeat.

Heartbeats of many leases share one request, so a value that the node would reject must never get
into it.
"""

from __future__ import annotations

import math
from datetime import datetime
from typing import Any

import msgspec

from timeball.client.errors import InvalidRequest
from timeball.client.messages import MAX_PROGRESS_BYTES
from timeball.client.transport.flow import encode_request

_MAX_DEPTH = 16
_PLAIN = (type(None), bool, int, float, str, bytes, datetime)


def pack_progress(value: object) -> bytes:
    """Encode a progress value as MessagePack.

    Raises TypeError for a value that is not JSON-compatible (bytes and datetimes are allowed), and
    ValueError for one that is too large, too deeply nested, NaN or infinite.
    """
    try:
        packed = encode_request(value)
    except InvalidRequest as error:
        raise TypeError(f"invalid progress: {error}") from error
    if len(packed) > MAX_PROGRESS_BYTES:
        raise ValueError(
            f"progress is {len(packed)} bytes as MessagePack; the limit is {MAX_PROGRESS_BYTES}"
        )
    _check(msgspec.msgpack.decode(packed), _MAX_DEPTH)
    return packed


def _check(value: Any, depth: int) -> None:
    if isinstance(value, float) and not math.isfinite(value):
        raise ValueError(f"progress contains {value}, which is not a finite number")
    if isinstance(value, dict | list):
        if not depth:
            raise ValueError(f"progress is nested more than {_MAX_DEPTH} deep")
        if isinstance(value, dict) and not all(isinstance(key, str) for key in value):
            raise TypeError("dict keys in progress must be strings")
        for inner in value.values() if isinstance(value, dict) else value:
            _check(inner, depth - 1)
    elif not isinstance(value, _PLAIN):
        raise TypeError(f"progress contains a {type(value).__name__}, which is not a JSON type")
