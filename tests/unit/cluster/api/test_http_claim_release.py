"""Claim withdrawals are sent in batches, one batch at a time, and retried for a limited time."""

import asyncio
import logging
from typing import Any

import msgspec
import pytest

from timeball.client import messages
from timeball.client.errors import Unavailable
from timeball.cluster.api.pipeline import claim_release as withdrawals
from timeball.cluster.api.pipeline.claim_release import PATH, Withdrawals
from timeball.cluster.http.messages import Request, Response
from timeball.cluster.raft.errors import Overloaded
from timeball.cluster.state.schema import operations
from timeball.cluster.wire.ids import encode_execution_id

DONE = Response(status=200)


class Leader:
    """Accepts batches while it is allowed to, and returns scripted responses."""

    def __init__(self) -> None:
        self.batches: list[list[str]] = []
        self.responses: list[Response | Exception] = []
        """The scripted responses in order; `DONE` after the last."""
        self.may_respond = asyncio.Event()
        self.may_respond.set()

    async def send(self, request: Request) -> Response:
        assert (request.method, request.path) == ("POST", "/v1/claims/withdraw")
        assert request.headers["content-type"] == "application/msgpack"
        body = msgspec.msgpack.decode(request.body, type=messages.Withdrawals)
        self.batches.append(body.request_ids)
        await self.may_respond.wait()
        answer = self.responses.pop(0) if self.responses else DONE
        if isinstance(answer, Exception):
            raise answer
        return answer


async def run_loop(count: int = 20) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


@pytest.fixture
def leader(monkeypatch: pytest.MonkeyPatch) -> Leader:
    monkeypatch.setattr(withdrawals, "FIRST_PAUSE_S", 0.0)
    return Leader()


async def test_withdrawals_added_while_one_is_in_flight_are_sent_as_one_batch(
    leader: Leader,
) -> None:
    pending = Withdrawals(leader.send)
    leader.may_respond.clear()
    pending.add("first")
    await run_loop()
    for name in ("a", "b", "a"):
        pending.add(name)
    await run_loop()
    assert leader.batches == [["first"]], "one at a time"
    leader.may_respond.set()
    await run_loop()
    assert leader.batches == [["first"], ["a", "b"]]
    pending.add("later")
    await run_loop()
    assert leader.batches[2:] == [["later"]]
    await pending.stop()


async def test_withdrawal_batch_does_not_exceed_the_maximum_batch_size(leader: Leader) -> None:
    pending = Withdrawals(leader.send)
    names = [str(number) for number in range(messages.MAX_BATCH + 1)]
    for name in names:
        pending.add(name)
    await run_loop()
    assert leader.batches == [names[:-1], names[-1:]]


@pytest.mark.parametrize(
    "failure", [Unavailable("no leader is known"), Response(status=503), Response(status=429)]
)
async def test_failed_withdrawal_is_retried(leader: Leader, failure: Response | Exception) -> None:
    pending = Withdrawals(leader.send)
    leader.responses = [failure, failure]
    pending.add("first")
    await run_loop(1)
    pending.add("second")
    await run_loop()
    assert leader.batches == [["first"], ["first", "second"], ["first", "second"]]


async def test_claim_abandoned_again_during_its_withdrawal_is_withdrawn_again(
    leader: Leader,
) -> None:
    pending = Withdrawals(leader.send)
    leader.may_respond.clear()
    pending.add("again")
    await run_loop()
    pending.add("again")
    leader.may_respond.set()
    await run_loop()
    assert leader.batches == [["again"], ["again"]]


async def test_pending_withdrawal_is_dropped_when_its_claim_is_repeated(leader: Leader) -> None:
    """This covers pending withdrawals, and those in flight that the leader rejects."""
    pending = Withdrawals(leader.send)
    leader.may_respond.clear()
    leader.responses = [Unavailable("no leader is known")]
    for name in ("asked", "gone"):
        pending.add(name)
    await run_loop()
    pending.add("owed")
    assert len(pending) == 3
    for name in ("asked", "owed", "unknown"):
        pending.forget(name)
    leader.may_respond.set()
    await run_loop()
    assert leader.batches == [["asked", "gone"], ["gone"]]
    assert not pending


