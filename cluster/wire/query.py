"""The query parameters that lists, searches and bulk filters share, their parsers, and pages.

Each parser raises InvalidRequest, naming the parameter. A cursor is opaque to clients.
"""

import base64
import binascii
import re
from collections.abc import Callable, Collection, Iterable
from datetime import date
from typing import Annotated, Any, Final, Literal, get_args
from urllib.parse import parse_qsl

import msgspec
from msgspec import Meta

from timeball.client import messages
from timeball.client.errors import InvalidRequest
from timeball.client.messages.warnings import EPOCH_SECONDS, INSTANT_FIELDS, epoch_seconds_hint
from timeball.cluster.state.queries import ALWAYS, Span
from timeball.cluster.wire.ids import check_queue_name, decode_job_id, id_hint, job_id_in
from timeball.cluster.wire.timestamps import parse_day_or_timestamp, parse_timestamp

MAX_PARAMETERS: Final = 32

# The last group spares a space after a date, which separates it from a time such as 10:30.
_LOST_PLUS: Final = re.compile(r"(?<=[0-9]) (?=[0-9]{2}:?[0-9]{2}\Z)(?<!-[0-9]{2} )")

DEFAULT_LIMIT: Final = 100
MAX_CURSOR: Final = 100
MAX_PAGE_BYTES: Final = 2 * 1024 * 1024
"""A page ends before the estimated size of its items exceeds this, whatever its limit."""

PagePosition = tuple[int, ...]
"""The sort key of the last record that a page examined."""

_cursors = msgspec.msgpack.Decoder(tuple[str, list[int]])

Location = Literal["path", "query", "header"]
Identifier = Annotated[str, Meta(min_length=1)]


class Parameter(msgspec.Struct, frozen=True):
    """A path, query or header parameter. `kind` is its msgspec type."""

    name: str
    kind: Any
    description: str
    location: Location = "query"
    default: Any = None
    required: bool = False
    """For the description; the handler enforces it. A path parameter is always required."""


def number_parameter(
    name: str, allowed: range, description: str, default: int | None = None
) -> Parameter:
    """Declare an integer, for `QueryString.number`."""
    kind = Annotated[int, Meta(ge=allowed[0], le=allowed[-1])]
    return Parameter(name, kind, description, default=default)


def text_filter(name: str, shortest: int, longest: int, description: str) -> Parameter:
    """Declare a parameter that is compared exactly, for `QueryString.text`."""
    kind = Annotated[str, Meta(min_length=shortest, max_length=longest)]
    return Parameter(name, kind, description)


QUEUE = Parameter("queue", messages.QueueName, "Filter by queue name.")
JOB = Parameter("job", Identifier, "Filter by job id.")
TAG = Parameter("tag", messages.Tag, "Only jobs that have this tag.")
TENANT = text_filter("tenant", 1, messages.MAX_TENANT, "Only jobs of this tenant.")
TASK = Parameter("task", messages.TaskName, "Only jobs of this task.")
LIMIT = Parameter("limit", messages.Limit, "Maximum number of items.", default=DEFAULT_LIMIT)
CURSOR = Parameter(
    "cursor",
    Annotated[str, Meta(min_length=1, max_length=MAX_CURSOR)],
    "The `cursor` of the previous page, to get the next one.",
)


TASK_OR_EMPTY: Final = text_filter(
    "task", 0, messages.MAX_TASK_NAME, "Filter by task name. Empty matches jobs without one."
)
ERROR_TYPE: Final = text_filter(
    "error_type",
    0,
    messages.MAX_ERROR_TYPE,
    "Filter by the exact error type of the last attempt. Empty matches those without one.",
)


def _time_in(text: str) -> str | int:
    digits = text.isascii() and text.isdigit() and len(text) <= 16
    # A query string turns the unescaped + of an offset into a space.
    return int(text) if digits else _LOST_PLUS.sub("+", text)


