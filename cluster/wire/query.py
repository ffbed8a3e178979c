"""Parsers for the query string, and for the filters, page sizes and cursors that lists share.

Each raises InvalidRequest, naming the parameter. A parameter that is absent gives None.
"""

# Compiled with mypyc.

from __future__ import annotations

import base64
import binascii
import re
from collections.abc import Collection, Iterable
from typing import Final
from urllib.parse import parse_qsl

import msgspec

from timeball.client.errors import InvalidRequest
from timeball.client.messages import MAX_BATCH, MAX_TAG, MAX_TASK_NAME
from timeball.client.messages.warnings import EPOCH_SECONDS, INSTANT_FIELDS, epoch_seconds_hint
from timeball.cluster.state.queries import ALWAYS, Span
from timeball.cluster.wire.ids import check_queue_name, decode_job_id, id_hint
from timeball.cluster.wire.timestamps import parse_timestamp

MAX_PARAMETERS: Final = 20

_LOST_PLUS: Final = re.compile(r"(?<=[0-9]) (?=[0-9]{2}:?[0-9]{2}\Z)(?<!-[0-9]{2} )")

DEFAULT_LIMIT: Final = 100
MAX_CURSOR: Final = 100
MAX_PAGE_BYTES: Final = 2 * 1024 * 1024
"""A page ends before the estimated size of its items exceeds this, whatever its limit."""

PagePosition = tuple[int, ...]
"""The sort key of the last record that a page examined."""

_cursors = msgspec.msgpack.Decoder(tuple[str, list[int]])


def parse_query(query: str, known: Collection[str]) -> dict[str, str]:
    """Split a query string into its parameters. Rejects unknown and repeated names."""
    if not query:
        return {}
    try:
        pairs = parse_qsl(
            query,
            keep_blank_values=True,
            strict_parsing=True,
            errors="strict",
            max_num_fields=MAX_PARAMETERS,
        )
    except ValueError as error:
        raise InvalidRequest.at(
            "query", f"expected at most {MAX_PARAMETERS} name=value pairs in percent-encoded UTF-8"
        ) from error
    found: dict[str, str] = {}
    for name, value in pairs:
        if name not in known:
            expected = ", ".join(sorted(known)) or "none"
            raise InvalidRequest.at(
                name[:100] or "query", f"unknown query parameter; this endpoint accepts: {expected}"
            )
        if name in found:
            raise InvalidRequest.at(name, "given more than once")
        found[name] = value
    return found


def parse_number(query: dict[str, str], name: str, allowed: range, default: int) -> int:
    """Parse an integer in the range `allowed`."""
    text = query.get(name)
    if text is None:
        return default
    if text.isascii() and text.isdigit() and len(text) <= 19 and int(text) in allowed:
        return int(text)
    raise InvalidRequest.at(
        name, f"expected an integer from {allowed[0]} to {allowed[-1]}, got {text[:50]!r}"
    )


def parse_queue_filter(query: dict[str, str]) -> str | None:
    """Parse `queue`, a queue name."""
    queue = query.get("queue")
    if queue is not None:
        check_queue_name(queue)
    return queue


def parse_job_filter(query: dict[str, str]) -> int | None:
    """Parse `job`, a job id."""
    return parse_job_field(query.get("job"), "job")


def parse_job_field(text: str | None, field: str) -> int | None:
    """Parse the job id in a query parameter or body field."""
    if text is None:
        return None
    try:
        return decode_job_id(text)
    except ValueError as error:
        raise InvalidRequest.at(field, id_hint(text, str(error))) from error


def parse_tag_filter(query: dict[str, str]) -> str | None:
    """Parse `tag`, a job tag."""
    tag = query.get("tag")
    if tag is not None and not 0 < len(tag) <= MAX_TAG:
        raise InvalidRequest.at("tag", f"expected 1 to {MAX_TAG} characters, got {len(tag)}")
    return tag


def parse_task_filter(query: dict[str, str]) -> str | None:
    """Parse `task`, a task name."""
    task = query.get("task")
    if task is not None and not 0 < len(task) <= MAX_TASK_NAME:
        detail = f"expected 1 to {MAX_TASK_NAME} characters, got {len(task)}"
        raise InvalidRequest.at("task", detail)
    return task


def parse_choice(query: dict[str, str], name: str, choices: Collection[str]) -> str | None:
    """Parse a parameter that must be one of `choices`."""
    value = query.get(name)
    if value is None or value in choices:
        return value
    raise InvalidRequest.at(name, f"expected one of {', '.join(choices)}, got {value[:50]!r}")


def parse_timestamp_parameter(query: dict[str, str], name: str) -> int | None:
    """Parse a timestamp, given as text or as epoch milliseconds."""
    text = query.get(name)
    if text is None:
        return None
    digits = text.isascii() and text.isdigit() and len(text) <= 16
    # A query string turns the unescaped + of an offset into a space.
    return parse_timestamp(int(text) if digits else _LOST_PLUS.sub("+", text), name)


def query_warnings(query: dict[str, str]) -> list[str]:
    """Warn about timestamps that look like epoch seconds. Call it after they were parsed."""
    return [
        f"{name}: {epoch_seconds_hint(int(text))}"
        for name, text in query.items()
        if name in INSTANT_FIELDS and text.isdigit() and int(text) in EPOCH_SECONDS
    ]


def parse_time_range(query: dict[str, str], what: str) -> Span:
    """Parse the range between `{what}_after` and `{what}_before`."""
    after = parse_timestamp_parameter(query, f"{what}_after")
    before = parse_timestamp_parameter(query, f"{what}_before")
    return Span(
        ALWAYS.from_ms if after is None else after,
        ALWAYS.before_ms if before is None else before,
    )


# --- pages -------------------------------------------------------------------------------------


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
