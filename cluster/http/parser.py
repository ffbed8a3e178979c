"""Parses HTTP/1.1 requests with httptools, within size limits.

A rejected request is queued like any other, so that its error response is sent in order.
"""

# Compiled with mypyc.

import functools
import logging
import re
from collections import deque
from http import HTTPStatus
from typing import Final, NoReturn

from httptools import HttpParserCallbackError, HttpParserError, HttpParserUpgrade, HttpRequestParser

from timeball.cluster.http.head_cache import CachedHead, HeadCache, split_credentials
from timeball.cluster.http.interface import HttpError, RequestRules, bad_request
from timeball.cluster.http.messages import Request

_log = logging.getLogger(__name__)

MAX_HEADERS = 64
MAX_HEADER_BYTES = 8_190
"""The limit for the request target, a header's name, and each of the rules' `short_headers`."""
MAX_HEAD_BYTES = 131_072
"""The limit for a whole head, and for the trailers of a body, give or take one slice.

For a person in 200 groups, a sign-on proxy sends about 60 KB of cookies, tokens and group names.
"""

_ORIGIN: Final = re.compile(r"https?://[^/?]+/?", re.IGNORECASE)
"""The start of an absolute-form target (RFC 9112, section 3.2.2)."""

_NOT_HTTP: Final = (
    "not valid HTTP/1.1: use http://, percent-encode the path, and check the method, the header "
    "lines and Content-Length"
)


class ParsedRequest:
    """A complete request, or one that is rejected before the application sees it."""

    def __init__(
        self, request: Request, error: HttpError | None = None, keep_alive: bool = False
    ) -> None:
        self.request = request
        self.error = error
        self.keep_alive = keep_alive
        """Whether the connection may be used for another request."""


