"""The head cache: whatever it holds, a request parses exactly as httptools parses it."""

from itertools import product
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from timeball.cluster.api.encoding.handler_results import REQUEST_RULES
from timeball.cluster.http import head_cache as heads_module
from timeball.cluster.http import parser as wire
from timeball.cluster.http.head_cache import MAX_CACHED_BYTES, MAX_CACHED_HEADS, HeadCache
from timeball.cluster.http.messages import Request
from timeball.cluster.http.parser import RequestParser

CREATE = b"POST /v1/jobs?a=1 HTTP/1.1\r\nHost: x\r\nContent-Length: 3\r\n%b\r\n%b"
HEADERS = [
    b"Timeball-Request-Id: one\r\n",
    b"Timeball-Request-Id: t/w\x00o\r\n",
    b"Timeball-Request-Id: \r\n",
    b"Timeball-Request-Id: a b \r\n",
    b"Timeball-Request-Id: \xc3\xa9\r\n",
    b"Timeball-Request-Id: one\n\r\n",
    b"Timeball-Request-Id: one\nX: 1\r\n",
    b"Timeball-Request-Id: one\r\nX: 1\r\n",
    b"Timeball-Request-Id: one\r\nX: 2\r\n",
    b"Timeball-Request-Id: \x7f\r\n",
    b"Timeball-Request-Id: %b\r\n" % (b"x" * wire.MAX_HEADER_BYTES),
    b"timeball-request-id: two\r\n",
    b"Idempotency-Key: three\r\n",
    b"Idempotency-Key: 4\r\nTimeball-Request-Id: 5\r\n",
    b"Timeball-Request-Id: 6\r\nTimeball-Request-Id: 7\r\n",
    b"Authorization: Bearer one\r\n",
    b"Authorization: Bearer two\r\n",
    b"Authorization: Bearer one\r\n b\r\n",
    b"Authorization: Bearer one\r\nAuthorization: Bearer one\r\n",
    b"Authorization: Bearer one\r\nAuthorization: Bearer two\r\n",
    b"Authorization: Bearer one\r\nTimeball-Request-Id: 8\r\n",
    b"Connection: keep-alive\r\n",
    b"Connection: close\r\n",
    b"Upgrade: h2c\r\nConnection: upgrade\r\n",
    b"Expect: 100-continue\r\n",
    b"Content-Encoding: gzip\r\n",
    b"Content-Length: 3\r\n",
    b"Folded: a\r\n b\r\n",
    b"X: 1\r\nX: 2\r\n",
    b"",
]
REQUESTS = [
    CREATE % (header, body) for header in HEADERS for body in (b"abc", b"xyz", b"ab", b"abcd")
]
REQUESTS += [
    b"\r\n\r\n",
    b"\r\n\r\nGET / HTTP/1.1\r\n\r\n",
    b"GET / HTTP/1.1\r\n\r\n",
    b"GET / HTTP/1.0\r\n\r\n",
    b"GET / HTTP/1.0\r\nConnection: keep-alive\r\n\r\n",
    b"CONNECT x:1 HTTP/1.1\r\n\r\n",
    b"GET / HTTP/1.1\r\n\r\nGET / HTTP/1.1\r\n\r\n",
    b"POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n",
    b"POST / HTTP/1.1\nContent-Length: 4\n\n\r\n\r\n",
    b"no HTTP\r\n\r\n",
]  # fmt: skip


def parsed(heads: HeadCache, data: bytes, before: bytes = b"") -> list[tuple[object, ...]]:
    """Parse `data` on a connection that has already received `before`."""
    parser = RequestParser(REQUEST_RULES, heads)
    parser.feed(before)
    parser.parsed.clear()
    parser.feed(data)
    found: list[tuple[object, ...]] = [
        (
            arrival.request.method,
            arrival.request.path,
            arrival.request.query,
            dict(arrival.request.headers),
            arrival.request.body,
            arrival.keep_alive,
            repr(arrival.error),
        )
        for arrival in parser.parsed
    ]
    return [*found, (parser.closed, parser.in_head, parser.in_body, parser.awaits_continue)]


@given(st.lists(st.sampled_from(REQUESTS), max_size=30))
def test_head_cache_never_changes_how_random_requests_are_parsed(sent: list[bytes]) -> None:
    heads = HeadCache(REQUEST_RULES.varying_headers)
    for data in sent:
        assert parsed(heads, data) == parsed(HeadCache(REQUEST_RULES.varying_headers), data)


def test_request_parses_the_same_after_other_requests_have_filled_the_head_cache() -> None:
    heads = HeadCache(REQUEST_RULES.varying_headers)
    for data in REQUESTS + REQUESTS[::-1]:
        assert parsed(heads, data) == parsed(HeadCache(REQUEST_RULES.varying_headers), data)


def test_head_cache_parses_any_two_consecutive_requests_on_a_connection_correctly() -> None:
    known = [data for data in REQUESTS if read(cache_with(data), data) is not None]
    assert len(known) > 10
    for before, data in product(known, REQUESTS):
        assert parsed(cache_with(before), data, before) == parsed(
            HeadCache(REQUEST_RULES.varying_headers), data
        )


def read(heads: HeadCache, data: bytes) -> Request | None:
    head = heads.find(data)
    return None if head is None else head.read(data)


