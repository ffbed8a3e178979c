"""The argument of every handler: one request, parsed as its endpoint declares."""

# Compiled with mypyc.

from collections.abc import Awaitable, Callable
from typing import Any, Final, cast

from msgspec.structs import replace

from timeball.cluster.api.auth.permissions import ADMIN, Permission, Principal
from timeball.cluster.api.calls import store_barrier
from timeball.cluster.api.calls.auditing import Auditor, AuditRule
from timeball.cluster.api.calls.consistency import wait_until_fresh
from timeball.cluster.api.encoding.codec import BodyDecoder
from timeball.cluster.api.encoding.handler_results import STORE_BARRIER, Answer, Deferred, prefers
from timeball.cluster.api.encoding.payloads import LARGE_BODY_BYTES
from timeball.cluster.api.errors.rejections import no_such_job
from timeball.cluster.archive import room
from timeball.cluster.http.buffers import ByteSemaphore
from timeball.cluster.http.messages import Request
from timeball.cluster.runtime.inline_future import InlineFuture
from timeball.cluster.services.node import Services
from timeball.cluster.services.scope import ScopedCall
from timeball.cluster.state.indexes.listings import SortedNames
from timeball.cluster.state.model.records import Job
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.operations import AnyOperation, Idempotent
from timeball.cluster.wire.ids import job_id_in
from timeball.cluster.wire.query import QueryString, parse_query

_NO_QUERY: Final = QueryString()
DECODED_BODY_BYTES: Final = 1024 * 1024
"""The bodies that one endpoint handles at a time. Decoded, they may be 25 times as large."""
_SMALL_BODY_BYTES: Final = 4_096


class ApiCall(ScopedCall):
    """One request to one endpoint."""

    def __init__(
        self,
        services: Services,
        request: Request,
        query: QueryString,
        decoder: BodyDecoder | None,
        audit: AuditRule | None = None,
    ) -> None:
        principal = cast("Principal | None", request.principal)
        super().__init__(services, None if principal is None else principal.scope)
        self.principal: Final = principal
        """None if the cluster requires no API keys."""
        self.request: Final = request
        self.query: Final = query
        """The query parameters that were given, all of them declared. Read-only."""
        self._decoder: Final = decoder
        self.auditor = None if audit is None else Auditor(audit, services, request)
        """None if the request is not audited."""

    def audited(self, operation: AnyOperation, emits_event: bool = False) -> AnyOperation:
        """Return an operation with its audit entry, if the request gets one."""
        if self.auditor is None:
            return operation
        if isinstance(operation, Idempotent):  # outermost, so that a repeat adds no entry
            return replace(operation, operation=self.audited(operation.operation))
        return self.auditor.wrap(operation, emits_event=emits_event) or operation

    def propose(self, operation: AnyOperation) -> InlineFuture[Any]:
        """Propose an operation within the caller's queues, together with its audit entry."""
        return super().propose(self.within_archive(self.audited(operation)))

    @property
    def proposer(self) -> Callable[[AnyOperation], InlineFuture[Any]]:
        """Like `propose`, for an operation whose queues the handler has checked itself."""
        is_plain = self.auditor is None and not self.services.archive.full_queues
        return self.services.propose if is_plain else self._propose_wrapped

    def _propose_wrapped(self, operation: AnyOperation) -> InlineFuture[Any]:
        return self.services.propose(self.within_archive(self.audited(operation)))

    def within_archive(self, operation: AnyOperation) -> AnyOperation:
        """Return an operation so that it adds no job to a queue that has filled the archive."""
        full = self.services.archive.full_queues
        if not full or self.services.state.level < feature_levels.QUEUE_SHARES:
            return operation
        # What a running job starts is accepted work, like its follow-ups and its children.
        if prefers(self.request, "caller", "job"):
            return operation
        return room.refusing(full, operation)

    @property
    def is_person(self) -> bool:
        """Whether the caller has signed in, rather than sent an API key."""
        return self.principal is not None and self.principal.is_person

    @property
    def key_name(self) -> str:
        """The name of the caller's API key; empty if the cluster requires none."""
        return "" if self.principal is None else self.principal.name

    def may(self, permission: Permission) -> bool:
        """Return whether the caller has a permission beyond the one that its endpoint requires."""
        return self.principal is None or self.principal.has(permission)

    def is_admin(self) -> bool:
        return self.may(ADMIN)

    def require(self, permission: Permission) -> None:
        """Raise PermissionDenied unless the caller has a permission."""
        if self.principal is not None:
            self.principal.require(permission)

    def body(self) -> Any:
        """Decode the body as the declared type. Raises InvalidRequest or TooLarge.

        The handler chooses the moment, so that it can reject a request before paying for this.
        """
        decoder = self._decoder
        assert decoder is not None, "the endpoint declares no body"
        return decoder.decode(self.request.body, self.request.body_format)

    @property
    def is_large(self) -> bool:
        """Whether the body is so large that its values are left undecoded (see `large_bodies`)."""
        return len(self.request.body) > LARGE_BODY_BYTES

    async def wait_until_fresh(self) -> None:
        """Wait as `min_index` and `consistency` require. Read the state before the next await."""
        await wait_until_fresh(self.query, self.services.replica)
        if self.query.get("consistency") != "strong":
            # After a restart the state is that of the snapshot, which is older than what this node
            # has served before. A strong read has caught up already.
            await self.services.wait_until_caught_up()

    async def find_job(self) -> Job:
        """Return the job whose id is in the path. Raises NotFound, but only from current state."""
        job_id = parse_job_id(self.request)
        job = self.job(job_id)
        if job is None:
            # A follower or a deposed leader may lack a job whose creation was acknowledged.
            await self.services.confirm_current()
            job = self.job(job_id)
        if job is None:
            raise no_such_job(self.request)
        return job

    def scoped(self, request_id: str) -> str:
        """Return a request id as the log has it, where other queues' keys cannot collide."""
        if self.scope is None or not request_id:
            return request_id
        return self.scope.request_id_prefix + request_id

    def queue_names(self, after: str, limit: int, *indexes: SortedNames) -> list[str]:
        """Return the first `limit` visible queues after `after`, from `indexes` or the settings."""
        scope = self.scope
        names = set(self.services.settings.queues or ())
        for index in indexes:
            if scope is None:
                names.update(index.after(after, limit))
            else:
                names.update(scope.names_after(index, after, limit))
        visible = [name for name in names if scope is None or scope.allows(name)]
        return sorted([name for name in visible if name > after])[:limit]


