"""Forwarding to the leader: the response, and the error for each kind of failure."""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable

import aiohttp
import msgspec
import pytest
import pytest_asyncio

from timeball.client import messages
from timeball.client.errors import InvalidRequest, OutcomeUnknown, Overloaded, Unavailable
from timeball.cluster.api.encoding.handler_results import HandlerResult
from timeball.cluster.api.pipeline import forwarder as forward
from timeball.cluster.api.pipeline.app import ApiApplication, GroupAccess
from timeball.cluster.api.pipeline.forwarder import Forwarder
from timeball.cluster.api.pipeline.router import Route
from timeball.cluster.dev.local_cluster import LOOPBACK, free_ports
from timeball.cluster.http.messages import Request
from timeball.cluster.raft.errors import NotLeader
from timeball.cluster.runtime.eager_task import EagerTask

LIMIT_S = 20.0
ME = "http://me"
Peer = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


class Leader:
    """A fake leader on a real socket."""

    def __init__(self) -> None:
        (self.port,) = free_ports(1)
        self.url: str | None = f"http://{LOOPBACK}:{self.port}"
        self.heads: list[bytes] = []
        self.bodies: list[bytes] = []
        self.disconnected = asyncio.Event()
        self.response: bytes | None = None
        """None: close the connection after the request; empty: never answer."""
        self.request_received = asyncio.Event()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while True:
                head, body = await self._request(reader)
                self.heads.append(head)
                self.bodies.append(body)
                self.request_received.set()
                if self.response is None:
                    return
                writer.write(self.response)
                await writer.drain()
        except ConnectionError, asyncio.IncompleteReadError:
            return
        finally:
            self.disconnected.set()
            writer.close()

    async def _request(self, reader: asyncio.StreamReader) -> tuple[bytes, bytes]:
        head = await reader.readuntil(b"\r\n\r\n")
        for line in head.split(b"\r\n"):
            if line.lower().startswith(b"content-length:"):
                return head, await reader.readexactly(int(line.split(b":")[1]))
        return head, b""


@pytest_asyncio.fixture
async def leader() -> AsyncIterator[Leader]:
    leader = Leader()
    server = await asyncio.start_server(leader.serve, LOOPBACK, leader.port)
    yield leader
    server.close()
    await server.wait_closed()


@pytest_asyncio.fixture
async def forwarder(leader: Leader) -> AsyncIterator[Forwarder]:
    forwarder = Forwarder(lambda: leader.url, ME)
    await forwarder.start()
    yield forwarder
    await forwarder.stop()


def request(path: str = "/v1/jobs", **headers: str) -> Request:
    return Request(method="POST", path=path, headers=headers, body=b"{}", body_format="json")


def raw_response(status: str, body: bytes, *headers: str) -> bytes:
    lines = [f"HTTP/1.1 {status}", f"Content-Length: {len(body)}", *headers, "", ""]
    return "\r\n".join(lines).encode() + body


async def test_forwarding_returns_the_leader_response_unchanged(
    leader: Leader, forwarder: Forwarder
) -> None:
    leader.response = raw_response(
        "201 Created", b"\xc0", "Location: /v1/jobs/7", "Content-Type: application/msgpack"
    )
    sent = request("/v1/jobs/a%2Fb", **{"idempotency-key": "k", "cookie": "c"})
    sent.query = "digest=true"
    response = await forwarder.forward(sent, write=True)
    assert (response.status, response.body) == (201, b"\xc0")
    assert response.content_type == "application/msgpack"
    assert response.headers["Location"] == "/v1/jobs/7"
    head = leader.heads[0].lower()
    assert head.startswith(b"post /v1/jobs/a%2fb?digest=true http/1.1\r\n")
    assert b"timeball-hops: 1" in head
    assert b"idempotency-key: k" in head
    assert b"cookie" not in head


@pytest.mark.parametrize("method", ["PUT", "DELETE", "PATCH", "POST"])
async def test_forwarded_write_is_not_resent_when_its_response_is_lost(
    leader: Leader, forwarder: Forwarder, method: str
) -> None:
    with pytest.raises(OutcomeUnknown):
        await forwarder.forward(Request(method=method, path="/v1/jobs/7"), write=True)
    assert len(leader.heads) == 1


