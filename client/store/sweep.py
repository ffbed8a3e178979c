"""Decides which objects of a cluster are deleted. Decision 0044 has the alternatives.

    uploaded ──keep──▶ expired ──found unused──▶ noted ──keep, and still unused──▶ deleted
                          ▲───────found in use─────┘

`keep` is the longest of the uploaders' and the sweeper's. An expired copy is deleted at once if the
cluster has a later copy of the same value, which is kept at least as long.

Nothing is deleted early, because each risk has a rule:

- A submit or report is in flight. A client sends a reference only while its copy has a quarter of
  `keep` left, and else uploads again. The request ends within half of `keep`.
- The same value is uploaded while a sweep deletes it. No name is written twice, and only a copy far
  from its expiry is reused.
- A replay moves a record from the archive to the state during the search. The node reads the
  archive, then the state, then the newer rows as of that state. It reads whole records, before a
  snapshot cuts them and after an archive has unpacked them.
- A rerun copies a reference from a record that is just expiring. Every sweep during `keep` must
  find the value unused.
- An archive has a gap, or keeps less than another. Every member must respond, with a complete
  archive.
- Two clusters share a store, or a restored one runs beside its source. A sweep deletes only its own
  cluster's copies, whose id derives from the founders' random ids.
- A client's or the store's clock is wrong. Only the cluster's time is compared.

Two assumptions remain. A client is not frozen for longer than `keep` between checking a copy and
sending its request. And a value's only reference is not on its way from an expiring record to a new
job at the moment of every sweep during `keep`.

If the store is too full for a note, a running worker keeps it in memory, and still frees the space.
"""

from collections import Counter
from itertools import groupby
from operator import attrgetter
from typing import NamedTuple

import msgspec

from timeball.client.messages import (
    MAX_STORED_PREFIXES,
    STORED_PREFIX_BYTES,
    StoreInfo,
    UnusedValues,
)
from timeball.client.store.access import GiveUpPolicy, StoreAccess, StoreUnavailable
from timeball.client.store.backends import PAGE_KEYS
from timeball.client.store.copies import EMPTY, PROBES, UNUSED, ListedObject, entry_of, own_clusters

_NOTE_MS = 5_000
_MAX_FAILED_NOTES = 3
"""After this many in a row, a pass writes no more."""
_VERSIONS = (
    "the bucket keeps versions, so a deletion frees no space: give it a lifecycle rule that "
    "expires noncurrent versions and delete markers, but no current objects"
)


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
    warnings: list[str] = []
    """What keeps the space from coming back, and what to do about it."""


class _Value(NamedTuple):
    """An expired value. `copies` ends with the latest, to which the notes belong."""

    copies: list[ListedObject]
    notes: list[ListedObject]

    @property
    def prefix(self) -> str:
        return self.copies[-1].hash[: 2 * STORED_PREFIX_BYTES]


