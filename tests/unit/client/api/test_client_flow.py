"""The retry loop of one request, driven step by step without sockets or real time."""

from random import Random

import msgspec
import pytest

from timeball.client import errors
from timeball.client.messages import MAX_BATCH, MAX_BODY_BYTES, JobCancelled, JobView
from timeball.client.transport.call_state import SeenIndex
from timeball.client.transport.encoding import Parts, encode_request, in_batches
from timeball.client.transport.failover import Backoff, FailureKind, Nodes
from timeball.client.transport.flow import HttpCall, NoReply, Pause, Policy, Reply, Send, flow

CREATE = HttpCall("POST", "/v1/jobs", JobCancelled, b"body", request_id="r1")
READ = HttpCall("GET", "/v1/jobs/1", JobView, writes=False)
DONE = Reply(
    200, "application/msgpack", msgspec.msgpack.encode({"job_id": "1", "status": "cancelled"})
)


def problem(code: str, status: int, retry_after: str = "", **fields: object) -> Reply:
    document = {"type": errors.PROBLEM_PREFIX + code, "title": "t", "status": status, **fields}
    body = msgspec.msgpack.encode(document)
    return Reply(status, "application/problem+msgpack", body, retry_after)


class Drive:
    """Feeds responses to a flow in virtual time, and records its requests and pauses."""

    def __init__(self, call, *answers, timeout_ms=10_000, attempt_timeout_ms=5_000, rng=None):
        self.now_ms = 0
        self.sent: list[Send] = []
        self.paused: list[int] = []
        self.value = None
        policy = Policy(
            Nodes(["http://a", "http://b"]),
            Backoff(),
            rng or Random(1),
            lambda: self.now_ms,
            SeenIndex(),
        )
        steps = flow(call, policy, timeout_ms, attempt_timeout_ms)
        waiting = list(answers)
        step = next(steps)
        try:
            while True:
                if isinstance(step, Pause):
                    self.paused.append(step.pause_ms)
                    self.now_ms += step.pause_ms
                    step = steps.send(None)
                    continue
                self.sent.append(step)
                answer = waiting.pop(0) if len(waiting) > 1 else waiting[0]
                if isinstance(answer, NoReply) and answer.failure is FailureKind.TIMED_OUT:
                    self.now_ms += step.timeout_ms
                step = steps.send(answer)
        except StopIteration as stop:
            self.value = stop.value


BROKEN = NoReply(FailureKind.BROKEN, "reset")
REFUSED = NoReply(FailureKind.UNREACHABLE, "refused")
SILENT = NoReply(FailureKind.TIMED_OUT, "late")


def test_retry_keeps_the_method_body_and_request_id() -> None:
    drive = Drive(CREATE, BROKEN, problem("outcome-unknown", 503), SILENT, DONE)
    assert drive.value == JobCancelled(job_id="1", status="cancelled")
    assert len(drive.sent) == 4
    assert {(s.method, s.path, s.body) for s in drive.sent} == {("POST", "/v1/jobs", b"body")}
    assert {s.headers["Timeball-Request-Id"] for s in drive.sent} == {"r1"}
    assert {s.url for s in drive.sent} == {"http://a", "http://b"}


@pytest.mark.parametrize(
    ("code", "status", "kind"),
    [
        ("invalid-request", 400, errors.InvalidRequest),
        ("idempotency-key-reused", 422, errors.KeyReused),
        ("too-large", 413, errors.TooLarge),
        ("not-found", 404, errors.NotFound),
        ("method-not-allowed", 405, errors.MethodNotAllowed),
        ("not-acceptable", 406, errors.NotAcceptable),
        ("unsupported-media-type", 415, errors.UnsupportedMediaType),
        ("conflict", 409, errors.Conflict),
        ("lease-lost", 409, errors.LeaseLost),
        ("precondition-failed", 412, errors.PreconditionFailed),
    ],
)
def test_permanent_error_is_raised_without_a_retry(code, status, kind) -> None:
    fields = [{"field": "jobs[3].priority", "detail": "Expected `int`"}]
    with pytest.raises(errors.TimeballError) as caught:
        Drive(CREATE, problem(code, status, errors=fields))
    assert type(caught.value) is kind
    assert caught.value.errors[0].field == "jobs[3].priority"


