"""Keeps the archive's storage open and fed, whatever happens to its process or its files."""

import asyncio
import logging
from collections.abc import Callable

from msgspec.structs import replace

from timeball.cluster.archive import commands
from timeball.cluster.archive.commands import Failure, Summary, Write
from timeball.cluster.archive.feed import Feed
from timeball.cluster.archive.interface import ArchiveUnavailable
from timeball.cluster.archive.links import Link

_log = logging.getLogger(__name__)
_DROP_LOG_S = 60.0


class StorageClient:
    """Sends commands over a link. Hold `lock` while calling `write` or `change`.

    Its methods raise ArchiveUnavailable. The next change reopens the storage and repairs it.
    """

    def __init__(
        self,
        link: Link,
        feed: Feed,
        clock: Callable[[], float],
        changed: Callable[[], None],
        *,
        is_alone: Callable[[], bool],
    ) -> None:
        """`changed` is called with each new `summary` or `problem`."""
        self.link = link
        self.lock = asyncio.Lock()
        self.opening: commands.Open | None = None
        """How to open the storage. It is set when the node has loaded its log."""
        self.summary = Summary()
        self.is_open = False
        self.problem = ""
        """Why changes fail; empty if they succeed."""
        self.failures = 0
        self.dropped = dict.fromkeys(commands.DROP_CAUSES, 0)
        """The dead letters that the archive has deleted, by cause."""
        self._logged = dict.fromkeys(commands.DROP_CAUSES, (0, float("-inf")))
        """How many of them were logged, and when."""
        self.waiting_since: float | None = None
        """When the change in flight was sent."""
        self._feed = feed
        self._clock = clock
        self._changed = changed
        self._is_alone = is_alone
        self._unconfirmed: Write | None = None
        self._damage: Failure | None = None

    @property
    def reached(self) -> int:
        """The entry up to which the archive has stored all rows, and made all erasures."""
        index = self.summary.index
        erased = self.summary.erased
        waiting = self._feed.erasures(erased, index)
        return waiting[0].index - 1 if waiting else index

    async def write(self, complete: Callable[[Write], Write], through: int | None = None) -> None:
        """Store the next rows of the feed. A write that has failed is repeated first."""
        await self._open()
        # `take` removes the rows from the feed, so the write is kept until it is confirmed. The
        # storage ignores rows that it already has.
        if self._unconfirmed is None:
            write = self._feed.take(through)
            erasures = self._feed.erasures(self.summary.erased, write.through)
            self._unconfirmed = complete(replace(write, erasures=erasures))
        await self.change(self._unconfirmed)
        self._unconfirmed = None

    async def change(self, command: commands.Change) -> None:
        await self._open()
        await self._send(command)
        if self.problem:
            _log.info("the archive works again")
            self.problem = ""
        self._changed()

    async def read[R](self, command: commands.Read, expected: type[R]) -> R:
        reply = await self.link.read(command)
        if isinstance(reply, Failure):
            # Only damage needs a repair. Any other failed read says nothing about the writes.
            if reply.kind == "corrupt":
                self.fail(reply)
            raise ArchiveUnavailable(f"this node's archive cannot be read: {reply.detail}")
        assert isinstance(reply, expected)
        return reply

    async def _open(self) -> None:
        if self.is_open:
            return
        assert self.opening is not None
        try:
            await self.link.connect()
        except OSError as error:
            raise self.fail(Failure("error", f"its process cannot start: {error}")) from error
        damage = self._damage
        # Damage that names no block is in the file's structure, so the whole file is replaced.
        reset = damage is not None and not damage.block
        # If the log cannot supply every entry again, an empty file is a loss and not a new archive.
        has_history = self._feed.skipped_index > 0 or self.summary.index > 0
        opening = replace(
            self.opening, reset=reset, is_only_copy=self._is_alone(), has_history=has_history
        )
        await self._send(opening)
        # The file may be new, and the feed sends the queues' limits only when they change.
        self._feed.queues_changed = True
        if damage is not None and damage.block:
            await self._send(commands.Repair(damage.block, is_only_copy=self._is_alone()))
        # A read may have reported further damage meanwhile, which needs another opening.
        if self._damage is damage:
            self._damage = None
            self.is_open = True

    async def _send(self, command: commands.Change) -> None:
        self.waiting_since = self._clock()
        try:
            reply = await self.link.change(command)
        finally:
            self.waiting_since = None
        if isinstance(reply, Failure):
            if reply.kind == "rejected" and command is self._unconfirmed:
                self._unconfirmed = None  # its entries become a gap, so that later ones are stored
            raise self.fail(reply)
        assert isinstance(reply, Summary)
        self.summary = reply
        self._feed.stored_index = reply.index
        self._report_dropped(reply.dropped)

    def _report_dropped(self, dropped: dict[str, int]) -> None:
        for cause, reason in commands.DROP_CAUSES.items():
            self.dropped[cause] += dropped.get(cause, 0)
            logged, logged_at = self._logged[cause]
            if self.dropped[cause] > logged and self._clock() - logged_at >= _DROP_LOG_S:
                count = self.dropped[cause] - logged
                _log.warning("the archive has deleted %d dead letters: %s", count, reason)
                self._logged[cause] = self.dropped[cause], self._clock()

    def fail(self, failure: Failure) -> ArchiveUnavailable:
        """Record a failure, and return the error for the caller."""
        self.is_open = False
        self.failures += 1
        problem = f"this node's archive is not being written: {failure.detail}"
        if failure.kind == "corrupt":
            self._damage = failure
            what = "the damaged part" if failure.block else "it"
            action = f"deletes {what} and copies what it can from its peers"
            if self._is_alone():
                action = f"deletes {what}" if failure.block else "sets it aside"
            problem = f"this node's archive is damaged ({failure.detail}); the node {action}"
        if problem != self.problem:
            _log.error("%s", problem)
        self.problem = problem
        self._changed()
        return ArchiveUnavailable(problem)
