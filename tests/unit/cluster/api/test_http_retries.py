"""Retry policies and errors on their way from the wire to the log and back."""

from typing import Any, get_args

import msgspec
import pytest

from timeball.client import messages
from timeball.client.errors import InvalidRequest
from timeball.cluster.api.endpoints.reports import MAX_OPERATION_BYTES, _split, clip_beginning
from timeball.cluster.api.parsing.jobs import parse_retry_policy, weight_of
from timeball.cluster.api.views.jobs import render_policy
from timeball.cluster.state.model import dead_reasons
from timeball.cluster.state.schema.definitions import BACKOFFS, RetryPolicy
from timeball.cluster.state.schema.operations import Fail, Failure, NewJob, encode_entry


def test_overlong_backtrace_is_truncated_at_its_start_with_a_marker() -> None:
    assert clip_beginning("short", 10) == "short"
    assert clip_beginning("0123456789", 10) == "0123456789"
    clipped = clip_beginning("outermost … innermost", 14)
    assert clipped == "[…]  innermost"
    assert len(clipped) == 14


@pytest.mark.parametrize(
    ("retry", "field"),
    [
        ({"backoff": "list"}, "delays_ms"),
        ({"delays_ms": [1]}, "delays_ms"),
        ({"backoff": "fixed", "delays_ms": [1]}, "delays_ms"),
        ({"initial_ms": 3_600_001}, "max_ms"),
        ({"backoff": "linear", "initial_ms": 11, "max_ms": 10}, "max_ms"),
        ({"backoff": "list", "delays_ms": [1, 3_600_001, 2]}, "max_ms"),
    ],
)
def test_contradictory_retry_policy_is_rejected_with_its_field(
    retry: dict[str, Any], field: str
) -> None:
    for _ in range(2):  # the second time, the policy is cached
        with pytest.raises(InvalidRequest) as refused:
            parse_retry_policy(msgspec.convert(retry, messages.Retry), "jobs[3].")
        assert refused.value.errors[0].field == f"jobs[3].retry.{field}"


def test_retry_policy_round_trips_and_the_default_is_stored_as_none() -> None:
    assert parse_retry_policy(messages.Retry(), "") is None
    assert parse_retry_policy(messages.Retry(backoff="exponential", initial_ms=1_000), "") is None
    retry = messages.Retry(
        7,
        initial_ms=20,
        multiplier_pct=300,
        max_ms=900,
        jitter_pct=40,
        backoff="list",
        delays_ms=(20, 30),
        non_retryable_errors=("KeyError",),
    )
    policy = RetryPolicy(7, 20, 300, 900, 40, "list", (20, 30), ("KeyError",))
    assert parse_retry_policy(retry, "") == policy
    assert render_policy(policy) == retry


def test_backoff_and_dead_reason_names_match_between_api_and_state() -> None:
    assert get_args(messages.BackoffName) == BACKOFFS
    assert set(get_args(messages.DeadReason)) == {
        *dead_reasons.REASONS,
        dead_reasons.ATTEMPTS_EXHAUSTED,
    }


def test_failure_batch_with_long_texts_is_split_to_fit_the_operation_size_limit() -> None:
    failure = Failure(1, 1, 1, "é" * 200, "é" * 2_000, backtrace="é" * 8_192)
    parts = _split([failure] * 100)
    assert sum(map(len, parts)) == 100
    assert len(parts) > 1
    for part in parts:
        assert len(encode_entry(1, [Fail(part)])) <= MAX_OPERATION_BYTES


def test_job_size_estimate_includes_its_retry_policy() -> None:
    policy = RetryPolicy(non_retryable_errors=("é" * 200,) * 16, delays_ms=(2**40,) * 50)
    job = NewJob("q", b"", retry=policy)
    assert weight_of(job) >= len(msgspec.msgpack.encode(job))
