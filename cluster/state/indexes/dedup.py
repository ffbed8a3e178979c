"""Deduplication of retried requests by request id: creates, triggers, claims and receipts.

Each cache evicts by log time and by size, oldest first, a bounded number per entry. Lookups ignore
a record that is too old even before it is evicted, so the window is exact. The lookup table is
split into many small dicts, because one large dict would be resized all at once, on all nodes at
the same entry. The choice of dict depends on the process's string hashing; nothing observable does.
"""

# Compiled with mypyc.

from collections.abc import Iterator
from typing import Any, Final

from librt.strings import BytesWriter, read_i64_le, write_i64_le
from mypy_extensions import mypyc_attr

from timeball.cluster.state.indexes.fifo import Fifo
from timeball.cluster.state.model.counts import add_count
from timeball.cluster.state.model.sizes import string_bytes
from timeball.cluster.state.schema.bounds import MAX_TIME_MS
from timeball.cluster.state.schema.create_result import Created, CreateStatus
from timeball.cluster.state.schema.results import Recorded

_SHARDS: Final = 64
_STATUSES: Final = {int(status): status for status in CreateStatus}
_RECEIPT_BYTES: Final = 256
_RECORD_BYTES: Final = 150
_WIDTH: Final = 3
"""Integers per job result: status, job id, first nominal time."""


@mypyc_attr(acyclic=True)
class Remembered:
    """A cached result with its key and the log time (epoch ms) at which it was stored.

    The result is packed as 8-byte integers, because there are many and most are never read.
    """

    __slots__ = ("_numbers", "key", "queue", "since_ms")

    def __init__(self, key: str, since_ms: int, numbers: bytes, queue: str = "") -> None:
        self.key = key
        self.since_ms = since_ms
        self._numbers = numbers
        self.queue = queue
        """The queue whose share it takes, if any."""

    def numbers(self) -> list[int]:
        """Unpack the result."""
        numbers = self._numbers
        return [read_i64_le(numbers, at) for at in range(0, len(numbers), 8)]

    def weight(self) -> int:
        """Return how much it counts toward the cache's limit."""
        raise NotImplementedError

    def size(self) -> int:
        """Return its bytes in the memory budget."""
        return _RECORD_BYTES + string_bytes(self.key) + len(self._numbers)


@mypyc_attr(acyclic=True)
class RememberedRequest(Remembered):
    """The request id and result of a `CreateJobs` or `TriggerJob`."""

    __slots__ = ("checksum", "of_trigger")

    def __init__(
        self,
        key: str,
        since_ms: int,
        answer: list[Created],
        of_trigger: bool = False,
        checksum: int = 0,
        queue: str = "",
    ) -> None:
        numbers = BytesWriter()
        for created in answer:
            status: int = created.status
            write_i64_le(numbers, status)
            write_i64_le(numbers, created.job)
            write_i64_le(numbers, created.nominal_ms)
        super().__init__(key, since_ms, numbers.getvalue(), queue)
        # Creates and triggers share one cache. These two tell a retry from another use of the id.
        self.of_trigger = of_trigger
        self.checksum = checksum

    def answer(self) -> list[Created]:
        """Return the original result for each job."""
        numbers = self.numbers()
        return [
            Created(_STATUSES[numbers[at]], numbers[at + 1], numbers[at + 2])
            for at in range(0, len(numbers), _WIDTH)
        ]

    def weight(self) -> int:
        """Return the number of jobs."""
        return len(self._numbers) // (8 * _WIDTH)


@mypyc_attr(acyclic=True)
class RememberedClaim(Remembered):
    """The request id of a `Claim` and the tokens that it was granted."""

    __slots__ = ()

    def __init__(self, key: str, since_ms: int, tokens: list[int]) -> None:
        numbers = BytesWriter()
        for token in tokens:
            write_i64_le(numbers, token)
        super().__init__(key, since_ms, numbers.getvalue())

    def weight(self) -> int:
        """The number of leases granted."""
        return len(self._numbers) // 8