class RequestParser:
    """Turns the bytes of one connection into parsed requests.

    `in_head` or `in_body` (never both) means that a request is incomplete. Once `closed` is set, no
    further request can be parsed.
    """

    def __init__(self, rules: RequestRules, heads: HeadCache) -> None:
        """`heads` is shared by all connections of a server."""
        self._rules = rules
        self._heads = heads
        self._last_head: CachedHead | None = None
        self.parsed: deque[ParsedRequest] = deque()
        self.closed = False
        self.in_head = False
        self.in_body = False
        self.awaits_continue = False
        """The client is waiting for "100 Continue" before it sends the body."""
        self.max_body_bytes = 0
        """The size that the body which is arriving can reach."""
        self._http = HttpRequestParser(self)
        self._target = b""
        self._fields: list[tuple[bytes, bytes]] = []
        self._request: Request | None = None  # until its head is complete
        self._keep_alive = False
        self._body: bytes | bytearray = b""
        self._bytes_without_progress = 0  # since a head began or ended, or body data came
        self._made_progress = False
        self._sends_key = False
        """Whether to look for an Authorization header, because the last parsed head had one."""

    def feed(self, data: bytes) -> None:
        """Parse the next bytes. Never raises: invalid input becomes a rejected request."""
        if self.in_head or self.in_body or self.closed:
            self._parse(data)
            return
        public, credentials = split_credentials(data) if self._sends_key else (data, "")
        if (request := self._read_cached(public)) is not None:
            if credentials:
                # The cache shares its dict between connections, which must never get this key.
                request.headers = request.headers.copy()
                request.headers["authorization"] = credentials
            self._bytes_without_progress = 0
            self.parsed.append(ParsedRequest(request, None, True))
        else:
            before = len(self.parsed)
            self._parse(data)
            whole = not (self.in_head or self.in_body or self.closed)
            # The cache matches only bytes that are exactly one request, on a connection that stays
            # open.
            if whole and len(self.parsed) == before + 1:
                request = self.parsed[-1].request
                self._sends_key = "authorization" in request.headers
                if credentials and request.headers.get("authorization") == credentials:
                    request = request.with_headers(request.headers.copy())
                    del request.headers["authorization"]
                self._heads.add(public, request)

    def _read_cached(self, data: bytes) -> Request | None:
        """Read a complete request whose head is cached. Most repeat the previous head."""
        request = None if self._last_head is None else self._last_head.read(data)
        if request is None:
            head = self._heads.find(data)
            if head is not None:
                request = head.read(data)
                self._last_head = head
        return request

    def _parse(self, data: bytes) -> None:
        size = len(data)
        self._made_progress = False
        while data and not self.closed:
            try:
                self._http.feed_data(data)
                break
            except HttpParserUpgrade as upgrade:
                data = self._ignore_upgrade() + data[upgrade.args[0] :]
            except HttpParserError as error:
                if self.closed:  # by ourselves
                    break
                if isinstance(error, HttpParserCallbackError):
                    _log.error("internal error while parsing a request", exc_info=error)
                self._reject_malformed(_NOT_HTTP)
        # httptools has no size limit, and calls back only for a complete header, so input is
        # counted.
        self._bytes_without_progress = (
            0 if self._made_progress else self._bytes_without_progress + size
        )
        if self._bytes_without_progress > MAX_HEAD_BYTES and (self.in_head or self.in_body):
            self._reject_malformed(f"the headers are larger than {MAX_HEAD_BYTES} bytes")
        elif len(self._fields) > 2 * MAX_HEADERS and (self.in_head or self.in_body):
            # Tiny headers and trailers take far more memory than the bytes that are counted.
            self._reject_malformed(f"more than {MAX_HEADERS} headers")

    def reject(self, error: HttpError) -> None:
        """Reject the current request with `error` and stop parsing."""
        self.parsed.append(ParsedRequest(self._request or Request("", ""), error))
        self.in_head = self.in_body = self.awaits_continue = False
        self.closed = True
        self._body = b""

    # --- called by httptools -------------------------------------------------------------

    def on_message_begin(self) -> None:
        """Start a request."""
        self._target = b""
        self._fields = []
        self._request = None
        self._made_progress = True
        self.in_head = True

    def on_url(self, part: bytes) -> None:
        """Collect a part of the target."""
        self._target += part

    def on_header(self, name: bytes, value: bytes) -> None:
        """Collect a header, or a trailer, which is ignored. `feed` limits their total size."""
        self._fields.append((name, value))

    def on_headers_complete(self) -> None:
        """Check the head, so that an unacceptable body is rejected before it is read."""
        if len(self._target) > MAX_HEADER_BYTES:
            self._fail(_too_long("the URL"))
        if len(self._fields) > MAX_HEADERS:
            self._fail(bad_request("request", f"more than {MAX_HEADERS} headers"))
        headers = self._headers()
        target = self._target.decode("utf-8", "surrogateescape")
        if not target.startswith("/") and (origin := _ORIGIN.match(target)) is not None:
            target = "/" + target[origin.end() :]
        path, _, query = target.partition("?")
        self._request = Request(self._http.get_method().decode("ascii"), path, query, headers)
        self._keep_alive = self._http.should_keep_alive()
        self._request.accepts_chunked = self._http.get_http_version() != "1.0"
        self.in_head = False
        self._made_progress = True
        length = int(headers.get("content-length") or 0)
        if not length and "transfer-encoding" not in headers:
            return
        self.in_body = True
        # The connection reserves memory for this size. A chunked body may reach the limit.
        self.max_body_bytes = length or self._rules.max_body_bytes
        if length > self._rules.max_body_bytes:
            self._fail(self._too_large())
        encoding = headers.get("content-encoding")
        if encoding is not None and encoding.lower() != "identity":
            detail = (
                f"Content-Encoding {encoding[:50]!r} is not supported; send an uncompressed body"
            )
            self._fail(HttpError(HTTPStatus.UNSUPPORTED_MEDIA_TYPE, detail))
        expectation = headers.get("expect")
        self.awaits_continue = expectation is not None and expectation.lower() == "100-continue"

    def on_body(self, part: bytes) -> None:
        """Collect a part of the body."""
        self.awaits_continue = False
        self._made_progress = True
        if len(self._body) + len(part) > self._rules.max_body_bytes:
            self._fail(self._too_large())
        # Most bodies arrive in one part, which then needs no copy.
        if not self._body:
            self._body = part
            return
        if isinstance(self._body, bytes):
            self._body = bytearray(self._body)
        self._body += part

    def on_message_complete(self) -> None:
        """Queue the complete request."""
        if self.in_body and self._http.should_upgrade():
            return  # httptools ends the message early; its body is still to come
        self.in_body = self.awaits_continue = False
        request = self._request
        assert request is not None, "the headers are parsed before the body"
        request.body = bytes(self._body)
        self._body = b""
        self._request = None  # or an idle connection would keep the request in memory
        self._target = b""
        self._fields = []
        self.closed = not self._keep_alive
        self.parsed.append(ParsedRequest(request, None, self._keep_alive))

    # --- helpers ---------------------------------------------------------------------------

    def _headers(self) -> dict[str, str]:
        """Return the headers by name. Repeated ones form a list (RFC 9110, section 5.3)."""
        headers: dict[str, str] = {}
        for raw_name, raw_value in self._fields:
            if len(raw_name) > MAX_HEADER_BYTES:
                self._fail(_too_long("a header's name"))
            name = _header_name(raw_name)
            value = raw_value.decode("utf-8", "surrogateescape").strip(" \t")
            earlier = headers.get(name)
            if earlier is not None:
                # RFC 9112, section 3.2, requires a 400 for a repeated Host, even an equal one.
                if name == "host" or (name in self._rules.single_headers and value != earlier):
                    self._fail(bad_request(name, "the header is repeated; send it once"))
                if value != earlier:
                    value = f"{earlier}, {value}"
            size = len(name) + max(len(raw_value), len(value))
            if size > MAX_HEADER_BYTES and name in self._rules.short_headers:
                self._fail(_too_long(f"the header {name}"))
            headers[name] = value
        return headers

    def _ignore_upgrade(self) -> bytes:
        """Ignore an Upgrade header and continue in HTTP/1.1, as a server may.

        Returns bytes to parse before the remaining input. httptools treats everything after such a
        head as the other protocol, so if a body follows, a new parser reads the head again without
        the Upgrade header.
        """
        version = self._http.get_http_version().encode()
        method = self._http.get_method()
        self._http = HttpRequestParser(self)
        if not self.in_body:
            return b""
        fields = [field for field in self._fields if _header_name(field[0]) != "upgrade"]
        # httptools also takes CONNECT for an upgrade. Parsing that again would never end.
        if len(fields) == len(self._fields):
            self.reject(bad_request("request", f"{method.decode()} is not supported"))
            return b""
        self.in_body = False
        lines = [b"%b %b HTTP/%b" % (method, self._target, version)]
        lines += [name + b": " + value for name, value in fields]
        return b"\r\n".join(lines) + b"\r\n\r\n"

    def _reject_malformed(self, detail: str) -> None:
        if self.in_body:
            self.reject(bad_request("body", "the chunked transfer encoding is malformed"))
        else:
            self.reject(bad_request("request", detail))

    def _too_large(self) -> HttpError:
        detail = f"more than {self._rules.max_body_bytes} bytes"
        return HttpError(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, detail, "body")

    def _fail(self, error: HttpError) -> NoReturn:
        """Reject the request from within a callback, which stops httptools."""
        self.reject(error)
        raise HttpParserError("refused")


def _too_long(what: str) -> HttpError:
    return bad_request("request", f"{what} is longer than {MAX_HEADER_BYTES} bytes")


@functools.lru_cache(maxsize=256)
def _header_name(name: bytes) -> str:
    """Normalize a header name. Cached, because clients send the same few names."""
    return name.decode("latin-1").lower()
