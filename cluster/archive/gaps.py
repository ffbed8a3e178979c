"""Fills the archive's gaps from its peers.

A gap is copied piece by piece, oldest first, from any peer that has it. It is *lost* if every peer
lacks it too, or if those that might have it stay away for `GIVE_UP_S`. The executions that memory
still holds of a lost gap are archived instead.

A peer has also counted executions that it no longer holds. So its statistics are copied after the
last gap, page by page, each at a moment when both archives are at the same log index.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

from timeball.cluster.archive import commands
from timeball.cluster.archive.commands import CellKey, Gap, Piece, StatisticsPage
from timeball.cluster.archive.feed import Feed
from timeball.cluster.archive.interface import ArchiveUnavailable
from timeball.cluster.archive.peers import Peers
from timeball.cluster.archive.storage_client import StorageClient

_log = logging.getLogger(__name__)

GIVE_UP_S = 600.0
RETRY_S = 0.25
_ALIGN_S = 1.0
"""How long writing may pause for a page of statistics."""
_POLL_S = 0.005


class GapFiller:
    """Works until no gap is left."""

    def __init__(
        self,
        storage: StorageClient,
        feed: Feed,
        peers: Peers,
        clock: Callable[[], float],
        caught_up: Callable[[], Awaitable[None]],
        write_through: Callable[[int], Awaitable[None]],
    ) -> None:
        self._storage = storage
        self._feed = feed
        self._peers = peers
        self._clock = clock
        self._caught_up = caught_up
        self._write_through = write_through
        self._progress_at = 0.0

    async def run(self) -> None:
        """Fill every gap, and copy the statistics."""
        storage = self._storage
        self._progress_at = self._clock()
        self._feed.hold_memory()
        _log.info("the archive has missed part of the log, and asks its peers for it")
        while storage.summary.gaps or storage.summary.adopting is not None:
            began = self._clock()
            try:
                progressed = await self._step()
            except ArchiveUnavailable:
                progressed, self._progress_at = False, self._clock()
            if progressed:
                self._progress_at = self._clock()
            # Resting as long as the step took leaves the archives time for their own work.
            await asyncio.sleep(min(self._clock() - began, RETRY_S) if progressed else RETRY_S)
        _log.info("the archive has no gap left to fill")

    async def _step(self) -> bool:
        summary = self._storage.summary
        if summary.disk_low or not self._storage.is_open:
            raise ArchiveUnavailable("there is no room for more")
        if summary.gaps:
            return await self._fill(summary.gaps[0])
        assert summary.adopting is not None
        return await self._adopt_statistics(summary.adopting)

    @property
    def _overdue(self) -> bool:
        return self._clock() - self._progress_at >= GIVE_UP_S

    async def _change(self, command: commands.Change) -> None:
        async with self._storage.lock:
            await self._storage.change(command)

    async def _fill(self, gap: Gap) -> bool:
        piece = await self._best_piece(gap)
        if piece is None:
            return False
        await self._change(piece)
        if piece.source != "archived" and piece.through == gap.through:
            _log.warning(
                "no peer has archived what finished between log times %d and %d ms; only the "
                "executions that are still in memory are kept",
                *(gap.after_ms, gap.through_ms),
            )
            await self._salvage(gap)
        return True

    async def _best_piece(self, gap: Gap) -> Piece | None:
        """Return the next piece of a gap, or None to wait for a peer that may have it."""
        lost: Piece | None = None
        missing_through, all_answered = gap.through, True
        for peer, keeps_archive in self._peers.known().items():
            if keeps_archive is False:
                continue
            question = commands.Export(gap.after, gap.through)
            piece = await self._peers.ask(peer, question) if keeps_archive else None
            if not isinstance(piece, Piece) or not gap.after < piece.through <= gap.through:
                all_answered = False
            elif piece.source == "archived":
                return piece
            elif piece.source == "lost":
                lost = lost or piece
            else:
                missing_through = min(missing_through, piece.through)
        if lost is None and (all_answered or self._overdue):
            return Piece(gap.after, missing_through, source="missing")
        return lost

    async def _salvage(self, gap: Gap) -> None:
        if gap.counted:
            return
        await self._caught_up()
        for chunk in self._feed.salvage(gap):
            await self._change(commands.Salvage(gap, chunk))
            await asyncio.sleep(0)

    async def _adopt_statistics(self, after: CellKey) -> bool:
        storage, hopeful = self._storage, False
        for peer, keeps_archive in self._peers.known().items():
            if not keeps_archive:
                continue
            # No write may pass the peer's index while the question is in flight.
            async with storage.lock:
                page = await self._ask_for_page(peer, after)
                own_lost = storage.summary.lost[-1].through if storage.summary.lost else 0
                if page is not None and (page.unfit or page.lost_through > own_lost):
                    continue
                hopeful = True
                if page is not None and await self._align(page.index):
                    await storage.change(page)
                    return storage.summary.adopting != after
        if hopeful and not self._overdue:
            return False
        await self._change(commands.KeepStatistics())
        return True

    async def _ask_for_page(self, peer: str, after: CellKey) -> StatisticsPage | None:
        try:
            async with asyncio.timeout(_ALIGN_S):
                page = await self._peers.ask(peer, commands.ExportStatistics(after))
        except TimeoutError:
            return None
        return page if isinstance(page, StatisticsPage) else None

    async def _align(self, index: int) -> bool:
        """Bring the archive to exactly this index, if possible."""
        for _ in range(round(_ALIGN_S / _POLL_S)):
            if self._feed.index >= index:
                await self._write_through(index)
                break
            await asyncio.sleep(_POLL_S)
        return self._storage.summary.index == index
