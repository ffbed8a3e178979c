"""Logs the errors that reach the event loop, except a harmless one of uvloop."""

from __future__ import annotations

import asyncio
from typing import Any


def log_loop_error(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """The exception handler of a node's event loop.

    A forwarded request is cancelled when the leader changes. If its TLS handshake has just ended,
    uvloop writes to the transport that it has closed, and reports that as a fatal error.
    """
    in_tls = context["message"] == "Fatal error on SSL protocol"
    if not (in_tls and "the handler is closed" in str(context.get("exception"))):
        loop.default_exception_handler(context)
