"""The argument of every handler: one request, parsed as its endpoint declares."""

# Compiled with mypyc.

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, Final

from timeball.cluster.api.consistency import wait_until_fresh
from timeball.cluster.api.encoding.codec import BodyDecoder
from timeball.cluster.api.handler import Deferred, HandlerResult
from timeball.cluster.api.query import parse_query
from timeball.cluster.api.services import Services
from timeball.cluster.http.messages import Request, Response

_NO_QUERY: Final[dict[str, str]] = {}


class Call:
    """One request to one endpoint."""

    __slots__ = ("_decoder", "query", "request", "services")

    def __init__(
        self,
        services: Services,
        request: Request,
        query: dict[str, str],
        decoder: BodyDecoder | None,
    ) -> None:
        self.services: Final = services
        """The Raft group that serves the request."""
        self.request: Final = request
        self.query: Final = query
        """The query parameters that were given, all of them declared. Read-only."""
        self._decoder: Final = decoder

    def body(self) -> Any:
        """Decode the body as the declared type. Raises InvalidRequest or TooLarge.

        The handler chooses the moment, so that it can reject a request before paying for this.
        """
        decoder = self._decoder
        assert decoder is not None, "the endpoint declares no body"
        return decoder.decode(self.request.body, self.request.body_format)

    async def wait_until_fresh(self) -> None:
        """Wait as `min_index` and `consistency` require. Read the state before the next await."""
        await wait_until_fresh(self.query, self.services.replica)


EndpointHandler = Callable[[Call], Deferred | Awaitable[HandlerResult | Response]]


class BoundHandler:
    """An endpoint's handler, bound to the services of a Raft group."""

    __slots__ = ("_decoder", "_handler", "_query_names", "_services")

    def __init__(
        self,
        services: Services,
        handler: EndpointHandler,
        query_names: frozenset[str] | None,
        decoder: BodyDecoder | None,
    ) -> None:
        """`query_names` are the accepted query parameters; None ignores the query string."""
        self._services: Final = services
        self._handler: Final = handler
        self._query_names: Final = query_names
        self._decoder: Final = decoder

    def handle(self, request: Request) -> Deferred | Awaitable[HandlerResult | Response]:
        """Call the handler. Raises InvalidRequest for an undeclared query parameter."""
        query = _NO_QUERY
        if request.query and self._query_names is not None:
            query = parse_query(request.query, self._query_names)
        return self._handler(Call(self._services, request, query, self._decoder))
