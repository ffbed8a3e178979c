"""The audit log: its entries in order, their size, and retention.

A full log drops the oldest entry of the actor and action that take the most room, so a flood pushes
out its own entries. Routine entries go first, but only down to a part of the log: otherwise a flood
of other entries would erase them all. Each dropped entry is counted in the summary of its action.

Below the feature level `AUDITED_DROPS`, it drops the oldest entry of the largest actor, uncounted.
"""

from bisect import bisect_left
from collections.abc import Iterable
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from timeball.cluster.state.model.sizes import string_bytes
from timeball.cluster.state.schema.audit import AuditEntry, AuditRetention, DroppedEntries
from timeball.cluster.state.schema.feature_levels import AUDITED_DROPS

_ENTRY_BYTES: Final = 250
_PART_BYTES: Final = 160
_JOB_BYTES: Final = 40
_ACTOR_BYTES: Final = 900
_SUMMARY_BYTES: Final = 1_000
_RECENT: Final = 200
_ID: Final = attrgetter("id")
_ROUTINE_PART: Final = 8
_MAX_NAMES: Final = 8
"""A summary lists up to this many actors, and as many queues."""


class _Groups[Key: (str, tuple[str, str])]:
    """Entries by a key, oldest first, and the bytes of each group. No group is empty."""

    def __init__(self) -> None:
        self.entries: dict[Key, list[AuditEntry]] = {}
        self.size = 0
        self._sizes: dict[Key, int] = {}

    def add(self, key: Key, entry: AuditEntry, size: int) -> None:
        self.entries.setdefault(key, []).append(entry)
        self._sizes[key] = self._sizes.get(key, 0) + size
        self.size += size

    def remove(self, key: Key, entry: AuditEntry, size: int) -> None:
        group = self.entries[key]
        del group[bisect_left(group, entry.id, key=_ID)]
        self._sizes[key] -= size
        self.size -= size
        if not group:
            del self.entries[key], self._sizes[key]

    def oldest_of_largest(self) -> AuditEntry:
        """Ties are broken by the key, because a snapshot does not keep the order of the groups."""
        return self.entries[max(zip(self._sizes.values(), self._sizes, strict=True))[1]][0]


