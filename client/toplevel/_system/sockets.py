"""The options and the kernel's queues of TCP sockets."""

from __future__ import annotations

import asyncio
import socket
import sys
from contextlib import suppress

SHARES_LISTENERS = sys.platform != "win32"
"""Whether an event loop can accept on several copies of one socket."""


def limit_unsent(listener: socket.socket, limit_bytes: int) -> None:
    """Bound what the kernel holds for a slow reader, where it can."""
    if hasattr(socket, "TCP_NOTSENT_LOWAT"):
        with suppress(OSError):
            listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, limit_bytes)


def unread_bytes(transport: asyncio.BaseTransport) -> int:
    """Count what has arrived and was not read yet; 0 if that is not available."""
    return _queued_bytes(transport, "FIONREAD")


def unacknowledged_bytes(transport: asyncio.BaseTransport) -> int:
    """Count what was written and not acknowledged yet; 0 if that is not available."""
    return _queued_bytes(transport, "TIOCOUTQ")


def _queued_bytes(transport: asyncio.BaseTransport, request: str) -> int:
    if sys.platform == "win32":
        return 0
    import fcntl
    import termios

    try:
        descriptor = transport.get_extra_info("socket").fileno()
        length = fcntl.ioctl(descriptor, getattr(termios, request), bytes(4))
    except (OSError, ValueError):
        return 0
    return int.from_bytes(length, sys.byteorder)
