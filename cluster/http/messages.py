"""A request and its response as plain values, so that handlers know no web framework."""

# Compiled with mypyc.

from __future__ import annotations

import re
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Any, Final, Literal

from mypy_extensions import mypyc_attr

from timeball.client.errors import InvalidRequest
from timeball.cluster.runtime.promise import Promise

Format = Literal["json", "msgpack"]
"""The two representations that every message has."""
NO_HEADERS: Final[dict[str, str]] = {}
NO_PARAMETERS: Final[dict[str, str]] = {}


class Request:
    """One request, its body already read whole."""

    __slots__ = (
        "accepts_chunked",
        "body",
        "body_format",
        "headers",
        "long_poll",
        "method",
        "parameters",
        "path",
        "query",
        "response_format",
    )

    def __init__(
        self,
        method: str,
        path: str,
        query: str = "",
        headers: dict[str, str] = NO_HEADERS,
        body: bytes = b"",
        body_format: Format | None = None,
        response_format: Format = "json",
        parameters: dict[str, str] = NO_PARAMETERS,
        accepts_chunked: bool = True,
    ) -> None:
        self.method = method
        self.path = path
        self.query = query
        self.headers = headers
        """Keyed by lower-case names."""
        self.body = body
        self.body_format: Format | None = body_format
        """What the client sent; None: nothing."""
        self.response_format: Format = response_format
        """What the client accepts."""
        self.parameters = parameters
        """The named parts of the path, as the route matched them."""
        self.accepts_chunked = accepts_chunked
        """Whether the client reads a body in chunks; one that speaks HTTP/1.0 does not."""
        self.long_poll = False
        """Set by a handler that may wait for long: if the client closes its sending side, it is
        taken to have disconnected."""

    def with_headers(self, headers: dict[str, str]) -> Request:
        """The same with other headers, to be sent on."""
        return Request(
            self.method,
            self.path,
            self.query,
            headers,
            self.body,
            self.body_format,
            self.response_format,
            self.parameters,
            self.accepts_chunked,
        )


class StreamBroken(Exception):
    """A stream ends before it is whole: the client is to see that it was cut off."""


class Stream:
    """A body that comes into being while it is sent.

    Its parts are asked for one at a time, the next when the client has taken most of those before;
    they raise nothing but `StreamBroken`. `stalled` is called when it takes nothing any more.
    """

    __slots__ = ("parts", "stalled")

    def __init__(self, parts: AsyncGenerator[bytes, None], stalled: Callable[[], None]) -> None:
        self.parts = parts
        self.stalled = stalled


class Response:
    """One response, with either a body or a stream."""

    __slots__ = ("body", "content_type", "headers", "status", "stream", "undelivered")

    def __init__(
        self,
        status: int,
        body: bytes = b"",
        content_type: str = "",
        headers: dict[str, str] | None = None,
        undelivered: Callable[[], None] | None = None,
        stream: Stream | None = None,
    ) -> None:
        """`undelivered` is called when it could not be written to the client."""
        self.status = status
        self.body = body
        self.content_type = content_type
        self.headers = {} if headers is None else headers
        self.undelivered = undelivered
        self.stream = stream


class HandlerResult:
    """What a handler returns: a message that still has to be put into the negotiated form."""

    __slots__ = ("headers", "message", "status", "undelivered")

    def __init__(
        self,
        message: Any,
        status: int = 200,
        headers: dict[str, str] | None = None,
        undelivered: Callable[[], None] | None = None,
    ) -> None:
        """`undelivered` as of a `Response`."""
        self.message = message
        self.status = status
        self.headers = {} if headers is None else headers
        self.undelivered = undelivered


@mypyc_attr(allow_interpreted_subclasses=True)
class Deferred:
    """What a handler returns that waits for one promise and no more: it needs no coroutine."""

    __slots__ = ("promise",)

    def __init__(self, promise: Promise[Any]) -> None:
        self.promise = promise

    def answer(self) -> HandlerResult:
        """The rest of the handler, once the promise is settled; raises as a handler does."""
        raise NotImplementedError


Handler = Callable[[Request], Deferred | Awaitable[HandlerResult | Response]]

IDEMPOTENCY_KEY: Final = "idempotency-key"
REQUEST_ID: Final = "timeball-request-id"
MAX_REQUEST_ID: Final = 64
APPLIED_INDEX: Final = "Timeball-Applied-Index"
HOPS = "Timeball-Hops"
MAX_KEY: Final = 255
_QUOTED: Final = re.compile(r'"((?:[^"\\]|\\["\\])*)"(?:; *[a-z*].*)?')
"""A structured field string (RFC 8941, section 3.3.3); parameters after it are ignored."""
_ESCAPED: Final = re.compile(r"\\(.)")


def parse_idempotency_key(request: Request) -> str:
    """The key in the header, quoted or bare; empty if none was sent. Raises InvalidRequest."""
    value = request.headers.get(IDEMPOTENCY_KEY)
    if value is None:
        return ""
    if value.startswith('"') and (quoted := _QUOTED.fullmatch(value)) is not None:
        value = _ESCAPED.sub(r"\1", quoted[1])
    return _checked(IDEMPOTENCY_KEY, value, MAX_KEY)


def _checked(name: str, value: str, longest: int) -> str:
    if not 1 <= len(value) <= longest:
        raise InvalidRequest.at(name, f"expected 1 to {longest} characters")
    if not value.isprintable():  # what is not UTF-8 arrives as lone surrogates, not printable
        raise InvalidRequest.at(name, "expected printable characters, in UTF-8")
    return value


def parse_request_id(request: Request, field: str | None = None) -> str:
    """The request id, empty when none was sent; raises InvalidRequest by the header's name.

    A body's `field` counts if it has one: a node that forwards a claim adds a header of its own,
    without a look at the body. The header is checked nevertheless.
    """
    value = request.headers.get(REQUEST_ID)
    header = "" if value is None else _checked(REQUEST_ID, value, MAX_REQUEST_ID)
    return field or header
