"""The output of one attempt: the end of what a command printed, or of what a handler logged."""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal

from timeball.client.messages import MAX_ATTEMPT_OUTPUT

KeepLogs = Literal["failed", "all", "none"]
"""The attempts of Python handlers whose log records are stored."""

_CUT = "[…] "


class Tail:
    """Keeps the last `limit` bytes of a stream."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._kept = bytearray()
        self.dropped = 0

    def add(self, data: bytes) -> None:
        """Append data, discarding the oldest bytes beyond the limit."""
        self._kept += data
        if (excess := len(self._kept) - self._limit) > 0:
            del self._kept[:excess]
            self.dropped += excess

    @property
    def kept(self) -> bytes:
        """The retained bytes."""
        return bytes(self._kept)


class AttemptOutput(Tail):
    """The bounded output of an attempt. A command's is stored whatever the outcome."""

    def __init__(self, *, of_command: bool = False) -> None:
        super().__init__(MAX_ATTEMPT_OUTPUT - len(_CUT.encode()))
        self.of_command = of_command

    def replace(self, old: bytes, new: bytes) -> None:
        """Append `new`, and remove the last occurrence of `old`, or what is left of it."""
        old = old[-self._limit :]
        if old and (start := self._kept.rfind(old)) >= 0:
            del self._kept[start : start + len(old)]
        self.add(new)

    def text(self) -> str:
        """Return the output, with a marker if its beginning was dropped."""
        kept = self.kept
        if not self.dropped:
            return kept.decode("utf-8", "replace")
        continuation_bytes = bytes(range(0x80, 0xC0))  # the cut may have split a character
        return _CUT + kept.lstrip(continuation_bytes).decode("utf-8", "replace")


class ForwardedOutput(AttemptOutput):
    """Output in a handler's own process. It is passed on at once, so a crash does not lose it."""

    def __init__(self, forward: Callable[[bytes, bytes], None]) -> None:
        super().__init__()
        self._forward = forward

    def add(self, data: bytes) -> None:
        """Pass the end of the data on."""
        self.replace(b"", data)

    def replace(self, old: bytes, new: bytes) -> None:
        """Pass the end of both on."""
        self._forward(new[-MAX_ATTEMPT_OUTPUT:], old[-MAX_ATTEMPT_OUTPUT:])
