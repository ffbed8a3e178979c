"""The working archive of a node: it schedules writes, serves reads and reports its condition."""

import asyncio
import contextlib
import logging
from collections.abc import Callable
from datetime import UTC, datetime

from msgspec.structs import replace

from timeball.cluster.archive import commands
from timeball.cluster.archive.backlog import BacklogSamples, read_backlog
from timeball.cluster.archive.commands import Piece, RetentionPolicy, StatisticsPage, Write
from timeball.cluster.archive.feed import WRITE_BYTES, Feed
from timeball.cluster.archive.gaps import GapFiller
from timeball.cluster.archive.interface import Archive, ArchiveUnavailable, Status
from timeball.cluster.archive.links import InlineLink, Location
from timeball.cluster.archive.peers import Answer, Peers, Question
from timeball.cluster.archive.queries import Statistics, StatisticsQuery
from timeball.cluster.archive.rows import PLACE_BITS
from timeball.cluster.archive.storage_client import StorageClient
from timeball.cluster.archive.write_back import FailureWriter
from timeball.cluster.derived.failures import ARCHIVE, DerivedViews
from timeball.cluster.raft.consensus import Consensus
from timeball.cluster.raft.interface import Replica
from timeball.cluster.runtime.advice import advice
from timeball.cluster.runtime.idle import REST_S, IdlePacer
from timeball.cluster.state.machine import StateMachine

_log = logging.getLogger(__name__)

TICK_S = 1.0
SLOW_S = 5.0
"""The time limit of a read, and the duration of a write after which the storage counts as down."""
STOP_WAIT_S = 2.0
START_WAIT_S = 1.0
SPACING_S = 0.025
"""The shortest time between writes that reads ask for, and the first pause after a failure."""
MAX_AGEING = 60
"""Records age at most this many times as fast as time passes, so a wrong clock erases few."""
FAILING_S = 60.0
"""A new member whose archive is degraded for this long gets its vote without the history."""


