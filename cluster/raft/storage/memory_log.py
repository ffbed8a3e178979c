"""Log entries, and the part of the log that is kept in memory."""

from bisect import bisect_right

import msgspec

from timeball.cluster.raft.members import MEMBERS_PREFIX, Members

_ENTRY_BYTES = 120
"""The approximate memory overhead of an entry."""

_SHED_SHARE = 16
"""Entries are evicted in batches of 1/16 of the limit, because each eviction shifts the list."""


class Entry(msgspec.Struct, frozen=True, gc=False):
    """One entry. Empty data is a barrier, which a leader writes when its term begins."""

    data: bytes
    index: int
    term: int


class MemoryLog:
    """The term of every entry, and the data of the newest entries.

        base_index        held_index               last_index
        │  term known      │  term and data known   │
        ├──────────────────┼────────────────────────┤

    The entry at `base_index` represents everything before it. Its index and term are known, so
    every entry has a predecessor; the first entry's is index 0, term 0. Entries up to `held_index`
    are durable and must be read from the journal. Later entries take about `max_bytes`, plus
    whatever is not durable yet.

    Terms are stored as runs: the first index and the number of each term.
    """

    def __init__(
        self, base_index: int = 0, base_term: int = 0, *, max_bytes: int = 8 * 1024 * 1024
    ) -> None:
        self._max_bytes = max_bytes
        self.changes_revision = 0
        """Rises whenever an append or a truncation may have altered `changes`."""
        self.reset(base_index, base_term)

    def reset(self, base_index: int, base_term: int) -> None:
        """Forget everything and continue after `base_index`."""
        self._entries: list[Entry] = []
        self.changes: list[Members] = []
        """The changes of the members among the entries, also among the forgotten ones."""
        self._size = 0
        self.base_index = self.last_index = base_index
        self.held_index = base_index
        """Entries above this index have their data in memory."""
        self._run_starts = [base_index]
        self._run_terms = [base_term]

    def __len__(self) -> int:
        return self.last_index - self.base_index + 1

    @property
    def last_term(self) -> int:
        return self._run_terms[-1]

    def _run_at(self, index: int) -> int:
        """The position of the run that `index` is in."""
        return bisect_right(self._run_starts, index) - 1

    def term_at(self, index: int) -> int | None:
        """Return the term of the entry at `index`, or None if it is outside the log."""
        if not self.base_index <= index <= self.last_index:
            return None
        if index >= self._run_starts[-1]:
            return self._run_terms[-1]
        return self._run_terms[self._run_at(index)]

    def get(self, index: int) -> Entry:
        assert index > self.held_index, "the entry is not in memory any more"
        return self._entries[index - self.held_index - 1]

    def slice(self, start: int, max_entries: int, max_bytes: int) -> list[Entry]:
        """Entries from `start` on, up to both limits, but at least one if there is any."""
        assert start > self.held_index, "the entries are not in memory any more"
        first = start - self.held_index - 1
        chosen: list[Entry] = []
        size = 0
        for position in range(first, min(first + max_entries, len(self._entries))):
            entry = self._entries[position]
            size += len(entry.data)
            # An entry cannot be split, so one above the limit would otherwise never be sent.
            if chosen and size > max_bytes:
                break
            chosen.append(entry)
        return chosen

    def first_index_of_term(self, index: int, floor: int) -> int:
        """Return the first index above `floor` of the run of entries with the term of `index`."""
        assert floor < index
        return max(self._run_starts[self._run_at(index)], floor + 1)

    def last_index_up_to_term(self, index: int, term: int) -> int:
        """The last index, at most `index`, whose entry is of `term` or older."""
        # Terms only rise along a log, so the runs are sorted by term too.
        newer = bisect_right(self._run_terms, term)
        last = self._run_starts[newer] - 1 if newer < len(self._run_starts) else self.last_index
        return min(index, max(last, self.base_index))

    def append(self, entry: Entry) -> None:
        assert entry.index == self.last_index + 1, "entries must be consecutive"
        assert entry.term >= self._run_terms[-1], "terms must not decrease"
        self._entries.append(entry)
        self._size += len(entry.data) + _ENTRY_BYTES
        self.last_index = entry.index
        if entry.data.startswith(MEMBERS_PREFIX):
            self.changes.append(Members.decode(entry.data))
            # A follower compares this around an append, because a change counts once it is logged.
            self.changes_revision += 1
        if entry.term != self._run_terms[-1]:
            self._run_starts.append(entry.index)
            self._run_terms.append(entry.term)

    def shed(self, durable_index: int) -> None:
        """Evict the data of the oldest durable entries if the memory limit is exceeded."""
        if self._size <= self._max_bytes:
            return
        target = self._max_bytes - self._max_bytes // _SHED_SHARE
        size = self._size
        # An evicted entry is read from the journal, so one that is not durable must stay.
        until = min(durable_index - self.held_index, len(self._entries))
        count = 0
        while count < until and size > target:
            size -= len(self._entries[count].data) + _ENTRY_BYTES
            count += 1
        self._drop(count)

    def _drop(self, count: int) -> None:
        self._size -= self._size_of(self._entries[:count])
        del self._entries[:count]
        self.held_index += count

    def _size_of(self, entries: list[Entry]) -> int:
        return sum(len(entry.data) + _ENTRY_BYTES for entry in entries)

    def truncate_from(self, index: int) -> None:
        assert index > self.base_index, "cannot truncate before the start of the log"
        kept = max(0, index - self.held_index - 1)
        self._size -= self._size_of(self._entries[kept:])
        del self._entries[kept:]
        # The cut may lie among evicted entries. Their replacements begin at `_entries[0]`.
        self.held_index = min(self.held_index, index - 1)
        self.last_index = min(self.last_index, index - 1)
        self.changes = [members for members in self.changes if members.index < index]
        self.changes_revision += 1
        while self._run_starts[-1] >= index:
            self._run_starts.pop()
            self._run_terms.pop()

    def forget_to(self, index: int) -> None:
        """Drop the entries up to `index`, data and term; it becomes the new base."""
        if index <= self.base_index:
            return
        assert index <= self.last_index
        if index > self.held_index:
            self._drop(index - self.held_index)
        # `changes` is kept: `Storage` knows only the members of the snapshot that it has loaded,
        # not those of the snapshots that it has taken since.
        run = self._run_at(index)
        del self._run_starts[:run], self._run_terms[:run]
        self._run_starts[0] = self.base_index = index