class Sweep:
    """One pass over a store. Any number of passes may run at once.

    `unwritten` has the times of the notes that the store has refused, by the keys of their copies.
    Passes that share it free the space of a store that is full.
    """

    def __init__(self, access: StoreAccess, info: StoreInfo, unwritten: dict[str, int]) -> None:
        self.result = StoreCleaned(info.cluster)
        self._access = access
        self._info = info
        self._unwritten = unwritten
        self._earlier = unwritten.copy()
        self._own: set[str] = set()
        self._after: str | None = ""
        """The last key that was listed; None at the end."""
        self._listed: list[ListedObject] = []
        self._expired: list[_Value] = []
        self._failed_notes = 0
        self._warnings: dict[str, str] = {}

    async def adopt(self, cluster: str) -> None:
        """Treat the objects of a cluster that no longer exists as this one's, from now on."""
        await self._access.put(lambda: f"adopted-{self._info.cluster}/{cluster}", EMPTY)

    async def begin_pass(self, interval_ms: int) -> bool:
        """Return False if another worker has begun a pass in this interval. It only saves work."""
        folder = f"swept-{self._info.cluster}"
        key = f"{folder}/{self._info.now_ms // interval_ms}"
        earlier = await self._access.keys(folder)
        if key not in earlier and await self._write_note(key):
            for each in earlier:
                await self._delete(each)
        # Only this worker knows the notes that the store has refused, so it must make its own pass.
        return key not in earlier or bool(self._unwritten)

    async def next_prefixes(self) -> list[str]:
        """Return the next values to ask the cluster about; none at the end."""
        if not self._own:
            self._own = await own_clusters(self._access, self._info)
        while self._after is not None and len(self._expired) < MAX_STORED_PREFIXES:
            keys = await self._access.keys(after=self._after)
            self._after = keys[-1] if len(keys) >= PAGE_KEYS else None
            self._listed += filter(None, map(entry_of, keys))
            groups = [list(group) for _, group in groupby(self._listed, attrgetter("hash"))]
            # The last value may have more objects on the next page,
            # and they must be judged together.
            self._listed = groups.pop() if groups and self._after is not None else []
            for entries in groups:
                await self._examine(entries)
        if not self._expired:
            for key in self._earlier:  # their copies are gone, or have later ones
                self._unwritten.pop(key, None)
        return [value.prefix for value in self._expired[:MAX_STORED_PREFIXES]]

    async def apply(self, found: UnusedValues) -> None:
        """Act on the cluster's response to `next_prefixes`."""
        # The response of another cluster, as after a restore, says nothing of this one's objects.
        unused = set(found.prefixes) if found.cluster == self._info.cluster else set()
        batch = self._expired[:MAX_STORED_PREFIXES]
        del self._expired[:MAX_STORED_PREFIXES]
        for value in batch:
            key = value.copies[-1].key
            times_ms = [note.unused_ms or 0 for note in value.notes]
            self._earlier.pop(key, None)
            if (unwritten_ms := self._unwritten.pop(key, None)) is not None:
                times_ms.append(unwritten_ms)
            keep_ms = max(self._access.store.keep_ms, *(copy.keep_ms for copy in value.copies))
            if value.prefix not in unused:
                self.result.kept += 1
                # The wait must begin again when the value is next found unused.
                await self._delete_all(value.notes)
            elif times_ms and max(times_ms) + keep_ms <= self._info.now_ms:
                # The notes go last, so that an interrupted deletion does not start the wait again.
                self.result.deleted += await self._delete_all([*value.copies, *value.notes])
            else:
                self.result.unused += 1
                since_ms = max(times_ms, default=found.now_ms)
                if not (value.notes or await self._write_note(f"{key}{UNUSED}{since_ms}")):
                    self._unwritten[key] = since_ms

    async def _examine(self, entries: list[ListedObject]) -> None:
        """Delete what is obsolete among the objects of one value, and note if it has expired."""
        own = self._own | {PROBES}
        now_ms = self._info.now_ms
        self.result.other_clusters.update({entry.cluster for entry in entries} - own)
        entries = [entry for entry in entries if entry.cluster in own]
        copies = [x for x in entries if x.key == x.copy and x.cluster != PROBES]
        kept: list[ListedObject] = []
        for copy in sorted(copies, key=attrgetter("until_ms", "key"), reverse=True):
            # An older copy stays only if its name records a longer `keep`,
            # which its uploader relies on.
            if not kept or copy.keep_ms > kept[0].keep_ms:
                kept.insert(0, copy)
        notes = [x for x in entries if kept and x.copy == kept[-1].key and x.unused_ms is not None]
        notes = [note for note in notes if not note.is_partial]
        obsolete = [x for x in entries if x not in kept and x not in notes]
        # Until it expires, a partial file may still be being written.
        await self._delete_all([entry for entry in obsolete if entry.until_ms <= now_ms])
        if kept and kept[-1].until_ms <= now_ms:
            self._expired.append(_Value(kept, notes))
        elif kept:
            self.result.kept += 1

    async def _write_note(self, key: str) -> bool:
        """Return whether the store has accepted an empty object."""
        if self._failed_notes >= _MAX_FAILED_NOTES:
            return False
        # A full store refuses every note,
        # and waiting for it would delay the deletions that free it.
        access = self._access.with_policy(GiveUpPolicy(each_ms=_NOTE_MS, retries_refusals=False))
        try:
            if await access.put(lambda: key, EMPTY):
                self._warn("versions", _VERSIONS)
        except StoreUnavailable as error:
            self._failed_notes += 1
            remedy = (
                "unused values cannot be marked, so only a worker that keeps running for the "
                "store's `keep` deletes them; to let any pass do so, allow a few more objects"
            )
            self._warn("notes", f"{remedy}: {error.detail}")
            return False
        self._failed_notes = 0
        return True

    async def _delete_all(self, entries: list[ListedObject]) -> bool:
        for entry in entries:
            if not await self._delete(entry.key):
                return False
        return True

    async def _delete(self, key: str) -> bool:
        """Return False if the store refuses it, which does not end the pass."""
        try:
            await self._access.delete(key)
        except StoreUnavailable as error:
            if not isinstance(error.__cause__, PermissionError):
                raise
            remedy = (
                "some objects are left: allow this user to delete them, or clean as their owner"
            )
            self._warn("deletions", f"{remedy}: {error.detail}")
            return False
        return True

    def _warn(self, kind: str, text: str) -> None:
        self._warnings.setdefault(kind, text)
        self.result.warnings = list(self._warnings.values())