@mypyc_attr(acyclic=True)
class Receipt(Remembered):
    """The request id and outcome of an `Idempotent` operation."""

    __slots__ = ("recorded",)

    def __init__(self, key: str, since_ms: int, recorded: Recorded) -> None:
        super().__init__(key, since_ms, b"")
        self.recorded = recorded

    def weight(self) -> int:
        """Return 1, or more for a large result, roughly in proportion to its memory."""
        return 1 + len(self.recorded.verdict) // _RECEIPT_BYTES

    def size(self) -> int:
        """Return its bytes in the memory budget."""
        texts = string_bytes(self.key) + string_bytes(self.recorded.context)
        return 2 * _RECORD_BYTES + texts + len(self.recorded.verdict)


def _keeping_hashes() -> dict[str, Any]:
    """Return an empty dict that stores the hashes of its keys.

    A dict that has only ever held strings reads each hash from the string. That is a cache miss
    here, and most lookups find nothing.
    """
    shard: dict[Any, Any] = {0: None}
    del shard[0]
    return shard


class DedupCache[R: Remembered]:
    """Records by key, evicted oldest first."""

    def __init__(self) -> None:
        self._order: Fifo[R] = Fifo()
        self._shards: list[dict[str, R]] = [_keeping_hashes() for _ in range(_SHARDS)]
        self.total = 0
        """The sum of the weights held."""
        self.size = 0
        self.size_by_queue: dict[str, int] = {}

    def __iter__(self) -> Iterator[R]:
        """Iterate over the current records, oldest first."""
        # A snapshot reads this over many entries. The iterator of a `Fifo` ignores later changes.
        return iter(self._order)

    def __len__(self) -> int:
        return len(self._order)

    def find(self, key: str, now_ms: int, window_ms: int) -> R | None:
        """The record of `key`, unless it is `window_ms` old or older."""
        record = self._shards[hash(key) % _SHARDS].get(key)
        # An expired record may still be here, because each entry evicts only a few.
        if record is None or record.since_ms + window_ms <= now_ms:
            return None
        return record

    def add(self, record: R) -> None:
        """Add a record that is not older than any other. It shadows one with the same key."""
        self._shards[hash(record.key) % _SHARDS][record.key] = record
        self._order.append(record)
        self.total += record.weight()
        self._count(record, record.size())

    def _count(self, record: R, size: int) -> None:
        self.size += size
        if record.queue:
            add_count(self.size_by_queue, record.queue, size)

    def trim(
        self, now_ms: int, window_ms: int, limit: int, steps: int, needed_ms: int = MAX_TIME_MS
    ) -> None:
        """Evict up to `steps` records that are too old or exceed `limit`.

        Here and below, only its age evicts a record that is newer than the time `needed_ms`.
        """
        order = self._order
        for _ in range(min(steps, len(order))):
            oldest = order.oldest
            may_stay = self.total <= limit or oldest.since_ms > needed_ms
            if may_stay and oldest.since_ms + window_ms > now_ms:
                return
            self._evict()

    def shrink(self, size: int, steps: int, needed_ms: int = MAX_TIME_MS) -> None:
        """Evict up to `steps` records while the cache is larger than `size` bytes."""
        for _ in range(steps):
            if not self.can_shrink(size, needed_ms):
                return
            self._evict()

    def can_shrink(self, size: int, needed_ms: int) -> bool:
        """Return whether `shrink` would evict a record."""
        return self.size > size and self._order.oldest.since_ms <= needed_ms

    def _evict(self) -> None:
        oldest = self._order.take()
        self.total -= oldest.weight()
        self._count(oldest, -oldest.size())
        shard = self._shards[hash(oldest.key) % _SHARDS]
        # The id may have been used again after its window, and the newer record must stay.
        if shard.get(oldest.key) is oldest:
            del shard[oldest.key]
