"""A client that disconnects right after sending its request."""

from __future__ import annotations

import socket
import struct
import time

from support.api_keys import WORKER
from support.certificates import trusting_context


def send_and_leave(
    port: int, path: str, body: bytes, *, reset: bool = False, after_s: float = 0
) -> None:
    """Send a request, and disconnect without reading the response."""
    host = "127.0.0.1"
    plain = socket.create_connection((host, port))
    with trusting_context().wrap_socket(plain, server_hostname=host) as connection:
        head = f"POST {path} HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\n"
        head += WORKER.header_line
        connection.sendall(f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body)
        time.sleep(after_s)
        if reset:
            linger = struct.pack("ii", 1, 0)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
