"""What `timeball recover` does to the survivor's state and archive.

The lost disks may have been ahead of the survivor. So, like a restore, a recovery skips ahead in
the log and voids the old cluster's tokens.
"""

from contextlib import closing
from pathlib import Path
from typing import Any

from timeball.cluster.archive import commands
from timeball.cluster.archive.feed import Feed
from timeball.cluster.archive.storage.engine import StorageEngine
from timeball.cluster.backup.archive import change_archive
from timeball.cluster.backup.restore import INDEX_GAP, MAX_LOG_INDEX, release_all
from timeball.cluster.raft.errors import Halted, Misconfigured
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema.operations import encode_entry

RECOVERY_GAP = INDEX_GAP // 4
"""The first generation skips this many log indexes, and up to as many again. That stays below a
restore's gap, so a later restore of an earlier backup still skips further."""


class Recovery:
    """Follows the survivor's log to its end, and then fences the old cluster."""

    def __init__(self, generation: int, now_ms: int) -> None:
        self.state = StateMachine()
        self._generation = generation
        self._now_ms = now_ms
        # No write is ever due: the rows stay buffered until the archive is written at the end.
        self.feed = Feed(self.state, lambda: None)

    def on_applied(self, index: int, applied: Any) -> None:
        """Keep an entry's rows for the archive: no node will apply that entry again."""
        self.feed.on_entry(index, applied)

    def fence(self, last_index: int) -> int:
        """Apply an entry far beyond the log's end that releases every lease. Return its index.

        One more index is skipped for each millisecond since the log's end. So a later recovery from
        another disk of the same cluster skips further than this one.
        """
        state = self.state
        elapsed_ms = min(max(self._now_ms - state.log_time_ms, 0), RECOVERY_GAP)
        # Job ids and fencing tokens derive from the index. A restore cannot use the clock, as its
        # nodes must agree, but a recovery runs on one machine.
        index = last_index + RECOVERY_GAP + elapsed_ms + (self._generation - 1) * INDEX_GAP
        if index + INDEX_GAP > MAX_LOG_INDEX:
            raise Misconfigured(
                f"nothing was changed. With generation {self._generation}, job ids and fencing "
                "tokens would come too close to 2**53, the largest exact integer in JSON clients"
            )
        # A worker of the old cluster must not complete what the lost disks may have given to
        # another.
        applied = state.apply(index, encode_entry(state.log_time_ms, [release_all(state)]))
        if applied.halt is not None:
            raise Halted(applied.halt)
        self.on_applied(index, applied)
        return index

    def continue_archive(
        self, directory: Path, policy: commands.RetentionPolicy, last_index: int
    ) -> None:
        """Bring the survivor's archive up to the fenced state. Raises ArchiveUnavailable."""
        with closing(StorageEngine()) as engine:
            # As a new incarnation, it forgets the entries that it has beyond the log's end.
            summary = change_archive(engine, commands.Open(str(directory), policy, 0, last_index))
            while summary.index < self.feed.index:
                summary = change_archive(engine, self.feed.take())
