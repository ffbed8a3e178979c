"""References to values in an object store, and the messages of `/v1/store` (decision 0044).

A reference is the map `{"$stored": MARK + SHA-256 of the value, "$bytes": size}`. Its `$stored` is
binary, so no JSON document and no argument of a task can be one.
"""

from __future__ import annotations

import re
from typing import Annotated, Any, Final

from msgspec import Meta

from timeball.client.messages.base import Answer, Request

MAX_STORED_BYTES: Final = 256 * 1024 * 1024
"""Maximum size of a value in an object store, encoded as MessagePack."""
STORED_KEY: Final = "$stored"
STORED_SIZE_KEY: Final = "$bytes"
STORED_MARK: Final = b"\x00timeball:value"
STORED_PREFIX_BYTES: Final = 8
"""This much of a hash is compared to find unused values. A collision only keeps one for longer."""
MAX_STORED_PREFIXES: Final = 50_000

find_stored_prefixes: Final = re.compile(
    re.escape(STORED_MARK) + b"(?=(.{%d}))" % STORED_PREFIX_BYTES, re.DOTALL
).findall
"""Finds at least every reference in any bytes that contain encoded values."""


def is_reference(value: Any) -> bool:
    """Return whether a payload, an argument or a result stands for a value in the store."""
    if type(value) is not dict:
        return False
    name = value.get(STORED_KEY)
    return type(name) is bytes and name.startswith(STORED_MARK)


def describe_reference(reference: dict[str, Any]) -> str:
    """Return a text such as `<stored, 4.8 MiB>`."""
    size = reference.get(STORED_SIZE_KEY)
    kib = size / 1_024 if type(size) is int else 0
    return f"<stored, {kib:.0f} KiB>" if kib < 1_024 else f"<stored, {kib / 1_024:.1f} MiB>"


class StoreInfo(Answer, frozen=True, kw_only=True):
    """What a client needs to name an object in the store."""

    cluster: str
    """A random id of the cluster. A restore or a recovery gives it a new one."""
    now_ms: int
    directory: str = ""
    """The default store of a development or test cluster."""


class StoredPrefixes(Request, frozen=True):
    """Stored values, each given by the first 16 hexadecimal digits of its SHA-256."""

    prefixes: Annotated[
        list[Annotated[str, Meta(pattern=r"\A[0-9a-f]{16}\Z")]],
        Meta(max_length=MAX_STORED_PREFIXES),
    ]


class UnusedValues(Answer, frozen=True, kw_only=True):
    """The given values to which neither the state nor an archive refers."""

    prefixes: list[str]
    cluster: str
    now_ms: int
    """When the search ended."""
