"""A client that disconnects right after sending its request."""

import socket
import struct
import time
from collections.abc import Iterator
from contextlib import contextmanager

from support.api_keys import WORKER
from support.certificates import trusting_context


@contextmanager
def unread_request(port: int, path: str, body: bytes) -> Iterator[socket.socket]:
    """Send a request, and disconnect after the block without reading the response."""
    host = "127.0.0.1"
    plain = socket.create_connection((host, port))
    with trusting_context().wrap_socket(plain, server_hostname=host) as connection:
        head = f"POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
        head += WORKER.header_line
        connection.sendall(f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body)
        yield connection


def send_and_leave(
    port: int, path: str, body: bytes, *, reset: bool = False, after_s: float = 0
) -> None:
    """The node may drop the request: closing with unread TLS tickets resets the connection."""
    with unread_request(port, path, body) as connection:
        time.sleep(after_s)
        if reset:
            linger = struct.pack("ii", 1, 0)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