class AuditLog:
    """The stored entries, and the summaries of those that were dropped."""

    def __init__(self) -> None:
        # These zeros are placeholders: each audited operation brings the leader's settings.
        self.retention = AuditRetention(0, 0)
        self.size = 0
        """The bytes of entries and summaries."""
        self.dropped: dict[str, DroppedEntries] = {}
        """By action. A summary is kept until its last entry would have expired."""
        self._dropped_bytes = 0
        self._oldest_summary_ms = 0
        """The earliest `last_ms` of a summary."""
        self._clear_entries()

    def _clear_entries(self) -> None:
        self.entries: list[AuditEntry] = []
        """Oldest first."""
        self._by_actor: _Groups[str] = _Groups()
        self._routine: _Groups[tuple[str, str]] = _Groups()
        self._important: _Groups[tuple[str, str]] = _Groups()

    def add(self, entry: AuditEntry) -> None:
        """Add an entry whose id is the highest."""
        size = _size_of(entry)
        self.entries.append(entry)
        self._by_actor.add(entry.actor, entry, size)
        self._groups_of(entry).add((entry.actor, entry.action), entry, size)
        self._count_bytes()

    def put_summary(self, summary: DroppedEntries) -> None:
        """Add or replace the summary of an action."""
        self.dropped[summary.action] = summary
        self._count_summaries()

    def before(self, entry_id: int | None, count: int) -> list[AuditEntry]:
        """Return the `count` entries that precede an id (None: the end), newest first."""
        end = len(self.entries) if entry_id is None else self._position(entry_id)
        return self.entries[max(end - count, 0) : end][::-1]

    def recent_of(self, actor: str) -> list[AuditEntry]:
        """Return an actor's latest entries, newest first."""
        # The API looks here for a repeated reveal, which gets no second entry.
        return self._by_actor.entries.get(actor, [])[-_RECENT:][::-1]

    def trim(self, now_ms: int, max_bytes: int, steps: int, level: int) -> None:
        """Remove up to `steps` entries that are too old, or exceed `max_bytes` or the retention.

        The summaries do not count against the limit, so that they never displace an entry.
        """
        expired_ms = now_ms - self.retention.keep_ms
        max_bytes = min(max_bytes, self.retention.max_bytes)
        if self.dropped and self._oldest_summary_ms <= expired_ms:
            self.dropped = {x.action: x for x in self.dropped.values() if x.last_ms > expired_ms}
            self._count_summaries()
        for _ in range(min(steps, len(self.entries))):
            if self.entries[0].time_ms <= expired_ms:
                # An entry that has merely expired is not counted as dropped.
                self._remove(self.entries[0])
            elif self.size - self._dropped_bytes <= max_bytes:
                return
            elif level < AUDITED_DROPS:
                self._remove(self._by_actor.oldest_of_largest())
            else:
                self._drop_one(max_bytes)

    def rewind(self, now_ms: int) -> None:
        """Date no entry or summary later than `now_ms`."""
        entries = self.entries
        # Entries are frozen and each is in three lists, so all are indexed again.
        self._clear_entries()
        for entry in entries:
            self.add(replace(entry, time_ms=now_ms) if entry.time_ms > now_ms else entry)
        for one in self.dropped.values():
            if one.last_ms > now_ms:
                self.put_summary(replace(one, first_ms=min(one.first_ms, now_ms), last_ms=now_ms))

    def _position(self, entry_id: int) -> int:
        return bisect_left(self.entries, entry_id, key=_ID)

    def _groups_of(self, entry: AuditEntry) -> _Groups[tuple[str, str]]:
        return self._routine if entry.is_routine else self._important

    def _drop_one(self, max_bytes: int) -> None:
        is_routine = (
            self._routine.size > max(max_bytes, 0) // _ROUTINE_PART or not self._important.size
        )
        entry = (self._routine if is_routine else self._important).oldest_of_largest()
        self._remove(entry)
        self.put_summary(_counting(self.dropped.get(entry.action), entry))

    def _remove(self, entry: AuditEntry) -> None:
        size = _size_of(entry)
        del self.entries[self._position(entry.id)]
        self._by_actor.remove(entry.actor, entry, size)
        self._groups_of(entry).remove((entry.actor, entry.action), entry, size)
        self._count_bytes()

    def _count_summaries(self) -> None:
        summaries = self.dropped.values()
        self._dropped_bytes = _SUMMARY_BYTES * len(summaries)
        self._oldest_summary_ms = min((one.last_ms for one in summaries), default=0)
        self._count_bytes()

    def _count_bytes(self) -> None:
        actors = self._by_actor
        self.size = actors.size + _ACTOR_BYTES * len(actors.entries) + self._dropped_bytes


def _counting(summary: DroppedEntries | None, entry: AuditEntry) -> DroppedEntries:
    old = summary or DroppedEntries(entry.action, 0, entry.time_ms, 0, (), (), 0, False)
    return DroppedEntries(
        entry.action,
        old.count + 1,
        min(old.first_ms, entry.time_ms),
        max(old.last_ms, entry.time_ms),
        _with_names(old.actors, [entry.actor]),
        _with_names(old.queues, [name for part in entry.affected for name in part.queues or [""]]),
        # Job ids rise, so a search for a newer job knows that none of its entries was dropped.
        max([old.max_job, *(job for part in entry.affected for job in part.jobs)]),
        old.admins_only or entry.admins_only,
    )


def _with_names(names: tuple[str, ...] | None, more: Iterable[str]) -> tuple[str, ...] | None:
    if names is None:
        return None
    both = {*names, *more}
    # None means "any", so a search by actor or queue still reports that entries may be missing.
    if len(both) > _MAX_NAMES:
        return None
    return tuple(sorted(both))


def _size_of(entry: AuditEntry) -> int:
    texts = [entry.actor, entry.action, entry.target, entry.detail]
    size = _ENTRY_BYTES
    for part in entry.affected:
        texts += part.queues
        size += _PART_BYTES + _JOB_BYTES * len(part.jobs)
    return size + sum(map(string_bytes, texts))