def cache_with(*sent: bytes) -> HeadCache:
    heads = HeadCache(REQUEST_RULES.varying_headers)
    for data in sent:
        RequestParser(REQUEST_RULES, heads).feed(data)
    return heads


def test_cached_head_matches_a_request_with_another_body_and_request_id() -> None:
    heads = cache_with(CREATE % (b"Timeball-Request-Id: one\r\n", b"abc"))
    request = read(heads, CREATE % (b"Timeball-Request-Id: two\r\n", b"xyz"))
    assert request is not None
    assert (request.method, request.path, request.query) == ("POST", "/v1/jobs", "a=1")
    assert request.body == b"xyz"
    assert request.headers == {"host": "x", "content-length": "3", "timeball-request-id": "two"}


@pytest.mark.parametrize(
    "other",
    [
        CREATE % (b"Timeball-Request-Id: two\r\n", b"ab"),
        CREATE % (b"Timeball-Request-Id: two\r\n", b"abcd"),
        CREATE % (b"Timeball-Request-Id: t o\r\n", b"abc"),
        CREATE % (b"Timeball-Request-Id: \r\n", b"abc"),
        CREATE % (b"Timeball-Request-Id: one\r\nX: 1\r\n", b"abc"),
        CREATE % (b"Idempotency-Key: one\r\n", b"abc"),
        CREATE % (b"", b"abc"),
    ],
)
def test_request_that_differs_in_any_other_way_misses_the_head_cache(other: bytes) -> None:
    assert read(cache_with(CREATE % (b"Timeball-Request-Id: one\r\n", b"abc")), other) is None


@pytest.mark.parametrize(
    "data",
    [
        CREATE % (b"Expect: 100-continue\r\n", b"abc"),
        CREATE % (b"Connection: close\r\n", b"abc"),
        CREATE % (b"X: 1\r\nX: 2\r\n", b"abc"),
        CREATE % (b"Idempotency-Key: 4\r\nTimeball-Request-Id: 5\r\n", b"abc"),
        CREATE % (b"X: " + b"x" * MAX_CACHED_BYTES + b"\r\n", b"abc"),
        b"GET / HTTP/1.1\r\n\r\nGET / HTTP/1.1\r\n\r\n",
    ],
)
def test_only_plain_requests_are_stored_in_the_head_cache(data: bytes) -> None:
    assert read(cache_with(data, data), data) is None


def test_request_with_a_cached_head_bypasses_the_http_parser() -> None:
    data = CREATE % (b"", b"abc")
    heads = cache_with(data)
    with patch.object(wire, "HttpRequestParser", return_value=None):
        parser = RequestParser(REQUEST_RULES, heads)
    parser.feed(data)
    assert parser.parsed[0].keep_alive


def test_head_cache_is_cleared_when_it_reaches_its_size_limit() -> None:
    heads = cache_with(
        *(CREATE % (b"X: %d\r\n" % number, b"abc") for number in range(MAX_CACHED_HEADS))
    )
    first = CREATE % (b"X: 0\r\n", b"abc")
    assert read(heads, first) is not None
    RequestParser(REQUEST_RULES, heads).feed(CREATE % (b"Y: 1\r\n", b"abc"))
    assert read(heads, first) is None
    assert len(heads._heads) == 1
    assert heads_module.MAX_CACHED_HEADS * MAX_CACHED_BYTES <= 2**20


def test_empty_lines_after_a_request_are_not_stored_in_the_head_cache() -> None:
    heads = HeadCache(REQUEST_RULES.varying_headers)
    parser = RequestParser(REQUEST_RULES, heads)
    parser.feed(b"GET / HTTP/1.1\r\n\r\n")
    parser.feed(b"\r\n\r\n")
    assert read(heads, b"\r\n\r\n") is None
    assert len(parser.parsed) == 1


def test_request_body_that_looks_like_a_cached_head_stays_a_body() -> None:
    data = CREATE % (b"", b"abc")
    parser = RequestParser(REQUEST_RULES, cache_with(data))
    parser.feed(b"POST / HTTP/1.1\r\nContent-Length: %d\r\n\r\n" % len(data))
    parser.feed(data)
    assert [arrival.request.body for arrival in parser.parsed] == [data]


@pytest.mark.parametrize("length", [200, 201])
def test_truncated_request_never_matches_the_head_cache(length: int) -> None:
    head = b"POST / HTTP/1.1\r\nContent-Length: %d\r\nTimeball-Request-Id: one\r\n\r\n" % length
    data = head + b"x" * length
    heads = cache_with(data)
    assert [end for end in range(len(data) + 1) if read(heads, data[:end])] == [len(data)]


def test_a_cached_head_gets_the_api_key_of_each_request_and_keeps_none() -> None:
    keyed = CREATE % (b"Authorization: Bearer secret\r\n", b"abc")
    heads = HeadCache(REQUEST_RULES.varying_headers)
    parser = RequestParser(REQUEST_RULES, heads)
    parser.feed(keyed)
    parser.feed(keyed)
    assert "authorization" not in read(heads, CREATE % (b"", b"abc")).headers
    assert "secret" not in repr(heads._heads)
    for data in REQUESTS:
        assert parsed(heads, data, keyed) == parsed(HeadCache(REQUEST_RULES.varying_headers), data)
