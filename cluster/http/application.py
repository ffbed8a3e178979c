"""From a request to its response: route, negotiate, forward or handle, and render.

Handlers raise; this is the one place where an exception becomes a problem document. Deferred
answers whose promises were settled in one turn of the loop are given together in the next.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from timeball.client.errors import NotAcceptable, TimeballError, Unavailable
from timeball.cluster.dispatch.errors import NotServing
from timeball.cluster.dispatch.promise import Promise, Watcher
from timeball.cluster.http.codec import CONTENT_TYPES, answer_form, body_form, encode, negotiate
from timeball.cluster.http.eager import Eager
from timeball.cluster.http.exchange import (
    APPLIED_INDEX,
    HOPS,
    Answered,
    Deferred,
    Form,
    Request,
    Response,
)
from timeball.cluster.http.forward import Forwarder
from timeball.cluster.http.problems import ELECTION_MS, as_timeball_error, problem_response
from timeball.cluster.http.routes import Route, Router
from timeball.cluster.raft.errors import DiskFull, NotLeader

GATHERED_BYTES: Final = 16_384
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
        self._settled: list[Exchange] = []
        self.answers: dict[tuple[str, str, int], int] = {}
        """How many answers were given, by method, route pattern and status."""

    async def handle(self, request: Request) -> Response:
        """Answer one request; raises nothing but cancellation."""
        exchange = Exchange(self, request)
        exchange.begin()
        return await exchange.wait()

    def refuse(self, request: Request, error: Exception) -> Response:
        """The problem document for `error`, in the form that the client seems to accept."""
        public = as_timeball_error(error, leader_url=self._forwarder.leader_url() or "")
        response = problem_response(public, _accepted_form(request))
        response.headers[APPLIED_INDEX] = self.position()
        return response

    # --- what exchanges call -----------------------------------------------------------------

    def route(self, request: Request) -> Route:
        """Its route; raises NotFound, MethodNotAllowed or InvalidRequest."""
        route, request.parameters = self._router.find(request.method, request.path)
        return route

    def serves(self, route: Route) -> bool:
        """Whether it is for this node to answer."""
        return not route.leader or self._serving()

    def position(self) -> str:
        """How far the state is that this node answers from: also what it does not find may be
        known to others by now."""
        return str(self._applied_index())

    def count(self, route: Route | None, status: int) -> None:
        """An answer is given."""
        counted = ("", "", status) if route is None else (route.method, route.pattern, status)
        self.answers[counted] = self.answers.get(counted, 0) + 1

    def answer_soon(self, exchange: Exchange) -> None:
        """Not now: promises are settled in the midst of the work on an entry."""
        if not self._settled:
            asyncio.get_running_loop().call_soon(self._answer_settled)
        self._settled.append(exchange)

    def _answer_settled(self) -> None:
        settled, self._settled = self._settled, []
        position = self.position()
        given = size = 0
        for rendered, exchange in enumerate(settled):
            size += exchange.render(position)
            if size >= GATHERED_BYTES or rendered + 1 == len(settled):
                for each in settled[given : rendered + 1]:
                    each.give()
                given, size = rendered + 1, 0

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
        return await self._forwarder.forward(request, write=route.write)


class Exchange(Promise[Response], Watcher):
    """One request on its way to its response; fails with nothing but cancellation."""

    __slots__ = ("_application", "_deferred", "_rendered", "_route", "_running", "request")

    def __init__(self, application: Application, request: Request) -> None:
        super().__init__()
        self._application = application
        self.request = request
        self._route: Route | None = None
        # Where it stands; one of these at most.
        self._running: Eager | None = None
        self._deferred: Deferred | None = None
        self._rendered: Response | None = None

    def begin(self) -> None:
        """Handle it as far as can be done without waiting, which may be to its end."""
        application, request = self._application, self.request
        begun: Deferred | Awaitable[Answered | Response]
        try:
            route = self._route = application.route(request)
            if not route.plain:
                _negotiate(request)
            if application.serves(route):
                begun = route.handler(request)
            else:
                begun = application.forward(route, request)
        except Exception as error:  # noqa: BLE001 — to be rendered
            begun = _raising(error)
        if isinstance(begun, Deferred):
            self._deferred = begun
            begun.promise.watch(self)
        else:
            self._run(begun)

    def abandon(self) -> None:
        """Cancel the handler; who watches is still told when it has ended."""
        deferred, self._deferred = self._deferred, None
        if deferred is not None:
            deferred.promise.abandon()
            self.set_exception(asyncio.CancelledError())
        elif self._running is not None:
            self._running.cancel()
        elif self._result is not None and self._result.undelivered is not None:
            self._result.undelivered()

    # --- a deferred answer -------------------------------------------------------------------

    def settled(self) -> None:
        """What it waited for is there."""
        self._application.answer_soon(self)

    def render(self, position: str) -> int:
        """Make the response that `give` gives, unless nobody waits any more; its bytes."""
        deferred, self._deferred = self._deferred, None
        if deferred is None:
            return 0
        try:
            self._rendered = _render(deferred.answer(), self.request.answer_form, position)
            return len(self._rendered.body)
        except Exception as error:  # noqa: BLE001 — to be rendered
            failing = _raising(error)
        self._run(failing)
        return 0

    def give(self) -> None:
        """Settle it with what was rendered, if something was."""
        response, self._rendered = self._rendered, None
        if response is not None:
            self._application.count(self._route, response.status)
            self.set_result(response)

    # --- any other, and every error ----------------------------------------------------------

    def _run(self, begun: Awaitable[Answered | Response]) -> None:
        self._running = Eager(self._respond(begun), self._ran)
        self._running.start()

    async def _respond(self, begun: Awaitable[Answered | Response]) -> None:
        application, request = self._application, self.request
        answer: Answered | Response | None
        try:
            try:
                answer = await begun
            except (NotLeader, NotServing):
                answer = None  # nothing was done here: the new leader may be known already
            if answer is None:
                assert self._route is not None, "its handler has raised"
                answer = await application.forward(self._route, request)
            if isinstance(answer, Answered):
                answer = _render(answer, request.answer_form, application.position())
            self._rendered = answer
        except Exception as error:  # noqa: BLE001 — the one place that renders them all
            self._rendered = application.refuse(request, error)

    def _ran(self) -> None:
        self._running = None
        if self._rendered is None:
            self.set_exception(asyncio.CancelledError())
        else:
            self.give()


async def _raising(error: Exception) -> Response:
    raise error


def _render(answer: Answered, form: Form, position: str) -> Response:
    answer.headers[APPLIED_INDEX] = position
    body = encode(answer.message, form)
    return Response(answer.status, body, CONTENT_TYPES[form], answer.headers, answer.undelivered)


def _negotiate(request: Request) -> None:
    headers = request.headers
    request.body_form, request.answer_form = negotiate(
        headers.get("accept", ""), headers.get("content-type", "") if request.body else None
    )


def _accepted_form(request: Request) -> Form:
    """Like negotiation, but never refuses: a problem is told in JSON if nothing else fits."""
    default: Form = "json"
    try:
        if request.headers.get("content-type"):
            default = body_form(request.headers["content-type"])
    except TimeballError:
        default = "json"
    try:
        return answer_form(request.headers.get("accept", ""), default)
    except NotAcceptable:
        return default
