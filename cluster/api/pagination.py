"""Page sizes, and the opaque cursors that lead from one page of a list to the next."""

# Compiled with mypyc.

from __future__ import annotations

import base64
import binascii
from collections.abc import Iterable
from typing import Final

import msgspec

from timeball.client.errors import InvalidRequest
from timeball.client.messages import MAX_BATCH
from timeball.cluster.api.query import parse_number

DEFAULT_LIMIT: Final = 100
MAX_CURSOR: Final = 100
MAX_PAGE_BYTES: Final = 2 * 1024 * 1024
"""A page ends before the estimated size of its items exceeds this, whatever its limit."""

PagePosition = tuple[int, ...]
"""The sort key of the last record that a page examined."""

_cursors = msgspec.msgpack.Decoder(tuple[str, list[int]])


def parse_limit(query: dict[str, str]) -> int:
    """Parse `limit`, the maximum number of items in a page."""
    return parse_number(query, "limit", range(1, MAX_BATCH + 1), DEFAULT_LIMIT)


def count_fitting(sizes: Iterable[int]) -> int:
    """Count the leading items that fit in `MAX_PAGE_BYTES`. The first one always fits."""
    count = total = 0
    for size in sizes:
        total += size
        if count and total > MAX_PAGE_BYTES:
            break
        count += 1
    return count


def encode_cursor(kind: str, position: PagePosition) -> str:
    """Encode the end of a page. `kind` names the list, so that no other list accepts it."""
    packed = msgspec.msgpack.encode((kind, position))
    return base64.urlsafe_b64encode(packed).rstrip(b"=").decode()


def parse_cursor(query: dict[str, str], kind: str, length: int) -> PagePosition | None:
    """Parse the `cursor` parameter; see `decode_cursor`."""
    return decode_cursor(query.get("cursor"), kind, length)


def decode_cursor(text: str | None, kind: str, length: int) -> PagePosition | None:
    """Decode a cursor into `length` numbers; None for the first page. Raises InvalidRequest."""
    if text is None:
        return None
    try:
        if len(text) > MAX_CURSOR or not text.isascii():
            raise ValueError("too long")
        packed = base64.b64decode(text + "=" * (-len(text) % 4), altchars=b"-_", validate=True)
        found_kind, position = _cursors.decode(packed)
    except (ValueError, binascii.Error, RecursionError) as error:
        raise invalid_cursor() from error
    if found_kind != kind or len(position) != length or any(part < 0 for part in position):
        raise invalid_cursor()
    return tuple(position)


def invalid_cursor() -> InvalidRequest:
    """Return the error for a cursor that the list did not issue."""
    return InvalidRequest.at("cursor", "invalid cursor: pass the `cursor` of the previous page")
