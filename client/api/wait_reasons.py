"""Explains a wait that has timed out, or that would never end."""

import logging
from collections.abc import Awaitable

from timeball.client.errors import TimeballError
from timeball.client.messages import WaitReason

REASON_TIMEOUT_MS = 1_000
"""For each request that asks for the cause, because the caller's time is already up."""
QUIET_WAIT_MS = 10_000
"""After this long, a wait without a limit asks once for the cause."""

_skipped_in = ""
"""The command in which `start` has started no worker."""


def note_skipped_start(command: str) -> None:
    """Have the waits of this process say why it has no worker."""
    global _skipped_in
    _skipped_in = command


def _advice(reason: WaitReason) -> str:
    # `start` does nothing in Django's maintenance commands, which the cluster cannot know.
    if _skipped_in and reason.cause in ("no_worker", "unknown_task"):
        return (
            f"{reason.advice} app.running().start() was skipped in `{_skipped_in}`: call the "
            "task's function directly, or wait inside `with app.running():`."
        )
    return reason.advice


async def known_reason(request: Awaitable[WaitReason | None]) -> WaitReason | None:
    """Await a call of `wait_reason`. Its failure must hide no timeout."""
    try:
        return await request
    except TimeballError:
        return None


def with_reason(text: str, reason: WaitReason | None) -> str:
    """Append a cause and its remedy to the text of an error."""
    return text if reason is None else f"{text}. {_advice(reason)}"


def log_if_fault(execution_id: str, reason: WaitReason | None) -> None:
    """Log a cause that does not end by itself, such as a task that no worker has."""
    # A lesser severity is an ordinary delay, or a wait that an operator has asked for.
    if reason is not None and reason.severity == "critical":
        logging.getLogger("timeball.client").warning(
            "still waiting for execution %s. %s", execution_id, _advice(reason)
        )
