"""A simulated disk with slow syncs, limited space and bit rot.

It builds on the disk of the consensus tests, which tracks written and synced data separately.
"""

import asyncio
import errno
import random
from collections.abc import Callable
from pathlib import Path

from support.raft_harness import SimDisk, SimFile, SimWriter
from support.sim.loop import SimLoop

TYPICAL_SYNC_S = 0.0004
MIN_FREE_BYTES = 8_192


class AgeingFile(SimFile):
    """Tracks where its last batch begins, and what a crash during a sync would undo."""

    def write(self, offset: int, data: bytes) -> None:
        written, size = self._data.written, len(self._data.written)
        before = bytes(written[offset : offset + len(data)])
        self._may_restore_losses()

        def undo() -> None:
            written[offset : offset + len(before)] = before
            del written[size:]

        if data.strip(b"\0"):  # zeros only preallocate space
            self._data.begins = min(offset, getattr(self._data, "begins", offset))
        try:
            super().write(offset, data)
        finally:
            self._disk.may_undo(undo)

    def truncate(self, size: int) -> None:
        written, tail = self._data.written, bytes(self._data.written[size:])
        self._may_restore_losses()
        super().truncate(size)
        self._disk.may_undo(lambda: written.extend(tail))

    def _may_restore_losses(self) -> None:
        data = self._data
        before = {
            "lost": dict(data.lost),
            "unmapped": set(data.unmapped),
            "allocated": data.allocated,
            "is_failing": data.is_failing,
        }
        self._disk.may_undo(lambda: vars(data).update(before))

    def _fail_sync(self) -> None:
        self._may_restore_losses()
        self._data.fail_sync(self._disk.sent.get(self._data, self._data.synced), self._disk.share())

    def _store(self, content: bytes) -> None:
        disk, data = self._disk, self._data
        begins = data.__dict__.pop("begins", None)
        disk.sent[data] = content

        def durable() -> None:
            if begins is not None:
                data.settled = begins
            data.synced = content

        disk.once_done(durable)


class LateWriter(SimWriter):
    """Starts its disk work after a delay, during which the node keeps running.

    On a throttled disk the node also runs during the syncs, as it does beside a real thread. The
    work is done after the time of one sync, and reported after the time of all.
    """

    def __init__(self, loop: SimLoop, disk: FaultyDisk, delay_s: Callable[[], float]) -> None:
        super().__init__()
        self.slow = True
        self._loop = loop
        self._disk = disk
        self._delay_s = delay_s
        self._ends_at = 0.0

    def begin(self, work: Callable[[], None], ended: Callable[[Exception | None], None]) -> None:
        def timed() -> None:
            self._ends_at = began_at + self._disk.run_in_background(work)

        def start() -> None:
            if self.in_progress is timed:
                SimWriter.wait(self)

        began_at = self._loop.time()
        super().begin(timed, ended)
        self._loop.call_later(self._delay_s() + self._disk.throttled_s, start)

    def wait(self) -> Exception | None:
        error = super().wait()
        self._loop.consume(max(0.0, self._ends_at - self._loop.time()))
        return error

    def _tell(self) -> None:
        if self._ends_at > self._loop.time():
            self._loop.call_at(self._ends_at, super()._tell)
        else:
            super()._tell()


