"""The audit log: its entries in order, their size, and retention.

A full log drops the oldest entry of the actor that takes the most room. So a program that cancels
thousands of jobs cannot push out what a person did.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from itertools import islice
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from timeball.cluster.state.model.sizes import string_bytes
from timeball.cluster.state.schema.audit import AuditEntry, AuditRetention

_ENTRY_BYTES: Final = 250
_PART_BYTES: Final = 160
_JOB_BYTES: Final = 40
_ACTOR_BYTES: Final = 900
_RECENT: Final = 200
_ID: Final = attrgetter("id")


class AuditLog:
    """The stored entries."""

    def __init__(self) -> None:
        self.entries: list[AuditEntry] = []
        """Oldest first."""
        self.retention = AuditRetention(0, 0)
        self.size = 0
        """Their bytes in the memory budget."""
        self._by_actor: dict[str, deque[AuditEntry]] = {}
        self._sizes: dict[str, int] = {}

    def add(self, entry: AuditEntry) -> None:
        """Add an entry whose id is the highest."""
        size = _size_of(entry) + (0 if entry.actor in self._by_actor else _ACTOR_BYTES)
        self.entries.append(entry)
        self._by_actor.setdefault(entry.actor, deque()).append(entry)
        self._sizes[entry.actor] = self._sizes.get(entry.actor, 0) + size
        self.size += size

    def before(self, entry_id: int | None, count: int) -> list[AuditEntry]:
        """Return the `count` entries that precede an id (None: the end), newest first."""
        end = len(self.entries) if entry_id is None else self._position(entry_id)
        return self.entries[max(end - count, 0) : end][::-1]

    def recent_of(self, actor: str) -> list[AuditEntry]:
        """Return an actor's latest entries, newest first."""
        return list(islice(reversed(self._by_actor.get(actor, deque())), _RECENT))

    def trim(self, now_ms: int, max_bytes: int, steps: int) -> None:
        """Remove up to `steps` entries that are too old, or exceed `max_bytes` or the retention."""
        for _ in range(min(steps, len(self.entries))):
            if self.entries[0].time_ms <= now_ms - self.retention.keep_ms:
                self._remove_oldest(self.entries[0].actor)
            elif self.size > min(max_bytes, self.retention.max_bytes):
                self._remove_oldest(max(zip(self._sizes.values(), self._sizes, strict=True))[1])
            else:
                return

    def rewind(self, now_ms: int) -> None:
        """Date no entry later than `now_ms`."""
        entries = self.entries
        self.entries, self._by_actor, self._sizes, self.size = [], {}, {}, 0
        for entry in entries:
            self.add(replace(entry, time_ms=now_ms) if entry.time_ms > now_ms else entry)

    def _position(self, entry_id: int) -> int:
        return bisect_left(self.entries, entry_id, key=_ID)

    def _remove_oldest(self, actor: str) -> None:
        entry = self._by_actor[actor].popleft()
        del self.entries[self._position(entry.id)]
        size = _size_of(entry)
        self._sizes[actor] -= size
        self.size -= size
        if not self._by_actor[actor]:
            del self._by_actor[actor]
            self.size -= self._sizes.pop(actor)


def _size_of(entry: AuditEntry) -> int:
    texts = [entry.actor, entry.action, entry.target, entry.detail]
    size = _ENTRY_BYTES
    for part in entry.affected:
        texts += part.queues
        size += _PART_BYTES + _JOB_BYTES * len(part.jobs)
    return size + sum(map(string_bytes, texts))
