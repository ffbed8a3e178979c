"""Routes, query parameters, cursors and problem documents."""

import logging

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from timeball.client.errors import (
    InvalidRequest,
    MethodNotAllowed,
    NotFound,
    Overloaded,
    from_problem,
)
from timeball.client.messages import Problem
from timeball.cluster.api.encoding.handler_results import HandlerResult
from timeball.cluster.api.endpoints.executions import limit_page_by_size
from timeball.cluster.api.errors.problems import as_timeball_error, problem_response
from timeball.cluster.api.pipeline.router import Route, Router
from timeball.cluster.http.messages import Request
from timeball.cluster.raft import errors as consensus
from timeball.cluster.state.model.attempts import Attempt
from timeball.cluster.state.model.records import Execution, Job, Runs
from timeball.cluster.state.schema.definitions import AttemptError, RetryPolicy
from timeball.cluster.wire.query import (
    DEFAULT_LIMIT,
    LIMIT,
    MAX_PAGE_BYTES,
    QueryString,
    count_fitting,
    encode_cursor,
    parse_query,
)


async def nothing(_request: Request) -> HandlerResult:
    raise AssertionError("the router calls no handler")


ROUTER = Router(
    Route(method=method, pattern=pattern, handler=nothing)
    for method, pattern in [
        ("GET", "/v1/jobs"),
        ("POST", "/v1/jobs"),
        ("POST", "/v1/jobs/batch"),
        ("GET", "/v1/jobs/{job_id}"),
        ("DELETE", "/v1/jobs/{job_id}"),
        ("POST", "/v1/jobs/{job_id}/cancel"),
    ]
)


def test_literal_routes_take_precedence_over_patterns() -> None:
    assert ROUTER.find("POST", "/v1/jobs/batch")[0].pattern == "/v1/jobs/batch"
    with pytest.raises(MethodNotAllowed) as caught:
        ROUTER.find("GET", "/v1/jobs/batch")  # not treated as a job id
    assert caught.value.allow == "POST"
    assert ROUTER.find("GET", "/v1/jobs/bat%63h")[1] == {"job_id": "batch"}


def test_every_get_route_also_serves_head() -> None:
    for path in ("/v1/jobs", "/v1/jobs/1"):
        assert ROUTER.find("HEAD", path) == ROUTER.find("GET", path)
    with pytest.raises(MethodNotAllowed) as caught:
        ROUTER.find("HEAD", "/v1/jobs/batch")
    assert caught.value.allow == "POST"


def test_path_parameters_are_percent_decoded() -> None:
    assert ROUTER.find("GET", "/v1/jobs/a%2Fb%20c")[1] == {"job_id": "a/b c"}
    with pytest.raises(InvalidRequest, match="job_id"):
        ROUTER.find("GET", "/v1/jobs/%ff")


@pytest.mark.parametrize("prefix", ["/ui", "/v1"])
async def test_url_with_a_path_is_not_taken_for_an_older_node(api, prefix) -> None:
    reply = await api.request("POST", f"{prefix}/v1/jobs", {})
    assert reply.status == 404
    assert reply.body["detail"].startswith(f"a node's URL has no path: remove {prefix} ")


@pytest.mark.parametrize("path", ["/", "", "/v1/jobs/", "/v1/jobs/1/2/3", "/v2/jobs", "/" * 5000])
def test_unknown_path_raises_not_found(path: str) -> None:
    with pytest.raises(NotFound):
        ROUTER.find("GET", path)


def test_wrong_method_gets_405_with_the_allowed_methods() -> None:
    with pytest.raises(MethodNotAllowed) as caught:
        ROUTER.find("PUT", "/v1/jobs/1")
    response = problem_response(caught.value, "json")
    assert response.status == 405
    assert response.headers["Allow"] == "DELETE, GET, HEAD"
    assert b"method PUT is not allowed on this path; allowed: DELETE, GET, HEAD" in response.body


def test_query_parser_decodes_known_parameters_and_rejects_malformed_ones() -> None:
    known = ("queue", "limit")
    assert parse_query("", known) == {}
    assert parse_query("queue=a%20b&limit=", known) == {"queue": "a b", "limit": ""}
    for query, field in [
        ("colour=1", "colour"),
        ("=1", "query"),
        ("queue=a&queue=b", "queue"),
        ("queue", "query"),
        ("&".join(["queue=a"] * 50), "query"),
        ("queue=%ff", "query"),
    ]:
        with pytest.raises(InvalidRequest) as caught:
            parse_query(query, known)
        assert caught.value.errors[0].field == field


@pytest.mark.parametrize("limit", ["0", "-1", "1001", "1e3", "1.0", "", "true", "٣", "10000000000"])
def test_out_of_range_limit_parameter_is_rejected(limit: str) -> None:
    with pytest.raises(InvalidRequest, match="limit"):
        QueryString({"limit": limit}).number(LIMIT)