@pytest.mark.parametrize(
    ("code", "status"),
    [
        ("overloaded", 429),
        ("overloaded", 503),
        ("no-leader", 503),
        ("outcome-unknown", 503),
        ("internal-error", 500),
    ],
)
def test_transient_failure_is_retried(code, status) -> None:
    assert Drive(CREATE, problem(code, status), DONE).value is not None


def test_possibly_applied_write_is_never_reported_as_not_applied() -> None:
    """A reset, then only refused connections: the first attempt may have been committed."""
    with pytest.raises(errors.OutcomeUnknown):
        Drive(CREATE, BROKEN, REFUSED)
    with pytest.raises(errors.OutcomeUnknown):
        Drive(CREATE, SILENT, problem("no-leader", 503))


def test_write_that_was_certainly_not_applied_is_reported_as_such() -> None:
    with pytest.raises(errors.Unavailable):
        Drive(CREATE, REFUSED)
    with pytest.raises(errors.Unavailable):
        Drive(CREATE, problem("no-leader", 503))
    with pytest.raises(errors.Overloaded):
        Drive(CREATE, problem("overloaded", 429))


def test_failed_read_never_raises_outcome_unknown() -> None:
    with pytest.raises(errors.Unavailable):
        Drive(READ, SILENT)
    with pytest.raises(errors.Unavailable):
        Drive(READ, Reply(502, "text/html", b"<html>"))


def test_hanging_node_uses_at_most_half_of_the_deadline() -> None:
    drive = Drive(CREATE, SILENT, DONE, timeout_ms=1_000)
    assert [send.timeout_ms for send in drive.sent] == [500, 500]
    assert drive.value is not None


def test_long_poll_wait_is_added_to_the_timeout() -> None:
    poll = HttpCall("POST", "/v1/claims", JobCancelled, b"", wait_ms=4_000)
    drive = Drive(poll, SILENT, DONE, timeout_ms=1_000)
    assert [send.timeout_ms for send in drive.sent] == [4_500, 500]


def test_call_with_retries_respects_its_overall_deadline() -> None:
    with pytest.raises(errors.Unavailable) as caught:
        Drive(CREATE, REFUSED, timeout_ms=3_000)
    assert "attempts)" in str(caught.value)


def test_retry_after_header_is_honoured_and_the_millisecond_field_overrides_it() -> None:
    assert Drive(CREATE, problem("overloaded", 503, "2"), DONE).paused[0] >= 2_000
    fine = Drive(CREATE, problem("overloaded", 503, "2", retry_after_ms=300), DONE).paused[0]
    assert 300 <= fine <= 400


def test_redirect_response_raises_instead_of_being_followed() -> None:
    with pytest.raises(errors.TimeballError, match="302"):
        Drive(CREATE, Reply(302, "text/html", b""))


def test_gateway_error_on_a_write_is_treated_as_an_unknown_outcome() -> None:
    with pytest.raises(errors.OutcomeUnknown):
        Drive(CREATE, Reply(502, "text/html", b"<html>"))
    assert Drive(CREATE, Reply(504, "text/html", b""), DONE).value is not None


def test_unknown_problem_type_is_handled_conservatively_by_its_status() -> None:
    with pytest.raises(errors.OutcomeUnknown):
        Drive(CREATE, problem("newer-than-this-client", 507))
    with pytest.raises(errors.TimeballError, match="t"):
        Drive(CREATE, problem("newer-than-this-client", 451))


def test_undecodable_response_raises_a_descriptive_error() -> None:
    with pytest.raises(errors.InternalError, match="JobCancelled"):
        Drive(CREATE, Reply(200, "application/msgpack", b"\xc1"))
    with pytest.raises(errors.OutcomeUnknown, match="problem document"):
        Drive(CREATE, Reply(500, "application/problem+msgpack", b"\xc1"))


def test_json_response_is_decoded() -> None:
    answer = Reply(200, "application/json", b'{"job_id": "1", "status": "finished", "new": 1}')
    assert Drive(CREATE, answer).value.status == "finished"


def test_batches_respect_the_item_limit() -> None:
    sizes = [len(batch) for batch in in_batches(range(2 * MAX_BATCH + 1))]
    assert sizes == [MAX_BATCH, MAX_BATCH, 1]
    assert list(in_batches([])) == []


