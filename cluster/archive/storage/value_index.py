"""The index of the blocks' contents: argument values, keys, tags, names and words of errors.

The archive stores finished executions in compressed *blocks*. This index tells a search which
blocks may have a value, so that it need not decode the others. It may name too many, but never too
few.

An *entry* has five bytes: four of a value's hash, and one for its name (see `search.hashing`).
A row for each entry would cost more than archiving the execution, so a block goes through three
stages, which `indexed.shard` records:

    stage     `shard`    its entries are                      a search
    waiting   WAITING    not computed                         must check the block
    fresh     0          one string in the table `fresh`      scans that string
    sharded   1 and up   spread over the buckets of a shard   scans one bucket of each shard

A *shard* has the entries of up to 256 blocks, sorted into 256 *buckets* by their first byte. That
byte is then implied, so it is replaced by the block's number within the shard. A shard has 257 ids
in the table `buckets`: one for each bucket, and a last one for the list of its blocks' ids.

Example: blocks 40 and 41 form a shard, and 41 has the entry `7 abcd`. Bucket 7 stores `1 abcd`, and
the list is [40, 41]. A search for `7 abcd` finds `abcd` in bucket 7, and takes item 1 of the list.

`indexed.skipped` has the names with too many values to index, so a search for one of them must
check the block. It is NULL if there are none, and empty while the block waits.

Deleting a block leaves its entries in the shard, because removing them would rewrite every bucket.
When most of a shard's blocks are deleted, it is deleted too, and the rest wait to be indexed
again, like those of an earlier release and those that `index_budget` had no time for. Until then,
only `drop_stale` removes the entries of deleted blocks.
"""

import re
import sqlite3
import struct
from array import array
from itertools import accumulate, pairwise

from timeball.cluster.archive.storage.database import WAITING, scalar
from timeball.cluster.search.hashing import BUCKETS, ENTRY_BYTES, Entries, IndexProbe, offsets