def test_limit_job_queue_and_choice_parameters_are_parsed_and_validated() -> None:
    assert QueryString({}).number(LIMIT) == DEFAULT_LIMIT
    assert QueryString({"limit": "1000"}).number(LIMIT) == 1000
    assert QueryString({"job": "12"}).job() == 12
    assert QueryString({"queue": "mail.out"}).queue() == "mail.out"
    for read, parameters in [
        (QueryString.job, {"job": "x"}),
        (QueryString.queue, {"queue": "a b"}),
    ]:
        with pytest.raises(InvalidRequest):
            read(QueryString(parameters))
    with pytest.raises(InvalidRequest, match="expected one of a, b"):
        QueryString({"state": "c"}).choice("state", ("a", "b"))


def test_page_is_bounded_by_bytes_and_holds_at_least_one_item() -> None:
    max_bytes = MAX_PAGE_BYTES
    assert count_fitting([]) == 0
    assert count_fitting([max_bytes + 1, 1]) == 1
    assert count_fitting([max_bytes // 2, max_bytes // 2, 1]) == 2
    assert count_fitting([1] * 1000) == 1000


@given(st.lists(st.integers(0, 2**53), min_size=2, max_size=2))
def test_cursor_round_trips_and_is_rejected_by_another_list(position: list[int]) -> None:
    text = encode_cursor("dead", tuple(position))
    assert text.isascii()
    assert QueryString({"cursor": text}).cursor("dead", 2) == tuple(position)
    with pytest.raises(InvalidRequest, match="cursor"):
        QueryString({"cursor": text}).cursor("jobs", 1)


@given(st.text(max_size=120))
def test_malformed_cursor_is_rejected(text: str) -> None:
    with pytest.raises(InvalidRequest, match="cursor"):
        QueryString({"cursor": text}).cursor("dead", 2)


@pytest.mark.parametrize(
    ("error", "status", "code", "outcome"),
    [
        (consensus.NotLeader("b"), 503, "no-leader", "not_applied"),
        (consensus.Overloaded(), 503, "overloaded", "not_applied"),
        (consensus.Expired(), 503, "overloaded", "not_applied"),
        (consensus.DiskFull("x"), 507, "storage-full", "not_applied"),
        (consensus.EntryTooLarge(9, 8), 413, "too-large", "not_applied"),
        (consensus.SnapshotInProgress(7), 409, "conflict", "not_applied"),
        (consensus.OutcomeUnknown("x"), 503, "outcome-unknown", "unknown"),
        (Overloaded("full", status=429, retry_after_ms=1), 429, "overloaded", "not_applied"),
        (InvalidRequest.at("a", "b"), 400, "invalid-request", "not_applied"),
    ],
)
def test_errors_map_to_problem_documents_with_the_right_status(
    error: Exception, status: int, code: str, outcome: str
) -> None:
    public = as_timeball_error(error)
    for form, decode in (("json", msgspec.json.decode), ("msgpack", msgspec.msgpack.decode)):
        response = problem_response(public, form)  # type: ignore[arg-type]
        assert response.status == status
        assert response.content_type == f"application/problem+{form}"
        problem = decode(response.body, type=Problem)  # type: ignore[operator]
        assert problem.type == f"urn:timeball:problem:{code}"
        assert (problem.status, problem.outcome) == (status, outcome)
        assert type(from_problem(problem)) is type(public)


def test_retry_after_is_whole_seconds_rounded_up() -> None:
    response = problem_response(Overloaded("x", retry_after_ms=1001), "json")
    assert response.headers["Retry-After"] == "2"


def test_internal_error_is_logged_and_hidden_from_the_client(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with caplog.at_level(logging.ERROR):
        response = problem_response(as_timeball_error(RuntimeError("secret")), "json")
    assert response.status == 500
    assert b"secret" not in response.body
    assert "RuntimeError: secret" in caplog.text


def test_execution_page_size_counts_results_and_errors() -> None:
    job = Job(1, "q", b"", 1, RetryPolicy(), 5, "", 0, "", executions=Runs())
    small = Execution(job, 1, 1, 1)
    with_result = Execution(job, 1, 1, 1)
    with_result.result = bytes(65_536)
    error = AttemptError("e" * 100, "m" * 1_900, "b" * 8_000)
    failed = Attempt(1, "w", 1, 1)
    failed.error = error
    with_errors = Execution(job, 1, 1, 1)
    with_errors.tries = (failed,) * 25
    assert limit_page_by_size([]) == []
    assert len(limit_page_by_size([small] * 1_000)) == 1_000
    assert len(limit_page_by_size([with_result] * 1_000)) == MAX_PAGE_BYTES // 65_536
    assert len(limit_page_by_size([with_errors] * 1_000)) == MAX_PAGE_BYTES // (25 * 10_000)
