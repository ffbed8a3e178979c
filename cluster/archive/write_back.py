"""Writes back the dead letters and failed workflows that memory has and the archive lacks.

Releases up to 0.24 deleted them from the archive by age, so memory may have the only copy. That is
checked once for an archive that such a release has written, and for one that was filled from a peer
or a backup. Meanwhile a leader keeps them all in memory; see `maintenance.leader_settings`.

Each step takes its records from memory at the entry that the archive has reached. So it never
brings back one that was replayed, purged or erased.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Any

from timeball.cluster.archive.capture import PART_BYTES, Capture
from timeball.cluster.archive.commands import WriteBack
from timeball.cluster.archive.feed import Feed
from timeball.cluster.archive.rows import encode
from timeball.cluster.archive.storage_client import StorageClient
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.model.workflows import Workflow, WorkflowState

STEP_RECORDS = 250


@dataclass(eq=False)
class FailureWriter:
    """Goes through the failures in memory, oldest first."""

    _state: StateMachine
    _storage: StorageClient
    _feed: Feed
    _wall_clock_ms: Callable[[], int]
    _write_through: Callable[[int], Awaitable[None]]
    _left: list[Execution | Workflow] = field(default_factory=list, init=False)
    """Newest first. It is empty while a step is in flight, so a failure starts a new pass."""

    @property
    def has_work(self) -> bool:
        """Whether a step is due. It waits for the log to be applied again, and for gaps to fill."""
        summary = self._storage.summary
        return (
            summary.needs_write_back
            and not self._state.is_unloaded
            and self._feed.skipped_index <= summary.index <= self._feed.index
            and not (summary.needs_peers or summary.disk_low)
        )

    async def step(self) -> None:
        """Store the next records. The caller holds the storage's lock."""
        state = self._state
        left = self._left
        self._left = []
        if not left:
            left = [*state.dead, *state.workflows.failed.by_id.values()]
            left.sort(key=attrgetter("finished_ms"))
            left.reverse()
        chunk = self._take(left)
        index = self._feed.index
        await self._write_through(index)
        if self.has_work and self._storage.summary.index == index:
            now_ms = max(self._wall_clock_ms(), state.log_time_ms)
            await self._storage.change(WriteBack(chunk, now_ms, is_last=not left))
            self._left = left

    def _take(self, left: list[Execution | Workflow]) -> bytes:
        """Remove the oldest records, and encode the rows of those that are still failures."""
        state = self._state
        rows: list[Any] = []
        size = 0
        for _ in range(min(STEP_RECORDS, len(left))):
            record = left.pop()
            # The storage assigns the positions.
            capture = Capture(0, record.finished_ms, state.keys, state.workflows)
            if isinstance(record, Execution):
                if record in state.dead:
                    capture.execution(record)
            elif record.state is WorkflowState.FAILED and state.workflows.get(record.id) is record:
                capture.workflow(record)
            for part in capture.parts:
                rows += part.rows
                size += part.size
            if size >= PART_BYTES:
                break
        return encode(rows)
