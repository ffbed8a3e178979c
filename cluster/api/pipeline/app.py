"""The request pipeline: check the origin, route, authorize, negotiate, handle or forward, render.

It stands between the HTTP server and the endpoints. Each request is a `RequestTask`; start reading
at its `begin`. Handlers raise exceptions, and this is the only place where one becomes a problem
document. A handler returns a coroutine, or a `Deferred`: one future, and the code to run after it.
Creates, claims and small reports are deferred, because a coroutine costs more (decision 0011).
Deferred handlers whose futures settle in one loop iteration are finished together in the next.

Only the leader serves writes. Another node *forwards* them, and relays the leader's response.

A read whose response proves large needs room in the pool of responses. If it has to wait, the
response is discarded and the read is repeated later, so a waiting read holds no memory.

A response that is rendered but never sent must pass through `_report_undelivered`. That releases
the leases in the response to a claim, whose jobs would otherwise wait for them to expire.
"""

# Compiled with mypyc.

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from http import HTTPStatus
from typing import Final, cast

from timeball.client.errors import (
    InvalidRequest,
    NotAcceptable,
    Overloaded,
    TimeballError,
    TooLarge,
    Unavailable,
    UnsupportedMediaType,
)
from timeball.cluster.api.auth.origins import OriginPolicy, grant, preflight_response
from timeball.cluster.api.auth.permissions import PUBLIC, WORK, Permission, Principal
from timeball.cluster.api.auth.revocation import OpenRequests
from timeball.cluster.api.encoding.codec import (
    CONTENT_TYPES,
    body_format,
    negotiate,
    response_format,
)
from timeball.cluster.api.encoding.handler_results import (
    APPLIED_INDEX,
    HOPS,
    REQUEST_RULES,
    Answer,
    Deferred,
    HandlerResult,
    as_result,
    respond,
)
from timeball.cluster.api.encoding.payloads import StoredValue
from timeball.cluster.api.encoding.responses import ResponseEncoder
from timeball.cluster.api.errors.problems import (
    ELECTION_MS,
    RETRY_MS,
    as_timeball_error,
    problem_response,
)
from timeball.cluster.api.pipeline.forwarder import Forwarder
from timeball.cluster.api.pipeline.router import Route, Router
from timeball.cluster.dispatch.interfaces import NotServing
from timeball.cluster.http.buffers import LARGE_BYTES, BufferPool
from timeball.cluster.http.interface import (
    Application,
    HttpError,
    PendingResponse,
    RequestRules,
    no_memory_error,
)
from timeball.cluster.http.messages import Format, Request, Response
from timeball.cluster.raft.errors import NO_SPACE_TO_LEAD, DiskFull, NotLeader
from timeball.cluster.raft.errors import Overloaded as LeaderOverloaded
from timeball.cluster.runtime.eager_task import EagerTask
from timeball.cluster.runtime.inline_future import Watcher

LEADER: Final = "Timeball-Leader"
"""Names the leader in a forwarded response, so that the client can write to it directly."""
RENDER_BATCH_BYTES: Final = 16_384
"""How much is rendered before any of it is written. Alternating between the two evicts each from
the CPU caches; a larger batch would delay its first response."""


BeforeHandler = Callable[[Permission | None, Request], Awaitable[None] | None]


class _MustWait(Exception):
    """Discards a large response to a read that has to wait for room."""


@dataclass(frozen=True, kw_only=True, eq=False)
class GroupAccess:
    """One Raft group, as the pipeline sees it."""

    serving: Callable[[], bool]
    """Whether this node is the group's active leader."""
    has_space: Callable[[], bool]
    """Whether this node has enough free disk space to lead."""
    applied_index: Callable[[], int]
    forwarder: Forwarder
    no_space_error: str = NO_SPACE_TO_LEAD
    admits_enqueue: Callable[[], bool] = lambda: True
    """Counts a request that adds jobs, and returns False if the leader is overrun by them."""

    def position(self) -> str:
        """Return the value of the applied-index header.

        Errors carry it too: what this node does not find may exist at a later index.
        """
        return str(self.applied_index())

    def disk_full_error(self, route: Route) -> DiskFull | None:
        """Return the error for a write while there is no leader, if this node lacks the space.

        Nodes with full disks elect no leader, and a plain 503 would point to the network instead.
        """
        if route.write and self.forwarder.leader_url() is None and not self.has_space():
            return DiskFull(self.no_space_error)
        return None

    async def forward(self, route: Route, request: Request) -> Response:
        """Return the leader's response, or raise the error to respond with."""
        # One hop only: during an election, two nodes may each take the other for the leader.
        if HOPS.lower() in request.headers:
            raise Unavailable(
                "the request was forwarded to a node that is not the leader; retry",
                retry_after_ms=ELECTION_MS,
                leader=self.forwarder.leader_url() or "",
            )
        if (full := self.disk_full_error(route)) is not None:
            raise full
        response = await self.forwarder.forward(request, write=route.write)
        if leader := self.forwarder.leader_url():
            response.headers[LEADER] = leader
        return response