class FaultyDisk(SimDisk):
    """One node's disk, across restarts.

    A sync takes time. If the process dies meanwhile, its data is written but not durable, and
    whatever it did after the sync is undone.
    """

    def __init__(self, loop: SimLoop, rng: random.Random) -> None:
        super().__init__()
        self._loop = loop
        self._rng = rng
        self.sync_s = TYPICAL_SYNC_S
        self.throttled_s = 0.0
        """A further time for each sync. Unlike `sync_s`, it blocks only the calling thread."""
        self._spend = loop.consume
        """Charges time to the calling thread."""
        self.is_low = False
        """Whether it stays low on space, however much is written."""
        self.has_failed = False
        """Whether the running process may have met an injected fault of this disk."""
        self.emptied = True
        """Whether it is new or wiped, and its node is not yet known to have been admitted."""
        self.rotten = False
        """Whether a bit has flipped since it was last wiped."""
        self.sent: dict[object, bytes] = {}
        """The content of each file's latest sync, which may still be in progress."""
        self._in_progress: list[tuple[float, Callable[[], None]]] = []
        self._later: list[tuple[float, Callable[[], None]]] = []

    def may_fail(self, action: str, path: Path) -> None:
        if action == "sync":
            self._loop.consume(self.sync_s * self._rng.uniform(0.5, 1.5))
            self._spend(self.throttled_s)
        super().may_fail(action, path)

    def share(self) -> Callable[[], bool]:
        """Return a test that holds for all sectors, or for a random part of them."""
        share = self._rng.choice([1.0, 1.0, 0.5])
        return lambda: self._rng.random() < share

    def writer(self) -> LateWriter:
        return LateWriter(self._loop, self, lambda: self._rng.expovariate(1 / self.sync_s))

    def run_in_background(self, work: Callable[[], None]) -> float:
        """Do the work of another thread. Return for how long that thread is throttled."""
        spent_s: list[float] = []
        self._spend = spent_s.append
        try:
            work()
        finally:
            self._spend = self._loop.consume
        return sum(spent_s)

    async def run_in_thread(self, work: Callable[[], None]) -> None:
        throttled_s = self.run_in_background(work)
        if throttled_s:
            await asyncio.sleep(throttled_s)

    def free_bytes(self, directory: Path) -> int:
        return MIN_FREE_BYTES // 2 if self.is_low else super().free_bytes(directory)

    def once_done(self, effect: Callable[[], None]) -> None:
        """Apply an effect when the sync in progress ends."""
        self._in_progress.append((self._loop.time(), effect))

    def may_undo(self, undo: Callable[[], None]) -> None:
        """Register an undo for an action that follows a sync in the same loop iteration."""
        now = self._loop.time()
        if now > self._loop.present:
            if self._later and self._later[-1][0] <= self._loop.present:
                self._later.clear()
            self._later.append((now, undo))

    def _end_syncs(self) -> None:
        """Apply the effects of the syncs that have ended."""
        now = self._loop.present
        while self._in_progress and self._in_progress[0][0] <= now:
            self._in_progress.pop(0)[1]()

    def interrupt(self) -> None:
        """Abort the syncs in progress, because the process has died."""
        self._end_syncs()
        self._in_progress.clear()
        while self._later and self._later[-1][0] > self._loop.present:
            self._later.pop()[1]()
        self._later.clear()
        self.sent.clear()
        self.locked = False
        for data in self.files.values():
            if data.lost and self._rng.random() < 0.2:  # the host is short of memory
                data.evict(self.share())

    def sync_directory(self, directory: Path) -> None:
        self.may_fail("sync", directory)
        files = dict(self.files)

        def durable() -> None:
            self.durable = files

        self.once_done(durable)

    def crash(self, rng: random.Random) -> None:
        self.interrupt()
        super().crash(rng)

    def create(self, path):
        self._may_restore(path)
        super().create(path)
        return AgeingFile(self, self.files[path], path)

    def open(self, path):
        super().open(path)
        return AgeingFile(self, self.files[path], path)

    def replace(self, source: Path, target: Path) -> None:
        self._may_restore(source, target)
        super().replace(source, target)

    def remove(self, path: Path) -> None:
        self._may_restore(path)
        super().remove(path)

    def _may_restore(self, *paths: Path) -> None:
        before = {path: self.files.get(path) for path in paths}

        def undo() -> None:
            for path, data in before.items():
                self.files.pop(path, None)
                if data is not None:
                    self.files[path] = data

        self.may_undo(undo)

    def wipe(self) -> None:
        """Erase the disk. No process may be using it."""
        self.interrupt()
        super().wipe()
        self.emptied, self.rotten = True, False

    @property
    def is_faulty(self) -> bool:
        return bool(self.fail) or self.capacity is not None or self.rotten

    def fill(self) -> None:
        """Leave almost no free space."""
        self.has_failed = True
        self.capacity = self.used + self._rng.choice([0, 0, 700, 9_000])

    def break_syncs(self) -> None:
        self.has_failed = True
        self.fail["sync"] = OSError(errno.EIO, "the simulated disk failed")

    def repair(self) -> None:
        self.fail.clear()
        self.capacity = None

    def rot(self) -> str | None:
        """Flip a bit of durable data. Return the file's name, or None if there is no file yet.

        The last batch of a journal is spared: corruption there looks like a torn write.
        """
        self._end_syncs()
        places = [
            (path, limit)
            for path, data in sorted(self.files.items())
            if (limit := self._rotting(path.name, data)) > 0
        ]
        if not places:
            return None
        path, limit = self._rng.choice(places)
        self.rotten = True
        data = self.files[path]
        place = self._rng.randrange(limit)
        data.written[place] ^= 1 << self._rng.randrange(8)
        data.synced = data.storable()[: len(data.synced)]
        return path.name

    def _rotting(self, name: str, data) -> int:
        limit = len(data.synced)
        if name.startswith("journal-"):
            limit = getattr(data, "settled", 0)
        return min(limit, len(data.written))
