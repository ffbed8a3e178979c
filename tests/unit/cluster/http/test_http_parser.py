"""The request parser: limits, malformed input, and any split of the same bytes."""

import logging
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from timeball.client.messages import MAX_BODY_BYTES
from timeball.cluster.api.encoding.handler_results import REQUEST_RULES
from timeball.cluster.http.head_cache import HeadCache
from timeball.cluster.http.interface import HttpError
from timeball.cluster.http.messages import Request, Response, render_head
from timeball.cluster.http.parser import (
    MAX_HEAD_BYTES,
    MAX_HEADER_BYTES,
    MAX_HEADERS,
    ParsedRequest,
    RequestParser,
)

CHUNKED = b"POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n"
STREAM = (
    b"GET /a%20b?x=1&y HTTP/1.1\r\nHost: x\r\nX-Twice: 1\r\nX-Twice:  2 \r\nNothing:\r\n\r\n"
    b"\r\nPOST /c HTTP/1.1\r\nContent-Length: 3\r\n\r\nabc"
    b"GET /u HTTP/1.1\r\nConnection: Upgrade\r\nUpgrade: h2c\r\n\r\n"
    + CHUNKED
    + b"1;ext=1\r\nd\r\n2\r\nef\r\n0\r\nTrailer: t\r\n\r\n"
    b"DELETE /last HTTP/1.1\r\nConnection: close\r\n\r\n"
    b"this is no HTTP"
)


def parse(*pieces: bytes) -> RequestParser:
    parser = RequestParser(REQUEST_RULES, HeadCache(REQUEST_RULES.varying_headers))
    for piece in pieces:
        parser.feed(piece)
    return parser


def parse_error(parser: RequestParser) -> HttpError:
    error = parser.parsed[-1].error
    assert error is not None
    assert parser.closed
    assert not parser.parsed[-1].keep_alive
    return error


def summary(arrival: ParsedRequest) -> tuple[str, str, str, bytes, bool]:
    request = arrival.request
    assert arrival.error is None
    return request.method, request.path, request.query, request.body, arrival.keep_alive


@given(st.lists(st.integers(0, len(STREAM)), max_size=20).map(sorted))
def test_request_stream_parses_the_same_however_it_is_split(cuts: list[int]) -> None:
    edges = [0, *cuts, len(STREAM)]
    parser = parse(*(STREAM[a:b] for a, b in pairwise(edges)))
    assert [summary(arrival) for arrival in parser.parsed] == [
        ("GET", "/a%20b", "x=1&y", b"", True),
        ("POST", "/c", "", b"abc", True),
        ("GET", "/u", "", b"", True),
        ("POST", "/", "", b"def", True),
        ("DELETE", "/last", "", b"", False),
    ]
    assert parser.closed
    assert parser.parsed[0].request.headers == {"host": "x", "x-twice": "1, 2", "nothing": ""}
    assert parser.parsed[3].request.headers == {"transfer-encoding": "chunked"}


@pytest.mark.parametrize("framing", ["Content-Length: 3", "Transfer-Encoding: chunked"])
def test_request_with_an_upgrade_header_keeps_its_body_and_connection(
    framing: str,
) -> None:
    head = f"POST / HTTP/1.1\r\nConnection: Upgrade\r\nUpgrade: h2c\r\n{framing}\r\n\r\n"
    body = b"abc" if "3" in framing else b"3\r\nabc\r\n0\r\n\r\n"
    sent = (head.encode() + body) * 2
    for cut in range(len(sent)):
        parser = parse(sent[:cut], sent[cut:])
        assert [summary(one) for one in parser.parsed] == [("POST", "/", "", b"abc", True)] * 2
        assert not parser.closed


@pytest.mark.parametrize(
    ("target", "path", "query"),
    [
        ("http://node:7070/v1/jobs?limit=1", "/v1/jobs", "limit=1"),
        ("HTTPS://[::1]/v1/jobs", "/v1/jobs", ""),
        ("http://node", "/", ""),
        ("http://node?a=/b", "/", "a=/b"),
        ("/v1/jobs?next=http://node/x", "/v1/jobs", "next=http://node/x"),
    ],
)
def test_absolute_form_request_target_is_parsed_into_path_and_query(
    target: str, path: str, query: str
) -> None:
    request = parse(f"GET {target} HTTP/1.1\r\n\r\n".encode()).parsed[0].request
    assert (request.path, request.query) == (path, query)


@pytest.mark.parametrize(
    "name", ["host", "content-type", "idempotency-key", "timeball-request-id", "last-event-id"]
)
def test_duplicate_single_value_header_is_rejected_by_name(name: str) -> None:
    parser = parse(f"GET / HTTP/1.1\r\n{name}: 1\r\n{name}: 2\r\n\r\n".encode())
    assert parse_error(parser).field == name