async def test_header_that_is_not_valid_text_is_not_forwarded(
    leader: Leader, forwarder: Forwarder
) -> None:
    """Sending it would fail midway, and the leader would wait for the rest of the request."""
    leader.response = raw_response("200 OK", b"{}", "Preference-Applied: return=minimal")
    sent = request(prefer="caf\udce9", accept="application/json")
    response = await forwarder.forward(sent, write=True)
    assert response.headers == {"Preference-Applied": "return=minimal"}
    assert b"prefer:" not in leader.heads[0].lower()
    with pytest.raises(InvalidRequest, match="idempotency-key"):
        await forwarder.forward(request(**{"idempotency-key": "caf\udce9"}), write=True)
    assert len(leader.heads) == 1


async def test_head_request_is_forwarded_as_get(leader: Leader, forwarder: Forwarder) -> None:
    """The follower's connection omits the body, as it does for a local response."""
    leader.response = raw_response("200 OK", b"{}")
    head = Request(method="HEAD", path="/v1/cluster/nodes/a")
    response = await forwarder.forward(head, write=False)
    assert (response.status, response.body) == (200, b"{}")
    assert leader.heads[0].startswith(b"GET ")


@pytest.mark.parametrize("path", ["/v1/jobs", "/v1/claims"])
async def test_forwarding_works_outside_an_asyncio_task(
    leader: Leader, forwarder: Forwarder, path: str
) -> None:
    async def handle() -> None:
        statuses.append((await forwarder.forward(request(path), write=True)).status)

    statuses: list[int] = []
    ended = asyncio.Event()
    leader.response = raw_response("200 OK", b"{}")
    EagerTask(handle(), ended.set).start()
    await asyncio.wait_for(ended.wait(), LIMIT_S)
    assert statuses == [200]


async def test_lost_leader_response_makes_a_write_unknown_and_a_read_unavailable(
    leader: Leader, forwarder: Forwarder
) -> None:
    with pytest.raises(OutcomeUnknown):
        await forwarder.forward(request(), write=True)
    with pytest.raises(Unavailable):
        await forwarder.forward(request(), write=False)
    assert len(leader.heads) == 2, "a lost write is never sent twice by the node"


async def test_forwarding_without_a_reachable_leader_fails_as_not_applied(
    leader: Leader, forwarder: Forwarder
) -> None:
    for url in (None, ME, f"http://{LOOPBACK}:{free_ports(1)[0]}"):
        leader.url = url
        with pytest.raises(Unavailable) as caught:
            await forwarder.forward(request(), write=True)
        assert caught.value.outcome == "not_applied"
        assert caught.value.retry_after_ms > 0
    assert not leader.heads


async def test_client_disconnect_closes_the_forwarded_connection(
    leader: Leader, forwarder: Forwarder
) -> None:
    leader.response = b""
    forwarding = asyncio.ensure_future(forwarder.forward(request(), write=False))
    await asyncio.wait_for(leader.request_received.wait(), LIMIT_S)
    forwarding.cancel()
    await asyncio.wait_for(leader.disconnected.wait(), LIMIT_S)


async def test_complete_report_is_forwarded_even_if_its_client_disconnects(
    leader: Leader, forwarder: Forwarder
) -> None:
    """A report counts even if its worker disconnects in the same loop iteration."""

    async def handle() -> None:
        await forwarder.forward(request("/v1/executions/complete"), write=True)

    leader.response = raw_response("200 OK", b"{}")
    ended = asyncio.Event()
    handling = EagerTask(handle(), ended.set)
    handling.start()
    handling.cancel()
    await asyncio.wait_for(ended.wait(), LIMIT_S)
    assert not leader.heads
    await heads(leader, 1)


def claim() -> Request:
    body = msgspec.json.encode(messages.Claim(worker="w", request_id="a b/c"))
    return Request(method="POST", path="/v1/claims", body=body, body_format="json")


async def heads(leader: Leader, count: int) -> None:
    async with asyncio.timeout(LIMIT_S):
        while len(leader.heads) < count:
            leader.request_received.clear()
            await leader.request_received.wait()


