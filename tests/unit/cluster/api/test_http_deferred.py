"""Deferred handlers, from a connection's request to its transport, one loop iteration at a time."""

import asyncio
import traceback
from typing import Any

import pytest

from timeball.client.errors import InvalidRequest
from timeball.cluster.api.encoding.handler_results import Deferred, HandlerResult
from timeball.cluster.api.pipeline.app import RENDER_BATCH_BYTES, ApiApplication, GroupAccess
from timeball.cluster.api.pipeline.router import Route
from timeball.cluster.http.connection import Connection
from timeball.cluster.http.messages import Request, Response
from timeball.cluster.http.server import HttpServer
from timeball.cluster.raft.errors import NotLeader, Overloaded
from timeball.cluster.runtime.inline_future import InlineFuture

REQUEST = b"GET / HTTP/1.1\r\n\r\n"


class Echo(Deferred):
    """Responds with the result of its future."""

    def __init__(self, story: list[str]) -> None:
        super().__init__(InlineFuture())
        self.trace = story

    def finish(self) -> HandlerResult:
        message = self.future.result()
        self.trace.append("rendered")
        return HandlerResult(message, undelivered=lambda: self.trace.append("undelivered"))


class FakeTransport(asyncio.Transport):
    """Records the status of each response."""

    def __init__(self, story: list[str]) -> None:
        super().__init__()
        self.trace = story
        self.closing = False

    def write(self, data: Any) -> None:
        self.trace.append(data.split()[1].decode())

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        pass

    def is_closing(self) -> bool:
        return self.closing

    def abort(self) -> None:
        self.trace.append("aborted")
        self.closing = True


class Leader:
    """The target of forwarded requests."""

    def leader_url(self) -> str:
        return "http://there"

    async def forward(self, _request: Request, *, write: bool) -> Response:
        return Response(202)


class Harness:
    """A server with one route; `trace` lists what has happened, in order."""

    def __init__(self) -> None:
        self.trace: list[str] = []
        self.futures: list[InlineFuture[Any]] = []
        self.leader: Any = Leader()
        self.application = ApiApplication(
            [Route(method="GET", pattern="/", handler=self._handle)],
            GroupAccess(
                serving=lambda: True,
                has_space=lambda: True,
                applied_index=lambda: 7,
                forwarder=self.leader,
            ),
        )
        self.server = HttpServer(self.application, "", 0)

    def _handle(self, _request: Request) -> Deferred:
        deferred = Echo(self.trace)
        self.futures.append(deferred.future)
        return deferred

    def send_request(self, data: bytes = REQUEST) -> Connection:
        connection = Connection(self.server)
        connection.connection_made(FakeTransport(self.trace))
        connection.data_received(data)
        return connection


async def test_small_deferred_responses_are_batched_and_large_ones_sent_at_once() -> None:
    harness = Harness()
    for message in ("x" * RENDER_BATCH_BYTES, "a", "b"):
        harness.send_request()
        harness.futures[-1].set_result(message)
    assert harness.trace == [], "nothing is rendered while the future is settled"
    await asyncio.sleep(0)
    assert harness.trace == ["rendered", "200", "rendered", "rendered", "200", "200"]
    assert harness.application.response_counts == {("GET", "/", 200): 3}


async def test_pipelined_requests_wait_for_a_deferred_response() -> None:
    harness = Harness()
    connection = harness.send_request(REQUEST + b"GET /x HTTP/1.1\r\n\r\n" * 700 + REQUEST)
    (first,) = harness.futures
    first.set_result("")
    await asyncio.sleep(0)
    assert harness.trace == ["rendered", "200", *["404"] * 700], "more than recursion could handle"
    assert len(harness.futures) == 2
    assert connection.busy


@pytest.mark.parametrize(("error", "status"), [(Overloaded(), "503"), (NotLeader("b"), "202")])
async def test_failed_future_becomes_an_error_response_or_is_forwarded(
    error: Exception, status: str
) -> None:
    harness = Harness()
    harness.send_request()
    harness.futures[0].set_exception(error)
    await asyncio.sleep(0)
    assert harness.trace == [status]


@pytest.mark.parametrize("settled", [False, True])
async def test_disconnect_before_a_deferred_response_abandons_its_future(
    settled: bool,
) -> None:
    harness = Harness()
    connection = harness.send_request()
    (future,) = harness.futures
    if settled:
        future.set_result("")
    connection.connection_lost(None)
    await asyncio.sleep(0)
    assert future._watcher is None
    assert "rendered" not in harness.trace
    assert not harness.server._connections


async def test_response_to_a_cancelled_caller_is_marked_undelivered() -> None:
    harness = Harness()
    asking = asyncio.create_task(harness.application.handle(Request("GET", "/")))
    await asyncio.sleep(0)
    harness.futures[0].set_result("")
    asking.cancel()
    with pytest.raises(asyncio.CancelledError):
        await asking
    assert harness.trace == ["rendered", "undelivered"]


async def test_error_while_rendering_deferred_responses_aborts_their_connections() -> None:
    harness = Harness()
    errors: list[Any] = []
    asyncio.get_running_loop().set_exception_handler(lambda _loop, context: errors.append(context))
    for _ in range(3):
        harness.send_request()
    harness.leader.leader_url = None  # no problem document can be made
    harness.futures[0].set_result("")
    harness.futures[1].set_exception(InvalidRequest.at("body", "it is bad"))
    harness.futures[2].set_result("")
    await asyncio.sleep(0)
    assert harness.trace == ["rendered", "undelivered", "aborted", "aborted", "aborted"]
    assert [type(context["exception"]) for context in errors] == [TypeError]


def test_traceback_of_an_error_shared_by_many_futures_does_not_grow() -> None:
    error = Overloaded()
    lengths = set()
    for _ in range(3):
        future: InlineFuture[None] = InlineFuture()
        future.set_exception(error)
        with pytest.raises(Overloaded):
            future.result()
        lengths.add(len(traceback.extract_tb(error.__traceback__)))
    assert len(lengths) == 1
