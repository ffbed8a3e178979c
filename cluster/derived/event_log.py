"""Recent job and execution events, kept in memory for the event stream.

Every node records the events of the entries that it applies. An event's id is its log index and its
place in the entry, so a stream can resume on any node. The newest events are kept, up to a count
and a size. After a restart the log begins at the snapshot.

Events are stored packed, whether or not anyone listens: 50 bytes each, and nothing for the garbage
collector to visit. Readers pull at their own rate and are not registered. One that is slower than
the log finds that its position has been dropped.
"""

import asyncio
from bisect import bisect_right
from collections import deque
from collections.abc import Collection, Hashable, Iterable
from typing import NamedTuple

import msgspec

from timeball.cluster.derived.failures import StateObserver
from timeball.cluster.state.machine import ApplyResult, StateMachine
from timeball.cluster.state.model.events import EventBatch, RawEvent

BATCH_BYTES = 200
"""The size charged for a batch, in addition to its packed events."""


class Position(NamedTuple):
    """A position in the stream: after this many events of the entry with this index."""

    entry: int
    events: int


def behind(index: int) -> Position:
    """Return the position after all events of an entry."""
    # No entry has that many events, so the caller need not know their number.
    return Position(index, 2**31)


class EntryEvents(msgspec.Struct, frozen=True, gc=False):
    """The events of one entry."""

    entry: int
    log_time_ms: int
    events: int
    packed: bytes
    """See `EventBatch.pack`."""

    @property
    def bytes(self) -> int:
        """The size charged for this batch."""
        return BATCH_BYTES + len(self.packed)


class LoggedEvent(NamedTuple):
    """An event, with its place among the events of its entry."""

    entry: int
    place: int
    log_time_ms: int
    happening: RawEvent
    task: str = ""
    step_queues: tuple[str, ...] = ()
    """The queues of the job's steps, or the target of a bulk move. A reader needs those too."""


class Counts(msgspec.Struct):
    """Counters of the node's event streams."""

    open: int = 0
    cut_off: int = 0
    """Streams closed because the client was too slow."""
    sent: int = 0
    """Events sent."""


class Waiters(StateObserver):
    """Requests that wait for a log entry, by a key for what it must do."""

    def __init__(self) -> None:
        self._waiting: dict[Hashable, dict[asyncio.Future[None], None]] = {}
        """In order of arrival. A set would wake them in an order that differs between runs."""
        self._count = 0
        self.closed = False
        """Set when the node is stopping."""

    def on_installed(self, index: int) -> None:  # noqa: ARG002
        """Wake all waiters: anything may have happened in the entries that a snapshot covers."""
        self._wake_all()

    def close(self) -> None:
        """Wake all waiters and accept no more, because the node is stopping."""
        self.closed = True
        self._wake_all()

    async def _wait(self, key: Hashable, seconds: float) -> None:
        await self._wait_for_any((key,), seconds)

    async def _wait_for_any(self, keys: Collection[Hashable], seconds: float) -> None:
        loop = asyncio.get_running_loop()
        end: asyncio.Future[None] = loop.create_future()
        timer = loop.call_later(seconds, self._wake, (end,))
        for key in keys:
            self._waiting.setdefault(key, {})[end] = None
        self._count += 1
        try:
            await end
        finally:
            timer.cancel()
            self._count -= 1
            for key in keys:
                waiting = self._waiting[key]
                del waiting[end]
                if not waiting:
                    del self._waiting[key]

    def _wake_all(self) -> None:
        for waiting in self._waiting.values():
            self._wake(waiting)

    def _wake(self, waiting: Iterable[asyncio.Future[None]]) -> None:
        for end in waiting:
            if not end.done():
                end.set_result(None)


