"""Passes a browser's requests on to the socket of a directory's node.

Every path must begin with a secret. A cookie would not do: a browser sends it to every port of
127.0.0.1, also to those of other users.

Every user can read a browser's arguments, so a browser is started with a `Ticket` instead.
"""

from __future__ import annotations

import asyncio
import math
import secrets
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, closing

import aiohttp
from aiohttp import web
from aiohttp.client_proto import ResponseHandler
from yarl import URL

from timeball._system import local_sockets
from timeball.client.transport.directory.access import UnusableDirectory
from timeball.client.transport.directory.link import POLL_S, DirectoryLink

_HOST = "127.0.0.1"
_OF_ONE_HOP = {"connection", "keep-alive", "transfer-encoding", "cookie"}
TICKET_S = 120
"""Enough for a browser's first start."""
_USED = (
    "This link works only once, and for two minutes. Open the one that `timeball ui` has printed."
    " If you have not opened this one before, stop that command: another user may have.\n"
)


class Ticket:
    """A path that leads to the secret link once."""

    def __init__(self) -> None:
        self.path = f"open-{secrets.token_urlsafe(24)}"
        self._valid_until_s = time.monotonic() + TICKET_S

    def redeem(self) -> bool:
        """Use it up, and return whether it was still valid."""
        is_valid = time.monotonic() < self._valid_until_s
        self._valid_until_s = -math.inf
        return is_valid


@asynccontextmanager
async def serving(url: str, port: int, ticket: Ticket | None = None) -> AsyncIterator[str]:
    """Serve a directory on loopback, and yield the link to its web UI. Raises OSError."""
    secret = secrets.token_urlsafe(24)

    async def handle(request: web.BaseRequest) -> web.StreamResponse:
        given, _, target = request.raw_path.removeprefix("/").partition("/")
        if _matches(given, secret):
            return await _forward(request, target, link)
        if ticket is None or request.method != "GET" or not _matches(given, ticket.path):
            return web.Response(status=403, text="Open the link that `timeball ui` has printed.\n")
        if not ticket.redeem():
            return web.Response(status=403, text=_USED)
        headers = {"Location": f"/{secret}/ui/", "Cache-Control": "no-store"}
        return web.Response(status=303, headers=headers)

    with closing(DirectoryLink(url)) as link:
        server = web.Server(handle, access_log=None, handler_cancellation=True)
        runner = web.ServerRunner(server, shutdown_timeout=0.1)
        await runner.setup()
        try:
            await web.TCPSite(runner, _HOST, port).start()
            yield f"http://{_HOST}:{runner.addresses[0][1]}/{secret}/ui/"
        finally:
            await runner.cleanup()


def _matches(given: str, secret: str) -> bool:
    return given.isascii() and secrets.compare_digest(given, secret)


class _NodeConnector(aiohttp.BaseConnector):
    """Connects to a directory's node, whatever the URL is."""

    def __init__(self, link: DirectoryLink) -> None:
        super().__init__()
        self._link = link

    async def _create_connection(self, *_: object, **_options: object) -> ResponseHandler:
        protocol = ResponseHandler(asyncio.get_running_loop())
        await local_sockets.adopt(self._link.connect(), lambda: protocol)
        return protocol


async def _forward(
    request: web.BaseRequest, target: str, link: DirectoryLink
) -> web.StreamResponse:
    response = None
    try:
        while not link.poll(asyncio.get_running_loop().time()):  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
        async with (
            aiohttp.ClientSession(
                connector=_NodeConnector(link),
                timeout=aiohttp.ClientTimeout(),
                auto_decompress=False,
            ) as session,
            session.request(
                request.method,
                URL(f"http://localhost/{target}", encoded=True),
                headers=_passed_on(request.headers),
                data=request.content if request.body_exists else None,
                allow_redirects=False,
                skip_auto_headers=["Content-Type"],
            ) as reply,
        ):
            response = web.StreamResponse(status=reply.status, headers=_passed_on(reply.headers))
            await response.prepare(request)
            async for part in reply.content.iter_any():
                await response.write(part)
    except (UnusableDirectory, aiohttp.ClientError, OSError) as error:
        if response is None:
            return web.Response(status=502, text=f"{link.path} cannot be reached: {error}\n")
        if request.transport is not None:  # or the browser would take the part for the whole
            request.transport.abort()
    return response


def _passed_on(headers: Mapping[str, str]) -> list[tuple[str, str]]:
    return [(name, value) for name, value in headers.items() if name.lower() not in _OF_ONE_HOP]
