"""HTTP requests and responses as plain values, and the bytes that frame a response."""

# Compiled with mypyc.

from collections.abc import AsyncGenerator, Callable
from http import HTTPStatus
from typing import Final, Literal

Format = Literal["json", "msgpack"]
"""The two encodings of every message."""
# Requests share these two, and cached headers too. Replace such a dict rather than change it.
NO_HEADERS: Final[dict[str, str]] = {}
NO_PARAMETERS: Final[dict[str, str]] = {}


class Request:
    """One request, with its complete body."""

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
        self.buffer_group = ""
        """Requests of one group wait behind each other for memory; see `BufferPool.wait`."""
        self.long_poll = False
        """Set by a handler that may wait a long time. A half-close then counts as a disconnect."""
        self.ends_connection = False
        """Set by a handler to close the connection after the response."""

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

    def __init__(self, parts: AsyncGenerator[bytes], stalled: Callable[[], None]) -> None:
        self.parts = parts
        self.stalled = stalled


class Response:
    """One response, with either a body or a stream."""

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
        # A claim uses it to release its leases at once, instead of letting them expire.
        self.undelivered = undelivered
        self.stream = stream


# --- writing a response --------------------------------------------------------------------------

_STATUS_LINES: Final = {
    status.value: f"HTTP/1.1 {status.value} {status.phrase}\r\n" for status in HTTPStatus
}
# HTTP forbids Content-Length in a 204. In a 304 it would describe the cached body.
_WITHOUT_LENGTH: Final = frozenset({HTTPStatus.NO_CONTENT, HTTPStatus.NOT_MODIFIED})
# These request headers select the format and the content, so a cache must tell them apart.
_VARY: Final = "Vary: Accept, Content-Type, Prefer\r\n"
CONTINUE = b"HTTP/1.1 100 Continue\r\n\r\n"
LAST_CHUNK = b"0\r\n\r\n"


def render_chunk(part: bytes) -> bytes:
    """Render one chunk of a streamed body. An empty chunk would end the body."""
    return b"%x\r\n%b\r\n" % (len(part), part)


def render_head(request: Request, response: Response, common_lines: str, keep_alive: bool) -> bytes:
    """Render a response head, whose first headers are the `common_lines`.

    A stream to a client that does not accept chunks ends with the connection.
    """
    head = _STATUS_LINES.get(response.status) or f"HTTP/1.1 {response.status} \r\n"
    head += common_lines
    if response.content_type:
        head += f"Content-Type: {response.content_type}\r\n{_VARY}"
    if not keep_alive:
        head += "Connection: close\r\n"
    elif request.headers.get("connection", "").lower() == "keep-alive":
        head += "Connection: keep-alive\r\n"  # HTTP/1.0 clients need this
    if response.stream is not None:
        if request.accepts_chunked:
            head += "Transfer-Encoding: chunked\r\n"
    elif response.status not in _WITHOUT_LENGTH:
        head += f"Content-Length: {len(response.body)}\r\n"
    for name, value in response.headers.items():
        assert value.isprintable(), "no header may smuggle in another one"
        head += f"{name}: {value}\r\n"
    return f"{head}\r\n".encode()
