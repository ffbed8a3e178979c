"""Finds positions for old rows whose own are unknown. Searches need them in the order of time."""

from __future__ import annotations

from functools import lru_cache

from timeball.cluster.archive.rows import PLACE_BITS, REPLAYED, Row, end_of
from timeball.cluster.archive.storage.blocks import Blocks
from timeball.cluster.archive.storage.database import scalar

SALVAGED_PLACES = (1 << PLACE_BITS) // 2
"""Salvaged rows take this upper half of an entry's positions."""


def place_by_time(blocks: Blocks, rows: list[Row]) -> None:
    """Give each row, oldest first, a free position after the stored rows that are no later."""

    @lru_cache(2)
    def segment_of(block_id: int) -> list[Row]:
        return [row for block in next(blocks.segments_from(block_id)) for row in blocks.rows(block)]

    def last_segment(condition: str, value: int) -> list[Row]:
        sql = f"SELECT id FROM blocks WHERE {condition} LIMIT 1"
        block_id = scalar(blocks.db, sql, value)
        return segment_of(block_id) if block_id else []

    replays = "SELECT max(position) FROM removals WHERE job = ? AND nominal_ms = ? AND state = ?"
    position = end_of(0) + 1  # a copy of the archive begins with entry 1
    for row in rows:
        near = last_segment("first_ms <= ? ORDER BY first_ms DESC, id DESC", row.finished_ms)
        earlier = [one.position for one in near if one.finished_ms <= row.finished_ms]
        # The row of a replay removes the letter's rows at lower positions.
        replay = scalar(blocks.db, replays, row.job, row.nominal_ms, REPLAYED)
        end = end_of(max(position, replay, *earlier) >> PLACE_BITS)
        near = last_segment("id <= ? ORDER BY id DESC", end)
        taken = [one.position for one in near if one.position <= end]
        position = max(position, end - SALVAGED_PLACES, *taken) + 1
        row.position = position