def parse_job_id(request: Request) -> int:
    """Return the job in the path, which may name one of its executions. Raises NotFound."""
    try:
        return job_id_in(request.parameters["job_id"])
    except ValueError as error:
        raise no_such_job(request) from error


EndpointHandler = Callable[[ApiCall], Deferred | Awaitable[Answer]]


class BoundHandler:
    """An endpoint's handler, bound to the services of a Raft group."""

    def __init__(
        self,
        services: Services,
        handler: EndpointHandler,
        query_names: frozenset[str] | None,
        decoder: BodyDecoder | None,
        audit: AuditRule | None = None,
        keeps_body: bool = True,
    ) -> None:
        """`query_names` are the accepted query parameters; None ignores the query string."""
        self._services: Final = services
        self._handler: Final = handler
        self._query_names: Final = query_names
        # Only the batch create passes False: it has slots of its own, and sheds load.
        self._bodies: Final = ByteSemaphore(DECODED_BODY_BYTES) if keeps_body else None
        self._paged: Final = query_names is not None and "cursor" in query_names
        self._audit: Final = audit
        self._audit_of_keys: Final = None if audit is None or audit.people_only else audit
        self._decoder: Final = decoder

    def handle(self, request: Request) -> Deferred | Awaitable[Answer]:
        """Call the handler. Raises InvalidRequest for an undeclared query parameter."""
        if STORE_BARRIER in request.headers:
            return store_barrier.admit(self._services, request, self._handle)
        return self._handle(request)

    def _handle(self, request: Request) -> Deferred | Awaitable[Answer]:
        query = _NO_QUERY
        if request.query and self._query_names is not None:
            query = parse_query(request.query, self._query_names)
        principal = cast("Principal | None", request.principal)
        audit = (
            self._audit if principal is not None and principal.is_person else self._audit_of_keys
        )
        call = ApiCall(self._services, request, query, self._decoder, audit)
        begun = self._handler(call)
        # A handler that returns a `Deferred` has already run and proposed. A coroutine has not
        # begun, so it can still be made to wait below, and must be closed if that wait is
        # cancelled.
        if isinstance(begun, Deferred):
            return begun
        size = len(request.body)
        if size > _SMALL_BODY_BYTES and self._bodies is not None:
            return self._when_room(begun, self._bodies, size)
        # A cursor marks a list, whose page may take milliseconds to render.
        return self._in_time_slice(begun) if self._paged or call.is_large else begun

    async def _when_room(self, coroutine: Any, bodies: ByteSemaphore, size: int) -> Answer:
        """Run a handler that keeps its decoded body while it waits."""
        try:
            await bodies.acquire(size)
        except BaseException:
            coroutine.close()
            raise
        try:
            result: Answer = await (
                self._in_time_slice(coroutine) if size > LARGE_BODY_BYTES else coroutine
            )
            return result
        finally:
            bodies.release(size)

    async def _in_time_slice(self, coroutine: Any) -> Answer:
        """Run a handler that may take milliseconds, but not many such in one loop iteration."""
        try:
            await self._services.time_slice.wait_for_time()
        except BaseException:
            coroutine.close()
            raise
        result: Answer = await coroutine
        return result
