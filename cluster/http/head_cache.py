"""A cache of parsed request heads: the same bytes always mean the same request.

A client sends the same head every time, except for one varying header such as a request id. Parsing
a head costs more than acting on it. Only heads that httptools has parsed are cached, so this module
never interprets new syntax. A head is cached without its API key, which is read from each request.
"""

# Compiled with mypyc.

import re
from typing import Final

from timeball.cluster.http.messages import Request

MAX_CACHED_HEADS = 512
"""The cache is cleared when it holds this many. Unique heads evict others but cost nothing more."""
MAX_CACHED_BYTES: Final = 2_048
"""The size limit for one cached head."""

_HEAD_END: Final = b"\r\n\r\n"
_UNCACHEABLE = frozenset({"transfer-encoding", "expect", "upgrade", "authorization"})
"""Headers that make a request more than its head plus Content-Length bytes, and credentials, which
must not outlive their request."""
_CREDENTIALS: Final = re.compile(rb"\r\nAuthorization: (Bearer [!-~]{1,256})(?=\r\n)")
_MAX_CACHED_HEADERS: Final = 32
"""Far enough below the parser's limit to leave room for the credentials."""
_match_visible: Final = re.compile(rb"[!-~]+").fullmatch


class CachedHead:
    """The parsed form of one head."""

    def __init__(self, request: Request, before: bytes, varying: str, after: bytes) -> None:
        """`before` and `after` surround the value of the header `varying`.

        Without such a header, `before` is the whole head.
        """
        self._before = before
        self._varying = varying
        self._after = after
        self._method = request.method
        self._path = request.path
        self._query = request.query
        self._headers = dict(request.headers)
        self._length = len(request.body)

    def read(self, data: bytes) -> Request | None:
        """Return the request if `data` is exactly one request with this head, else None."""
        body_at = len(data) - self._length
        value_at = len(self._before)
        after_at = body_at - len(self._after)
        if after_at < value_at or not data.startswith(self._before):
            return None
        # Without a varying header, all requests share this dict, so a caller must copy it to change
        # it.
        headers = self._headers
        if self._varying:
            value = data[value_at:after_at]
            # A value with a line break could hide another header, which no parser would have seen.
            if data[after_at:body_at] != self._after or not _is_plain_value(value):
                return None
            headers = headers.copy()
            headers[self._varying] = value.decode()
        elif after_at != value_at:
            return None
        return Request(self._method, self._path, self._query, headers, data[body_at:])


class HeadCache:
    """The heads that any connection of a server has parsed."""

    def __init__(self, varying_headers: tuple[str, ...]) -> None:
        self._varying = [(name, f"\r\n{name.title()}: ".encode()) for name in varying_headers]
        """Each varying header, and the start of its line as clients usually write it."""
        self._heads: dict[tuple[bytes, str, bytes], CachedHead] = {}

    def find(self, data: bytes) -> CachedHead | None:
        """Return the cached head that `data` may begin with, or None."""
        return self._heads.get(
            self._split_at_varying(data[: data.find(_HEAD_END) + len(_HEAD_END)])
        )

    def add(self, data: bytes, request: Request) -> None:
        """Cache the head of `data`, which was parsed as `request`, if that is safe."""
        body_at = data.find(_HEAD_END) + len(_HEAD_END)
        raw = data[:body_at]
        headers = request.headers
        # The bytes must be exactly this head and its body. The parser also accepts empty lines
        # around them.
        if body_at > MAX_CACHED_BYTES or data[body_at:] != request.body:
            return
        # No header may be repeated or folded over two lines.
        if raw.count(b"\n") != len(headers) + 2 or not _UNCACHEABLE.isdisjoint(headers):
            return
        if all(name in headers for name, _ in self._varying):
            return  # such a head never repeats
        # A cached head always yields an HTTP/1.1 request, whose connection stays open.
        if not request.accepts_chunked or len(headers) > _MAX_CACHED_HEADERS:
            return
        if len(self._heads) >= MAX_CACHED_HEADS:
            self._heads.clear()
        before, varying, after = self._split_at_varying(raw)
        self._heads[before, varying, after] = CachedHead(request, before, varying, after)

    def _split_at_varying(self, raw: bytes) -> tuple[bytes, str, bytes]:
        """Split a head into the bytes before the varying value, the header's name, and the rest.

        If there is no such value, or it needs a parser, the first part is the whole head.
        """
        for name, line in self._varying:
            at = raw.find(line)
            if at >= 0:
                at += len(line)
                end = raw.find(b"\r\n", at)
                if _is_plain_value(raw[at:end]):
                    return raw[:at], name, raw[end:]
        return raw, "", b""


def split_credentials(data: bytes) -> tuple[bytes, str]:
    """Return a request without its Authorization line, and that line's value, if it is plain."""
    # Only the head is searched, because a body may hold the same text.
    found = _CREDENTIALS.search(data, 0, data.find(_HEAD_END) + len(_HEAD_END))
    if found is None:
        return data, ""
    return data[: found.start()] + data[found.end() :], found.group(1).decode()


def _is_plain_value(value: bytes) -> bool:
    """Return whether a header value is visible ASCII, which no parser could read differently."""
    return len(value) <= MAX_CACHED_BYTES and _match_visible(value) is not None