@pytest.mark.parametrize(
    "raw",
    [
        b"GET /\x00 HTTP/1.1\r\n\r\n",
        b"BREW / HTTP/1.1\r\n\r\n",
        b"GET / HTTP/1.1\r\nno header\r\n\r\n",
        b"GET / HTTP/1.1\r\nA: 1\n\r\n\r\n",
        b"GET / HTTP/1.1\r\nA : 1\r\n\r\n",
        b"POST / HTTP/1.1\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n",
        b"POST / HTTP/1.1\r\nContent-Length: 1\r\nContent-Length: 1\r\n\r\n1",
        b"POST / HTTP/1.1\r\nContent-Length: -1\r\n\r\n",
        b"POST / HTTP/1.1\r\nContent-Length: " + b"9" * 5000 + b"\r\n\r\n",
        b"GET /" + b"x" * MAX_HEADER_BYTES + b" HTTP/1.1\r\n\r\n",
        b"GET / HTTP/1.1\r\nAccept: " + b"x" * MAX_HEADER_BYTES + b"\r\n\r\n",
        b"GET / HTTP/1.1\r\nA" + b"x" * MAX_HEADER_BYTES + b": 1\r\n\r\n",
        b"GET / HTTP/1.1\r\n" + b"A: 1\r\n" * (3 * MAX_HEADERS),
        b"GET / HTTP/1.1\r\nPrefer: " + b"x" * 5000 + b"\r\nPrefer: " + b"y" * 5000 + b"\r\n\r\n",
        b"GET / HTTP/1.1\r\n" + b"A: 1\r\n" * (MAX_HEADERS + 1) + b"\r\n",
    ],
)
def test_malformed_http_request_is_rejected_once_with_400(
    raw: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    for pieces in ([raw], [raw[i : i + 1] for i in range(len(raw))]):
        parser = parse(*pieces)
        error = parse_error(parser)
        assert (error.status, error.field) == (400, "request")
        assert len(parser.parsed) == 1
    assert not caplog.records


def test_long_headers_of_a_sign_on_proxy_are_accepted() -> None:
    sizes = {"cookie": 60_000, "authorization": 12_000, "x-forwarded-groups": 12_000}
    lines = "".join(f"{name}: {'x' * size}\r\n" for name, size in sizes.items())
    [parsed] = parse(b"GET / HTTP/1.1\r\n", lines.encode(), b"\r\n").parsed
    assert {name: len(value) for name, value in parsed.request.headers.items()} == sizes


@pytest.mark.parametrize("start", [b"GET / HTTP/1.1\r\nA: ", CHUNKED + b"1\r\na\r\n0\r\nA: "])
def test_endless_header_is_rejected_at_the_head_size_limit(start: bytes) -> None:
    parser = parse(start)
    fed = 0
    while not parser.closed and fed < 10 * MAX_HEAD_BYTES:
        parser.feed(b"x" * 1000)
        fed += 1000
    parse_error(parser)
    assert fed <= MAX_HEAD_BYTES + 1000


def test_body_over_the_size_limit_gets_413() -> None:
    exact = b"x" * MAX_BODY_BYTES
    head = b"POST / HTTP/1.1\r\nContent-Length: %d\r\n\r\n"
    assert parse(head % MAX_BODY_BYTES, exact).parsed[0].request.body == exact
    assert parse_error(parse(head % (MAX_BODY_BYTES + 1))).status == 413
    chunk = b"%x\r\n" % MAX_BODY_BYTES + exact + b"\r\n"
    assert parse(CHUNKED, chunk, b"0\r\n\r\n").parsed[0].request.body == exact
    parser = parse(CHUNKED, chunk)
    assert parser.in_body
    parser.feed(b"1\r\nx")
    assert parse_error(parser).status == 413
    parser.feed(b"x" * 100)
    assert len(parser.parsed) == 1


def test_connect_request_with_a_body_is_rejected() -> None:
    parser = parse(b"CONNECT node:1 HTTP/1.1\r\nContent-Length: 1\r\n\r\nx")
    assert "CONNECT is not supported" in parse_error(parser).detail


def test_response_head_contains_the_status_line_and_given_headers() -> None:
    response = Response(status=201, body=b"12", content_type="text/plain", headers={"A": "é"})
    assert render_head(Request("GET", "/"), response, "Date: now\r\n", False) == (
        b"HTTP/1.1 201 Created\r\nDate: now\r\nContent-Type: text/plain\r\n"
        b"Vary: Accept, Content-Type, Prefer\r\n"
        b"Connection: close\r\nContent-Length: 2\r\nA: \xc3\xa9\r\n\r\n"
    )
    bare = render_head(Request("GET", "/"), Response(status=204), "", True)
    assert bare == b"HTTP/1.1 204 No Content\r\n\r\n"
    assert render_head(Request("GET", "/"), Response(status=799), "", True).startswith(
        b"HTTP/1.1 799 \r\n"
    )


def test_response_header_with_a_line_break_is_rejected() -> None:
    with pytest.raises(AssertionError, match="smuggle"):
        render_head(Request("GET", "/"), Response(200, headers={"A": "1\r\nB: 2"}), "", True)