class ArchiveService(Archive):
    """The archive of a running node.

    With an `InlineLink` it uses no timer while all is well, and writes only when it is read.
    """

    is_on = True

    def __init__(
        self,
        state: StateMachine,
        replica: Replica,
        channel: Consensus | None,
        location: Location,
        policy: RetentionPolicy,
        *,
        clock: Callable[[], float],
        wall_clock_ms: Callable[[], int],
        views: DerivedViews,
        pacer: IdlePacer,
    ) -> None:
        super().__init__(clock)
        self._views = views
        self._pacer = pacer
        self._state = state
        self._replica = replica
        link, self._directory = location
        self._policy = policy
        self._wall_clock_ms = wall_clock_ms
        # An inline archive is that of a virtual cluster, which runs on a test's clock.
        self._inline = isinstance(link, InlineLink)
        self._wake = asyncio.Event()
        self.feed = Feed(state, self._wake.set)
        self.storage = StorageClient(
            link,
            self.feed,
            clock,
            self._storage_changed,
            is_alone=lambda: len(replica.members.nodes) == 1,
        )
        self._peers = Peers(channel, self.export, views)
        self._filler = GapFiller(
            self.storage, self.feed, self._peers, clock, self.caught_up, self._write_through
        )
        self._failures = FailureWriter(
            state, self.storage, self.feed, wall_clock_ms, self._write_through
        )
        self._tasks: list[asyncio.Task[None]] = []
        self._filling: asyncio.Task[None] | None = None
        self._waiting: dict[asyncio.Future[None], int] = {}
        """Readers, and the index that each needs."""
        self._backlog = BacklogSamples(0 if self._inline else int(2_000 * REST_S))
        self._aged: tuple[int, float] | None = None
        """The latest time by which records expired, and when that was."""
        self._created = self._expires_from = clock()
        self._disk_low = False
        self._damaged_copy = ""
        self._degraded_since: float | None = None
        views.observe(replica, ARCHIVE, self.feed)

    # Life cycle.

    async def start(self) -> None:
        """Open the archive, once the node has loaded its log. Never raises, and waits briefly."""
        directory = None if self._directory is None else str(self._directory)
        replica = self._replica
        self.storage.opening = commands.Open(
            directory, self._policy, replica.incarnation, replica.last_index
        )
        self.feed.follow_the_state()
        self._tasks.append(asyncio.create_task(self._write_forever()))
        if not self._inline:
            self._tasks.append(asyncio.create_task(self._tick_forever()))
            await self.try_to_catch_up(START_WAIT_S)

    async def stop(self) -> None:
        """Store what is buffered, if that is quick, and end the storage. Safe to call twice."""
        self._peers.close()
        if self._tasks and not self._inline:
            with contextlib.suppress(ArchiveUnavailable):
                # A restart applies the log again, but backlog samples are in no log and would be
                # lost.
                await self._wait_for(self.feed.index, STOP_WAIT_S, with_samples=True)
        tasks = [*self._tasks, *filter(None, [self._filling])]
        self._tasks = []
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        self._fail_readers("this node is stopping")
        if self.storage.is_open:
            self.storage.is_open = False
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(STOP_WAIT_S):
                    await self.storage.link.change(commands.Close())
        await self.storage.link.close()

    # Writing.

    async def _tick_forever(self) -> None:
        while True:
            await self._pacer.sleep(TICK_S)
            self._sample_backlog()
            self._forget_unused()
            self._wake.set()

    def _sample_backlog(self) -> None:
        if self._is_current():
            now_ms = max(self._wall_clock_ms(), self._state.log_time_ms)
            self._backlog.add(now_ms, read_backlog(self._state, now_ms))

    async def _write_forever(self) -> None:
        storage = self.storage
        pause_s = SPACING_S
        while True:
            await self._wake.wait()
            self._wake.clear()
            if not await self._write():
                await asyncio.sleep(pause_s)
                pause_s = min(2 * pause_s, SLOW_S)
                self._wake.set()
                continue
            pause_s = SPACING_S
            has_more = storage.summary.busy or self._may_write_back()
            if not (self._inline and has_more):
                self._release_readers()
            # `reached` lags while erasures are pending, because one write takes only some of them.
            is_busy = has_more or storage.reached < storage.summary.index
            if self._waiting or is_busy or self.feed.bytes >= WRITE_BYTES:
                self._wake.set()
            hurry = self._inline or self.feed.bytes >= WRITE_BYTES
            await asyncio.sleep(0 if hurry else SPACING_S)

    async def _write(self) -> bool:
        """Store the next rows, and return whether that succeeded."""
        try:
            async with self.storage.lock:
                await self.storage.write(self._complete)
                if self._may_write_back():
                    await self._failures.step()
        except ArchiveUnavailable:
            return False
        except Exception as error:  # noqa: BLE001 — or the archive would stop without a sign
            self.storage.fail(commands.Failure("rejected", f"{type(error).__name__}: {error}"))
            return False
        return True

    def _may_write_back(self) -> bool:
        # The filler salvages after it has closed a gap, and its rows must be counted.
        return self._failures.has_work and not self._is_filling()

    async def _write_through(self, index: int) -> None:
        """Store the entries up to `index`, and no others. The caller holds the lock."""
        storage = self.storage
        while storage.summary.index < index:
            before = (storage.summary.index, self.feed.bytes)
            await storage.write(self._complete, index)
            if before == (storage.summary.index, self.feed.bytes):
                return

    def _complete(self, write: Write) -> Write:
        """Add to the feed's rows what else the storage needs."""
        if self._inline:
            self._sample_backlog()
        backlog = self._backlog.take(
            everything=bool(write.chunks or self._waiting) or write.through > write.after
        )
        queues = self.feed.take_queue_limits()
        now_ms = self._expiry_time()
        behind = self.feed.bytes >= WRITE_BYTES
        # A compaction must follow every erasure before it, and this write may not have the last.
        write = replace(write, compact=0 if write.erasures else self._state.compaction[0])
        return replace(write, now_ms=now_ms, queues=queues, backlog=backlog, behind=behind)

    def compact(self, index: int) -> bool:
        self._wake.set()
        return self.storage.summary.compacted >= index

    def _is_current(self) -> bool:
        """Whether the state is up to date, rather than being replayed from an old log."""
        replica = self._replica
        if replica.role == "leader":
            return replica.leading_term is not None
        if self._state.is_unloaded:
            return False
        lag = replica.known_commit_index - replica.applied_index
        return replica.quorum_seen and lag <= (0 if self._aged is None else 100)

    def postpone_expiry(self) -> None:
        """Keep all records for a whole retention period from now, whatever the wall clock says."""
        self._aged = None
        self._expires_from = self._clock() + self._policy.keep_ms / 1_000

    def _expiry_time(self) -> int:
        """Return the time by which records expire; 0 while a queue's limit may be out of date."""
        # Queues' limits come from the state. One that is being replayed may have a shorter limit
        # than the present one, and a deletion cannot be undone.
        if not self._is_current() or self.feed.index < self.feed.stored_index:
            return 0
        if not self._state.log_time_ms:  # in a new cluster, ageing would begin in 1970
            return 0
        if (now := self._clock()) < self._expires_from:
            return 0
        before_ms, before = self._aged or (self._state.log_time_ms, self._created)
        now_ms = min(self._wall_clock_ms(), before_ms + int((now - before) * 1_000 * MAX_AGEING))
        self._aged = (now_ms, now)
        return now_ms

    def _storage_changed(self) -> None:
        storage = self.storage
        summary = self.storage.summary
        if storage.problem:
            self._fail_readers(storage.problem)
            self._wake.set()
            return
        self.fullness_pct = summary.fullness_pct
        self.largest_queue = summary.largest_queue
        self.full_queues = summary.full_queues
        if summary.disk_low != self._disk_low:
            self._disk_low = summary.disk_low
            if summary.disk_low:
                _log.warning("%s", _DISK_LOW)
            else:
                _log.info("the archive has room again")
        if summary.damaged_copy != self._damaged_copy:
            if summary.damaged_copy:
                _log.warning("%s", _describe_copy(summary))
            self._damaged_copy = summary.damaged_copy
        if not self._tasks:
            return
        if self._filler.has_work and (self._filling is None or self._filling.done()):
            self._filling = asyncio.create_task(self._filler.run())
        # The feed keeps finished executions in case no peer can fill a gap. The summary shows a
        # skip as a gap only once a write has passed it.
        if not self._lacks_records() and summary.index >= self.feed.skipped_index:
            self.feed.release_retained()

    def _is_filling(self) -> bool:
        return self._filler.is_copying and self._filling is not None and not self._filling.done()

    # Waiting for writes.

    async def caught_up(self) -> None:
        """Wait until the archive has every applied entry. Raises ArchiveUnavailable."""
        await self._wait_for(self.feed.changed_index, SLOW_S)

    def may_apply(self) -> bool:
        """Return whether the next entry's rows have room. Make room if waiting is of no use."""
        if self.feed.bytes <= self.feed.max_bytes:
            return True
        with self._views.guard(ARCHIVE, self.feed.drop):
            if self.feed.is_full():
                # Every node buffers the same rows, so no peer could replace rows that are dropped
                # for coming too fast. A failure is usually local, and a peer then fills the gap.
                if not self._is_down():
                    self._wake.set()
                    return False
                self.feed.drop()
        return True

    async def before_snapshot(self) -> None:
        """Wait until the archive no longer needs the entries so far to resume, or is down."""
        with self._views.guard(ARCHIVE):
            index = self.feed.index
            while not self._is_down():
                with contextlib.suppress(ArchiveUnavailable):
                    await self._wait_for(index, TICK_S)
                    return

    async def try_to_catch_up(self, timeout_s: float = 2 * SLOW_S) -> None:
        """Wait until the archive has durably reached the applied index, but not for long."""
        with contextlib.suppress(ArchiveUnavailable):
            await self._wait_for(self.feed.index, timeout_s)

    async def _wait_for(self, index: int, timeout_s: float, *, with_samples: bool = False) -> None:
        storage = self.storage
        if storage.problem or not self._tasks:
            raise ArchiveUnavailable(storage.problem or "this node is starting or stopping")
        if storage.is_open and storage.reached >= index and not (self._inline or with_samples):
            return
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting[future] = index
        self._wake.set()
        try:
            await _within(future, timeout_s)
        finally:
            self._waiting.pop(future, None)

    def _release_readers(self) -> None:
        for future, index in list(self._waiting.items()):
            if index <= self.storage.reached and not future.done():
                del self._waiting[future]
                future.set_result(None)

    def _fail_readers(self, problem: str) -> None:
        waiting = self._waiting
        self._waiting = {}
        for future in waiting:
            if not future.done():
                future.set_exception(ArchiveUnavailable(problem))

    # Reading.

    def _removals(self) -> int:
        # `SharedReads` discards its copies when this grows. Skipped entries may hide a removal.
        counters = self._state.counters
        indexes = self.feed.skipped_index + self._state.erasures.index
        return counters.replayed + counters.purged + indexes

    async def read[R](self, command: commands.Read, expected: type[R]) -> R:
        if self._is_slow():
            raise ArchiveUnavailable(_SLOW)
        while True:
            await self.caught_up()
            lacked = self._lacks_records()
            found = await _within(asyncio.create_task(self.storage.read(command, expected)), SLOW_S)
            if not lacked or self._lacks_records():  # or `status` would not admit what it missed
                return found

    async def statistics(self, query: StatisticsQuery) -> Statistics:
        return await self.read(commands.Summarize(query, [*self._backlog.unwritten]), Statistics)

    async def export(self, question: Question) -> Answer:
        if isinstance(question, commands.Export):
            # `read` waits only for entries with rows, but a piece ends at the last stored entry.
            await self._wait_for(min(self.feed.index, question.through >> PLACE_BITS), SLOW_S)
            return await self.read(question, Piece)
        if self.storage.summary.gaps or self.storage.summary.adopting is not None:
            return StatisticsPage(
                after=question.after, cells=[], last=False, index=-1, lost_through=0, unfit=True
            )
        await self._wait_for(self.feed.index, SLOW_S)
        return await self.read(question, StatisticsPage)

    # Condition.

    def _is_slow(self) -> bool:
        since = self.storage.waiting_since
        return since is not None and self._clock() - since >= SLOW_S

    def _is_down(self) -> bool:
        writing = bool(self._tasks) and not self._tasks[0].done()
        return not writing or bool(self.storage.problem) or self._is_slow()

    def _lacks_records(self) -> bool:
        return self.storage.summary.needs_peers or self._is_filling()

    def lacks_old_failures(self) -> bool:
        """Whether memory may have the only copy of some failures; see `write_back`."""
        state = self._state
        # A virtual cluster's archive is new, and opens only when it is first used.
        is_opening = not (self.storage.is_open or self._inline)
        is_unchecked = self.storage.summary.needs_write_back or is_opening
        return is_unchecked and bool(state.dead or state.workflows.failed.by_id)

    def has_settled(self) -> bool:
        """Whether nothing is left to copy from peers, or waiting for that is hopeless."""
        state = self.status().state
        if state != "degraded":
            self._degraded_since = None
            return state == "complete" and self.storage.is_open
        if self._degraded_since is None:
            self._degraded_since = self._clock()
        return self._clock() - self._degraded_since >= FAILING_S

    def status(self) -> Status:
        storage = self.storage
        summary = self.storage.summary
        lost_ms = max([gap.through_ms for gap in summary.lost], default=0)
        has_gap = summary.index < self.feed.skipped_index or bool(summary.gaps)
        copying = summary.adopting is not None or (self._is_filling() and not summary.evicted)
        failing = storage.problem or (_SLOW if self._is_slow() else "")
        status = Status(
            state="complete",
            detail=_describe_loss(summary, lost_ms),
            damaged_copy=_describe_copy(summary),
            bytes=summary.bytes,
            max_bytes=self._policy.max_bytes,
            executions=summary.executions,
            oldest_ms=summary.oldest_ms,
            complete_since_ms=lost_ms,
            kept_since_ms=summary.time_ms - max(summary.longest_keep_ms, self._policy.keep_ms),
            partial=has_gap or summary.lacks != "nothing",
            # A gap may hide a replay, so a letter could run twice. Evicted successes hide none.
            dead_letters_intact=not (failing or has_gap or copying)
            and summary.lacks != "dead letters",
        )
        if failing or summary.disk_low:
            return replace(status, state="degraded", detail=failing or _DISK_LOW)
        if has_gap or copying or summary.evicted:
            return replace(status, state="incomplete", detail=_INCOMPLETE)
        return status


