"""Warns when a durable call stores a copy of a sensitive argument.

A replay needs the value itself, so it cannot be masked as an error message is.
"""

from __future__ import annotations

import logging
from typing import Any, Literal

import msgspec

from timeball.client.handlers.context import ExecutionContext
from timeball.client.handlers.masking import masker_of
from timeball.client.sensitive import arguments_in, masked_payload

log = logging.getLogger("timeball.worker")

_warned: set[tuple[str, str]] = set()
"""Each task is named once for each kind of call."""

_MESSAGES = {
    "value": ("the value of checkpoint {!r}", "leave it out of what the function returns"),
    "call": ("the child of call {!r}", "list that argument in the child's `sensitive`"),
    "restart": ("the value of restart", "leave it out, since the arguments survive a restart"),
}


def warn_if_sensitive(
    context: ExecutionContext, kind: Literal["value", "call", "restart"], name: str, stored: Any
) -> None:
    """Check what a call stores: an encoded value, or for "call" the encoded job."""
    masker, key = masker_of(context), (context.delivery.task, kind)
    if masker is None or key in _warned:
        return
    if kind == "call":
        stored = arguments_in(masked_payload(msgspec.msgpack.decode(stored).get("payload")))
    if repr(masker.mask_data(stored)) != repr(stored):
        _warned.add(key)
        what, remedy = _MESSAGES[kind]
        log.warning(
            "execution %s: %s repeats a sensitive argument, and is shown without a mask; %s",
            context.execution_id,
            what.format(masker.mask(name)),
            remedy,
        )