def test_batches_respect_the_body_size_limit() -> None:
    batches = list(in_batches(b"x" * 60_000 for _ in range(300)))
    assert sum(map(len, batches)) == 300
    assert all(len(encode_request({"items": batch})) <= MAX_BODY_BYTES for batch in batches)
    assert len(batches) == 5


def test_unencodable_body_raises_invalid_request() -> None:
    for bad in (object(), "\ud800", 2**80, {1.5: object()}):
        with pytest.raises(
            errors.InvalidRequest, match=r"cannot be encoded|lone surrogate|64 bits"
        ):
            encode_request(bad)


def test_lagging_node_is_skipped_for_another_without_a_pause() -> None:
    behind = problem("not-caught-up", 503, retry_after="1")
    drive = Drive(READ._replace(response_type=JobCancelled), behind, DONE)
    assert [send.url for send in drive.sent] == ["http://a", "http://b"]
    assert not drive.paused
    with pytest.raises(errors.NotCaughtUp):
        Drive(READ, behind, timeout_ms=50)


UPDATE = HttpCall("PATCH", "/v1/jobs/1", JobCancelled, b"body", if_version=7)
OTHER_VERSION = problem("precondition-failed", 412, detail="the job is at version 8")


def test_conditional_update_sends_its_expected_version_on_every_attempt() -> None:
    drive = Drive(UPDATE, BROKEN, REFUSED, DONE)
    assert [s.headers["If-Match"] for s in drive.sent] == ['"7"'] * 3
    assert "If-Match" not in Drive(CREATE, DONE).sent[0].headers


def test_version_mismatch_on_the_first_attempt_raises_precondition_failed() -> None:
    with pytest.raises(errors.PreconditionFailed, match="at version 8") as caught:
        Drive(UPDATE, REFUSED, problem("overloaded", 503), OTHER_VERSION)
    assert (caught.value.http_status, caught.value.outcome) == (412, "not_applied")


@pytest.mark.parametrize("lost", [BROKEN, SILENT, problem("outcome-unknown", 503)])
def test_version_mismatch_after_a_lost_response_raises_outcome_unknown(lost: object) -> None:
    with pytest.raises(errors.OutcomeUnknown, match="at version 8") as caught:
        Drive(UPDATE, lost, OTHER_VERSION)
    assert isinstance(caught.value.__cause__, errors.PreconditionFailed)


def test_attempt_cut_short_by_the_deadline_does_not_hide_the_earlier_error() -> None:
    with pytest.raises(errors.Overloaded):
        Drive(READ, SILENT, problem("overloaded", 429), SILENT, timeout_ms=1_000)


def test_node_that_is_down_does_not_hide_the_response_of_another() -> None:
    no_leader = problem("unavailable", 503, detail="no leader is known")
    with pytest.raises(errors.Unavailable, match=r"no leader is known; .* reached: refused"):
        Drive(READ, no_leader, REFUSED)


def test_rejection_of_a_retry_is_final_if_the_cluster_deduplicates_the_request() -> None:
    with pytest.raises(errors.PreconditionFailed):
        Drive(UPDATE, BROKEN, OTHER_VERSION._replace(idempotent=True))


def test_halving_isolates_each_bad_item_and_keeps_the_order() -> None:
    sent, bad = [], {2, 7}
    for part in (parts := Parts(range(8))):
        if not (bad.intersection(part) and parts.halve(part)):
            sent.append(list(part))
    assert sent == [[0, 1], [2], [3], [4, 5], [6], [7]]


def test_an_election_is_not_reported_as_a_missing_cluster(caplog) -> None:
    assert Drive(CREATE, *[REFUSED, problem("no-leader", 503)] * 10, DONE).now_ms > 2_000
    assert caplog.messages == []


@pytest.mark.parametrize("leader", ["", "http://a"])
def test_a_first_attempt_that_fails_blames_its_own_node_although_the_leader_has_changed(leader):
    nodes = Nodes(["http://a", "http://b", "http://c"])
    nodes.leader = leader
    steps = flow(CREATE, Policy(nodes, Backoff(), Random(1), lambda: 0, SeenIndex()), 10_000, 5_000)
    first = next(steps)
    nodes.leader = nodes.preferred = "http://c"  # another call has found that out meanwhile
    second = steps.send(BROKEN)
    assert (first.url, second.url, nodes.leader) == ("http://a", "http://c", "http://c")
    assert second.headers["Timeball-Request-Id"] == "r1"