WITHDRAW = b"POST /v1/claims/withdraw HTTP/1.1\r\n"


async def test_forwarded_claim_is_withdrawn_when_its_client_disconnects(
    leader: Leader, forwarder: Forwarder
) -> None:
    leader.response = b""
    claiming = asyncio.ensure_future(forwarder.forward(claim(), write=True))
    await heads(leader, 1)
    leader.response = raw_response("200 OK", b"{}")
    claiming.cancel()
    await heads(leader, 2)
    assert leader.heads[1].startswith(WITHDRAW)
    body = msgspec.msgpack.decode(leader.bodies[1], type=messages.Withdrawals)
    assert body.request_ids == ["a b/c"]


async def test_claim_withdrawal_survives_a_leader_change(
    leader: Leader, forwarder: Forwarder
) -> None:
    leader.response = b""
    claiming = asyncio.ensure_future(forwarder.forward(claim(), write=True))
    await heads(leader, 1)
    url, leader.url = leader.url, None
    claiming.cancel()
    await asyncio.gather(claiming, return_exceptions=True)
    leader.url, leader.response = url, raw_response("200 OK", b"{}")
    await heads(leader, 2)
    assert leader.heads[1].startswith(WITHDRAW)


async def test_repeating_a_forwarded_claim_cancels_its_pending_withdrawal(
    leader: Leader, forwarder: Forwarder
) -> None:
    """Otherwise the withdrawal would release leases that the client has received."""
    leader.response = b""
    claiming = asyncio.ensure_future(forwarder.forward(claim(), write=True))
    await heads(leader, 1)
    url, leader.url = leader.url, None
    claiming.cancel()
    await asyncio.gather(claiming, return_exceptions=True)
    await asyncio.sleep(0)
    assert len(forwarder._withdrawals) == 1
    leader.url, leader.response = url, raw_response("200 OK", b"{}")
    await forwarder.forward(claim(), write=True)
    assert not forwarder._withdrawals
    assert WITHDRAW not in b"".join(leader.heads)


async def test_unrelated_claim_does_not_cancel_a_pending_withdrawal(
    leader: Leader, forwarder: Forwarder
) -> None:
    leader.response = raw_response("200 OK", b"{}")
    response = await forwarder.forward(claim(), write=True)
    assert response.undelivered is not None
    response.undelivered()
    for other in (request("/v1/claims"), request("/v1/claims", **{"timeball-request-id": "a b"})):
        await forwarder.forward(other, write=True)
    await heads(leader, 4)
    assert sum(head.startswith(WITHDRAW) for head in leader.heads) == 1


async def test_malformed_forwarded_claim_is_not_withdrawn_on_disconnect(
    leader: Leader, forwarder: Forwarder, caplog: pytest.LogCaptureFixture
) -> None:
    leader.response = b""
    with caplog.at_level(logging.INFO):
        claiming = asyncio.ensure_future(forwarder.forward(request("/v1/claims"), write=True))
        await heads(leader, 1)
        claiming.cancel()
        await asyncio.gather(claiming, return_exceptions=True)
        await asyncio.sleep(0)
    assert "not withdrawing a malformed claim" in caplog.text
    assert len(leader.heads) == 1


async def test_forwarded_claim_is_withdrawn_if_its_response_is_undelivered(
    leader: Leader, forwarder: Forwarder
) -> None:
    leader.response = raw_response("200 OK", b"{}")
    response = await forwarder.forward(claim(), write=True)
    assert response.undelivered is not None
    response.undelivered()
    await heads(leader, 2)
    assert leader.heads[1].startswith(WITHDRAW)


