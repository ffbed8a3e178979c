"""Decides which objects of a cluster are deleted. Decision 0044 has the argument.

    uploaded ──keep──▶ expired ──found unused──▶ noted ──keep, and still unused──▶ deleted
                          ▲───────found in use─────┘

An expired copy is deleted at once if the cluster has a later copy of the same value.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from itertools import groupby, islice
from operator import attrgetter

import msgspec

from timeball.client.messages import (
    MAX_STORED_PREFIXES,
    STORED_PREFIX_BYTES,
    StoreInfo,
    UnusedValues,
)
from timeball.client.store.objects import UNUSED, Entry, Store, entry_of

_EMPTY = memoryview(b"")


class StoreCleaned(msgspec.Struct):
    """What a clean-up of the store has found, in numbers of values."""

    cluster: str
    """The id by which this cluster's objects are named."""
    kept: int = 0
    unused: int = 0
    """They are deleted when they have been unused for the store's `keep`."""
    deleted: int = 0
    other_clusters: Counter[str] = msgspec.field(default_factory=Counter)
    """The values of other clusters, which are left alone, by cluster id."""


class Sweep:
    """One pass over a store. Its methods block. Any number of passes may run at once."""

    def __init__(self, store: Store, info: StoreInfo) -> None:
        self.result = StoreCleaned(info.cluster)
        self._store = store
        self._backend = store.backend
        self._info = info
        self._values = self._expired_values()
        self._batch: list[tuple[Entry, list[Entry]]] = []

    def adopt(self, cluster: str) -> None:
        """Treat the objects of a cluster that no longer exists as this one's, from now on."""
        self._backend.put(f"adopted-{self._info.cluster}/{cluster}", _EMPTY)

    def take_turn(self, interval_ms: int) -> bool:
        """Return False if another worker has begun a pass in this interval. It only saves work."""
        folder = f"swept-{self._info.cluster}"
        key, earlier = f"{folder}/{self._info.now_ms // interval_ms}", [*self._backend.keys(folder)]
        if key in earlier:
            return False
        self._backend.put(key, _EMPTY)
        for each in earlier:
            self._backend.delete(each)
        return True

    def next_prefixes(self) -> list[str]:
        """Return the next values to ask the cluster about; none at the end."""
        self._batch = list(islice(self._values, MAX_STORED_PREFIXES))
        return [_prefix(copy) for copy, _ in self._batch]

    def apply(self, found: UnusedValues) -> None:
        """Act on the cluster's response to `next_prefixes`."""
        unused = set(found.prefixes) if found.cluster == self._info.cluster else set()
        for copy, notes in self._batch:
            if _prefix(copy) not in unused:
                self.result.kept += 1
                self._delete(notes)
            elif notes and all(self._is_old(note) for note in notes):
                self.result.deleted += 1
                self._delete([copy, *notes])
            else:
                self.result.unused += 1
                if not notes:
                    self._backend.put(f"{copy.key}{UNUSED}{found.now_ms}", _EMPTY)

    def _is_old(self, note: Entry) -> bool:
        return (note.unused_ms or 0) + self._store.keep_ms <= self._info.now_ms

    def _expired_values(self) -> Iterator[tuple[Entry, list[Entry]]]:
        """Yield the latest copy of each value with its notes, if it has expired."""
        cluster, now_ms = self._info.cluster, self._info.now_ms
        adopted = self._backend.keys(f"adopted-{cluster}")
        own = {cluster, *(key.rpartition("/")[2] for key in adopted)}
        listed = filter(None, map(entry_of, self._backend.keys()))
        for _, group in groupby(listed, attrgetter("hash")):
            entries = list(group)
            self.result.other_clusters.update({entry.cluster for entry in entries} - own)
            entries = [entry for entry in entries if entry.cluster in own]
            copies = [entry for entry in entries if entry.key == entry.copy]
            latest = max(copies, key=attrgetter("until_ms", "key"), default=None)
            needed = [x for x in entries if latest and x.copy == latest.key and not x.is_partial]
            self._delete([x for x in entries if x not in needed and x.until_ms <= now_ms])
            if latest is not None and latest.until_ms <= now_ms:
                yield latest, [entry for entry in needed if entry is not latest]
            elif latest is not None:
                self.result.kept += 1

    def _delete(self, entries: list[Entry]) -> None:
        for entry in entries:
            self._backend.delete(entry.key)


def _prefix(copy: Entry) -> str:
    return copy.hash[: 2 * STORED_PREFIX_BYTES]
