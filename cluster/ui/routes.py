"""Serves the web UI at `/ui/`. The files are public; the page calls the API with the user's key.

The page refers to its files under a hash of all of them. They can therefore be cached for ever,
and a browser never combines the files of two releases, even behind a load balancer. Every URL is
relative, so that a proxy may add a path prefix.
"""

import functools
import hashlib
from collections.abc import Mapping
from http import HTTPStatus
from pathlib import Path, PurePosixPath

from timeball.client.errors import NotFound
from timeball.cluster.api.auth.permissions import PUBLIC
from timeball.cluster.api.encoding.handler_results import Handler
from timeball.cluster.api.pipeline.router import Route
from timeball.cluster.config.settings import UI_PATH
from timeball.cluster.http.messages import Request, Response

STATIC = Path(__file__).with_name("static")
_PAGE = "index.html"
_CONTENT_TYPES = {
    ".css": "text/css; charset=utf-8",
    ".html": "text/html; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".svg": "image/svg+xml",
    ".txt": "text/plain; charset=utf-8",
}
# The page holds an API key and shows text that jobs supply. So it may run only its own scripts, may
# build no HTML from strings, and may not be framed.
_SECURITY_HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self';"
        " connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none';"
        " require-trusted-types-for 'script'; trusted-types 'none'"
    ),
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
}


def ui_routes(
    *, requires_key: bool, sign_on: bool = False, files: Mapping[str, bytes] | None = None
) -> list[Route]:
    """Return the routes of the UI. `files` replaces the package's own, by relative path."""
    # The page reads this from `data-auth`, so it knows how to sign in before its first request.
    if sign_on:
        auth = "sso"
    elif requires_key:
        auth = "required"
    else:
        auth = "off"
    return list(_packaged_routes(auth)) if files is None else _routes(files, auth)


@functools.cache
def _packaged_routes(auth: str) -> list[Route]:
    """The routes have no state, so the many nodes of a test suite share them."""
    return _routes(_packaged_files(), auth)


def _routes(files: Mapping[str, bytes], auth: str) -> list[Route]:
    assets = dict(files)
    version = _digest(assets)
    page = assets.pop(_PAGE).decode()
    # Without these hints the browser would discover the modules one level of imports at a time.
    preloads = "".join(
        f'<link rel="modulepreload" href="{version}/{name}">'
        for name in assets
        if name.endswith(".js") and f"/{name}" not in page
    )
    page = page.replace("{version}", version).replace("<!-- preloads -->", preloads)
    page = page.replace("{auth}", auth)
    handlers: dict[str, Handler] = {
        "/": _redirect_browser,
        UI_PATH.removesuffix("/"): _redirect,
        # The page names the current hash, so a cached one would ask for files that are gone.
        UI_PATH: _serve(_PAGE, page.encode(), "no-cache"),
    }
    for name, body in assets.items():
        handlers[f"{UI_PATH}{version}/{name}"] = _serve(name, body, "max-age=31536000, immutable")
    return [
        # `plain` skips the API's negotiation of JSON or MessagePack, which a file does not offer.
        Route(method="GET", pattern=path, handler=handler, permission=PUBLIC, plain=True)
        for path, handler in handlers.items()
    ]


@functools.cache
def _packaged_files() -> dict[str, bytes]:
    """Read the files once, at start: an upgrade may replace them while the node runs."""
    return {
        path.relative_to(STATIC).as_posix(): path.read_bytes()
        # The order enters the hash, which must be the same on every node.
        for path in sorted(STATIC.rglob("*"))
        if path.suffix in _CONTENT_TYPES
    }


def _digest(files: Mapping[str, bytes]) -> str:
    digest = hashlib.sha256()
    for name, body in files.items():
        digest.update(f"{name} {len(body)} ".encode() + body)
    return digest.hexdigest()[:12]


def _serve(name: str, body: bytes, caching: str) -> Handler:
    content_type = _CONTENT_TYPES[PurePosixPath(name).suffix]

    async def serve(_request: Request) -> Response:
        return Response(200, body, content_type, {**_SECURITY_HEADERS, "Cache-Control": caching})

    return serve


async def _redirect(_request: Request) -> Response:
    return Response(HTTPStatus.FOUND.value, headers={"Location": UI_PATH.removeprefix("/")})


async def _redirect_browser(request: Request) -> Response:
    # A program with a wrong URL should get an error, and not a page with status 200.
    if "text/html" not in request.headers.get("accept", ""):
        raise NotFound("no route /: /v1/openapi.json lists the routes, and /ui/ is the web UI")
    return await _redirect(request)
