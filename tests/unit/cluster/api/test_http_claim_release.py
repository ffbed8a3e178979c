"""Claim withdrawals are sent in batches, one batch at a time, and retried for a limited time."""

from __future__ import annotations

import asyncio
import logging
from typing import Any

import msgspec
import pytest

from timeball.client import messages
from timeball.client.errors import Unavailable
from timeball.cluster.api.encoding.ids import encode_execution_id
from timeball.cluster.api.forwarding import claim_release as withdrawals
from timeball.cluster.api.forwarding.claim_release import PATH, Withdrawals
from timeball.cluster.http.messages import Request, Response
from timeball.cluster.raft.errors import Overloaded
from timeball.cluster.state.schema import operations

DONE = Response(status=200)


class Leader:
    """Takes batches when it is let, with the answers that it is told."""

    def __init__(self) -> None:
        self.asked: list[list[str]] = []
        self.answers: list[Response | Exception] = []
        """The next first; `DONE` when there is none."""
        self.let = asyncio.Event()
        self.let.set()

    async def send(self, request: Request) -> Response:
        assert (request.method, request.path) == ("POST", "/v1/claims/withdraw")
        assert request.headers["content-type"] == "application/msgpack"
        body = msgspec.msgpack.decode(request.body, type=messages.Withdrawals)
        self.asked.append(body.request_ids)
        await self.let.wait()
        answer = self.answers.pop(0) if self.answers else DONE
        if isinstance(answer, Exception):
            raise answer
        return answer


async def turns(count: int = 20) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


@pytest.fixture
def leader(monkeypatch: pytest.MonkeyPatch) -> Leader:
    monkeypatch.setattr(withdrawals, "FIRST_PAUSE_S", 0.0)
    return Leader()


async def test_withdrawals_added_while_one_is_in_flight_are_sent_as_one_batch(
    leader: Leader,
) -> None:
    owed = Withdrawals(leader.send)
    leader.let.clear()
    owed.add("first")
    await turns()
    for name in ("a", "b", "a"):
        owed.add(name)
    await turns()
    assert leader.asked == [["first"]], "one at a time"
    leader.let.set()
    await turns()
    assert leader.asked == [["first"], ["a", "b"]]
    owed.add("later")
    await turns()
    assert leader.asked[2:] == [["later"]]
    await owed.stop()


async def test_withdrawal_batch_does_not_exceed_the_maximum_batch_size(leader: Leader) -> None:
    owed = Withdrawals(leader.send)
    names = [str(number) for number in range(messages.MAX_BATCH + 1)]
    for name in names:
        owed.add(name)
    await turns()
    assert leader.asked == [names[:-1], names[-1:]]


@pytest.mark.parametrize(
    "trouble", [Unavailable("no leader is known"), Response(status=503), Response(status=429)]
)
async def test_failed_withdrawal_is_retried(leader: Leader, trouble: Response | Exception) -> None:
    owed = Withdrawals(leader.send)
    leader.answers = [trouble, trouble]
    owed.add("first")
    await turns(1)
    owed.add("second")
    await turns()
    assert leader.asked == [["first"], ["first", "second"], ["first", "second"]]


async def test_claim_abandoned_again_during_its_withdrawal_is_withdrawn_again(
    leader: Leader,
) -> None:
    owed = Withdrawals(leader.send)
    leader.let.clear()
    owed.add("again")
    await turns()
    owed.add("again")
    leader.let.set()
    await turns()
    assert leader.asked == [["again"], ["again"]]


async def test_pending_withdrawal_is_dropped_when_its_claim_is_repeated(leader: Leader) -> None:
    """Neither what is owed, nor what the leader has been asked for, and may not take."""
    owed = Withdrawals(leader.send)
    leader.let.clear()
    leader.answers = [Unavailable("no leader is known")]
    for name in ("asked", "gone"):
        owed.add(name)
    await turns()
    owed.add("owed")
    assert len(owed) == 3
    for name in ("asked", "owed", "unknown"):
        owed.forget(name)
    leader.let.set()
    await turns()
    assert leader.asked == [["asked", "gone"], ["gone"]]
    assert not owed


async def test_withdrawal_is_given_up_with_a_warning_after_the_retry_period(
    leader: Leader, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(withdrawals, "RETRY_FOR_S", 0.0)
    owed = Withdrawals(leader.send)
    leader.answers = [Unavailable("no leader is known")]
    with caplog.at_level(logging.WARNING):
        owed.add("first")
        await turns()
    assert leader.asked == [["first"]]
    assert "could not withdraw 1 abandoned claims" in caplog.text
    monkeypatch.undo()
    owed.add("second")
    await turns()
    assert leader.asked[1:] == [["second"]]


async def test_pending_withdrawals_are_limited_in_number(
    leader: Leader, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(withdrawals, "MAX_PENDING", 2)
    owed = Withdrawals(leader.send)
    with caplog.at_level(logging.WARNING):
        for name in ("a", "b", "c"):
            owed.add(name)
        await turns()
    assert leader.asked == [["a", "b"]]
    assert "too many abandoned claims" in caplog.text


async def test_stopped_node_sends_no_more_withdrawals(leader: Leader) -> None:
    owed = Withdrawals(leader.send)
    leader.let.clear()
    owed.add("first")
    await turns()
    owed.add("second")
    await owed.stop()
    leader.let.set()
    await turns()
    owed.add("late")
    await turns()
    assert leader.asked == [["first"]]


async def leased(desk: Any, *request_ids: str) -> list[str]:
    """Executions that these claims hold, three each."""
    held: list[str] = []
    for request_id in request_ids:
        jobs = [int(await desk.create(), 10) for _ in range(3)]
        due_ms = desk.log.now_ms
        desk.log.apply(operations.Claim("w", request_id, 10_000, [(job, due_ms) for job in jobs]))
        held += [encode_execution_id(str(job), due_ms) for job in jobs]
    desk.proposed.clear()
    return held


async def test_leader_releases_withdrawn_claims_in_bounded_operations(
    desk: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Claims may hold a thousand each, and there may be a thousand of them."""
    monkeypatch.setattr(messages, "MAX_BATCH", 5)
    names = ["a", "b", "c", "d", "e"]
    held = await leased(desk, *names)
    reply = await desk.ask("POST", PATH, {"request_ids": [*names, "a", "unknown"]})
    assert reply.status == 200
    assert [result["execution_id"] for result in reply.body["results"]] == held
    assert {result["verdict"] for result in reply.body["results"]} == {"accepted"}
    assert [len(operation.holds) for operation in desk.proposed] == [6, 6, 3]


@pytest.mark.parametrize(("failing", "problem"), [(1, "overloaded"), (2, "outcome-unknown")])
async def test_withdrawal_that_fails_after_a_partial_release_has_an_unknown_outcome(
    desk: Any, monkeypatch: pytest.MonkeyPatch, failing: int, problem: str
) -> None:
    monkeypatch.setattr(messages, "MAX_BATCH", 3)
    await leased(desk, "a", "b")

    def fail(_operation: object) -> None:
        if len(desk.proposed) == failing - 1:
            raise Overloaded

    desk.before = fail
    reply = await desk.ask("POST", PATH, {"request_ids": ["a", "b"]})
    assert reply.body["type"] == f"urn:timeball:problem:{problem}"
