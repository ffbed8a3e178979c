"""A request and its response as plain values, so that handlers know no web framework."""

# Compiled with mypyc.

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from typing import Final, Literal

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
        "principal",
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
        self.principal: object | None = None
        """The authenticated caller, which the application sets before it calls the handler."""
        self.long_poll = False
        """Set by a handler that may wait for long: if the client closes its sending side, it is
        taken to have disconnected."""

    def with_headers(self, headers: dict[str, str]) -> Request:
        """The same with other headers, to be sent on."""
        copy = Request(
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
        copy.principal = self.principal
        return copy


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
