"""Deferred handlers, from a connection's request to its transport, one loop iteration at a time."""

from __future__ import annotations

import asyncio
import traceback
from typing import Any

import pytest

from timeball.client.errors import InvalidRequest
from timeball.cluster.api.app import RENDER_BATCH_BYTES, ApiApplication, GroupAccess
from timeball.cluster.api.handler import Deferred, HandlerResult
from timeball.cluster.api.router import Route
from timeball.cluster.http.connection import Connection
from timeball.cluster.http.messages import Request, Response
from timeball.cluster.http.server import HttpServer
from timeball.cluster.raft.errors import NotLeader, Overloaded
from timeball.cluster.runtime.promise import Promise

ASK = b"GET / HTTP/1.1\r\n\r\n"


class Echo(Deferred):
    """Answers with what its promise is settled with."""

    def __init__(self, story: list[str]) -> None:
        super().__init__(Promise())
        self.story = story

    def finish(self) -> HandlerResult:
        message = self.promise.result()
        self.story.append("rendered")
        return HandlerResult(message, undelivered=lambda: self.story.append("undelivered"))


class Wire(asyncio.Transport):
    """Tells the status of each answer."""

    def __init__(self, story: list[str]) -> None:
        super().__init__()
        self.story = story
        self.closing = False

    def write(self, data: Any) -> None:
        self.story.append(data.split()[1].decode())

    def is_closing(self) -> bool:
        return self.closing

    def abort(self) -> None:
        self.story.append("aborted")
        self.closing = True


class Leader:
    """Where requests are forwarded to."""

    def leader_url(self) -> str:
        return "http://there"

    async def forward(self, _request: Request, *, write: bool) -> Response:
        return Response(202)


class Desk:
    """A server with one route; `story` is what has happened, in order."""

    def __init__(self) -> None:
        self.story: list[str] = []
        self.promises: list[Promise[Any]] = []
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
        deferred = Echo(self.story)
        self.promises.append(deferred.promise)
        return deferred

    def ask(self, data: bytes = ASK) -> Connection:
        connection = Connection(self.server)
        connection.connection_made(Wire(self.story))
        connection.data_received(data)
        return connection


async def test_small_deferred_responses_are_batched_and_large_ones_sent_at_once() -> None:
    desk = Desk()
    for message in ("x" * RENDER_BATCH_BYTES, "a", "b"):
        desk.ask()
        desk.promises[-1].set_result(message)
    assert desk.story == [], "not within the work of who settles"
    await asyncio.sleep(0)
    assert desk.story == ["rendered", "200", "rendered", "rendered", "200", "200"]
    assert desk.application.response_counts == {("GET", "/", 200): 3}


async def test_pipelined_requests_wait_for_a_deferred_response() -> None:
    desk = Desk()
    connection = desk.ask(ASK + b"GET /x HTTP/1.1\r\n\r\n" * 700 + ASK)
    (first,) = desk.promises
    first.set_result("")
    await asyncio.sleep(0)
    assert desk.story == ["rendered", "200", *["404"] * 700], "more than could be nested"
    assert len(desk.promises) == 2
    assert connection.busy


@pytest.mark.parametrize(("error", "status"), [(Overloaded(), "503"), (NotLeader("b"), "202")])
async def test_failed_promise_becomes_an_error_response_or_is_forwarded(
    error: Exception, status: str
) -> None:
    desk = Desk()
    desk.ask()
    desk.promises[0].set_exception(error)
    await asyncio.sleep(0)
    assert desk.story == [status]


@pytest.mark.parametrize("settled", [False, True])
async def test_disconnect_before_a_deferred_response_abandons_its_promise(
    settled: bool,
) -> None:
    desk = Desk()
    connection = desk.ask()
    (promise,) = desk.promises
    if settled:
        promise.set_result("")
    connection.connection_lost(None)
    await asyncio.sleep(0)
    assert promise._watcher is None
    assert "rendered" not in desk.story
    assert not desk.server._connections


async def test_response_to_a_cancelled_caller_is_marked_undelivered() -> None:
    desk = Desk()
    asking = asyncio.create_task(desk.application.handle(Request("GET", "/")))
    await asyncio.sleep(0)
    desk.promises[0].set_result("")
    asking.cancel()
    with pytest.raises(asyncio.CancelledError):
        await asking
    assert desk.story == ["rendered", "undelivered"]


async def test_error_while_rendering_deferred_responses_aborts_their_connections() -> None:
    desk = Desk()
    told: list[Any] = []
    asyncio.get_running_loop().set_exception_handler(lambda _loop, context: told.append(context))
    for _ in range(3):
        desk.ask()
    desk.leader.leader_url = None  # no problem document can be made
    desk.promises[0].set_result("")
    desk.promises[1].set_exception(InvalidRequest.at("body", "it is bad"))
    desk.promises[2].set_result("")
    await asyncio.sleep(0)
    assert desk.story == ["rendered", "undelivered", "aborted", "aborted", "aborted"]
    assert [type(context["exception"]) for context in told] == [TypeError]


def test_traceback_of_an_error_shared_by_many_promises_does_not_grow() -> None:
    error = Overloaded()
    lengths = set()
    for _ in range(3):
        promise: Promise[None] = Promise()
        promise.set_exception(error)
        with pytest.raises(Overloaded):
            promise.result()
        lengths.add(len(traceback.extract_tb(error.__traceback__)))
    assert len(lengths) == 1
