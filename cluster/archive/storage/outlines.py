"""Outlines: the steps of a workflow without their large results, so that these are read on demand.

In an outline, a reference to the row and the place of a step stands in for its result and error. A
block with many results has its outline in `contents`, under the negative of its id, where earlier
releases do not look. For any other block it is computed when read.
"""

import sqlite3
import struct
from collections.abc import Sequence
from compression import zstd

import msgspec
from msgspec.structs import replace

from timeball.cluster.archive.rows import Row, as_body, compress, decode_rows, encode

_LARGE_BYTES = 256
_STORED_FROM_BYTES = 128 * 1024
# Places in records that the child process does not import.
_END = 6  # in a `StepRecord`
_RESULT = 6  # in a `StepEnd`, like the next
_ERROR = 7
_MARK = b"\xc1"
"""No MessagePack value begins with this byte."""
_REFERENCE = struct.Struct(">cqI")


def reference(result: bytes) -> tuple[int, int] | None:
    """Return the row's position and the step's place in it, if a result was left out."""
    return _REFERENCE.unpack(result)[1:] if result.startswith(_MARK) else None


def of(rows: Sequence[Row]) -> list[Row]:
    """Return the outlines of `STEPS` rows."""
    outlined = []
    for row in rows:
        steps = msgspec.msgpack.decode(row.body)
        for place, step in enumerate(steps):
            end = step[_END]
            if end is not None and len(end[_RESULT]) + len(end[_ERROR]) > _LARGE_BYTES:
                end[_RESULT] = _REFERENCE.pack(_MARK, row.position, place)
                end[_ERROR] = ""
        outlined.append(replace(row, body=as_body(steps)))
    return outlined


def add(db: sqlite3.Connection, block_id: int, rows: Sequence[Row]) -> int:
    """Store the outline of a block's `STEPS` rows if that saves work. Return its size."""
    size = sum([len(row.body) for row in rows])
    if size < _STORED_FROM_BYTES or len(data := encode(of(rows))) > size / 2:
        return 0
    data = compress(data)
    db.execute("INSERT OR REPLACE INTO contents (id, rows) VALUES (?, ?)", (-block_id, data))
    return len(data)


def stored(db: sqlite3.Connection, block_id: int) -> list[Row] | None:
    """Return a block's outline, unless it has none or that is damaged."""
    found = db.execute("SELECT rows FROM contents WHERE id = ?", (-block_id,)).fetchone()
    # Damage here needs no repair, because the reader can compute the outline from the block.
    try:
        return None if found is None else decode_rows(zstd.decompress(found[0]))
    except zstd.ZstdError:
        return None
