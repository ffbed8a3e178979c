"""Heads of requests that are known already: the same bytes mean the same again.

A client that stays sends the same head each time, but for the id by which it may repeat a
request. To parse one takes longer than all that is decided by it, so what httptools has made of
a head is kept: nothing is ever read here that it has not read before.
"""

# Compiled with mypyc.

from __future__ import annotations

from typing import Final

from timeball.cluster.http.messages import Request

MAX_CACHED_HEADS = 512
"""Heads kept; clients that never send one twice push the others out, which costs no more."""
MAX_CACHED_BYTES: Final = 2_048
"""Of one of them."""

_HEAD_END: Final = b"\r\n\r\n"
_UNCACHEABLE = frozenset({"transfer-encoding", "expect", "upgrade"})
"""Headers by which a request is more than its head and as many bytes as that announces."""
_FIRST_VISIBLE: Final = 0x21
_LAST_VISIBLE: Final = 0x7E


class CachedHead:
    """What one means."""

    __slots__ = (
        "_after",
        "_before",
        "_headers",
        "_length",
        "_method",
        "_path",
        "_query",
        "_varying",
    )

    def __init__(self, request: Request, before: bytes, varying: str, after: bytes) -> None:
        """`before` and `after` surround the value of the header `varying`; without one, `before`
        is all."""
        self._before = before
        self._varying = varying
        self._after = after
        self._method = request.method
        self._path = request.path
        self._query = request.query
        self._headers = dict(request.headers)
        self._length = len(request.body)

    def read(self, data: bytes) -> Request | None:
        """The request that `data` is from its first byte to its last, if it has this head."""
        body_at = len(data) - self._length
        value_at, after_at = len(self._before), body_at - len(self._after)
        if after_at < value_at or not data.startswith(self._before):
            return None
        headers = self._headers
        if self._varying:
            value = data[value_at:after_at]
            if data[after_at:body_at] != self._after or not _is_plain_value(value):
                return None
            headers = headers.copy()
            headers[self._varying] = value.decode()
        elif after_at != value_at:
            return None
        return Request(self._method, self._path, self._query, headers, data[body_at:])


class HeadCache:
    """What heads mean that were read before, for all connections of a server."""

    __slots__ = ("_heads", "_varying")

    def __init__(self, varying_headers: tuple[str, ...]) -> None:
        self._varying = [(name, f"\r\n{name.title()}: ".encode()) for name in varying_headers]
        """Each varying header, and the start of its line as clients usually write it."""
        self._heads: dict[tuple[bytes, str, bytes], CachedHead] = {}

    def find(self, data: bytes) -> CachedHead | None:
        """The one that `data` may begin with; None where that takes a parser to tell."""
        return self._heads.get(
            self._split_at_varying(data[: data.find(_HEAD_END) + len(_HEAD_END)])
        )

    def add(self, data: bytes, request: Request) -> None:
        """Keep what the head of `data` means, which was parsed as this request, if that is all."""
        body_at = data.find(_HEAD_END) + len(_HEAD_END)
        raw, headers = data[:body_at], request.headers
        if body_at > MAX_CACHED_BYTES or data[body_at:] != request.body:
            return
        # No header stands there twice, or on two lines.
        if raw.count(b"\n") != len(headers) + 2 or not _UNCACHEABLE.isdisjoint(headers):
            return
        if all(name in headers for name, _ in self._varying):
            return  # such a head never comes again
        if not request.accepts_chunked:
            return
        if len(self._heads) >= MAX_CACHED_HEADS:
            self._heads.clear()
        before, varying, after = self._split_at_varying(raw)
        self._heads[before, varying, after] = CachedHead(request, before, varying, after)

    def _split_at_varying(self, raw: bytes) -> tuple[bytes, str, bytes]:
        """What stands before the value that this head has for itself, the header's name, and what
        stands after it; all stands before, if it has no such value, or one that takes a parser."""
        for name, line in self._varying:
            at = raw.find(line)
            if at >= 0:
                at += len(line)
                end = raw.find(b"\r\n", at)
                if _is_plain_value(raw[at:end]):
                    return raw[:at], name, raw[end:]
        return raw, "", b""


def _is_plain_value(value: bytes) -> bool:
    """Whether a value is one that no parser can see anything else in."""
    return 0 < len(value) <= MAX_CACHED_BYTES and all(
        _FIRST_VISIBLE <= value[at] <= _LAST_VISIBLE for at in range(len(value))
    )
