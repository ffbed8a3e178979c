"""Follows the applied log, and buffers its rows until the archive's storage takes them.

The buffer takes all rows of an entry, however many. While it is full, the node applies no further
entry. If the storage is down, the buffer is dropped instead, and the entries that it held become a
gap, like those that a snapshot skips.
"""

import logging
from collections import deque
from collections.abc import Callable, Iterator
from operator import attrgetter
from typing import Any, NamedTuple

from timeball.cluster.archive.capture import Capture
from timeball.cluster.archive.commands import Gap, RetentionByQueue, Write
from timeball.cluster.archive.packing import Templates
from timeball.cluster.archive.rows import encode
from timeball.cluster.derived.failures import StateObserver
from timeball.cluster.state.machine import ApplyResult, StateMachine
from timeball.cluster.state.model.records import Execution, RunDetails
from timeball.cluster.state.model.run_facts import run_details
from timeball.cluster.state.schema.erasures import Erasure

_log = logging.getLogger(__name__)

MAX_BUFFER_BYTES = 128 * 1024 * 1024
WRITE_BYTES = 1024 * 1024
"""A write is due when this much is buffered, and ends with the chunk that reaches it."""
MAX_SALVAGED = 50_000
"""Of the finished executions in memory. Dead letters are all salvaged."""
_CHUNK_BYTES = 150
_SALVAGE_STEP = 250
_ERASED_PER_WRITE = 250
_NOTHING_PURGED: set[tuple[int, int]] = set()


class _Chunk(NamedTuple):
    through: int
    """The last entry that is complete with this chunk."""
    time_ms: int
    size: int
    rows: bytes | list[Any] | None
    """Encoded or, in a large entry, yet to be. None means that all up to `through` was skipped."""


