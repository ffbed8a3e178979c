"""The index of the blocks' contents: argument values, keys, tags, names and words of errors.

A row for each value would cost more than archiving the execution. So a block's entries are stored
as one string, which a search reads whole. When enough of these *fresh* blocks have gathered, their
entries move into a *shard*, sorted into buckets. A search reads one bucket of each shard.

When most of a shard's blocks are deleted, it is deleted too, and the rest wait to be indexed
again, like those of an earlier release and those that `index_budget` had no time for. A search
checks each block that waits. Until then, only `drop_stale` removes the entries of deleted blocks.
"""

from __future__ import annotations

import re
import sqlite3
import struct
from array import array
from itertools import accumulate, pairwise

from timeball.cluster.archive.storage.database import WAITING, scalar
from timeball.cluster.search.hashing import BUCKETS, ENTRY_BYTES, Entries, IndexProbe, offsets

SHARD_ENTRIES = 65_536
SHARD_BLOCKS = 256
"""In a shard, the first byte of an entry is replaced by the number of its block."""
_FRESH, _UNREADABLE = 0, -2
"""With `WAITING`, the values of `indexed.shard` for a block that is in no shard."""
_MIN_LIVE_SHARE = 8
"""A shard is deleted when its entries exceed those of its remaining blocks by this factor."""


class ValueIndex:
    """The index, through one connection."""

    def __init__(self, db: sqlite3.Connection) -> None:
        self._db = db

    # Reading.

    def look_up(self, probe: IndexProbe, highest: int) -> set[int]:
        """Return the blocks up to `highest` that may have a value. Some may no longer exist."""
        db = self._db
        needle = probe.value + probe.name
        unsorted = db.execute(
            "SELECT block FROM indexed WHERE skipped IS NOT NULL AND block <= ?1"
            " AND (shard < 0 OR length(?2) = 0 OR instr(skipped, ?2))"
            " UNION ALL SELECT block FROM fresh WHERE block <= ?1 AND instr(entries, ?3)",
            (highest, probe.name, needle),
        )
        found = {block for (block,) in unsorted}
        for entries, blocks in db.execute(
            "SELECT entries, (SELECT entries FROM buckets WHERE id = shards.id * ?1 + ?1 - 1)"
            " FROM shards CROSS JOIN buckets ON buckets.id = shards.id * ?1 + ?2"
            " WHERE lowest <= ?3 AND instr(entries, ?4)",
            (BUCKETS + 1, probe.value[0], highest, needle[1:]),
        ):
            for at in offsets(entries, needle[1:], ENTRY_BYTES, 1):
                found.update(struct.unpack_from("<q", blocks, 8 * entries[at]))
        return {block for block in found if block <= highest}

    def waiting(self, limit: int) -> list[int]:
        """Return the newest blocks that are yet to be indexed."""
        sql = "SELECT block FROM indexed WHERE shard = ? ORDER BY block DESC LIMIT ?"
        return [block for (block,) in self._db.execute(sql, (WAITING, limit))]

    # Writing.

    def add(self, block: int, entries: Entries) -> None:
        """Index a waiting block, and add its entries to its size. Every new block is one."""
        count = len(entries.packed) // ENTRY_BYTES
        counted = scalar(self._db, "SELECT count FROM indexed WHERE block = ?", block)
        growth = (ENTRY_BYTES * (count - counted), block)
        self._db.execute("UPDATE blocks SET bytes = bytes + ? WHERE id = ?", growth)
        self._db.execute(
            "UPDATE usage SET bytes = bytes + ?"
            " WHERE (lane, kind) = (SELECT lane, kind FROM blocks WHERE id = ?)",
            growth,
        )
        sql = "UPDATE indexed SET shard = ?, count = ?, skipped = ? WHERE block = ?"
        self._db.execute(sql, (_FRESH, count, entries.skipped or None, block))
        self._db.execute("INSERT INTO fresh VALUES (?, ?)", (block, entries.packed))

    def give_up(self, block: int) -> None:
        """Leave a damaged block to the next search, which has it repaired."""
        self._db.execute("UPDATE indexed SET shard = ? WHERE block = ?", (_UNREADABLE, block))

    def shard_of(self, block: int) -> int:
        """Return a block's shard, for `release`."""
        return scalar(self._db, "SELECT shard FROM indexed WHERE block = ?", block)

    def release_all(self) -> None:
        """Delete the shards whose blocks an earlier release has deleted."""
        for (shard,) in self._db.execute("SELECT id FROM shards").fetchall():
            self.release(shard)

    def release(self, shard: int) -> None:
        """Delete a shard if little of it is still in use. Call it after deleting a block."""
        db = self._db
        if shard <= _FRESH:
            return
        live = scalar(db, "SELECT sum(count) FROM indexed WHERE shard = ?", shard)
        if live * _MIN_LIVE_SHARE <= scalar(db, "SELECT count FROM shards WHERE id = ?", shard):
            first = shard * (BUCKETS + 1)
            db.execute("DELETE FROM buckets WHERE id BETWEEN ? AND ?", (first, first + BUCKETS))
            db.execute("DELETE FROM shards WHERE id = ?", (shard,))
            sql = "UPDATE indexed SET shard = ?, skipped = x'' WHERE shard = ?"
            db.execute(sql, (WAITING, shard))

    def drop_stale(self) -> None:
        """Remove the entries of deleted blocks, from which a short value could be guessed."""
        db = self._db
        stale = db.execute(
            "SELECT shards.id, entries FROM shards CROSS JOIN buckets"
            " ON buckets.id = shards.id * ?1 + ?1 - 1"
            " WHERE count > (SELECT sum(count) FROM indexed WHERE shard = shards.id)",
            (BUCKETS + 1,),
        )
        for shard, listed in stale.fetchall():
            own = dict(db.execute("SELECT block, count FROM indexed WHERE shard = ?", (shard,)))
            blocks = enumerate(struct.iter_unpack("<q", listed))
            kept = _entries_except([number for number, (block,) in blocks if block not in own])
            first = shard * (BUCKETS + 1)
            sql = "SELECT entries, id FROM buckets WHERE id BETWEEN ? AND ?"
            buckets = db.execute(sql, (first, first + BUCKETS - 1)).fetchall()
            db.executemany(
                "UPDATE buckets SET entries = ? WHERE id = ?",
                [(b"".join(kept.findall(entries)), bucket) for entries, bucket in buckets],
            )
            db.execute("UPDATE shards SET count = ? WHERE id = ?", (sum(own.values()), shard))

    def seal(self) -> bool:
        """Move the oldest fresh blocks into a shard, if they fill one. Return whether they did."""
        sql = "SELECT block, count FROM indexed WHERE shard = ? ORDER BY block LIMIT ?"
        blocks = []
        total = 0
        for block, count in self._db.execute(sql, (_FRESH, SHARD_BLOCKS)).fetchall():
            blocks.append(block)
            total += count
            if total >= SHARD_ENTRIES or len(blocks) == SHARD_BLOCKS:
                self._write_shard(blocks, total)
                return True
        return False

    def _write_shard(self, blocks: list[int], total: int) -> None:
        db = self._db
        last = blocks[-1]
        sql = "SELECT entries FROM fresh WHERE block <= ? ORDER BY block"
        buckets = _buckets([packed for (packed,) in db.execute(sql, (last,))])
        shard = scalar(db, "SELECT max(id) FROM shards") + 1
        db.execute("INSERT INTO shards VALUES (?, ?, ?)", (shard, blocks[0], total))
        db.execute("DELETE FROM fresh WHERE block <= ?", (last,))
        # The row after the buckets lists the blocks.
        rows = [*buckets, struct.pack(f"<{len(blocks)}q", *blocks)]
        numbered = [row for row in enumerate(rows, shard * (BUCKETS + 1)) if row[1]]
        db.executemany("INSERT INTO buckets VALUES (?, ?)", numbered)
        sql = "UPDATE indexed SET shard = ? WHERE shard = ? AND block <= ?"
        db.execute(sql, (shard, _FRESH, last))