class EventLog(Waiters):
    """The retained batches, oldest first, numbered consecutively.

    It must observe each entry before any observer that may read it.
    """

    def __init__(self, state: StateMachine, max_events: int, max_bytes: int) -> None:
        super().__init__()
        self._state = state
        self._max_events = max_events
        self._max_bytes = max_bytes
        self._batches: deque[EntryEvents] = deque()
        self._first = 0
        self._index = 0
        self._oldest = 0
        self.events = 0
        """The number of retained events."""
        self.bytes = 0
        """Their size."""
        self.counts = Counts()

    def on_entry(self, index: int, applied: ApplyResult) -> None:
        # A snapshot has skipped entries. The log must have no hole, or readers would miss events
        # unawares.
        if applied.previous != self._index:
            self._begin(applied.previous)
        self._index = index
        if events := len(applied.events):
            packed = applied.events.pack()
            batch = EntryEvents(index, self._state.log_time_ms, events, packed)
            self._batches.append(batch)
            self.events += events
            self.bytes += batch.bytes
            while self.events > self._max_events or self.bytes > self._max_bytes:
                self._drop_oldest()
        self._wake_all()

    def on_failed(self, index: int) -> None:
        """Drop the events. Readers notice that, as they do after a snapshot."""
        self._begin(index)
        self._wake_all()

    @property
    def index(self) -> int:
        """The index of the last recorded entry."""
        self._follow_the_state()
        return self._index

    @property
    def oldest(self) -> int:
        """The index after which all events are retained."""
        self._follow_the_state()
        return self._oldest

    @property
    def next(self) -> int:
        """The number that the next batch will have."""
        self._follow_the_state()
        return self._first + len(self._batches)

    def find(self, position: Position) -> int:
        """Return the number of the first batch that may hold an event after `position`."""
        return self._first + bisect_right(
            self._batches, position.entry - 1, key=lambda batch: batch.entry
        )

    def batch(self, number: int) -> EntryEvents | None:
        """Return an existing batch by its number, or None if it has been dropped."""
        place = number - self._first
        return self._batches[place] if place >= 0 else None

    async def wait(self, seconds: float) -> None:
        """Wait for the next entry, a snapshot that skips events, the timeout or `close`."""
        if not self.closed:
            await self._wait(None, seconds)

    def _follow_the_state(self) -> None:
        """Restart the log if a snapshot has advanced the state without events."""
        applied = self._state.applied_index
        if applied != self._index:
            self._begin(applied)

    def _begin(self, index: int) -> None:
        """Drop everything, and record from the entry after `index`."""
        self._first += len(self._batches) + 1  # so that a reader at the end notices
        self._batches.clear()
        self.events = self.bytes = 0
        self._index = self._oldest = index

    def _drop_oldest(self) -> None:
        batch = self._batches.popleft()
        self._first += 1
        self._oldest = batch.entry
        self.events -= batch.events
        self.bytes -= batch.bytes


class EventReader:
    """One reader's position in an event log."""

    def __init__(self, event_log: EventLog, position: Position) -> None:
        """`position` must not be older than the retained events."""
        assert position.entry >= event_log.oldest
        self._event_log = event_log
        self._begun = position.entry
        self._number = event_log.find(position)
        self._place = 0
        self._unpacked: tuple[int, EventBatch] | None = None
        """The number and the events of the batch that was unpacked last."""
        batch = None if self.at_end else event_log.batch(self._number)
        if batch is not None and batch.entry == position.entry:
            self._place = position.events
            self._leave_batch_when_read(batch)

    @property
    def at_end(self) -> bool:
        return self._number >= self._event_log.next

    @property
    def read_index(self) -> int:
        """The index up to which everything has been read. Valid while `at_end`."""
        # A stream may resume on a node that lags behind its position, which must not move back.
        return max(self._event_log.index, self._begun)

    def next(self) -> LoggedEvent | None:
        """Return the next event, or None if it has been dropped."""
        assert not self.at_end
        batch = self._event_log.batch(self._number)
        if batch is None:
            return None
        if self._unpacked is None or self._unpacked[0] != self._number:
            self._unpacked = self._number, EventBatch.unpack(batch.packed)
        events = self._unpacked[1]
        happening = events[self._place]
        # Item 3 of a raw event is the job's id.
        task = events.task_of(happening[3])
        queues = events.step_queues_of(happening[3])
        found = LoggedEvent(batch.entry, self._place, batch.log_time_ms, happening, task, queues)
        self._place += 1
        self._leave_batch_when_read(batch)
        return found

    def _leave_batch_when_read(self, batch: EntryEvents) -> None:
        if self._place >= batch.events:
            self._number += 1
            self._place = 0
