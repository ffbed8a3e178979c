"""Handlers for the errors of callbacks, which have no caller to raise them to."""

from __future__ import annotations

import asyncio
from typing import Any


def reraise(error: Exception) -> None:
    """Leave an error to whatever runs the callback."""
    raise error


def log_loop_error(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """The exception handler of a node's event loop. It logs all but one harmless error.

    A forwarded request is cancelled when the leader changes. If its TLS handshake has just ended,
    uvloop writes to the transport that it has closed, and reports that as a fatal error.
    """
    in_tls = context["message"] == "Fatal error on SSL protocol"
    if not (in_tls and "the handler is closed" in str(context.get("exception"))):
        loop.default_exception_handler(context)
