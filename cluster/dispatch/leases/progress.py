"""Writes the progress reports of heartbeats to the log, at a bounded rate.

Reports are collected and written together at intervals. An attempt causes at most one write per
interval, however often its worker reports, and the latest report wins. Progress that the state
already has is not written again.
"""

from collections import Counter
from collections.abc import Callable, Sequence

from timeball.cluster.dispatch.interfaces import Context
from timeball.cluster.dispatch.proposal_batcher import BYTES_PER_ITEM, ProposalBatcher
from timeball.cluster.runtime.timers import Handle
from timeball.cluster.state.model.counts import add_count
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.schema.operations import ReportProgress

LeaseId = tuple[int, int, int]
"""Job, nominal time and token."""


class ProgressReports:
    """Progress reports not yet in the state. There is at most one per live lease."""

    def __init__(self, context: Context, *, holder: Callable[[LeaseId], Execution | None]) -> None:
        """`holder` returns the execution of a lease, or None if the lease has ended."""
        self._timers = context.timers
        self._every_ms = context.settings.progress_ms
        self._holder = holder
        self._latest: dict[LeaseId, bytes] = {}
        """Reports that are not known to be in the state."""
        self._reported: dict[LeaseId, None] = {}
        """Leases with a report since the last write, in arrival order."""
        self._in_flight: Counter[LeaseId] = Counter()
        """Writes in flight, which may still change the state."""
        self._next_ms = context.timers.monotonic_ms()
        self._timer: Handle | None = None
        self._batcher: ProposalBatcher[LeaseId] = ProposalBatcher(
            "progress", context,
            build=self._operation, wanted=self._needs_write, ended=self._ended,
            settled=self._settled, weigh=self._weigh,
        )  # fmt: skip

    def __len__(self) -> int:
        return len(self._latest)

    def report(self, name: LeaseId, progress: bytes) -> None:
        """Record the progress of a live lease."""
        self._latest[name] = progress
        self._reported[name] = None
        if self._timer is None:
            wait_ms = max(self._next_ms - self._timers.monotonic_ms(), 0)
            self._timer = self._timers.call_later(wait_ms, self._write)

    def close(self) -> None:
        """Discard everything. Workers send their progress to the next leader by heartbeat."""
        if self._timer is not None:
            self._timer.cancel()
        self._batcher.close()
        self._latest.clear()
        self._reported.clear()
        self._in_flight.clear()

    def _write(self) -> None:
        self._timer = None
        self._next_ms = self._timers.monotonic_ms() + self._every_ms
        reported = self._reported
        self._reported = {}
        for name in reported:
            if self._needs_write(name):
                self._batcher.put(name)

    def _needs_write(self, name: LeaseId) -> bool:
        """Whether a report must be written. If not, it is discarded."""
        progress = self._latest.get(name)
        if progress is None:
            return False
        # A report that equals the state is still needed while a write is in flight: that write may
        # replace the state's value with another.
        execution = self._holder(name)
        if execution is not None and (
            execution.latest.progress != progress or name in self._in_flight
        ):
            return True
        del self._latest[name]
        return False

    def _operation(self, names: Sequence[LeaseId]) -> ReportProgress:
        # The value is read only now, so a retry of a failed write carries the latest report.
        self._in_flight.update(names)
        return ReportProgress([(*name, self._latest[name]) for name in names])

    def _ended(self, names: Sequence[LeaseId]) -> None:
        for name in names:
            add_count(self._in_flight, name, -1)

    def _settled(self, names: Sequence[LeaseId], _verdicts: Sequence[object]) -> None:
        """Discard reports that are now in the state, or whose lease has ended."""
        for name in names:
            self._needs_write(name)

    def _weigh(self, name: LeaseId) -> int:
        """Return a report's weight in standard items."""
        # The batcher bounds an operation by weight, and a report may be far larger than an item.
        return 1 + len(self._latest[name]) // BYTES_PER_ITEM
