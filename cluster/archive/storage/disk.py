"""Decides how much the archive deletes when its disk is short of space.

The archive aims for the highest of these amounts of free space that it can reach, in multiples of
`min_free_bytes`. If it can reach none, deleting would not help the journal, and it deletes nothing.

    aim     which lets the node          when free space is         by deleting
    2       keep a margin                below 1.25, or lastingly   successes
    1.3     lead                         below 1.25                 successes
    0.375   accept log entries           below 0.3125               successes
    0.375   accept log entries           lastingly below 0.3125     all that is not promised

Deleting rows needs a write. So the archive keeps a reserve file, which it deletes on a full disk.
`retention` says what is promised. If only that is left, the journal stops and writes are refused.
"""

import contextlib
import os
import sqlite3
import time
from pathlib import Path
from typing import NamedTuple

from timeball._system import files
from timeball.cluster.archive.storage.database import (
    DAMAGED_NAME,
    FILE_NAME,
    delete_files,
    file_bytes,
    used_bytes,
)
from timeball.cluster.archive.storage.retention import Retention

MIN_BYTES = 1024 * 1024
"""The archive does not shrink below this for a full disk."""
LASTING_S = 60.0
"""A shortage is lasting after this long."""
_PLAN_S = 10.0
"""How long a plan holds. A file system may report freed space late, which must not cost more."""
_MAX_RESERVE_BYTES = 8 * 1024 * 1024
"""Enough to copy a full write-ahead log into the file, and to delete the largest block."""
_SPARE = 2.25
_MARGIN = 2.0
_LEADING = 1.25
_LEADING_AIM = 1.3
_WRITING = 0.3125
_WRITING_AIM = 0.375
"""The journal recovers at `_WRITING` and at `_LEADING`; see `raft.storage.disk_space`."""


class Plan(NamedTuple):
    """The size to which the archive shrinks, until `free_bytes` are free."""

    max_bytes: int
    everything: bool
    """Whether it may delete more than successes."""
    free_bytes: float
    made_at: float


class ArchiveDisk:
    """The disk of one archive. It outlives the connections, which a full disk closes."""

    def __init__(self, directory: Path | None, min_free_bytes: int) -> None:
        self._directory = directory
        self._mark = min_free_bytes
        self._reserve_bytes = int(min(_MAX_RESERVE_BYTES, _LEADING * min_free_bytes))
        self._below_since: dict[float, float] = {}
        self.plan: Plan | None = None
        self.low = False
        """Whether the journal lacks its margin, or would if records were copied back."""

    def free_bytes(self) -> int:
        if self._directory is None:
            return 2**62
        return files.free_bytes(self._directory)

    def is_full(self, free: int) -> bool:
        """Return whether the rest of the space is needed to delete rows."""
        return free < min(self._reserve_bytes, _WRITING * self._mark)

    def capacity(self, db: sqlite3.Connection, free: int, max_bytes: int) -> int:
        """Return how large the archive can get before its node stops leading, up to `max_bytes`.

        Promised records must stay below that, because a purge needs a leader too.
        """
        if free < self._mark:  # the node then refuses all writes, and names the disk as the cause
            return max_bytes
        return min(max_bytes, file_bytes(db) + free - self._mark)

    def update_plan(self, db: sqlite3.Connection, retention: Retention, free: int) -> None:
        """Set `low` and `plan`, and keep the reserve while there is space for it."""
        margin = free - _MARGIN * self._mark
        # `low` ends only at a higher level, or copying records back would at once set it again.
        self.low = margin < 0 or (self.low and free < _SPARE * self._mark)
        if margin >= 0:
            self.plan = None
            self._below_since = {}
            # A small archive has next to nothing to delete, so it needs no reserve.
            if not self.low and margin >= self._reserve_bytes and file_bytes(db) > 2 * MIN_BYTES:
                self._keep_reserve()
            return
        now = time.monotonic()
        plan = self.plan
        self._below_since = {
            level: self._below_since.get(level, now)
            for level in (_MARGIN, _LEADING, _WRITING)
            if free < level * self._mark
        }
        if plan is None or free >= plan.free_bytes or now - plan.made_at >= _PLAN_S:
            self.plan = self._new_plan(db, retention, free, now)

    def _new_plan(
        self, db: sqlite3.Connection, retention: Retention, free: int, now: float
    ) -> Plan | None:
        below = self._below_since
        lasting = {level for level, since in below.items() if now - since >= LASTING_S}
        used = used_bytes(db)
        # Free pages and the write-ahead log can be given back without deleting a record.
        unused = self._size_of(FILE_NAME) + self._size_of(f"{FILE_NAME}-wal") - used
        if self.is_full(free):
            unused += self._size_of("reserve")
        for aim, applies, everything in (
            (_MARGIN, _LEADING in below or _MARGIN in lasting, False),
            (_LEADING_AIM, _LEADING in below, False),
            (_WRITING_AIM, _WRITING in below, False),
            # Statistics cover years, so a brief shortage must not cost them.
            (_WRITING_AIM, _WRITING in lasting, True),
        ):
            needed = max(0, int(aim * self._mark) - free - unused)
            spare = min(max(0, used - MIN_BYTES), retention.spare_bytes(everything=everything))
            if applies and needed <= spare:
                return Plan(max(MIN_BYTES, used - needed), everything, aim * self._mark, now)
        return None

    def _size_of(self, name: str) -> int:
        assert self._directory is not None
        try:
            return (self._directory / name).stat().st_size
        except FileNotFoundError:
            return 0

    def _keep_reserve(self) -> None:
        if self._directory is not None and self._size_of("reserve") < self._reserve_bytes:
            with contextlib.suppress(OSError):  # it is tried again with the next write
                (self._directory / "reserve").touch(0o600)
                # Random, so that a file system cannot compress it.
                (self._directory / "reserve").write_bytes(os.urandom(self._reserve_bytes))

    def damaged_copy(self) -> str:
        """Return the path of the damaged file that was set aside, or "" if there is none."""
        if self._directory is None or not (self._directory / DAMAGED_NAME).exists():
            return ""
        return str(self._directory.absolute() / DAMAGED_NAME)

    def delete_damaged_copy(self) -> None:
        if self._directory is not None:
            with contextlib.suppress(OSError):
                delete_files(self._directory, DAMAGED_NAME)

    def release_reserve(self) -> None:
        if self._directory is not None:
            with contextlib.suppress(OSError):
                (self._directory / "reserve").unlink()
