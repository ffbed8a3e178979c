"""The memory that a worker shares with its stand-in; see `client/worker/stand_in.py`.

It is outside `timeball.client`, which an idle stand-in does not import. Times are milliseconds of
`time.monotonic`. The board has three parts, each with one writer:

    withdrawn_ms   stand-in   the claims that were sent by this time count as withdrawn
    extensions     stand-in   one line: `[token, sent_ms, remaining_ms]` for each extended lease
    holdings       worker     first `[at_ms, is_late]`, and then lines of two kinds:
                                  `[request_id, sent_ms]`         a claim is open
                                  `[request_id, at_ms, leases]`   these leases answer it
                              A lease is `[execution_id, token, timeout_ms]`. Its timeout counts
                              from `at_ms`, and is 0 if it has none.
"""

import mmap

KEPT = b"kept"
"""The stand-in's line to a supervisor while it keeps the leases of a silent worker."""
STUCK = b"stuck"
"""Its line when it has given up on that worker."""

_MARK_BYTES = 8
_PAGE_BYTES = 8 * 1024 * 1024
"""Enough for 100,000 leases. Only the part that is written takes memory."""
BOARD_BYTES = _MARK_BYTES + 2 * _PAGE_BYTES


class Page:
    """Lines of JSON, which end at a zero byte. What does not fit is left out.

    Each change is a single copy, because a task may take the GIL between any two statements.
    """

    def __init__(self, memory: mmap.mmap, start: int) -> None:
        self._memory = memory
        self._start = start
        self._end = start

    def replace(self, lines: bytes) -> None:
        """Start the page again with these lines, each of which ends with a line break."""
        self._end = self._start
        self.append(lines[: lines.rfind(b"\n", 0, _PAGE_BYTES - 1) + 1])

    def append(self, lines: bytes) -> None:
        end = self._end + len(lines)
        if end < self._start + _PAGE_BYTES:
            self._memory[self._end : end + 1] = lines + b"\0"
            self._end = end

    def read(self) -> bytes:
        """Return all lines. The other process may be writing, so two readings must agree."""
        seen = None
        while True:
            lines = self._memory[self._start : self._memory.find(b"\0", self._start)]
            if lines == seen:
                return lines
            seen = lines


class LeaseBoard:
    """Maps an open file of `BOARD_BYTES`."""

    def __init__(self, descriptor: int) -> None:
        # A copy of the descriptor would stay open until a stopped worker is garbage collected.
        self._memory = mmap.mmap(descriptor, BOARD_BYTES, trackfd=False)
        self.extensions = Page(self._memory, _MARK_BYTES)
        self.holdings = Page(self._memory, _MARK_BYTES + _PAGE_BYTES)

    @property
    def withdrawn_ms(self) -> int:
        return int.from_bytes(self._memory[:_MARK_BYTES])

    @withdrawn_ms.setter
    def withdrawn_ms(self, at_ms: int) -> None:
        self._memory[:_MARK_BYTES] = at_ms.to_bytes(_MARK_BYTES)