def _entries_except(block_numbers: list[int]) -> re.Pattern[bytes]:
    """Return a pattern whose `findall` gives a bucket's entries, except those of these blocks.

    Each match is one unwanted entry, or a run of the others, and only a run is captured. So every
    match begins at an entry's first byte, which is the number of its block.

    Example: without block 1, `0aaaa 2bbbb 1cccc 2dddd` gives `0aaaa 2bbbb`, nothing and `2dddd`.
    """
    numbers = re.escape(bytes(block_numbers))
    rest = b".{%d}" % (ENTRY_BYTES - 1)
    unwanted = b"[%b]%b" % (numbers, rest)
    wanted = b"[^%b]%b" % (numbers, rest)
    return re.compile(b"%b|((?:%b)+)" % (unwanted, wanted), re.DOTALL)


def _buckets(blocks: list[bytes]) -> list[bytes]:
    """Sort the entries of some blocks into buckets.

    An entry's first byte chooses its bucket, and is replaced by the number of its block.
    Example: the blocks `7aaaa 9bbbb` and `7cccc` give `0aaaa 1cccc` in bucket 7, and `0bbbb` in 9.

    For speed, the entries are padded to eight bytes, and moved as integers.
    """
    packed = b"".join(blocks)
    wide = bytearray(len(packed) // ENTRY_BYTES * 8)
    wide[::8] = b"".join([bytes([n]) * (len(one) // ENTRY_BYTES) for n, one in enumerate(blocks)])
    for place in range(1, ENTRY_BYTES):
        wide[place::8] = packed[place::ENTRY_BYTES]
    buckets = [array("Q") for _ in range(BUCKETS)]
    for first_byte, entry in zip(packed[::ENTRY_BYTES], array("Q", wide), strict=True):
        buckets[first_byte].append(entry)
    ordered = b"".join(buckets)
    entries = bytearray(len(packed))
    for place in range(ENTRY_BYTES):
        entries[place::ENTRY_BYTES] = ordered[place::8]
    bounds = accumulate([ENTRY_BYTES * len(bucket) for bucket in buckets], initial=0)
    return [bytes(entries[start:end]) for start, end in pairwise(bounds)]
