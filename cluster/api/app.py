"""What all requests of a node share: routes, the way to the leader, and the turn of their answers.

Deferred answers whose promises were settled in one turn of the loop are given together in the next.
"""

# Compiled with mypyc.

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Final

from timeball.client.errors import NotAcceptable, TimeballError, Unavailable
from timeball.cluster.api.encoding.codec import body_format, response_format
from timeball.cluster.api.forwarding.forwarder import Forwarder
from timeball.cluster.api.handling import RequestTask
from timeball.cluster.api.problems import ELECTION_MS, as_timeball_error, problem_response
from timeball.cluster.api.router import Route, Router
from timeball.cluster.http.messages import (
    APPLIED_INDEX,
    HOPS,
    Format,
    Request,
    Response,
)
from timeball.cluster.raft.errors import DiskFull

LEADER: Final = "Timeball-Leader"
"""Names the leader in a forwarded response, so that the client can write to it directly."""
RENDER_BATCH_BYTES: Final = 16_384
"""Of answers, so much is rendered before any is given: to render and to write push each other out
of the processor's caches. No more, for the first waits for the last."""


class Application:
    """Answers requests; knows nothing of sockets."""

    def __init__(
        self,
        routes: Iterable[Route],
        *,
        serving: Callable[[], bool],
        has_room: Callable[[], bool],
        applied_index: Callable[[], int],
        forwarder: Forwarder,
    ) -> None:
        """`serving` tells whether this node is the leader and has taken up its duties; `has_room`
        whether its disk has room to lead on."""
        self._router = Router(routes)
        self._serving = serving
        self._has_room = has_room
        self._applied_index = applied_index
        self._forwarder = forwarder
        self._settled: list[RequestTask] = []
        self.answers: dict[tuple[str, str, int], int] = {}
        """How many answers were given, by method, route pattern and status."""

    async def handle(self, request: Request) -> Response:
        """Answer one request from within this process; raises nothing but cancellation."""
        handling = RequestTask(self, request)
        handling.begin()
        response = await handling.wait()
        if response is None:
            raise asyncio.CancelledError
        return response

    def refuse(self, request: Request, error: Exception) -> Response:
        """The problem document for `error`, in the form that the client seems to accept."""
        public = as_timeball_error(error, leader_url=self._forwarder.leader_url() or "")
        response = problem_response(public, _accepted_form(request))
        response.headers[APPLIED_INDEX] = self.position()
        return response

    # --- what handlings call -----------------------------------------------------------------

    def route(self, request: Request) -> Route:
        """Its route; raises NotFound, MethodNotAllowed or InvalidRequest."""
        route, request.parameters = self._router.find(request.method, request.path)
        return route

    def serves(self, route: Route) -> bool:
        """Whether it is for this node to answer."""
        return not (route.leader or route.prefers_leader) or self._serving()

    def position(self) -> str:
        """How far the state is that this node answers from: also what it does not find may be
        known to others by now."""
        return str(self._applied_index())

    def count(self, route: Route | None, status: int) -> None:
        """An answer is given."""
        counted = ("", "", status) if route is None else (route.method, route.pattern, status)
        self.answers[counted] = self.answers.get(counted, 0) + 1

    def answer_soon(self, handling: RequestTask) -> None:
        """Not now: promises are settled in the midst of the work on an entry."""
        if not self._settled:
            asyncio.get_running_loop().call_soon(self._answer_settled)
        self._settled.append(handling)

    def _answer_settled(self) -> None:
        settled, self._settled = self._settled, []
        position = self.position()
        given = size = 0
        try:
            for place, handling in enumerate(settled):
                size += handling.resume(position)
                if size >= RENDER_BATCH_BYTES or place + 1 == len(settled):
                    for each in settled[given : place + 1]:
                        each.give()
                    given, size = place + 1, 0
        finally:  # a defect, which the loop logs, must leave nobody waiting for ever
            for handling in settled[given:]:
                handling.cancel()

    async def forward(self, route: Route, request: Request) -> Response:
        """The leader's answer; raises what is to be answered instead."""
        if HOPS.lower() in request.headers:
            raise Unavailable(
                "this node does not lead (any more)",
                retry_after_ms=ELECTION_MS,
                leader=self._forwarder.leader_url() or "",
            )
        if route.write and self._forwarder.leader_url() is None and not self._has_room():
            raise DiskFull("the disk has too little room, and no other node leads")
        response = await self._forwarder.forward(request, write=route.write)
        if leader := self._forwarder.leader_url():
            response.headers[LEADER] = leader
        return response


def _accepted_form(request: Request) -> Format:
    """Like negotiation, but never refuses: a problem is told in JSON if nothing else fits."""
    default: Format = "json"
    try:
        if request.headers.get("content-type"):
            default = body_format(request.headers["content-type"])
    except TimeballError:
        default = "json"
    try:
        return response_format(request.headers.get("accept", ""), default)
    except NotAcceptable:
        return default