@pytest.mark.parametrize("next_leader", [None, ME, "http://another"])
@pytest.mark.parametrize("path", ["/v1/jobs", "/v1/claims"])
async def test_forwarded_requests_fail_when_the_leader_changes(
    leader: Leader, forwarder: Forwarder, path: str, next_leader: str | None
) -> None:
    """A leader that is partitioned or suspended closes no connection."""
    leader.response = b""
    writing = asyncio.ensure_future(forwarder.forward(request(path), write=True))
    reading = asyncio.ensure_future(forwarder.forward(request(), write=False))
    await heads(leader, 2)
    leader.url = next_leader
    with pytest.raises(OutcomeUnknown) as unknown:
        await asyncio.wait_for(writing, LIMIT_S)
    with pytest.raises(Unavailable) as unavailable:
        await asyncio.wait_for(reading, LIMIT_S)
    for caught in (unknown.value, unavailable.value):
        assert (caught.retry_after_ms > 0) == (next_leader is None)
    assert len(leader.heads) == 2, "nothing is withdrawn: the client's repeat gets the leases"


async def test_forwarded_request_keeps_waiting_while_the_leader_is_unchanged(
    leader: Leader, forwarder: Forwarder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forward, "LEADER_CHECK_S", 0.0)
    leader.response = b""
    claiming = asyncio.ensure_future(forwarder.forward(claim(), write=True))
    await heads(leader, 1)
    for _ in range(50):
        await asyncio.sleep(0)
    assert not claiming.done()
    leader.url = None
    with pytest.raises(OutcomeUnknown):
        await asyncio.wait_for(claiming, LIMIT_S)
    assert not forwarder._in_flight


