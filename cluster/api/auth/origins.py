"""Keeps web pages from using the API through a visitor's browser.

Any page can make a browser send a request to any address, even where CORS hides the response. So a
request from another origin is rejected unless that origin is configured. Browsers identify such
requests in headers that a page cannot forge; other clients send none of them and are not affected.

With DNS rebinding, the attacker's own host name resolves to the node, so the request looks
same-origin. Only its Host header gives it away. `Settings.allowed_hosts` says which nodes check it.
"""

import ipaddress
from collections.abc import Iterable, Mapping, Sequence
from http import HTTPStatus

from timeball.client.errors import PermissionDenied
from timeball.client.messages import clip
from timeball.cluster.config.address import Address
from timeball.cluster.config.settings import UI_PATH
from timeball.cluster.http.messages import Request, Response

PREFLIGHT_MAX_AGE_S = 600
_METHODS = "GET, HEAD, POST, PUT, PATCH, DELETE"
_LOCAL_NAMES = frozenset({"localhost", "host.docker.internal", "host.containers.internal"})
"""Names that nobody can register in the public DNS."""
_SHOWN = 200


class OriginPolicy:
    """Decides which browser requests a node accepts."""

    def __init__(self, origins: Iterable[str] = (), hosts: Iterable[str] | None = None) -> None:
        """`origins` are written as browsers send them. Without `hosts`, any Host is accepted."""
        self._origins = frozenset(origins)
        self._hosts = None if hosts is None else _LOCAL_NAMES | {_name(host) for host in hosts}
        self._configured = self._hosts
        self.checks_host = hosts is not None
        self.node_addresses: frozenset[str] = frozenset()
        """Values of Host that are known to pass, so that most requests need no check."""

    def allow_nodes(self, addresses: Sequence[Address]) -> None:
        """Also accept the hosts of the current members, to which followers forward requests."""
        if self._configured is not None:
            self._hosts = self._configured | {_name(address.host) for address in addresses}
            self.node_addresses = frozenset(map(str, addresses))

    def check(self, request: Request) -> str:
        """Return the origin to grant in the response, or "". Raises PermissionDenied."""
        headers = request.headers
        if self._hosts is not None and "host" in headers:
            _check_host(headers["host"], self._hosts)
        origin = headers.get("origin")
        site = headers.get("sec-fetch-site")
        if origin is None:
            # An image or a script of another site has no Origin. A followed link is harmless.
            followed = request.method == "GET" and headers.get("sec-fetch-dest") == "document"
            # "same-site" is another port or subdomain, which may belong to someone else.
            if site in ("cross-site", "same-site") and not followed:
                raise PermissionDenied(
                    "a page from another site may not embed this API's responses"
                )
            return ""
        if origin in self._origins:
            return origin
        if is_from_own_page(request):
            return ""
        raise PermissionDenied(
            f"browser requests from the origin {clip(origin, _SHOWN)!r} are not allowed;"
            " to allow them, add it to process.allowed_origins on every node"
        )


def is_from_own_page(request: Request) -> bool:
    """Return whether a request that passed the policy may use the sign-on of its browser.

    The proxy adds its token to whatever carries its cookie, so not even a configured origin may. A
    browser names the origin of every write: one with a cookie and no origin has lost it on the way.
    """
    headers = request.headers
    origin = headers.get("origin")
    site = headers.get("sec-fetch-site")
    if origin is None:
        is_read = request.method in ("GET", "HEAD")
        return is_read or "cookie" not in headers or "timeball-page-origin" in headers
    return site == "same-origin" or (site is None and _is_own_page(origin, request))


def preflight_response(request: Request) -> Response | None:
    """Respond to a CORS preflight of an allowed origin. Returns None for any other request."""
    if request.method != "OPTIONS" or "access-control-request-method" not in request.headers:
        return None
    headers = {
        "Access-Control-Allow-Methods": _METHODS,
        "Access-Control-Max-Age": str(PREFLIGHT_MAX_AGE_S),
    }
    wanted = request.headers.get("access-control-request-headers", "")
    # The origin is trusted with any header. The text is echoed, so it must be safe in one.
    if wanted and wanted.isascii() and wanted.isprintable():
        headers["Access-Control-Allow-Headers"] = wanted
    return Response(HTTPStatus.NO_CONTENT.value, headers=headers)


def grant(response: Response, origin: str) -> None:
    """Let a page of `origin` read the response and its headers. Cookies are never granted."""
    headers = {"Access-Control-Allow-Origin": origin, "Access-Control-Expose-Headers": "*"}
    response.headers = {**response.headers, **headers, "Vary": "Origin"}


def _is_own_page(origin: str, request: Request) -> bool:
    """Return whether a request without Sec-Fetch-Site, as over plain HTTP, is same-origin.

    A proxy may hide the host that the browser called. The web UI therefore repeats its origin in a
    header, which a page of another origin cannot set without a preflight. Requests for the UI's
    scripts cannot carry that header, but those files are public and change nothing.
    """
    return (
        request.headers.get("timeball-page-origin") == origin
        or (request.method == "GET" and request.path.startswith(UI_PATH))
        or _names_own_host(origin, request.headers)
    )


def _names_own_host(origin: str, headers: Mapping[str, str]) -> bool:
    """Return whether the page came from the address that it calls, maybe through a proxy.

    A page of another origin cannot set X-Forwarded-Host: that needs a preflight, which is rejected.
    """
    authority = origin.lower().partition("://")[2]
    hosts = (headers.get("host", ""), headers.get("x-forwarded-host", "").partition(",")[0])
    return bool(authority) and authority in [host.strip().lower() for host in hosts]


def _check_host(host: str, allowed: frozenset[str]) -> None:
    name = _name(host[1:].partition("]")[0] if host.startswith("[") else host.partition(":")[0])
    if name in allowed or name.endswith(".localhost"):
        return
    try:
        # Any IP address is safe, because rebinding needs a name that the attacker can resolve.
        ipaddress.ip_address(name)
    except ValueError:
        raise PermissionDenied(
            f"this node does not serve the host name {clip(name, _SHOWN)!r}; use localhost or an IP"
            " address, or add the name to process.allowed_hosts in its configuration file"
        ) from None


def _name(host: str) -> str:
    return host.lower().removesuffix(".")
