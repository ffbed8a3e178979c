"""Fills the archive's gaps from its peers.

A gap is copied piece by piece, oldest first, from any peer that has it. It is *lost* if every peer
lacks it too, or if those that might have it stay away for `GIVE_UP_S`. The executions that memory
still holds of a lost gap are archived instead. A peer that returns, or that starts empty and
applies the log again, may have the range after all. So lost ranges are asked for again whenever a
peer has connected.

A peer has also counted executions that it no longer holds. So its statistics are copied after the
last gap, page by page, each at a moment when both archives are at the same log index.

Records that were evicted for lack of disk space are copied back in the same way, once there is
space. Until then the node only gives up the part that no peer has either.

Replays and purges are rows too. They travel with the gap, and a copied record is dropped if a later
removal is known. A leader with a gap may have missed a replay, so it refuses to replay from its
archive. An evicted range hides no replay, so its dead letters stay usable.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from msgspec.structs import replace

from timeball.cluster.archive import commands
from timeball.cluster.archive.commands import CellKey, Evicted, Gap, Piece, StatisticsPage
from timeball.cluster.archive.feed import Feed
from timeball.cluster.archive.interface import ArchiveUnavailable
from timeball.cluster.archive.peers import Peers
from timeball.cluster.archive.rows import PLACE_BITS, end_of
from timeball.cluster.archive.storage_client import StorageClient

_log = logging.getLogger(__name__)

GIVE_UP_S = 600.0
CONNECTING_S = 10.0
"""How long a node waits for its other peers, at first, before it takes a piece with holes."""
RETRY_S = 0.25
_NO_SPACE_RETRY_S = 30.0
_ALIGN_S = 1.0
"""How long writing may pause for a page of statistics."""
_POLL_S = 0.005


@dataclass
class _Review:
    """The rounds of questions about the lost ranges since a peer last connected."""

    connections: int = 0
    due_at: float = 0.0
    pause_s: float = RETRY_S
    after: int = -1
    """The position that this round has reached."""
    all_answered: bool = True

    def end_round(self, now: float) -> None:
        """Plan another round, after a longer pause, if a peer has not answered."""
        self.due_at = math.inf if self.all_answered else now + self.pause_s
        self.pause_s = min(2 * self.pause_s, GIVE_UP_S)
        self.after = -1
        self.all_answered = True


@dataclass(eq=False)
class GapFiller:
    """Works until no gap is left."""

    _storage: StorageClient
    _feed: Feed
    _peers: Peers
    _clock: Callable[[], float]
    _caught_up: Callable[[], Awaitable[None]]
    _write_through: Callable[[int], Awaitable[None]]
    _began_at: float = field(default=0.0, init=False)
    _progress_at: float = field(default=0.0, init=False)
    _no_space_until: float = field(default=0.0, init=False)
    _lost: list[Gap] = field(default_factory=list, init=False)
    """The parts of the gap being filled that no peer has."""
    _review: _Review = field(default_factory=_Review, init=False)
    is_copying: bool = field(default=False, init=False)
    """Whether it is at work on records or statistics that the archive lacks."""

    @property
    def has_work(self) -> bool:
        """Whether `run` has something to do now."""
        return self._storage.summary.needs_peers or self._review_at() <= self._clock()

    @property
    def awaits_answers(self) -> bool:
        """Whether some peer has yet to say that it lacks the lost ranges too."""
        return self._review_at() < math.inf

    async def run(self) -> None:
        """Fill every gap, ask again for what is lost, and copy the statistics."""
        while self.has_work:
            self._set_copying(self._storage.summary.needs_peers)
            began = self._clock()
            try:
                progressed = await self._step()
            except ArchiveUnavailable:
                # This node's own trouble does not count towards giving up on the peers.
                progressed = False
                self._progress_at = self._clock()
            if progressed:
                self._progress_at = self._clock()
            # Resting as long as the step took leaves the archives time for their own work.
            await asyncio.sleep(min(self._clock() - began, RETRY_S) if progressed else RETRY_S)
        self._set_copying(False)

    def _set_copying(self, is_copying: bool) -> None:
        if is_copying and not self.is_copying:
            self._began_at = self._progress_at = self._clock()
            # Retention goes on while the peers are asked, and would remove what may be the last
            # copies.
            self._feed.retain_for_salvage()
            _log.info("the archive lacks some records, and asks its peers for them")
        elif self.is_copying and not is_copying:
            _log.info("the archive has no gap left to fill")
        self.is_copying = is_copying

    async def _step(self) -> bool:
        summary = self._storage.summary
        if summary.evicted is not None and not summary.gaps and self._storage.is_open:
            return await self._copy_back(summary.evicted)
        if summary.disk_low or not self._storage.is_open:
            raise ArchiveUnavailable("there is no room for more")
        if summary.gaps:
            return await self._fill(summary.gaps[0])
        if summary.adopting is None or self._review_at() <= self._clock():
            await self._review_lost()
            return True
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
        # A counted gap comes from a damaged block. Salvaged rows would be counted a second time.
        lost = [] if gap.counted else self._lost
        if piece.source != "archived":
            start = lost.pop() if lost and lost[-1].through == gap.after else gap
            lost.append(replace(start, through=piece.through, through_ms=gap.through_ms))
        # Their log times reach to the end of the gap, so whatever follows them is stored first.
        while lost and piece.through == gap.through:
            await self._salvage(lost.pop())
        return True

    async def _best_piece(self, gap: Gap) -> Piece | None:
        """Return the next piece of a gap, or None to wait for a peer that may have it."""
        pieces, all_answered = await self._ask_peers(gap)
        connecting = not all_answered and self._clock() - self._began_at < CONNECTING_S
        for source in ("archived",) if connecting else ("archived", "lost"):
            if piece := next((one for one in pieces if one.source == source), None):
                return piece
        if all_answered or self._overdue:
            return Piece(gap.after, _common_end(gap, pieces), source="missing")
        return None

    async def _ask_peers(self, gap: Gap | Evicted) -> tuple[list[Piece], bool]:
        """Return one whole piece, or else each peer's; and whether no better one is to be had."""
        pieces: list[Piece] = []
        all_answered = True
        for peer, keeps_archive in self._peers.known().items():
            # None is a peer that is not connected. It may have the range, so it counts as
            # unanswered.
            if keeps_archive is False:
                continue
            question = commands.Export(gap.after, gap.through)
            piece = await self._peers.ask(peer, question) if keeps_archive else None
            if not isinstance(piece, Piece) or not gap.after < piece.through <= gap.through:
                all_answered = False
            elif piece.source == "archived":
                return [piece], True
            else:
                pieces.append(piece)
        return pieces, all_answered

    async def _copy_back(self, evicted: Evicted) -> bool:
        storage = self._storage
        if storage.summary.index >= self._feed.skipped_index:
            self._feed.release_retained()
        if storage.summary.disk_low and self._clock() < self._no_space_until:
            raise ArchiveUnavailable("there is no room for more")
        pieces, all_answered = await self._ask_peers(evicted)
        if storage.summary.disk_low:
            useful = [one for one in pieces if evicted.dead_letters or one.source == "archived"]
            if useful or not all_answered:
                self._no_space_until = self._clock() + _NO_SPACE_RETRY_S
                raise ArchiveUnavailable("there is no room for more")
            pieces = [replace(one, rows=b"") for one in pieces]
        if not all_answered and not self._overdue:
            return False
        await self._change(commands.CopyBack(evicted.after, _common_end(evicted, pieces), pieces))
        return True

    def _review_at(self) -> float:
        """Return when to ask for the lost ranges next."""
        if not self._storage.summary.lost:
            return math.inf
        return self._review.due_at if self._review.connections == self._peers.connections else 0.0

    async def _review_lost(self) -> None:
        """Ask for the next piece of the lost ranges, and store it if a peer has all of it."""
        if self._review.connections != self._peers.connections:
            self._review = _Review(self._peers.connections)
        review = self._review
        gap = next((one for one in self._storage.summary.lost if one.through > review.after), None)
        if gap is None:
            review.end_round(self._clock())
            return
        gap = replace(gap, after=max(gap.after, review.after))
        pieces, all_answered = await self._ask_peers(gap)
        if pieces and pieces[0].source == "archived":
            await self._change(commands.Regain(pieces[0]))
        review.after = _common_end(gap, pieces)
        review.all_answered &= all_answered

    async def _salvage(self, gap: Gap) -> None:
        _log.warning(
            "no peer has archived all that finished between log times %d and %d ms; only the "
            "executions that are still in memory are kept",
            *(gap.after_ms, gap.through_ms),
        )
        # Salvaged rows take the unused positions at the end of an entry.
        gap = replace(gap, through=end_of(((gap.through + 1) >> PLACE_BITS) - 1))
        if gap.counted or gap.through <= gap.after:
            return
        # The storage drops the salvaged rows that it has already, so it must have all applied ones.
        await self._caught_up()
        for chunk in self._feed.salvage(gap):
            await self._change(commands.Salvage(gap, chunk))
            await asyncio.sleep(0)

    async def _adopt_statistics(self, after: CellKey) -> bool:
        storage = self._storage
        hopeful = False
        for peer, keeps_archive in self._peers.known().items():
            if not keeps_archive:
                continue
            # No write may pass the peer's index while the question is in flight.
            async with storage.lock:
                page = await self._ask_for_page(peer, after)
                own_lost = storage.summary.lost[-1].through if storage.summary.lost else 0
                # The page would replace this node's statistics, so its sender must not lack more.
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
        page = await self._peers.ask(peer, commands.ExportStatistics(after), timeout_s=_ALIGN_S)
        return page if isinstance(page, StatisticsPage) else None

    async def _align(self, index: int) -> bool:
        """Bring the archive to exactly this index, if possible."""
        for _ in range(round(_ALIGN_S / _POLL_S)):
            # Without writes the buffer may fill, and then the node applies no further entry.
            applied = min(self._feed.index, index)
            await self._write_through(applied)
            if applied == index:
                break
            await asyncio.sleep(_POLL_S)
        return self._storage.summary.index == index


def _common_end(gap: Gap | Evicted, pieces: list[Piece]) -> int:
    return min([piece.through for piece in pieces], default=gap.through)