async def test_withdrawal_is_given_up_with_a_warning_after_the_retry_period(
    leader: Leader, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(withdrawals, "RETRY_FOR_S", 0.0)
    pending = Withdrawals(leader.send)
    leader.responses = [Unavailable("no leader is known")]
    with caplog.at_level(logging.WARNING):
        pending.add("first")
        await run_loop()
    assert leader.batches == [["first"]]
    assert "could not withdraw 1 abandoned claims" in caplog.text
    monkeypatch.undo()
    pending.add("second")
    await run_loop()
    assert leader.batches[1:] == [["second"]]


async def test_pending_withdrawals_are_limited_in_number(
    leader: Leader, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(withdrawals, "MAX_PENDING", 2)
    pending = Withdrawals(leader.send)
    with caplog.at_level(logging.WARNING):
        for name in ("a", "b", "c"):
            pending.add(name)
        await run_loop()
    assert leader.batches == [["a", "b"]]
    assert "too many abandoned claims" in caplog.text


async def test_pending_withdrawals_are_limited_in_size(leader: Leader) -> None:
    pending, authorization = Withdrawals(leader.send), "x" * 2**17
    for number in range(130):
        pending.add(str(number), authorization)
    assert len(pending) * len(authorization) == withdrawals.MAX_PENDING_BYTES
    await pending.stop()


async def test_stopped_node_sends_no_more_withdrawals(leader: Leader) -> None:
    pending = Withdrawals(leader.send)
    leader.may_respond.clear()
    pending.add("first")
    await run_loop()
    pending.add("second")
    await pending.stop()
    leader.may_respond.set()
    await run_loop()
    pending.add("late")
    await run_loop()
    assert leader.batches == [["first"]]


async def test_withdrawal_needs_a_forward_id_for_every_claim_or_for_none(api: Any) -> None:
    reply = await api.request("POST", PATH, {"request_ids": ["a", "b"], "forward_ids": ["f"]})
    assert (reply.status, reply.field) == (400, "forward_ids")


async def leased(api: Any, *request_ids: str) -> list[str]:
    """Lease three executions to each of these claims, and return their ids."""
    held: list[str] = []
    for request_id in request_ids:
        jobs = [int(await api.create(), 10) for _ in range(3)]
        due_ms = api.log.now_ms
        api.log.apply(operations.Claim("w", request_id, 10_000, [(job, due_ms) for job in jobs]))
        held += [encode_execution_id(str(job), due_ms) for job in jobs]
    api.proposed.clear()
    return held


async def test_leader_releases_withdrawn_claims_in_bounded_operations(
    api: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """There may be a thousand claims with a thousand executions each."""
    monkeypatch.setattr(messages, "MAX_BATCH", 5)
    names = ["a", "b", "c", "d", "e"]
    held = await leased(api, *names)
    reply = await api.request("POST", PATH, {"request_ids": [*names, "a", "unknown"]})
    assert reply.status == 200
    assert [result["execution_id"] for result in reply.body["results"]] == held
    assert {result["verdict"] for result in reply.body["results"]} == {"accepted"}
    assert [len(operation.holds) for operation in api.proposed] == [6, 6, 3]


@pytest.mark.parametrize(("failing", "problem"), [(1, "overloaded"), (2, "outcome-unknown")])
async def test_withdrawal_that_fails_after_a_partial_release_has_an_unknown_outcome(
    api: Any, monkeypatch: pytest.MonkeyPatch, failing: int, problem: str
) -> None:
    monkeypatch.setattr(messages, "MAX_BATCH", 3)
    await leased(api, "a", "b")

    def fail(_operation: object) -> None:
        if len(api.proposed) == failing - 1:
            raise Overloaded

    api.before = fail
    reply = await api.request("POST", PATH, {"request_ids": ["a", "b"]})
    assert reply.body["type"] == f"urn:timeball:problem:{problem}"
