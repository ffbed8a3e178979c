"""Passes a browser's requests on to a node that the browser cannot reach or verify by itself.

Every path must begin with a secret. A cookie would not do: a browser sends it to every port of
127.0.0.1, also to those of other users.

Every user can read a browser's arguments, so a browser is started with a `Ticket` instead.
"""

import asyncio
import math
import secrets
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress

import httptools
from aiohttp import web

from timeball.client.api.connection import ConnectionSettings
from timeball.client.cli.ui_targets import ClusterTarget, DirectoryTarget, NodeConnection, Target
from timeball.client.transport.directory.access import UnusableDirectory

_HOST = "127.0.0.1"
_OF_ONE_HOP = {"connection", "keep-alive", "transfer-encoding", "cookie", "expect"}
_READ_BYTES = 64 * 1024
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
async def serving(
    address: str | ConnectionSettings, port: int, ticket: Ticket | None = None
) -> AsyncIterator[str]:
    """Serve a `dir:` address or a cluster on loopback, and yield its UI's link. Raises OSError."""
    secret = secrets.token_urlsafe(24)

    async def handle(request: web.BaseRequest) -> web.StreamResponse:
        given, _, path = request.raw_path.removeprefix("/").partition("/")
        if _matches(given, secret):
            return await _forward(request, path, target)
        # A wrong path must not use up the ticket, so it is redeemed only after these checks.
        if ticket is None or request.method != "GET" or not _matches(given, ticket.path):
            return web.Response(status=403, text="Open the link that `timeball ui` has printed.\n")
        if not ticket.redeem():
            return web.Response(status=403, text=_USED)
        headers = {"Location": f"/{secret}/ui/", "Cache-Control": "no-store"}
        return web.Response(status=303, headers=headers)

    target = DirectoryTarget(address) if isinstance(address, str) else ClusterTarget(address)
    with closing(target):
        # An access log would contain the secret, which is in every path.
        server = web.Server(handle, access_log=None, handler_cancellation=True)
        runner = web.ServerRunner(server, shutdown_timeout=0.1)
        await runner.setup()
        try:
            await web.TCPSite(runner, _HOST, port).start()
            yield f"http://{_HOST}:{runner.addresses[0][1]}/{secret}/ui/"
        finally:
            await runner.cleanup()


def _matches(given: str, secret: str) -> bool:
    # `compare_digest` raises TypeError for text that is not ASCII.
    return given.isascii() and secrets.compare_digest(given, secret)


class _Reply:
    """Collects a node's response, as httptools parses it."""

    def __init__(self) -> None:
        self.parser = httptools.HttpResponseParser(self)
        self.headers: list[tuple[str, str]] = []
        self.has_head = False
        self.body = bytearray()
        """What has arrived, and was not passed on yet."""
        self.is_complete = False

    async def read_more(self, node: asyncio.StreamReader) -> None:
        data = await node.read(_READ_BYTES)
        if not data:
            raise ConnectionResetError("its node has closed the connection")
        self.parser.feed_data(data)

    def on_header(self, name: bytes, value: bytes) -> None:
        if name.decode().lower() not in _OF_ONE_HOP:
            self.headers.append((name.decode(), value.decode()))

    def on_headers_complete(self) -> None:
        self.has_head = True

    def on_body(self, part: bytes) -> None:
        self.body += part

    def on_message_complete(self) -> None:
        self.is_complete = True


async def _forward(request: web.BaseRequest, path: str, target: Target) -> web.StreamResponse:
    """aiohttp's client cannot use a socket that is already connected, so this speaks HTTP."""
    response = None
    try:
        node = await target.connect()
        with closing(node.writer):
            with suppress(ConnectionError):  # the node may refuse a body before its end
                await _send(request, path, node, target.api_key)
            reply = _Reply()
            while not reply.has_head:
                await reply.read_more(node.reader)
            status = reply.parser.get_status_code()
            if request.method == "GET" and path.partition("?")[0] == "ui/":
                while not reply.is_complete:
                    await reply.read_more(node.reader)
                headers = [pair for pair in reply.headers if pair[0].lower() != "content-length"]
                page = target.adapt_page(bytes(reply.body))
                return web.Response(status=status, headers=headers, body=page)
            response = web.StreamResponse(status=status, headers=reply.headers)
            await response.prepare(request)
            # The parser does not know the method, and would wait for a body that never comes.
            while request.method != "HEAD":
                await response.write(bytes(reply.body))
                reply.body.clear()
                if reply.is_complete:
                    break
                await reply.read_more(node.reader)
    except (UnusableDirectory, httptools.HttpParserError, OSError) as error:
        if response is None:
            return web.Response(status=502, text=f"{target.name} cannot be reached: {error}\n")
        if request.transport is not None:  # or the browser would take the part for the whole
            request.transport.abort()
    return response


async def _send(request: web.BaseRequest, path: str, node: NodeConnection, key: str | None) -> None:
    lines = [f"{request.method} {node.prefix}/{path} HTTP/1.1".encode(errors="surrogateescape")]
    own = {"host": node.host} if node.host else {}
    if key is not None and "authorization" not in request.headers:
        own["authorization"] = f"Bearer {key}"
    lines += [f"{name}: {value}".encode() for name, value in own.items()]
    # The referrer has the secret. The page must arrive uncompressed, for `adapt_page`.
    dropped = {*_OF_ONE_HOP, *own, "referer", "accept-encoding"}
    for name, value in request.raw_headers:
        if name.decode().lower() not in dropped:
            lines.append(name + b": " + value)
    # aiohttp has removed the chunk framing, so a body of unknown length must get it again.
    is_chunked = request.body_exists and request.content_length is None
    if is_chunked:
        lines.append(b"Transfer-Encoding: chunked")
    node.writer.write(b"\r\n".join(lines) + b"\r\n\r\n")
    async for part in request.content.iter_any():
        node.writer.write(b"%x\r\n%b\r\n" % (len(part), part) if is_chunked else part)
        await node.writer.drain()
    if is_chunked:
        node.writer.write(b"0\r\n\r\n")