class QueryString(dict[str, str]):
    """The parameters that were given. Each method parses one, and gives None if it is absent."""

    def number(self, parameter: Parameter) -> int:
        """Parse an integer within its declared bounds; if absent, give its default or 0."""
        text = self.get(parameter.name)
        bounds = get_args(parameter.kind)[1]
        if text is None:
            return parameter.default or 0
        # `isdigit` also accepts characters such as "²", and `int` raises for those and for very
        # long text.
        is_number = text.isascii() and text.isdigit() and len(text) <= 19
        if is_number and bounds.ge <= int(text) <= bounds.le:
            return int(text)
        detail = (
            f"expected an integer from {bounds.ge} to {bounds.le}, got {messages.clip(text, 50)!r}"
        )
        raise InvalidRequest.at(parameter.name, detail)

    def text(self, parameter: Parameter) -> str | None:
        """Parse a parameter that `text_filter` declared."""
        text = self.get(parameter.name)
        limits = get_args(parameter.kind)[1]
        if text is not None and len(text) > limits.max_length:
            raise InvalidRequest.at(parameter.name, f"longer than {limits.max_length} characters")
        if text == "" and limits.min_length:
            raise InvalidRequest.at(parameter.name, "empty: give a value, or leave the filter out")
        return text

    def choice(self, name: str, choices: Collection[str]) -> str | None:
        """Parse a parameter that must be one of `choices`."""
        value = self.get(name)
        if value is None or value in choices:
            return value
        raise InvalidRequest.at(
            name, f"expected one of {', '.join(choices)}, got {messages.clip(value, 50)!r}"
        )

    def queue(self) -> str | None:
        if (queue := self.get("queue")) is not None:
            check_queue_name(queue)
        return queue

    def job(self) -> int | None:
        """Parse `job`, the id of a job or of one of its executions."""
        return parse_job_field(self.get("job"), "job", job_id_in)

    def tag(self) -> str | None:
        return self._name("tag", messages.MAX_TAG)

    def tenant(self) -> str | None:
        """Parse `tenant`, in the spelling in which it is stored."""
        text = self.text(TENANT)
        return None if text is None else messages.tenant_text(text)

    def task(self) -> str | None:
        return self._name("task", messages.MAX_TASK_NAME)

    def _name(self, name: str, max_length: int) -> str | None:
        text = self.get(name)
        if text is not None and not 0 < len(text) <= max_length:
            raise InvalidRequest.at(name, f"expected 1 to {max_length} characters, got {len(text)}")
        return text

    def timestamp(self, name: str) -> int | None:
        """Parse a timestamp, given as text or as epoch milliseconds."""
        text = self.get(name)
        return None if text is None else parse_timestamp(_time_in(text), name)

    def day_or_timestamp(self, name: str) -> date | int | None:
        """Like `timestamp`, but also accept a date."""
        text = self.get(name)
        return None if text is None else parse_day_or_timestamp(_time_in(text), name)

    def time_range(self, what: str) -> Span:
        """Parse the range between `{what}_after` and `{what}_before`."""
        after = self.timestamp(f"{what}_after")
        before = self.timestamp(f"{what}_before")
        return Span(
            ALWAYS.from_ms if after is None else after,
            ALWAYS.before_ms if before is None else before,
        )

    def warnings(self) -> list[str]:
        """Warn about timestamps that look like epoch seconds. Call it after they were parsed."""
        return [
            f"{name}: {epoch_seconds_hint(int(text))}"
            for name, text in self.items()
            if name in INSTANT_FIELDS and text.isdigit() and int(text) in EPOCH_SECONDS
        ]

    def cursor(self, kind: str, length: int) -> PagePosition | None:
        """Parse the `cursor` parameter; see `decode_cursor`."""
        return decode_cursor(self.get("cursor"), kind, length)

    def name_cursor(self, pattern: str = messages.QUEUE_NAME) -> str:
        """Parse the `cursor` of a list by name, which is the last name; "" for the first page."""
        if "cursor" in self and not re.fullmatch(pattern, self["cursor"], re.ASCII):
            raise invalid_cursor()
        return self.get("cursor", "")


def parse_query(query: str, known: Collection[str]) -> QueryString:
    """Split a query string into its parameters. Rejects unknown and repeated names."""
    try:
        pairs = parse_qsl(
            query,
            # Some filters give "" a meaning, and a dropped filter would match everything.
            keep_blank_values=True,
            strict_parsing=True,
            errors="strict",
            max_num_fields=MAX_PARAMETERS,
        )
    except ValueError as error:
        raise InvalidRequest.at(
            "query", f"expected at most {MAX_PARAMETERS} name=value pairs in percent-encoded UTF-8"
        ) from error
    found = QueryString()
    for name, value in pairs:
        # Ignoring a misspelt filter would match more records than the caller meant.
        if name not in known:
            expected = ", ".join(sorted(known)) or "none"
            raise InvalidRequest.at(
                name[:100] or "query", f"unknown query parameter; this endpoint accepts: {expected}"
            )
        if name in found:
            raise InvalidRequest.at(name, "given more than once")
        found[name] = value
    return found


def parse_job_field(
    text: str | None, field: str, decode: Callable[[str], int] = decode_job_id
) -> int | None:
    """Parse the job id in a query parameter or body field."""
    if text is None:
        return None
    try:
        return decode(text)
    except ValueError as error:
        raise InvalidRequest.at(field, id_hint(text, str(error))) from error


def count_fitting(sizes: Iterable[int]) -> int:
    """Count the leading items that fit in `MAX_PAGE_BYTES`. The first one always fits."""
    count = total = 0
    for size in sizes:
        total += size
        # An empty page could not move its cursor past an item that is too large.
        if count and total > MAX_PAGE_BYTES:
            break
        count += 1
    return count


def encode_cursor(kind: str, position: PagePosition) -> str:
    """Encode the end of a page. `kind` names the list, so that no other list accepts it."""
    packed = msgspec.msgpack.encode((kind, position))
    # Without its padding, a cursor needs no escaping in a URL.
    return base64.urlsafe_b64encode(packed).rstrip(b"=").decode()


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
    # A cursor is not signed, so a client can send any numbers. Callers unpack them unchecked.
    if found_kind != kind or len(position) != length or any(part < 0 for part in position):
        raise invalid_cursor()
    return tuple(position)


def invalid_cursor() -> InvalidRequest:
    """Return the error for a cursor that the list did not issue."""
    return InvalidRequest.at("cursor", "invalid cursor: pass the `cursor` of the previous page")


def checked_version(name: str, field: str = "version") -> str:
    """Return a name of the form `APP@VERSION`, or raise InvalidRequest."""
    if not messages.is_version(name):
        raise InvalidRequest.at(field, f"expected {messages.VERSION_RULE}")
    return name
