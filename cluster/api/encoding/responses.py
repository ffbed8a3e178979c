"""Encodes responses without holding the event loop for long.

Values are stored as MessagePack, so a MessagePack response only copies them. Converting them to
JSON takes up to 50 ms per MiB. A response with more than a few kilobytes of them is therefore
converted one value at a time, in time slices that all such responses share.
"""

# Compiled with mypyc.

import asyncio
from typing import Any, Final

import msgspec

from timeball.cluster.api.encoding.codec import encode
from timeball.cluster.api.encoding.payloads import StoredValue
from timeball.cluster.http.messages import Format
from timeball.cluster.runtime.time_slice import TimeSlice

_AT_ONCE_BYTES: Final = 8 * 1024
_CONVERSIONS: Final = 2
"""Responses converted at a time. Each takes twice its size in JSON, which is not known before."""


class ResponseEncoder:
    """Encodes the responses of one event loop."""

    def __init__(self) -> None:
        self._time_slice: Final = TimeSlice()
        self._json: Final = msgspec.json.Encoder(enc_hook=self._convert_or_skip)
        self._free_bytes = 0
        self._skipped: list[StoredValue] = []
        self._slots: Final = asyncio.Semaphore(_CONVERSIONS)
        self.estimated_bytes = 0
        """The size of the last message for which `encode` returned values."""

    def encode(self, message: Any, form: Format) -> bytes | list[StoredValue]:
        """Return the body, or the values that `encode_in_slices` has to convert first."""
        if form != "json":
            return encode(message, form)
        self._free_bytes = _AT_ONCE_BYTES
        self._skipped = []
        # This pass also finds the values, wherever the message has them. If it skips any, its body
        # has nulls in their place, and is used only to estimate the size.
        body = self._json.encode(message)
        if not self._skipped:
            return body
        # The pipeline reserves this much memory for the response before the conversion starts.
        self.estimated_bytes = len(body) + _AT_ONCE_BYTES - self._free_bytes
        skipped = self._skipped
        self._skipped = []
        return skipped

    async def encode_in_slices(self, message: Any, values: list[StoredValue]) -> bytes:
        """Return the JSON body of a message for which `encode` returned `values`."""
        values.reverse()
        await self._slots.acquire()
        try:
            while values:
                await self._time_slice.wait_for_time()
                # Each value keeps its JSON, so the final `encode` only copies it.
                values.pop().to_json()
            return encode(message, "json")
        finally:
            self._slots.release()

    def _convert_or_skip(self, value: StoredValue) -> Any:
        self._free_bytes -= len(value.packed)
        if self._free_bytes >= 0:
            return value.to_json()
        self._skipped.append(value)
        return None
