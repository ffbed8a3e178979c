"""Renders the heads and chunks of HTTP/1.1 responses."""

# Compiled with mypyc.

from __future__ import annotations

from http import HTTPStatus
from typing import Final

from librt.strings import StringWriter

from timeball.cluster.http.messages import Request, Response

_STATUS_LINES: Final = {
    status.value: f"HTTP/1.1 {status.value} {status.phrase}\r\n" for status in HTTPStatus
}
_WITHOUT_LENGTH: Final = frozenset({HTTPStatus.NO_CONTENT, HTTPStatus.NOT_MODIFIED})
_VARY: Final = "Vary: Accept, Content-Type, Prefer\r\n"
CONTINUE = b"HTTP/1.1 100 Continue\r\n\r\n"
LAST_CHUNK = b"0\r\n\r\n"


def render_chunk(part: bytes) -> bytes:
    """Render one chunk of a streamed body. An empty chunk would end the body."""
    return b"%x\r\n%b\r\n" % (len(part), part)


def render_head(request: Request, response: Response, date: str, keep_alive: bool) -> bytes:
    """Render a response head, omitting `date` if it is empty.

    A stream to a client that does not accept chunks ends with the connection.
    """
    head = StringWriter()
    head.write(_STATUS_LINES.get(response.status) or f"HTTP/1.1 {response.status} \r\n")
    if date:
        _write_header(head, "Date", date)
    if response.content_type:
        _write_header(head, "Content-Type", response.content_type)
        head.write(_VARY)
    if not keep_alive:
        _write_header(head, "Connection", "close")
    elif request.headers.get("connection", "").lower() == "keep-alive":
        _write_header(head, "Connection", "keep-alive")  # HTTP/1.0 clients need this
    if response.stream is not None:
        if request.accepts_chunked:
            _write_header(head, "Transfer-Encoding", "chunked")
    elif response.status not in _WITHOUT_LENGTH:
        _write_header(head, "Content-Length", str(len(response.body)))
    for name, value in response.headers.items():
        assert value.isprintable(), "no header may smuggle in another one"
        _write_header(head, name, value)
    head.write("\r\n")
    return head.getvalue().encode()


def _write_header(head: StringWriter, name: str, value: str) -> None:
    head.write(name)
    head.write(": ")
    head.write(value)
    head.write("\r\n")
