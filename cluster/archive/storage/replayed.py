"""The dead letters that were replayed recently, which the archive no longer stores.

A backup holds the state at one log index, and reads the archive afterwards. A letter that is
replayed in between would be in neither, so an export up to that index still includes it. If
the letter may have been forgotten, the export fails instead.
"""

from collections import deque
from collections.abc import Callable

from timeball.cluster.archive.rows import Row

_MAX_BYTES = 32 * 1024 * 1024
_ROW_BYTES = 500
_KEEP_MS = 6 * 3_600_000


class Replayed:
    """A bounded list in memory. One thread may add to it while others read."""

    def __init__(self) -> None:
        self._rows: deque[tuple[Row, Row]] = deque()
        """The row of each replay, and of its letter."""
        self._bytes = 0
        self.forgotten = 0
        """The position up to which replays may be missing. Read it after `as_of`."""

    def add(self, replay: Row, letter: Row) -> None:
        """Remember a letter. Call this before its removal is committed."""
        letter.body = letter.body.copy()  # or it would keep its whole block in memory
        self._rows.append((replay, letter))
        self._bytes += _ROW_BYTES + len(letter.body)

    def trim(self, now_ms: int) -> None:
        rows = self._rows
        while rows and (self._bytes > _MAX_BYTES or rows[0][0].finished_ms + _KEEP_MS < now_ms):
            # This comes before the removal, so a reader that misses the letter sees the new mark.
            self.forgotten = max(self.forgotten, rows[0][0].position)
            self._bytes -= _ROW_BYTES + len(rows.popleft()[1].body)

    def drop(self, is_dropped: Callable[[Row], bool]) -> None:
        """Forget some letters, which no export may have any more."""
        # These letters were erased. A backup must lack them, so `forgotten` stays as it is.
        self._rows = deque([pair for pair in self._rows if not is_dropped(pair[1])])
        self._bytes = sum([_ROW_BYTES + len(letter.body) for _, letter in self._rows])

    def as_of(self, position: int, after: int) -> list[Row]:
        """Return the letters above `after` that were still dead at `position`."""
        return [
            letter
            # Iterating a deque raises if the writer's thread changes it meanwhile.
            for replay, letter in self._rows.copy()
            if after < letter.position <= position < replay.position
        ]
