"""HTTP requests and responses as plain values, independent of sockets."""

# Compiled with mypyc.

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from typing import Final, Literal

Format = Literal["json", "msgpack"]
"""The two encodings of every message."""
NO_HEADERS: Final[dict[str, str]] = {}
NO_PARAMETERS: Final[dict[str, str]] = {}


class Request:
    """One request, with its complete body."""

    __slots__ = (
        "accepts_chunked",
        "body",
        "body_format",
        "headers",
        "lane",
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
        """The format of the body, or None if there is no body."""
        self.response_format: Format = response_format
        """The format that the client accepts."""
        self.parameters = parameters
        """The path parameters that the route matched."""
        self.accepts_chunked = accepts_chunked
        """Whether the client reads chunked bodies. An HTTP/1.0 client does not."""
        self.principal: object | None = None
        """The authenticated caller, which the application sets before it calls the handler."""
        self.lane = ""
        """Requests of one lane wait behind each other for memory; see `BufferPool.wait`."""
        self.long_poll = False
        """Set by a handler that may wait a long time. A half-close then counts as a disconnect."""

    def with_headers(self, headers: dict[str, str]) -> Request:
        """Return a copy with other headers, for forwarding."""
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
    """Raised by a stream that ends early, so that the client sees a truncated response."""


class Stream:
    """A response body that is produced while it is sent.

    The next part is requested once the client has read most of the previous ones. `parts` raises
    only `StreamBroken`. `stalled` is called if the client stops reading.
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
        """`undelivered` is called if the response did not reach the client."""
        self.status = status
        self.body = body
        self.content_type = content_type
        self.headers = {} if headers is None else headers
        self.undelivered = undelivered
        self.stream = stream
