"""Converts a command's or webhook's output into a job result within the size limit."""

from __future__ import annotations

import msgspec

from timeball.client.messages import MAX_PAYLOAD_BYTES

MAX_OUTPUT_BYTES = MAX_PAYLOAD_BYTES - 256
"""How much output is kept. The remainder of a result's size is for the truncation marker."""


def result_of(output: bytes, dropped: int = 0) -> object:
    """Convert output, of which `dropped` bytes were discarded, into a result.

    JSON becomes its value if it fits. Other output becomes text, with a marker if it was truncated.
    Empty output becomes None.
    """
    if dropped == 0:
        if not output.strip():
            return None
        try:
            value = msgspec.json.decode(output)
            if len(msgspec.msgpack.encode(value)) <= MAX_PAYLOAD_BYTES:
                return value
        except (msgspec.DecodeError, ValueError, TypeError, OverflowError, RecursionError):
            return _text(output, 0)
    return _text(output, dropped)


def _text(output: bytes, dropped: int) -> str:
    text = output.decode("utf-8", "replace").removesuffix("\n")
    encoded = text.encode()
    excess = max(0, len(encoded) - MAX_OUTPUT_BYTES)
    kept = encoded[excess:].decode("utf-8", "ignore")
    missing = dropped + excess
    return f"[{missing} bytes left out] {kept}" if missing else kept


def tail_text(output: bytes, characters: int) -> str:
    """Return the last `characters` of the output as text, for a failure message."""
    text = output.decode("utf-8", "replace").strip()
    return text if len(text) <= characters else "…" + text[-(characters - 1) :]