class ApiApplication(Application):
    """The REST API of one node, without sockets."""

    def __init__(
        self,
        routes: Iterable[Route],
        group: GroupAccess,
        *,
        before_handler: BeforeHandler | None = None,
        origins: OriginPolicy | None = None,
        responses: BufferPool | None = None,
    ) -> None:
        """`before_handler` runs before a request is handled or forwarded.

        It rejects the request by raising, and may set `request.principal`. If it has to wait
        before it can decide, it returns an awaitable that does either.
        """
        self.router = Router(routes)
        self.group: Final = group
        self._origins = origins or OriginPolicy()
        self._checks_host: bool = self._origins.checks_host
        self._before_handler = before_handler
        self._settled: list[RequestTask] = []
        self._overrun_responses: dict[Format, Response] = {}
        self.responses: Final = responses or BufferPool()
        self.encoder: Final = ResponseEncoder()
        self.open_requests: Final = OpenRequests()
        self.response_counts: dict[tuple[str, str, int], int] = {}
        """Responses sent, by method, route pattern and status."""

    async def handle(self, request: Request) -> Response:
        """Respond to a request from within this process. Raises only CancelledError."""
        task = self.prepare(request)
        task.begin()
        response = await task.wait()
        if response is None:
            raise asyncio.CancelledError
        return response

    # --- called by the HTTP server -----------------------------------------------------------

    def request_rules(self) -> RequestRules:
        return REQUEST_RULES

    def prepare(self, request: Request) -> PendingResponse:
        """Return the response to a request, not yet begun."""
        return RequestTask(self, request)

    def is_vital(self, request: Request) -> bool:
        """Return whether a request is a probe, or a worker's request other than a claim.

        A refused probe makes a load balancer end all requests to this node, and makes its peers
        take it for unreachable. Refused heartbeats and reports make running jobs run again.
        """
        try:
            route, _ = self.router.find(request.method, request.path)
        except TimeballError:
            return False
        return route.permission is PUBLIC or (route.permission is WORK and not route.long_poll)

    def reject(self, request: Request, error: HttpError) -> Response:
        """Render an error of the HTTP server as a problem document."""
        return self.error_response(request, _from_http_error(error))

    # --- called by request tasks -------------------------------------------------------------

    def check_origin(self, request: Request) -> str:
        """Return the origin to grant, or "". Raises PermissionDenied; see `origins`."""
        headers = request.headers
        # Only browsers send these headers, so other clients skip the check.
        if "origin" in headers or "sec-fetch-site" in headers:
            return self._origins.check(request)
        if self._checks_host and headers.get("host") not in self._origins.node_addresses:
            return self._origins.check(request)
        return ""

    def check(self, route: Route, request: Request) -> Awaitable[None] | None:
        """Run the step before the handler, which raises to reject the request."""
        before = self._before_handler
        return None if before is None else before(route.permission, request)

    def error_response(self, request: Request, error: Exception) -> Response:
        """Render the problem document for `error` in the format that the client accepts."""
        public = as_timeball_error(error, leader_url=self.group.forwarder.leader_url() or "")
        response = problem_response(public, _error_format(request))
        response.headers[APPLIED_INDEX] = self.group.position()
        return response

    def overrun_response(self, form: Format) -> Response:
        """Return the refusal of an overrun leader.

        It is rendered once and not raised. Otherwise refusing a job would cost almost as much as
        running it, and the more jobs were offered, the fewer would finish.
        """
        known = self._overrun_responses.get(form)
        if known is None:
            known = problem_response(as_timeball_error(LeaderOverloaded()), form)
            self._overrun_responses[form] = known
        headers = known.headers.copy()
        headers[APPLIED_INDEX] = self.group.position()
        return Response(known.status, known.body, known.content_type, headers)

    def count(self, route: Route | None, status: int) -> None:
        key = ("", "", status) if route is None else (route.method, route.pattern, status)
        self.response_counts[key] = self.response_counts.get(key, 0) + 1

    def finish_soon(self, task: RequestTask) -> None:
        """Finish a task in the next loop iteration.

        Its future settles while an entry is being applied, which must not wait for responses.
        """
        if not self._settled:
            asyncio.get_running_loop().call_soon(self._finish_settled)
        self._settled.append(task)

    def _finish_settled(self) -> None:
        settled = self._settled
        self._settled = []
        position = self.group.position()
        delivered = size = 0
        try:
            for place, task in enumerate(settled):
                size += task.resume(position)
                if size >= RENDER_BATCH_BYTES or place + 1 == len(settled):
                    for each in settled[delivered : place + 1]:
                        each.deliver()
                    delivered = place + 1
                    size = 0
        finally:  # a bug, which the loop logs, must not leave the other clients waiting forever
            for task in settled[delivered:]:
                task.cancel()


