"""The latest erasures, from which every archive learns what to delete."""

from bisect import bisect_right
from collections.abc import Iterator
from operator import attrgetter
from typing import Final

from timeball.cluster.state.schema.erasures import MESSAGE, RECORD, Erasure

_ERASURE_BYTES: Final = 250
_MESSAGE_BYTES: Final = 200


class Erasures:
    """Erasures by ascending log index. Only their size removes them, never their age."""

    def __init__(self) -> None:
        self._all: list[Erasure] = []
        self._recipients: dict[int, tuple[int, int]] = {}
        self.size = 0
        """Their bytes in the memory budget."""
        self.index = 0
        """The latest entry that has erased something."""
        self.barrier = 0
        """The entry of the latest `RaiseBarrier`."""

    def __iter__(self) -> Iterator[Erasure]:
        """Iterate over a copy, which later changes do not affect."""
        # A snapshot reads it over many entries.
        return iter(self._all.copy())

    def after(self, index: int, through: int, records: int) -> list[Erasure]:
        """Return the first erasures in a range of entries, until they have this many records."""
        found = []
        for place in range(bisect_right(self._all, index, key=attrgetter("index")), len(self._all)):
            erasure = self._all[place]
            if erasure.index > through or records <= 0:
                break
            found.append(erasure)
            records -= len(erasure.records) // RECORD.size
        return found

    def recipient_of(self, digest: int) -> tuple[int, int] | None:
        """Return the erased execution that had the message with this `message_digest`."""
        # The API answers a repeat of that message as a duplicate, so that it starts no second job.
        return self._recipients.get(digest)

    def add(self, erasure: Erasure) -> None:
        """Add the latest erasure. Those of one entry are joined."""
        for digest, job, nominal_ms in MESSAGE.iter_unpack(erasure.messages):
            self._recipients[digest] = (job, nominal_ms)
        # Archives record their progress as a log index, so an entry must be taken as a whole.
        if erasure.index == self.index:
            first = self._all.pop()
            self.size -= _size_of(first)
            erasure = Erasure(
                first.index,
                first.records + erasure.records,
                first.calls + erasure.calls,
                first.messages + erasure.messages,
            )
        self._all.append(erasure)
        self.size += _size_of(erasure)
        self.index = erasure.index

    def shrink(self, max_bytes: int) -> None:
        """Forget the oldest erasures beyond a size, but never the latest."""
        # The archives have yet to read the latest, and `index` is restored from it in a snapshot.
        while self.size > max_bytes and len(self._all) > 1:
            oldest = self._all.pop(0)
            self.size -= _size_of(oldest)
            for digest, _, _ in MESSAGE.iter_unpack(oldest.messages):
                self._recipients.pop(digest, None)


def _size_of(erasure: Erasure) -> int:
    messages = _MESSAGE_BYTES * (len(erasure.messages) // MESSAGE.size)
    return _ERASURE_BYTES + len(erasure.records) + len(erasure.calls) + messages
