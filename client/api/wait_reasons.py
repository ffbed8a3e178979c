"""Explains a wait that has timed out."""

from __future__ import annotations

from collections.abc import Awaitable

from timeball.client.errors import TimeballError
from timeball.client.messages import WaitReason

REASON_TIMEOUT_MS = 1_000
"""For each request that asks for the cause, because the caller's time is already up."""


async def known_reason(request: Awaitable[WaitReason | None]) -> WaitReason | None:
    """Await a call of `wait_reason`. Its failure, as on an older server, must hide no timeout."""
    try:
        return await request
    except TimeballError:
        return None


def with_reason(text: str, reason: WaitReason | None) -> str:
    """Append a cause and its remedy to the text of an error."""
    return text if reason is None else f"{text}. {reason.advice}"