_SLOW = "this node's archive is not responding in time: retry, or ask another node"
_DISK_LOW = (
    "this node's disk is almost full, so its archive may delete old successes to leave the space "
    "to the journal: free some space, and it copies them back from its peers"
)
_INCOMPLETE = "this node's archive lacks some executions, and is copying them from its peers"


def _describe_loss(summary: commands.Summary, lost_ms: int) -> str:
    if not lost_ms:
        return ""
    lost = f"some executions that finished before {_render(lost_ms)}"
    if summary.damaged_copy:
        return f"{lost} are missing: {_describe_copy(summary)}"
    if summary.lost_to_damage:
        return f"{lost} were lost, because the archive's file was damaged"
    return f"{lost} were not archived by any node, or were deleted for lack of disk space"


def _describe_copy(summary: commands.Summary) -> str:
    if not summary.damaged_copy:
        return ""
    return (
        f"a damaged archive was set aside as {summary.damaged_copy}, where no search or erase "
        f"reaches it; to save its records, stop the node and run `{advice().recover}`, or else "
        "delete that file"
    )


async def _within[R](future: asyncio.Future[R], timeout_s: float) -> R:
    """Wait for a result. A request handler starts outside any task, so it cannot use `timeout`."""
    try:
        done, _ = await asyncio.wait([future], timeout=timeout_s)
    finally:
        future.cancel()
    if not done:
        raise ArchiveUnavailable(_SLOW)
    return future.result()


def _render(time_ms: int) -> str:
    return f"{datetime.fromtimestamp(time_ms // 1_000, UTC):%Y-%m-%dT%H:%M:%SZ}"
