"""The interface between the HTTP server and the application that it serves."""

# Compiled with mypyc.

import ipaddress
from http import HTTPStatus
from typing import Final

from mypy_extensions import trait

from timeball.cluster.http.messages import Request, Response
from timeball.cluster.runtime.inline_future import InlineFuture


class HttpError(Exception):
    """The server rejects a request before the application sees it."""

    def __init__(self, status: int, detail: str, field: str = "") -> None:
        """`field` names the part of the request that is wrong, if there is one."""
        super().__init__(f"{field}: {detail}" if field else detail)
        self.status = status
        self.detail = detail
        self.field = field


def bad_request(field: str, detail: str) -> HttpError:
    """Return a 400 error for one part of a request."""
    return HttpError(HTTPStatus.BAD_REQUEST, detail, field)


def half_close_error() -> HttpError:
    """Return the error for a long poll whose client has stopped sending."""
    # TCP shows a half-close and a disconnect alike, and a claim for a client that has left would
    # strand its leases.
    return bad_request(
        "request",
        "the client closed its sending side, which cancels a claim or another request that waits;"
        " keep the connection open until the response has arrived",
    )


def no_memory_error() -> HttpError:
    """Return the error for a request that had no effect, because a buffer pool is full."""
    detail = "this node has no memory for more requests: retry, or use another node"
    return HttpError(HTTPStatus.SERVICE_UNAVAILABLE, detail)


class RequestRules:
    """What the parser must know about the application's requests. Header names are lower case."""

    def __init__(
        self,
        *,
        max_body_bytes: int,
        single_headers: frozenset[str],
        short_headers: frozenset[str],
        varying_headers: tuple[str, ...],
    ) -> None:
        self.max_body_bytes: Final = max_body_bytes
        # A proxy and this node could otherwise act on different values, as of `Authorization`.
        self.single_headers: Final = single_headers
        """Headers whose value is not a list. Two different values are an error."""
        self.short_headers: Final = short_headers
        """Headers that cost time to interpret, and so have a size limit of their own."""
        self.varying_headers: Final = varying_headers
        """Headers that have a new value in every request. The head cache ignores their values."""


class PendingResponse(InlineFuture[Response | None]):
    """The response to one request. It settles with None if it is cancelled, and never fails."""

    def __init__(self, request: Request) -> None:
        super().__init__()
        self.request = request

    def begin(self) -> None:
        """Start handling the request. The response may be settled before this returns."""
        raise NotImplementedError

    def cancel(self) -> None:
        """Stop handling the request, because the client has disconnected."""
        raise NotImplementedError


@trait
class Application:
    """What the server calls. A trait rather than a `Protocol`, so compiled calls are direct."""

    def request_rules(self) -> RequestRules:
        """Return the rules for parsing requests."""
        raise NotImplementedError

    def prepare(self, request: Request) -> PendingResponse:
        """Return the response to a complete request, not yet begun."""
        raise NotImplementedError

    def is_vital(self, request: Request) -> bool:
        """Return whether a request is served even on a connection above the server's limits."""
        raise NotImplementedError

    def reject(self, request: Request, error: HttpError) -> Response:
        """Render an error of the server. The request may be incomplete."""
        raise NotImplementedError


def peer_key(name: object) -> str:
    """Return the key that identifies a peer: its address, or its /64 network for IPv6.

    An IPv6 host usually has a whole /64 to itself.
    """
    # A Unix socket's peer has no address, so all such clients share one key.
    host = name[0] if isinstance(name, tuple) and name else ""
    if ":" not in host:
        return str(host)
    address = ipaddress.IPv6Address(host.partition("%")[0])
    # A dual-stack socket reports IPv4 clients in this form, and they would all share one /64.
    if address.ipv4_mapped is not None:
        return str(address.ipv4_mapped)
    return str(ipaddress.IPv6Network((address, 64), strict=False))