class Feed(StateObserver):
    """The rows that have not been taken yet. `due` is called when a write is worth its cost."""

    def __init__(self, state: StateMachine, due: Callable[[], None]) -> None:
        self._state = state
        self._due = due
        self._templates = Templates()
        self._chunks: deque[_Chunk] = deque()
        self.bytes = 0
        self.max_bytes = MAX_BUFFER_BYTES
        self.index = 0
        """The last entry that was seen."""
        self.changed_index = 0
        """The last entry that changes the archive."""
        self.skipped_index = 0
        """The last entry that was skipped."""
        self.stored_index = 0
        """Entries up to this one are in the archive. After a restart they are applied again."""
        self.overflows = 0
        self._time_ms = 0
        self._taken = (0, 0)
        """The index and the log time that the last write reached."""
        self._removed = 0
        """The state's count of replays and purges; -1 if it is unknown."""
        self._queues: RetentionByQueue = {}
        self.queues_changed = True
        self._in_memory: dict[Execution, RunDetails] = {}
        """The finished executions that memory held when the latest gap began."""

    def on_entry(self, index: int, applied: ApplyResult) -> None:
        if applied.previous != self.index:
            self._skip_to(applied.previous)
        self._capture(index, applied)

    def is_full(self) -> bool:
        """Whether the rows exceed `max_bytes` plus the free part of the memory budget.

        So records that end move from the state to the buffer without waiting for room.
        """
        memory = self._state.memory
        return self.bytes > self.max_bytes + max(memory.budget.max_bytes - memory.used, 0)

    def drop(self) -> None:
        """Empty the buffer. Its entries become a gap."""
        _log.error("the archive is not being written: skipping the entries up to %d", self.index)
        self.overflows += 1
        self._chunks.clear()
        self.bytes = 0
        self._skip_to(self.index)

    def _capture(self, index: int, applied: ApplyResult) -> None:
        state = self._state
        time_ms = state.log_time_ms
        counters = state.counters
        removed = counters.replayed + counters.purged
        if index > self.stored_index:
            capture = Capture(index, time_ms, state.keys, state.workflows, self._templates)
            purged = _NOTHING_PURGED
            if applied.deleted_runs:
                capture.deleted_runs = applied.deleted_runs
            # Only a repair sets log time back. The archive then corrects the times of earlier rows.
            if time_ms < self._time_ms:
                capture.rewound()
            # The counters spare most entries a scan of their events.
            if removed != self._removed:
                purged = capture.removals(applied.events)
            if state.workflows.running or applied.workflows:
                capture.expect_steps(applied.events)
            capture.finished(applied.touched, purged)
            for workflow in applied.workflows:
                if workflow.finished_ms:  # or the same entry has retried it
                    capture.workflow(workflow)
            for part in capture.parts:
                # A large entry is encoded later, one write at a time, so that it does not stall the
                # loop.
                if part is capture.parts[-1] and part.size < WRITE_BYTES:
                    data = encode(part.rows)
                    self._append(_Chunk(index, time_ms, len(data) + _CHUNK_BYTES, data))
                else:
                    # Only an entry's last part may claim it, or a restart would skip its other
                    # rows.
                    through = index if part is capture.parts[-1] else self.index
                    self._append(_Chunk(through, time_ms, part.size, part.rows))
                self.changed_index = index
        else:  # no write may claim this entry, in case the archive is deleted before the next
            self._chunks.clear()
            self.bytes = 0
            self._taken = (index, time_ms)
        self.index = index
        self._time_ms = time_ms
        self._removed = removed
        # An erasure changes the archive even without rows, so reads must wait for this entry.
        if state.erasures.index == index:
            self.changed_index = index
            self._due()
        for queue in applied.queues:
            self._read_limits(queue)

    def _append(self, chunk: _Chunk) -> None:
        self._chunks.append(chunk)
        self.bytes += chunk.size
        if self.bytes >= WRITE_BYTES:
            self._due()

    def on_installed(self, index: int) -> None:  # noqa: ARG002
        """Notice the entries that a snapshot has skipped."""
        self.follow_the_state()

    def on_failed(self, index: int) -> None:  # noqa: ARG002
        """Make a gap of the latest entry, unless all its rows are buffered."""
        self._skip_to(self._state.applied_index)

    def follow_the_state(self) -> None:
        """Notice that a snapshot was loaded."""
        if self._state.applied_index != self.index:
            self._skip_to(self._state.applied_index)

    def _skip_to(self, index: int) -> None:
        state = self._state
        self.index = self.changed_index = self.skipped_index = index
        self._time_ms = state.log_time_ms
        self._removed = -1
        self._chunks.append(_Chunk(index, state.log_time_ms, 0, None))
        for queue in {*self._queues, *state.configured}:
            self._read_limits(queue)
        self._in_memory = {}
        self.retain_for_salvage()
        self._due()

    def _read_limits(self, queue: str) -> None:
        configured = self._state.configured.get(queue)
        retention = (0, 0)
        if configured is not None:
            retention = (configured.settings.archive_keep_ms, configured.settings.archive_max_bytes)
        if retention != self._queues.pop(queue, (0, 0)):
            self.queues_changed = True
        if any(retention):
            self._queues[queue] = retention

    def take(self, through: int | None = None) -> Write:
        """Remove the oldest rows from the buffer, but none of an entry after `through`."""
        chunks = self._chunks
        last = self.index if through is None else through
        while chunks and chunks[0].rows is None and chunks[0].through <= last:
            self._taken = chunks.popleft()[:2]
        after = self._taken
        data = []
        size = 0
        while chunks and size < WRITE_BYTES and (rows := chunks[0].rows) is not None:
            if chunks[0].through > last or self._taken[0] >= last:
                break
            chunk = chunks.popleft()
            size += chunk.size
            self.bytes -= chunk.size
            self._taken = chunk[:2]
            data.append(rows if isinstance(rows, bytes) else encode(rows))
        if not chunks or (chunks[0].rows is not None and chunks[0].through > last):
            self._taken = max(self._taken, (last, self._time_ms))
        return Write(*after, *self._taken, data)

    def erasures(self, after: int, through: int) -> list[Erasure]:
        """Return the next erasures for one write. The state has them, so no gap hides one."""
        return self._state.erasures.after(after, through, _ERASED_PER_WRITE)

    def take_queue_limits(self) -> RetentionByQueue | None:
        """Return the queues' limits if they have changed, and are no older than the archive's."""
        # After a restart the log is applied again, and an old limit could delete records for good.
        if not self.queues_changed or self.index < self.stored_index:
            return None
        self.queues_changed = False
        return dict(self._queues)

    # What memory still has of a gap that no peer can fill.

    def retain_for_salvage(self) -> None:
        """Keep the finished executions that are in memory now, unless older ones are kept."""
        if not self._in_memory:
            oldest = self._state.oldest_finished(MAX_SALVAGED)
            # A recurring job forgets these details when retention deletes the run.
            self._in_memory = {one: run_details(one) for one in oldest}

    def release_retained(self) -> None:
        """Undo `retain_for_salvage`, because no gap is left."""
        self._in_memory = {}

    def salvage(self, gap: Gap) -> Iterator[bytes]:
        """Yield the encoded rows of the kept executions that may have finished within a gap."""
        details = self._in_memory
        kept = sorted(details, key=attrgetter("finished_ms"))
        start = 0
        while start < len(kept):
            # The storage assigns the positions of salvaged rows, and drops those that it has
            # already.
            capture = Capture(0, 0, self._state.keys, self._state.workflows)
            capture.deleted_runs = details
            for execution in kept[start : start + _SALVAGE_STEP]:
                if len(capture.parts) > 1:
                    break
                start += 1
                if max(gap.after_ms, 1) <= execution.finished_ms <= gap.through_ms:
                    capture.execution(execution)
            yield encode([row for part in capture.parts for row in part.rows])
