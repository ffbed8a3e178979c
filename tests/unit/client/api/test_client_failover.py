"""The rules of failing over, in virtual time."""

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from timeball.client.transport.failover import (
    MAX_ATTEMPTS,
    MIN_ATTEMPT_MS,
    RULES,
    Attempts,
    Backoff,
    FailureKind,
    Nodes,
)

A, B, C = "http://a", "http://b", "http://c"


class Highest(Random):
    def uniform(self, a: float, b: float) -> float:
        return b


class Lowest(Random):
    def uniform(self, a: float, b: float) -> float:
        return a


def attempts(nodes: Nodes | None = None, rng: Random | None = None, deadline_ms: int = 60_000):
    return Attempts(
        nodes or Nodes([A, B, C]), Backoff(base_ms=50, cap_ms=2_000), rng or Highest(), deadline_ms
    )


def test_every_failure_kind_has_a_failover_rule() -> None:
    assert set(RULES) == set(FailureKind)


@pytest.mark.parametrize(
    "trouble",
    [
        FailureKind.UNREACHABLE,
        FailureKind.NO_LEADER,
        FailureKind.BROKEN,
        FailureKind.TIMED_OUT,
        FailureKind.BEHIND,
    ],
)
def test_each_node_is_tried_once_before_the_first_pause(trouble: FailureKind) -> None:
    call = attempts()
    assert call.url == A
    assert call.after(trouble, 0) == (B, 0)
    assert call.after(trouble, 0) == (C, 0)
    assert call.after(trouble, 0) == (A, 50)
    assert call.after(trouble, 50) == (B, 0)


@pytest.mark.parametrize(
    "trouble", [FailureKind.OUTCOME_UNKNOWN, FailureKind.INTERNAL, FailureKind.OVERLOADED]
)
def test_error_response_causes_a_pause_before_the_next_attempt(trouble: FailureKind) -> None:
    call = attempts()
    assert call.after(trouble, 0) == (B, 50)
    assert call.after(trouble, 50) == (C, 100)


def test_retry_pauses_grow_to_a_cap_with_full_jitter() -> None:
    longest, shortest = attempts(rng=Highest()), attempts(rng=Lowest())
    pauses = [longest.after(FailureKind.OVERLOADED, 0).pause_ms for _ in range(8)]
    assert pauses == [50, 100, 200, 400, 800, 1_600, 2_000, 2_000]
    assert [shortest.after(FailureKind.OVERLOADED, 0).pause_ms for _ in range(8)] == [0] * 8


def test_retry_after_is_honoured_with_jitter_added_on_top() -> None:
    assert attempts(rng=Lowest()).after(FailureKind.OVERLOADED, 0, retry_after_ms=700) == (B, 700)
    assert attempts(rng=Highest()).after(FailureKind.OVERLOADED, 0, retry_after_ms=700) == (B, 750)


def test_client_waits_the_shortest_retry_after_when_no_node_has_a_leader() -> None:
    call = attempts(rng=Lowest())
    assert call.after(FailureKind.NO_LEADER, 0, retry_after_ms=900) == (B, 0)
    assert call.after(FailureKind.NO_LEADER, 0, retry_after_ms=300) == (C, 0)
    assert call.after(FailureKind.NO_LEADER, 0, retry_after_ms=600) == (A, 300)


def test_a_call_that_would_have_to_wait_past_its_deadline_fails_at_once() -> None:
    call = attempts(deadline_ms=500)
    assert call.after(FailureKind.OVERLOADED, 0, retry_after_ms=1_000) is None


def test_a_leader_hint_is_followed_only_to_a_configured_node() -> None:
    assert attempts().after(FailureKind.NO_LEADER, 0, leader=C) == (C, 0)
    assert attempts().after(FailureKind.NO_LEADER, 0, leader="http://container:7001") == (B, 0)


def test_two_nodes_that_name_each_other_as_leader_cause_no_loop() -> None:
    call = attempts()
    hints = {A: B, B: A, C: A}
    asked = [call.url]
    for _ in range(2):
        following = call.after(FailureKind.NO_LEADER, 0, leader=hints[call.url])
        assert following.pause_ms == 0
        asked.append(following.url)
    assert sorted(asked) == [A, B, C]
    assert call.after(FailureKind.NO_LEADER, 0, leader=hints[call.url]).pause_ms > 0


def test_later_calls_stay_with_the_node_that_responded() -> None:
    nodes = Nodes([A, B, C])
    call = attempts(nodes)
    call.after(FailureKind.UNREACHABLE, 0)
    call.succeeded()
    assert attempts(nodes).url == B


def test_node_that_responds_late_becomes_preferred_again() -> None:
    nodes = Nodes([A, B, C])
    slow = attempts(nodes)
    attempts(nodes).after(FailureKind.TIMED_OUT, 0)
    assert nodes.preferred == B
    slow.succeeded()
    assert nodes.preferred == A


def test_later_calls_avoid_a_node_that_failed_an_earlier_call() -> None:
    nodes = Nodes([A, B, C])
    attempts(nodes).after(FailureKind.TIMED_OUT, 0)
    assert attempts(nodes).url == B


def test_late_failure_does_not_replace_the_preferred_working_node() -> None:
    nodes = Nodes([A, B, C])
    slow = attempts(nodes)
    nodes.answered(C)
    slow.after(FailureKind.TIMED_OUT, 0)
    assert nodes.preferred == C


def test_single_node_is_retried_after_a_pause() -> None:
    call = attempts(Nodes([A]))
    assert call.after(FailureKind.UNREACHABLE, 0) == (A, 50)


@given(
    troubles=st.lists(
        st.tuples(st.sampled_from(FailureKind), st.integers(0, 3_000), st.integers(0, 500)),
        max_size=2 * MAX_ATTEMPTS,
    ),
    deadline_ms=st.integers(1, 60_000),
    seed=st.integers(0, 2**32),
    size=st.integers(1, 5),
)
def test_attempts_are_bounded_and_never_pass_the_deadline(troubles, deadline_ms, seed, size):
    nodes = Nodes([f"http://n{number}" for number in range(size)])
    call = attempts(nodes, Random(seed), deadline_ms)
    now_ms = 0
    maybe = False
    at_once = unpaused = 0
    for trouble, retry_after_ms, took_ms in troubles:
        now_ms += took_ms
        maybe |= RULES[trouble].maybe_applied
        following = call.after(trouble, now_ms, retry_after_ms=retry_after_ms)
        assert call.maybe_applied == maybe
        if following is None:
            return
        url, pause_ms = following
        assert url in nodes.urls
        at_once = at_once + 1 if pause_ms == 0 and RULES[trouble].at_once else 0
        if trouble is FailureKind.OVERLOADED:
            assert pause_ms >= retry_after_ms
        now_ms += pause_ms
        assert now_ms <= deadline_ms - MIN_ATTEMPT_MS
        unpaused = 0 if pause_ms else unpaused + 1
        assert unpaused < MAX_ATTEMPTS
