"""One request on its way to its response: negotiate, forward or handle, and render.

Handlers raise; this is the one place where an exception becomes a problem document.
"""

# Compiled with mypyc.

from __future__ import annotations

from collections.abc import Awaitable
from typing import TYPE_CHECKING

from timeball.client.errors import Unavailable
from timeball.cluster.api.encoding.codec import CONTENT_TYPES, encode, negotiate
from timeball.cluster.api.router import Route
from timeball.cluster.dispatch.errors import NotServing
from timeball.cluster.http.messages import APPLIED_INDEX, Deferred, HandlerResult, Request, Response
from timeball.cluster.raft.errors import NotLeader
from timeball.cluster.runtime.eager_task import EagerTask
from timeball.cluster.runtime.promise import Promise, Watcher

if TYPE_CHECKING:
    from timeball.cluster.api.app import Application


class RequestTask(Promise[Response | None], Watcher):
    """The response to a request, whatever its handler raises; None if that was cancelled."""

    __slots__ = ("_application", "_deferred", "_rendered", "_route", "_running", "request")

    def __init__(self, application: Application, request: Request) -> None:
        super().__init__()
        self._application = application
        self.request = request
        self._route: Route | None = None
        # Where it stands.
        self._running: EagerTask | None = None
        self._deferred: Deferred | None = None
        self._rendered: Response | None = None

    def begin(self) -> None:
        """Handle it as far as can be done without waiting, which may be to its end."""
        application, request = self._application, self.request
        begun: Deferred | Awaitable[HandlerResult | Response] | None = None
        try:
            route = self._route = application.route(request)
            if not route.plain:
                _negotiate(request)
            if application.serves(route):
                begun = route.handler(request)
        except Exception as error:  # noqa: BLE001 — all are rendered
            self._refuse(error)
        if isinstance(begun, Deferred):
            self._deferred = begun
            begun.promise.watch(self)
        elif self._rendered is None:
            self._run(begun)
        else:
            self.give()

    def cancel(self) -> None:
        """Nobody is left to take the response; it is settled when its handler has ended."""
        if self._running is not None:
            self._running.cancel()
        elif not self._done:
            deferred, self._deferred = self._deferred, None
            if deferred is not None:
                deferred.promise.abandon()
            rendered, self._rendered = self._rendered, None
            _drop(rendered)
            self.set_result(None)

    def abandon(self) -> None:
        """Cancel it, or drop the response that is there already."""
        super().abandon()
        self.cancel()
        _drop(self._result)

    def give(self) -> None:
        """Settle it with what was rendered, if something was."""
        response, self._rendered = self._rendered, None
        if response is not None:
            self._application.count(self._route, response.status)
            self.set_result(response)

    def _render(self, answer: HandlerResult, position: str) -> Response:
        form, headers = self.request.response_format, answer.headers
        headers[APPLIED_INDEX] = position
        body = encode(answer.message, form)
        return Response(answer.status, body, CONTENT_TYPES[form], headers, answer.undelivered)

    def _refuse(self, error: Exception) -> None:
        """Render a handler's error, unless it says that nothing was done here: the new leader may
        be known already, and what has no response is forwarded."""
        if not isinstance(error, (NotLeader, NotServing)):
            self._rendered = self._application.refuse(self.request, error)

    # --- a deferred answer -------------------------------------------------------------------

    def settled(self) -> None:
        """What it waited for is there."""
        self._application.answer_soon(self)

    def resume(self, position: str) -> int:
        """Render the response for `give`, unless it is cancelled by now; its size in bytes."""
        deferred, self._deferred = self._deferred, None
        if deferred is None:
            return 0
        try:
            self._rendered = self._render(deferred.answer(), position)
        except Exception as error:  # noqa: BLE001 — all are rendered
            self._refuse(error)
        if self._rendered is None:
            self._run(None)
            return 0
        return len(self._rendered.body)

    # --- the answer of a coroutine, or of the leader -------------------------------------------

    def _run(self, handler: Awaitable[HandlerResult | Response] | None) -> None:
        self._running = EagerTask(self._respond(handler), self._ran)
        self._running.start()

    async def _respond(self, handler: Awaitable[HandlerResult | Response] | None) -> None:
        application = self._application
        if handler is not None:
            try:
                answer = await handler
                if isinstance(answer, HandlerResult):
                    answer = self._render(answer, application.position())
                self._rendered = answer
            except Exception as error:  # noqa: BLE001 — all are rendered
                self._refuse(error)
        if self._rendered is None:
            assert self._route is not None, "else it is refused"
            try:
                self._rendered = await self._forward(self._route)
            except Exception as error:  # noqa: BLE001 — all are rendered
                self._rendered = application.refuse(self.request, error)

    async def _forward(self, route: Route) -> Response:
        """The leader's response; without a leader, this node's own if the route allows that."""
        application = self._application
        try:
            return await application.forward(route, self.request)
        except Unavailable:
            if not route.prefers_leader:
                raise
        handler = route.handler(self.request)
        assert not isinstance(handler, Deferred), "such a route is a read"
        answer = await handler
        if isinstance(answer, HandlerResult):
            return self._render(answer, application.position())
        return answer

    def _ran(self) -> None:
        self._running = None
        if self._rendered is None:
            self.set_result(None)
        else:
            self.give()


def _negotiate(request: Request) -> None:
    headers = request.headers
    request.body_format, request.response_format = negotiate(
        headers.get("accept", ""), headers.get("content-type", "") if request.body else None
    )


def _drop(response: Response | None) -> None:
    if response is not None and response.undelivered is not None:
        response.undelivered()