async def test_forwarding_timeout_fires_only_when_another_node_becomes_leader(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def request() -> None:
        async with forwarder._while_leader("http://one"):
            for leader in ("http://one", "http://another"):
                leaders.append(leader)
                for _ in range(50):
                    await asyncio.sleep(0)
                outlived.append(leader)

    monkeypatch.setattr(forward, "LEADER_CHECK_S", 0.0)
    leaders, outlived = ["http://one"], list[str]()
    forwarder = Forwarder(lambda: leaders[-1], ME)
    with pytest.raises(TimeoutError):
        await request()
    await forwarder.stop()
    assert outlived == ["http://one"], "it times out when another node leads, not before"


async def test_slow_cancellation_of_one_forwarded_request_does_not_block_others(
    leader: Leader, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An expired timeout cannot be rescheduled, and the leader check must not fail on it."""

    async def run_leader_checks() -> None:
        for _ in range(50):
            await asyncio.sleep(0)

    async def slow() -> None:
        async with forwarder._while_leader("http://one"):
            try:
                await asyncio.Event().wait()
            finally:
                await run_leader_checks()

    async def quick() -> None:
        async with forwarder._while_leader("http://another"):
            await asyncio.Event().wait()

    monkeypatch.setattr(forward, "LEADER_CHECK_S", 0.0)
    leaders = ["http://one"]
    forwarder = Forwarder(lambda: leaders[-1], ME)
    first = asyncio.ensure_future(slow())
    await run_leader_checks()
    leaders.append("http://another")
    second = asyncio.ensure_future(quick())
    with pytest.raises(TimeoutError):
        await first
    leaders.append("http://third")
    ended, _ = await asyncio.wait([second], timeout=LIMIT_S)  # a `wait_for` would raise the same
    assert ended, "the leader check has stopped"
    assert isinstance(second.exception(), TimeoutError)
    await forwarder.stop()


async def test_stopping_node_withdraws_a_claim_at_its_leader_before_the_client_can_retry(
    leader: Leader, forwarder: Forwarder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forward, "WITHDRAW_TIMEOUT_S", LIMIT_S)
    leader.response = b""
    claiming = asyncio.ensure_future(forwarder.forward(claim(), write=True))
    await heads(leader, 1)
    leader.url, leader.response = None, raw_response("200 OK", b"{}")
    forwarder.end_claims()
    with pytest.raises(OutcomeUnknown):
        await claiming
    assert leader.heads[-1].startswith(WITHDRAW)


async def test_stopping_node_does_not_abort_forwarded_writes_in_flight(
    leader: Leader, forwarder: Forwarder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forward, "LEADER_CHECK_S", 0.0)
    leader.response = b""
    creating = asyncio.ensure_future(forwarder.forward(request(), write=True))
    await heads(leader, 1)
    leader.url = None
    forwarder.end_claims()
    done, _ = await asyncio.wait({creating}, timeout=0.05)
    assert not done, "the write is not aborted"
    creating.cancel()


async def test_stopping_node_ends_forwarded_long_polls_and_rejects_new_ones(
    leader: Leader, forwarder: Forwarder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forward, "WITHDRAW_TIMEOUT_S", 0.01)
    leader.response = b""
    claiming = asyncio.ensure_future(forwarder.forward(claim(), write=True))
    await heads(leader, 1)
    forwarder.end_claims()
    with pytest.raises(OutcomeUnknown):
        await claiming
    with pytest.raises(Unavailable):
        await forwarder.forward(claim(), write=True)


@pytest.mark.parametrize("serving", [True, False])
async def test_forwarded_request_is_never_forwarded_again(
    leader: Leader, forwarder: Forwarder, serving: bool
) -> None:
    leader.response = raw_response("200 OK", b"{}", "Content-Type: application/json")

    async def not_leading(_request: Request) -> HandlerResult:
        raise NotLeader("b")

    route = Route(method="POST", pattern="/v1/jobs", handler=not_leading, leader=True)
    application = ApiApplication(
        [route],
        GroupAccess(
            serving=lambda: serving,
            has_space=lambda: True,
            applied_index=lambda: 7,
            forwarder=forwarder,
        ),
    )
    first = request(**{"content-type": "application/json"})
    assert (await application.handle(first)).status == 200
    again = request(**{"content-type": "application/json", "timeball-hops": "1"})
    response = await application.handle(again)
    assert response.status == 503
    problem = msgspec.json.decode(response.body, type=messages.Problem)
    assert problem.type == "urn:timeball:problem:no-leader"
    assert problem.leader == leader.url
    assert response.headers["Retry-After"] == "1"
    assert len(leader.heads) == 1


@pytest.mark.parametrize(
    ("write", "has_space", "status"),
    [(True, False, 507), (True, True, 503), (False, False, 503)],
)
async def test_write_without_a_leader_reports_a_full_disk_if_the_node_has_one(
    write: bool, has_space: bool, status: int
) -> None:
    async def unreached(_request: Request) -> HandlerResult:
        raise AssertionError("this node does not lead")

    route = Route(method="POST", pattern="/v1/jobs", handler=unreached, leader=True, write=write)
    application = ApiApplication(
        [route],
        GroupAccess(
            serving=lambda: False,
            has_space=lambda: has_space,
            applied_index=lambda: 7,
            forwarder=Forwarder(lambda: None, "http://here"),
        ),
    )
    response = await application.handle(request(**{"content-type": "application/json"}))
    assert response.status == status
    assert "Retry-After" in response.headers


async def test_forwarded_claims_beyond_the_limit_are_rejected_and_other_requests_pass(
    leader: Leader, forwarder: Forwarder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forward, "MAX_CLAIMS", 1)
    leader.response = b""
    waiting = asyncio.create_task(forwarder.forward(request("/v1/claims"), write=True))
    await leader.request_received.wait()
    with pytest.raises(Overloaded, match="send claims to the leader") as refused:
        await forwarder.forward(request("/v1/claims"), write=True)
    assert refused.value.leader == leader.url
    leader.response = raw_response("201 Created", b"{}")
    assert (await forwarder.forward(request(), write=True)).status == 201
    waiting.cancel()
    await asyncio.wait([waiting])


async def test_burst_of_claims_opens_few_connections_at_a_time_and_delays_no_create(
    leader: Leader, forwarder: Forwarder, monkeypatch: pytest.MonkeyPatch
) -> None:
    connect, connecting, go = aiohttp.TCPConnector.connect, [], asyncio.Event()

    async def holding_claims(connector, sent, **options):
        if sent.url.path == "/v1/claims":
            connecting.append(sent)
            await go.wait()
        return await connect(connector, sent, **options)

    monkeypatch.setattr(aiohttp.TCPConnector, "connect", holding_claims)
    leader.response = raw_response("200 OK", b"{}")
    claim = request("/v1/claims")
    claims = asyncio.gather(*(forwarder.forward(claim, write=True) for _ in range(20)))
    assert (await forwarder.forward(request(), write=True)).status == 200
    assert len(connecting) == 4
    go.set()
    assert {response.status for response in await claims} == {200}