class RequestTask(PendingResponse, Watcher):
    """Takes one request through the pipeline.

    Until it settles, it has at most one of these, or else waits for room for `_wanted_bytes`:

    - `_deferred`: the handler waits for its future.
    - `_running`: a coroutine checks the API key, runs the handler or forwards the request.

    `_rendered` holds the response until `deliver`. A handler that ends without one has either found
    that this node does not lead, and the request is forwarded, or set `_wanted_bytes`.

    Example: on the leader, `begin` calls the handler of a create and keeps its `_deferred`. The
    commit calls `settled`. In the next loop iteration `resume` renders the response, and `deliver`
    gives it to the connection. Had the future failed with NotLeader, `resume` would forward the
    request.
    """

    def __init__(self, application: ApiApplication, request: Request) -> None:
        super().__init__(request)
        self._application = application
        self._route: Route | None = None
        self._origin = ""
        """The other origin that may read the response, if any."""
        self._running: EagerTask | None = None
        self._deferred: Deferred | None = None
        self._rendered: Response | None = None
        self._checked = False
        """Whether the step before the handler has passed, after it had to wait."""
        self._forwarded = False
        self._reserved = False
        """Whether this task may be known to the pool of responses."""
        self._wanted_bytes = 0
        """The size of a response that was discarded, until the pool has room for it."""
        self._watched_for: Principal | None = None
        """Set while this task is in the application's `open_requests`."""

    def begin(self) -> None:
        """Run until the request has to wait or has its response.

        It runs again after a wait for the check of the API key, or for room for the response.
        """
        application = self._application
        request = self.request
        begun: Deferred | Awaitable[Answer] | None = None
        checking: Awaitable[None] | None = None
        try:
            self._origin = application.check_origin(request)
            if self._origin:
                # Before the check of the API key, which a browser does not send in a preflight.
                preflight = preflight_response(request)
                if preflight is not None:
                    self._rendered = preflight
                    self.deliver()
                    return
            route, request.parameters = application.router.find(request.method, request.path)
            self._route = route
            checking = None if self._checked else application.check(route, request)
            if checking is not None:
                # The handler has not run to say so, but a half-close must cancel the wait already.
                request.long_poll = route.long_poll
            else:
                if not route.plain:
                    _negotiate(request)
                is_for_leader = route.leader or route.prefers_leader
                if route.enqueues and not application.group.admits_enqueue():
                    self._rendered = application.overrun_response(request.response_format)
                elif not is_for_leader or application.group.serving():
                    begun = route.handler(request)
        except Exception as error:  # noqa: BLE001 — all are rendered
            self._render_error(error)
        if checking is not None:
            self._running = EagerTask(self._wait_for_check(checking), self._check_ended)
            self._running.start()
            return
        if isinstance(begun, Deferred):
            self._deferred = begun
            begun.future.watch(self)
        elif self._rendered is None:
            self._run(begun)  # without a handler's coroutine, this forwards the request
        else:
            self.deliver()
        # The key may be revoked while the request waits; see `interrupt`.
        principal = request.principal
        if principal is not None and not self._done and self._watched_for is None:
            self._watched_for = watched_for = cast(Principal, principal)
            application.open_requests.add(watched_for, self)

    def set_result(self, result: Response | None) -> None:
        if self._watched_for is not None:
            self._application.open_requests.remove(self._watched_for, self)
            self._watched_for = None
        if self._reserved:
            self._application.responses.release(self)
        super().set_result(result)

    def cancel(self) -> None:
        """Stop the handler. The task settles when the handler has ended.

        Abandoning the future takes a claim out of its queue, or releases its leases.
        """
        if self._running is not None:
            self._running.cancel()
        elif not self._done:
            deferred = self._deferred
            self._deferred = None
            if deferred is not None:
                deferred.future.abandon()
            rendered = self._rendered
            self._rendered = None
            _report_undelivered(rendered)
            self.set_result(None)

    def abandon(self) -> None:
        """Cancel the task, or drop its response if it already has one."""
        super().abandon()
        self.cancel()
        _report_undelivered(self._result)

    def deliver(self) -> None:
        """Settle the task with the rendered response, if there is one."""
        response = self._rendered
        self._rendered = None
        if response is not None:
            if self._origin:
                grant(response, self._origin)
            self._application.count(self._route, response.status)
            self.set_result(response)

    def _render(self, result: HandlerResult, position: str) -> Response | Awaitable[Response]:
        """Return the response, or for a large one a coroutine that must be run at once."""
        result.headers[APPLIED_INDEX] = position
        body = self._application.encoder.encode(result.message, self.request.response_format)
        if isinstance(body, bytes):
            if len(body) > LARGE_BYTES:
                self._reserve(len(body))
            return self._response(result, body)
        self._reserve(self._application.encoder.estimated_bytes)
        return self._render_in_slices(result, body)

    async def _render_in_slices(self, result: HandlerResult, values: list[StoredValue]) -> Response:
        try:
            body = await self._application.encoder.encode_in_slices(result.message, values)
        except BaseException:
            _report_undelivered(self._response(result, b""))
            raise
        return self._response(result, body)

    def _response(self, result: HandlerResult, body: bytes) -> Response:
        content_type = CONTENT_TYPES[self.request.response_format]
        return Response(
            status=result.status,
            body=body,
            content_type=content_type,
            headers=result.headers,
            undelivered=result.undelivered,
        )

    def _render_error(self, error: Exception) -> None:
        """Render a handler's error, unless it means that this node is not the leader.

        In that case nothing was applied, so the request is left without a response, and is then
        forwarded. `_MustWait` leaves it without one too, and it is then repeated.
        """
        if not isinstance(error, (NotLeader, NotServing, _MustWait)):
            self._rendered = self._application.error_response(self.request, error)

    # --- memory for responses ----------------------------------------------------------------

    def _reserve(self, size: int) -> None:
        """Count the response to a read until it is sent. Raises _MustWait or Overloaded."""
        if self._route is None or self._route.write:
            return  # a write has taken effect and must not be repeated, so its response never waits
        pool = self._application.responses
        self._reserved = True
        if not pool.may_reserve(self, size):
            self._wanted_bytes = size
            raise _MustWait
        if not pool.reserve(self, size):
            raise _from_http_error(no_memory_error())

    def _repeat(self) -> None:
        """Handle a read again, now that it fits. It has already waited as long as it prefers."""
        request = self.request
        prefer = request.headers.get("prefer")
        if prefer is not None:
            # The first `wait` counts. The other preferences, such as masking, still hold.
            request.headers = {**request.headers, "prefer": f"wait=0, {prefer}"}
        self._wanted_bytes = 0
        self._checked = False  # the key may have been revoked meanwhile
        self._forwarded = False
        self.begin()

    # --- authentication ----------------------------------------------------------------------

    async def _wait_for_check(self, checking: Awaitable[None]) -> None:
        """Wait until this node is current enough to accept or reject the API key."""
        try:
            await checking
            self._checked = True
        except Unavailable as error:  # no leader has confirmed the key, maybe for lack of space
            route = self._route
            full = None if route is None else self._application.group.disk_full_error(route)
            self._rendered = self._application.error_response(self.request, full or error)
        except Exception as error:  # noqa: BLE001 — all are rendered
            self._rendered = self._application.error_response(self.request, error)

    def _check_ended(self) -> None:
        if self._checked:
            self._running = None
            self.begin()
        else:
            self._ran()

    def interrupt(self, error: TimeballError) -> None:
        """End a long poll with `error`, because its key is no longer valid.

        Other requests may have taken effect, and run to their end. A forwarded claim is ended by
        the leader, which alone can release its leases without a valid key.
        """
        if self._done or self._forwarded or not self.request.long_poll:
            return
        self._render_error(error)
        deferred = self._deferred
        self._deferred = None
        if deferred is not None:
            deferred.future.abandon()
            self.deliver()
        elif self._running is not None:
            self._running.cancel()

    def _lost_access(self) -> TimeballError | None:
        """Return the error for a long poll whose key has become invalid while it waited.

        `interrupt` comes from a periodic check, before which a revoked key could still get data.
        """
        if self._watched_for is not None and self.request.long_poll:
            try:
                self._watched_for.revalidate()
            except TimeballError as error:
                return error.with_traceback(None)  # a traceback could form a reference cycle
        return None

    # --- deferred handlers -------------------------------------------------------------------

    def settled(self) -> None:
        """Schedule the second half of the handler, whose future has settled."""
        self._application.finish_soon(self)

    def resume(self, position: str) -> int:
        """Render the response for `deliver`, unless cancelled. Returns its size in bytes."""
        deferred = self._deferred
        self._deferred = None
        if deferred is None:
            return 0
        if self._watched_for is not None:
            denied = self._lost_access()
            if denied is not None:
                deferred.future.abandon()  # releases the leases that the claim has got
                self._render_error(denied)
                return 0
        unfinished: Awaitable[Response] | None = None
        try:
            rendered = self._render(deferred.finish(), position)
            if isinstance(rendered, Response):
                self._rendered = rendered
            else:
                unfinished = rendered
        except Exception as error:  # noqa: BLE001 — all are rendered
            self._render_error(error)
        if self._rendered is None:
            self._run(unfinished)  # encodes a large response in slices, or forwards the request
            return 0
        return len(self._rendered.body)

    # --- coroutine handlers and forwarding ---------------------------------------------------

    def _run(self, handler: Awaitable[Answer] | None) -> None:
        self._running = EagerTask(self._respond(handler), self._ran)
        self._running.start()

    async def _respond(self, handler: Awaitable[Answer] | None) -> None:
        """Await the handler, if there is one, and forward the request if that gives no response."""
        group = self._application.group
        if handler is not None:
            try:
                result = as_result(await handler)
                denied = None if self._watched_for is None else self._lost_access()
                if denied is not None:
                    if isinstance(result, Response):
                        _report_undelivered(result)
                    self._render_error(denied)
                    return
                if isinstance(result, HandlerResult):
                    rendered = self._render(result, group.position())
                    result = rendered if isinstance(rendered, Response) else await rendered
                self._rendered = result
            except Exception as error:  # noqa: BLE001 — all are rendered
                self._render_error(error)
        if self._rendered is None and not self._wanted_bytes:
            assert self._route is not None, "a request without a route has an error response"
            self._forwarded = True
            try:
                self._rendered = await self._forward(group, self._route)
            except _MustWait:
                pass  # `_ran` waits for room
            except Exception as error:  # noqa: BLE001 — all are rendered
                self._rendered = self._application.error_response(self.request, error)

    async def _forward(self, group: GroupAccess, route: Route) -> Response:
        """Return the leader's response, or this node's if there is no leader and that will do."""
        try:
            response = await group.forward(route, self.request)
            if len(response.body) > LARGE_BYTES:
                self._reserve(len(response.body))
            return response
        except Unavailable:
            # Such a route prefers the leader for what only it knows, such as the workers. Without a
            # leader, this node's partial view is better than an error.
            if not route.prefers_leader:
                raise
        result = await respond(route.handler, self.request)
        if isinstance(result, HandlerResult):
            rendered = self._render(result, group.position())
            return rendered if isinstance(rendered, Response) else await rendered
        return result

    def _ran(self) -> None:
        """Continue after the coroutine. If it has left nothing, it was cancelled."""
        self._running = None
        if self._rendered is not None:
            self.deliver()
        elif self._wanted_bytes:
            self.request.long_poll = False  # its wait is over, so a half-close no longer cancels it
            self._application.responses.wait(
                self, self._wanted_bytes, self.request.buffer_group, self._repeat
            )
        else:
            self.set_result(None)


def _negotiate(request: Request) -> None:
    headers = request.headers
    request.body_format, request.response_format = negotiate(
        headers.get("accept", ""), headers.get("content-type", "") if request.body else None
    )


def _error_format(request: Request) -> Format:
    """Negotiate the format of an error. Never fails: JSON is the fallback."""
    default: Format = "json"
    with suppress(TimeballError):
        default = body_format(request.headers.get("content-type", ""))
    try:
        return response_format(request.headers.get("accept", ""), default)
    except NotAcceptable:
        return default


def _from_http_error(error: HttpError) -> TimeballError:
    if error.status == HTTPStatus.SERVICE_UNAVAILABLE:
        return Overloaded(error.detail, retry_after_ms=RETRY_MS)
    if error.status == HTTPStatus.UNSUPPORTED_MEDIA_TYPE:
        return UnsupportedMediaType(error.detail)
    if error.status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
        return TooLarge.at(error.field, error.detail)
    return InvalidRequest.at(error.field, error.detail)


def _report_undelivered(response: Response | None) -> None:
    if response is not None and response.undelivered is not None:
        response.undelivered()