SHARD_ENTRIES = 65_536
"""Fresh blocks become a shard when they have this many entries, which bounds a search's scan."""
SHARD_BLOCKS = 256
"""Or when they are this many, because a block's number within its shard must fit in one byte."""
_SHARD_ROWS = BUCKETS + 1
"""The ids that a shard has in the table `buckets`. They begin at its own id times this."""
_BLOCK_ID = struct.Struct("<q")
_FRESH = 0
_UNREADABLE = -2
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
        found = self._look_up_unsharded(probe, highest) | self._look_up_shards(probe, highest)
        return {block for block in found if block <= highest}

    def _look_up_unsharded(self, probe: IndexProbe, highest: int) -> set[int]:
        """Return the blocks whose index cannot rule the value out, and the fresh ones that have it.

        The former have no entries (`shard < 0`), or have skipped the probe's name. A probe without
        a name may match any that was skipped. A match across two entries only costs a needless
        check.
        """
        rows = self._db.execute(
            "SELECT block FROM indexed WHERE skipped IS NOT NULL AND block <= :highest"
            " AND (shard < 0 OR length(:name) = 0 OR instr(skipped, :name))"
            " UNION ALL SELECT block FROM fresh WHERE block <= :highest AND instr(entries, :entry)",
            {"highest": highest, "name": probe.name, "entry": probe.value + probe.name},
        )
        return {block for (block,) in rows}

    def _look_up_shards(self, probe: IndexProbe, highest: int) -> set[int]:
        """Return the sharded blocks that have the value. Some may be above `highest`."""
        bucket = probe.value[0]
        rest = probe.value[1:] + probe.name
        # In SQLite, CROSS JOIN fixes the order: for each shard, one bucket is read by its id.
        matches = self._db.execute(
            "SELECT entries, (SELECT entries FROM buckets WHERE id = shards.id * :rows + :rows - 1)"
            " FROM shards CROSS JOIN buckets ON buckets.id = shards.id * :rows + :bucket"
            " WHERE lowest <= :highest AND instr(entries, :rest)",
            {"rows": _SHARD_ROWS, "bucket": bucket, "highest": highest, "rest": rest},
        )
        found: set[int] = set()
        for entries, block_ids in matches:
            for start in offsets(entries, rest, width=ENTRY_BYTES, at=1):
                number = entries[start]
                (block,) = _BLOCK_ID.unpack_from(block_ids, number * _BLOCK_ID.size)
                found.add(block)
        return found

    def waiting(self, limit: int) -> list[int]:
        """Return the newest blocks that are yet to be indexed."""
        sql = "SELECT block FROM indexed WHERE shard = ? ORDER BY block DESC LIMIT ?"
        return [block for (block,) in self._db.execute(sql, (WAITING, limit))]

    # Writing.

    def add(self, block: int, entries: Entries) -> None:
        """Make a waiting block fresh. Its entries count in its size, which retention limits."""
        count = len(entries.packed) // ENTRY_BYTES
        # A block from a deleted shard is indexed a second time, and its size has them already.
        counted = scalar(self._db, "SELECT count FROM indexed WHERE block = ?", block)
        growth = (ENTRY_BYTES * (count - counted), block)
        # The triggers that maintain `usage` fire only when a block is inserted or deleted.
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
            first = shard * _SHARD_ROWS
            db.execute("DELETE FROM buckets WHERE id BETWEEN ? AND ?", (first, first + BUCKETS))
            db.execute("DELETE FROM shards WHERE id = ?", (shard,))
            sql = "UPDATE indexed SET shard = ?, skipped = x'' WHERE shard = ?"
            db.execute(sql, (WAITING, shard))

    def drop_stale(self) -> None:
        """Remove the entries of deleted blocks from their shards.

        An erasure needs this, because a short value could be guessed from its hash.
        """
        db = self._db
        # The shards that have more entries than their remaining blocks, each with its list of
        # blocks.
        stale = db.execute(
            "SELECT shards.id, entries FROM shards CROSS JOIN buckets"
            " ON buckets.id = shards.id * ?1 + ?1 - 1"
            " WHERE count > (SELECT sum(count) FROM indexed WHERE shard = shards.id)",
            (_SHARD_ROWS,),
        )
        for shard, listed in stale.fetchall():
            own = dict(db.execute("SELECT block, count FROM indexed WHERE shard = ?", (shard,)))
            blocks = enumerate(_BLOCK_ID.iter_unpack(listed))
            kept = _entries_except([number for number, (block,) in blocks if block not in own])
            first = shard * _SHARD_ROWS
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
        first = shard * _SHARD_ROWS
        numbered = [(row_id, data) for row_id, data in enumerate(rows, first) if data]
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
    # Widen: `wide[place::8]` is one byte of every entry. The first gets the block's number.
    wide = bytearray(len(packed) // ENTRY_BYTES * 8)
    wide[::8] = b"".join([bytes([n]) * (len(one) // ENTRY_BYTES) for n, one in enumerate(blocks)])
    for place in range(1, ENTRY_BYTES):
        wide[place::8] = packed[place::ENTRY_BYTES]
    # Sort by the original first byte, which `packed` still has.
    buckets = [array("Q") for _ in range(BUCKETS)]
    for first_byte, entry in zip(packed[::ENTRY_BYTES], array("Q", wide), strict=True):
        buckets[first_byte].append(entry)
    # Narrow the entries again, and cut the result at the ends of the buckets.
    ordered = b"".join(buckets)
    entries = bytearray(len(packed))
    for place in range(ENTRY_BYTES):
        entries[place::ENTRY_BYTES] = ordered[place::8]
    bounds = accumulate([ENTRY_BYTES * len(bucket) for bucket in buckets], initial=0)
    return [bytes(entries[start:end]) for start, end in pairwise(bounds)]
