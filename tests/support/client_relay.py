"""A reverse proxy on loopback that drops, cuts, delays and rewrites a node's responses."""

import contextlib
import http.client
import socket
import ssl
import threading
from collections import deque
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import urlsplit

from support.certificates import trusting_context

CERTIFICATE = Path(__file__).with_name("loopback.pem")


class Exchange(BaseHTTPRequestHandler):
    """One client connection. A fault is a function of it that handles the current request."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Relay

    def do_GET(self) -> None:
        relay = self.server
        self.body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        with relay.changed:
            relay.requests.append((self.command, self.path, self.headers, self.client_address))
            targeted = relay.faults and relay.only in (None, self.command)
            fault = relay.faults.popleft() if targeted else intact
            relay.changed.notify_all()
        with contextlib.suppress(OSError):
            fault(self)

    do_POST = do_PUT = do_PATCH = do_GET  # noqa: N815 - the base class's names

    def forward(self) -> tuple[bytes, bytes]:
        """Return the node's status line and headers, without the length, and its body."""
        relay = self.server
        if not self.path.startswith(relay.prefix + "/v1/"):
            return b"HTTP/1.1 404 Not Found\r\n", b"no such location"
        address = urlsplit(relay.upstream).netloc
        node = http.client.HTTPSConnection(address, timeout=60, context=trusting_context())
        with contextlib.closing(node):
            path = self.path.removeprefix(relay.prefix)
            node.request(self.command, path, self.body or None, dict(self.headers))
            response = node.getresponse()
            head = f"HTTP/1.1 {response.status} {response.reason}\r\n"
            for name, value in response.getheaders():
                if name.lower() not in ("content-length", "transfer-encoding"):
                    head += f"{name}: {value}\r\n"
            return head.encode(), response.read()

    def write(self, data: bytes, *, close: bool = False) -> None:
        self.wfile.write(data)
        self.close_connection = close

    def log_message(self, *_: object) -> None:
        """Log nothing."""


Fault = Callable[[Exchange], None]


class Relay(ThreadingHTTPServer):
    """Applies each of `faults` to one request (of the method `only`), and relays the others."""

    request_queue_size = 512

    def __init__(self, upstream: str, *, prefix: str = "", tls: bool = False) -> None:
        super().__init__(("127.0.0.1", 0), Exchange)
        if tls:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(CERTIFICATE)
            self.socket = context.wrap_socket(self.socket, server_side=True)
        self.upstream = upstream
        self.prefix = prefix
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{self.server_port}{prefix}"
        self.faults: deque[Fault] = deque()
        self.only: str | None = None
        self.requests: list = []
        self.changed = threading.Condition()
        self.idle_closed = threading.Event()
        self._thread = threading.Thread(target=self.serve_forever, args=(0.005,))

    def __enter__(self) -> Relay:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self._thread.join()
        self.server_close()

    def server_bind(self) -> None:
        """Bind without the reverse lookup that the base class makes."""
        self.socket.bind(self.server_address)
        self.server_port = self.socket.getsockname()[1]

    def handle_error(self, *_: object) -> None:
        """Clients reset connections on purpose here."""

    def request_ids(self) -> list[str | None]:
        """Return the request id of each write."""
        return [h["Timeball-Request-Id"] for method, _, h, _ in self.requests if method != "GET"]


def whole(head: bytes, body: bytes) -> bytes:
    return head + b"Content-Length: %d\r\n\r\n" % len(body) + body


def chunks(head: bytes, body: bytes) -> bytes:
    parts = b"".join(b"1\r\n%c\r\n" % byte for byte in body)
    return head + b"Transfer-Encoding: chunked\r\n\r\n" + parts + b"0\r\n\r\n"


def until_close(head: bytes, body: bytes) -> bytes:
    return head + b"Connection: close\r\n\r\n" + body


def rewritten(frame: Callable[[bytes, bytes], bytes], *, close: bool = False) -> Fault:
    """The node handles the request; the client receives what `frame` makes of the response."""
    return lambda exchange: exchange.write(frame(*exchange.forward()), close=close)


def own_response(status: int, headers: str = "", body: bytes = b"<html>proxy</html>") -> Fault:
    """The proxy responds by itself, and the node never sees the request."""
    head = f"HTTP/1.1 {status} Proxy\r\n{headers}".encode()
    return lambda exchange: exchange.write(whole(head, body))


intact = rewritten(whole)
dropped = rewritten(lambda *_: b"", close=True)


def delayed(exchange: Exchange) -> None:
    """Hold the response back until the client gives up."""
    exchange.forward()
    exchange.rfile.read(1)
    exchange.close_connection = True


def closed_when_idle(exchange: Exchange) -> None:
    """Respond as if the connection stayed open, and close it."""
    exchange.write(whole(*exchange.forward()), close=True)
    exchange.connection.shutdown(socket.SHUT_RDWR)
    exchange.server.idle_closed.set()
