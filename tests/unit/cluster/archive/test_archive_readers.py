"""The archive's process serves cheap reads while expensive ones run."""

import asyncio

import pytest

from timeball.cluster.archive import commands, rows
from timeball.cluster.archive.links import ProcessLink
from timeball.cluster.archive.queries import Filter

COUNT = 100_000
"""Nearly the most that one scan decodes, so that it takes well over `SHORT_S`."""


@pytest.mark.slow
async def test_cheap_archive_reads_overtake_expensive_ones(tmp_path):
    dead = [
        rows.Row(rows.end_of(0) + job, rows.DEAD, job, 1, 1_000, "q", f"t{job % 20}", reason="r")
        for job in range(1, COUNT + 1)
    ]
    link = ProcessLink()
    await link.connect()
    try:
        await link.change(commands.Open(str(tmp_path), commands.RetentionPolicy(10**9, 10**9, 30)))
        await link.change(commands.Write(0, 0, 1, 1_000, [rows.encode(dead)]))
        scan = commands.GroupDead(Filter(reason="r"), 1_000)
        # Keep the long reader waiting. It could otherwise finish the scans as fast as the short
        # reader abandons them, and so before the search that is queued behind them.
        async with link._long_read_lock:
            expensive = [asyncio.ensure_future(link.read(scan)) for _ in range(5)]
            await asyncio.sleep(0)
            assert (await link.read(commands.Lookup(7, 1))).rows[0].job == 7
            assert (await link.read(commands.Search(Filter(), None, 1))).rows[0].job == COUNT
            assert not any(one.done() for one in expensive)
        assert {one.total for one in await asyncio.gather(*expensive)} == {COUNT}
    finally:
        await link.close()
