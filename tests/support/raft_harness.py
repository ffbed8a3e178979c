"""Three nodes in one process, in virtual time, with a simulated network and disks.

All system dependencies are injected. The loop's time advances only when it is idle, messages travel
over one seeded network, and files track which bytes are synced.
"""

import asyncio
import copy
import errno
import functools
import hashlib
import random
import selectors
from collections.abc import Callable, Generator, Iterable, Iterator
from pathlib import Path
from typing import Any

import msgspec

from timeball.cluster.raft.config import RaftSettings
from timeball.cluster.raft.consensus import Consensus
from timeball.cluster.raft.errors import Misconfigured
from timeball.cluster.raft.members import ClusterMember, Members
from timeball.cluster.raft.observer import Observer
from timeball.cluster.raft.storage.metadata import cluster_id
from timeball.cluster.raft.transport.messages import (
    Append,
    AppendReply,
    Introduction,
    Message,
    PreVoteReply,
    PreVoteRequest,
    SnapshotReply,
    VoteReply,
)


class VirtualSelector(selectors.BaseSelector):
    """Never blocks: it advances virtual time by the timeout instead."""

    def __init__(self) -> None:
        self.now = 0.0
        self._keys: dict[Any, selectors.SelectorKey] = {}

    def register(self, fileobj, events, data=None):
        key = selectors.SelectorKey(fileobj, 0, events, data)
        self._keys[fileobj] = key
        return key

    def unregister(self, fileobj):
        return self._keys.pop(fileobj)

    def select(self, timeout=None):
        if timeout is None:
            raise RuntimeError("nothing will ever happen any more")
        self.now += max(0.0, timeout)
        return []

    def get_map(self):
        return self._keys


class VirtualLoop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        self.virtual = VirtualSelector()
        self.failures: list[dict[str, Any]] = []
        super().__init__(self.virtual)
        self._clock_resolution = 1e-9  # with the 15.6 ms of Windows, timers would fire early
        self.set_exception_handler(lambda _loop, context: self.failures.append(context))

    def time(self) -> float:
        return self.virtual.now


def virtual(test: Callable[..., Any]) -> Callable[..., None]:
    """Run an async test under virtual time; an exception in any callback fails it."""

    @functools.wraps(test)
    def run(*args: Any, **kwargs: Any) -> None:
        loop = VirtualLoop()
        asyncio.set_event_loop(loop)
        try:
            loop.run_until_complete(test(*args, **kwargs))
            leftovers = asyncio.all_tasks(loop)
            for task in leftovers:
                task.cancel()
            loop.run_until_complete(asyncio.gather(*leftovers, return_exceptions=True))
            assert loop.failures == []
        finally:
            asyncio.set_event_loop(None)
            loop.close()

    return run


class Applied(msgspec.Struct):
    results: list[Any]
    halt: str | None = None


class ListLoading:
    def __init__(self, machine: ListMachine) -> None:
        self._machine = machine
        self._chunks: list[bytes] = []

    def add(self, chunk: bytes) -> None:
        self._chunks.append(chunk)

    def finish(self) -> Iterator[None]:
        self._machine.load(self._chunks)
        return self._release()

    def _release(self) -> Iterator[None]:
        yield
        self._machine.released += 1


class ListMachine:
    """Keeps all entries that were applied, in order."""

    def __init__(self) -> None:
        self.applied: list[tuple[int, bytes]] = []
        self.refuse: str | None = None
        self.explode = False
        self.calls: list[int] = []
        self.in_progress: Any = None
        self.loads = self.released = 0
        """Number of loads started, and of states released after a load."""
        self.has_room_for_two = True
        self.is_unloaded = False

    def apply(self, index: int, entry: bytes) -> Applied:
        self.calls.append(index)
        if self.explode:
            raise RuntimeError("a fault in apply")
        if self.refuse is not None:
            return Applied([], halt=self.refuse)
        self.applied.append((index, entry))
        return Applied([(index, position) for position in range(len(operations(entry)))])

    def dump(self) -> Generator[bytes]:
        assert self.in_progress is None or self.in_progress.gi_frame is None, "one dump at a time"
        self.in_progress = self._dump(list(self.applied))
        return self.in_progress

    def _dump(self, applied: list[tuple[int, bytes]]) -> Generator[bytes]:
        for start in range(0, len(applied), 3):
            yield msgspec.msgpack.encode(applied[start : start + 3])

    def load(self, chunks: Iterable[bytes]) -> None:
        loaded: list[tuple[int, bytes]] = []
        for chunk in chunks:
            try:
                loaded += msgspec.msgpack.decode(chunk, type=list[tuple[int, bytes]])
            except msgspec.MsgspecError as error:
                raise ValueError("not a dump") from error
        self.applied = loaded
        self.is_unloaded = False

    def fits_beside(self, snapshot_bytes: int) -> bool:
        return self.has_room_for_two

    def unload(self) -> list[None]:
        self.applied = []
        self.is_unloaded = True
        return [None] * 3

    def loading(self) -> ListLoading:
        self.loads += 1
        return ListLoading(self)

    def digest(self) -> str:
        return hashlib.sha256(repr(self.applied).encode()).hexdigest()

    def entries(self) -> list[bytes]:
        return [entry for _, entry in self.applied]


def encode_entry(log_time_ms: int, ops: Iterable[Any]) -> bytes:
    return msgspec.msgpack.encode([log_time_ms, list(ops)])


def operations(entry: bytes) -> list[Any]:
    """The operations of an entry made by `encode_entry`; any other entry is one operation."""
    try:
        _, ops = msgspec.msgpack.decode(entry, type=tuple[int, list[Any]])
    except msgspec.MsgspecError:
        return [entry]
    return ops


SECTOR = 512


class _Data:
    """The content of one file: as written, and as it would be after a power loss.

    As on Linux, a failed sync marks sectors clean that it has not written. They can still be read,
    and later syncs succeed without them, until a process writes them again.
    """

    def __init__(self) -> None:
        self.written = bytearray()
        self.synced = b""
        self.lost: dict[int, bytes] = {}
        """What the disk has in place of each such sector, by its offset."""
        self.unmapped: set[int] = set()
        """Lost sectors that the file had just gained. ext4 leaves those marked as unwritten, so
        this disk assumes the worst: they store nothing until the file is truncated."""
        self.allocated = 0
        """The size up to which the file has sectors on the disk."""
        self.is_failing = False
        """Whether the latest sync has failed. Until the next, its sectors may still arrive."""

    def storable(self) -> bytes:
        """Return what a successful sync leaves on the disk."""
        content = bytearray(self.written)
        for start, stored in self.lost.items():
            content[start : start + SECTOR] = stored
        return bytes(content[: len(self.written)])

    def fail_sync(self, stored: bytes, is_lost: Callable[[], bool] = lambda: True) -> None:
        """Lose the sectors that differ from `stored`, the content of the disk."""
        self.is_failing = True
        for start in range(0, len(self.written), SECTOR):
            before = stored[start : start + SECTOR]
            is_new = start >= self.allocated
            if (is_new or self.written[start : start + SECTOR] != before) and is_lost():
                self.lost.setdefault(start, (b"" if is_new else before).ljust(SECTOR, b"\0"))
                if is_new:
                    self.unmapped.add(start)

    def dirty(self, start: int, end: int) -> None:
        for sector in range(start - start % SECTOR, end, SECTOR):
            if sector not in self.unmapped:
                self.lost.pop(sector, None)

    def truncate(self, size: int) -> None:
        del self.written[size:]
        self.allocated = min(self.allocated, size)
        self.lost = {start: stored for start, stored in self.lost.items() if start < size}
        self.unmapped &= self.lost.keys()

    def evict(self, is_evicted: Callable[[], bool] = lambda: True) -> None:
        """Drop lost sectors from the cache, so that a read gets what the disk has."""
        for start in [start for start in self.lost if is_evicted()]:
            length = len(self.written[start : start + SECTOR])
            self.written[start : start + SECTOR] = self.lost.pop(start)[:length]
            self.unmapped.discard(start)


def _survivor(data: _Data, rng: random.Random) -> bytes:
    """Return what survives a power loss: all synced data, and a random part of the rest.

    The size is between the synced and the written one. Overwritten sectors survive or not
    independently. Appended data survives up to some point, or as zeros.
    """
    old = data.synced
    new = bytes(data.written) if data.is_failing else data.storable()
    size = rng.randint(min(len(old), len(new)), max(len(old), len(new)))
    if len(new) < len(old):
        size = rng.choice([len(old), len(new)])  # cut in one step
        return (new + old[len(new) :])[:size]
    zeroed = rng.random() < 0.5
    survivor = bytearray(size)
    for start in range(0, size, SECTOR):
        end = min(start + SECTOR, size)
        before = old[start:end].ljust(end - start, b"\0")
        kept = rng.random() < 0.5 or new[start:end] == before
        tail = start >= len(old)
        survivor[start:end] = new[start:end] if kept or (tail and not zeroed) else before
    return bytes(survivor)


class SimFile:
    def __init__(self, disk: SimDisk, data: _Data, path: Path) -> None:
        self._disk = disk
        self._data = data
        self._path = path

    def append(self, data: bytes) -> None:
        self.write(len(self._data.written), data)

    def write(self, offset: int, data: bytes) -> None:
        self._disk.may_fail("append", self._path)
        assert offset <= len(self._data.written), "a hole"
        room = self._disk.room(self._data, offset + len(data) - len(self._data.written))
        self._data.written[offset : offset + len(data)] = data
        self._data.dirty(offset, offset + len(data))
        if room < 0:  # the part that fits is written
            del self._data.written[room:]
            raise OSError(errno.ENOSPC, "No space left on device", str(self._path))

    def read(self, offset: int, length: int) -> bytes:
        self._disk.may_fail("read", self._path)
        return bytes(self._data.written[offset : offset + length])

    def size(self) -> int:
        return len(self._data.written)

    def truncate(self, size: int) -> None:
        self._disk.may_fail("truncate", self._path)
        self._data.truncate(size)

    def sync(self) -> None:
        try:
            self._disk.may_fail("sync", self._path)
        except OSError:
            self._fail_sync()
            raise
        self._disk.syncs += 1
        self._data.is_failing = False
        self._data.allocated = len(self._data.written)
        self._store(self._data.storable())

    def _fail_sync(self) -> None:
        self._data.fail_sync(self._data.synced)

    def _store(self, content: bytes) -> None:
        self._data.synced = content

    def drop_cache(self) -> None:
        self._data.evict()

    def close(self) -> None:
        return


class SimLock:
    def __init__(self, disk: SimDisk) -> None:
        self._disk = disk

    def close(self) -> None:
        self._disk.locked = False


class SimWriter:
    """Runs its work at once, or if `slow`, only when it is waited for."""

    def __init__(self) -> None:
        self.slow = False
        self.in_progress: Callable[[], None] | None = None
        self._ended: Callable[[Exception | None], None] | None = None
        self._error: Exception | None = None
        self._closed = False

    def begin(self, work: Callable[[], None], ended: Callable[[Exception | None], None]) -> None:
        if not self._closed:
            assert self._ended is None, "one piece at a time"
            self.in_progress, self._ended, self._error = work, ended, None
            if not self.slow:
                self.wait()

    def wait(self) -> Exception | None:
        work, self.in_progress = self.in_progress, None
        if work is not None:
            try:
                work()
            except Exception as error:  # noqa: BLE001 — it is reported
                self._error = error
            asyncio.get_running_loop().call_soon(self._tell)
        return self._error

    def close(self) -> None:
        self.wait()
        self._closed = True

    def _tell(self) -> None:
        ended, self._ended = self._ended, None
        if not self._closed:
            ended(self._error)


class SimDisk:
    """One node's disk. `crash` keeps synced data, and a random part of the rest.

    A directory whose sync has failed keeps its changes for the next one. A file system with a
    journal never forgets them and goes on: it stops accepting writes.
    """

    def __init__(self) -> None:
        self.files: dict[Path, _Data] = {}
        self.durable: dict[Path, _Data] = {}
        self.locked = False
        self.syncs = 0
        self.fail: dict[str, OSError] = {}
        """Actions that fail: "sync" for all files, or "sync journal-" for a name prefix."""
        self.capacity: int | None = None
        """The total size limit of all files, in bytes."""

    def may_fail(self, action: str, path: Path) -> None:
        for key, error in self.fail.items():
            failing, _, prefix = key.partition(" ")
            if failing == action and path.name.startswith(prefix):
                raise error

    @property
    def used(self) -> int:
        return sum(len(data.written) for data in self.files.values())

    def room(self, data: _Data, growth: int) -> int:
        """Return the free bytes after a file has grown. Negative if it does not fit."""
        if self.capacity is None or growth <= 0:
            return 0
        return min(0, self.free_bytes(Path()) - growth)

    def free_bytes(self, directory: Path) -> int:
        return 2**40 if self.capacity is None else max(0, self.capacity - self.used)

    def lock(self, directory: Path) -> SimLock:
        if self.locked:
            raise Misconfigured(f"{directory} is in use by another process")
        self.locked = True
        return SimLock(self)

    def names(self, directory: Path) -> list[str]:
        return sorted(path.name for path in self.files if path.parent == directory)

    def create(self, path: Path) -> SimFile:
        self.may_fail("create", path)
        self.files[path] = _Data()
        return SimFile(self, self.files[path], path)

    def open(self, path: Path) -> SimFile:
        if path not in self.files:
            raise FileNotFoundError(path)
        self.may_fail("open", path)
        return SimFile(self, self.files[path], path)

    def replace(self, source: Path, target: Path) -> None:
        self.may_fail("replace", target)
        self.files[target] = self.files.pop(source)

    def remove(self, path: Path) -> None:
        self.may_fail("remove", path)
        if self.files.pop(path, None) is None:
            raise FileNotFoundError(path)

    def sync_directory(self, directory: Path) -> None:
        self.may_fail("sync", directory)
        self.durable = dict(self.files)

    def writer(self) -> SimWriter:
        return SimWriter()

    async def run_in_thread(self, work: Callable[[], None]) -> None:
        work()

    def crash(self, rng: random.Random) -> None:
        """Lose power."""
        names = sorted({*self.files, *self.durable})
        chosen = {path: rng.choice([self.files, self.durable]).get(path) for path in names}
        self.files = {path: data for path, data in chosen.items() if data is not None}
        for data in self.files.values():
            data.synced = _survivor(data, rng)
            data.written = bytearray(data.synced)
            data.lost = {}
            data.unmapped = set()
            data.allocated = len(data.synced)
        self.durable = dict(self.files)
        self.locked = False

    def wipe(self) -> None:
        self.files = {}
        self.durable = {}
        self.locked = False


PACKET_BYTES = 1_500
FRAME_BYTES = 20


class WatchedDisk(SimDisk):
    """Keeps a copy from before each change, so that a crash at that moment can be tested."""

    def __init__(self) -> None:
        super().__init__()
        self.watching = False
        self.moments: list[tuple[dict, dict]] = []

    def _note(self) -> None:
        if self.watching:
            self.moments.append(copy.deepcopy((self.files, self.durable)))

    def may_fail(self, action: str, path: Path) -> None:
        self._note()
        super().may_fail(action, path)

    def replace(self, source: Path, target: Path) -> None:
        self._note()
        super().replace(source, target)

    def remove(self, path: Path) -> None:
        self._note()
        super().remove(path)


class Wire:
    """A cluster's network: latency, and optional loss, duplication, reordering and cuts."""

    def __init__(self, loop: asyncio.AbstractEventLoop, rng: random.Random) -> None:
        self._loop = loop
        self._rng = rng
        self.endpoints: dict[str, Endpoint] = {}
        self.cut: set[tuple[str, str]] = set()
        self.loss = 0.0
        self.repetition = 0.0
        self.reordering = 0.0
        self.latency_s = 0.0005
        self.bytes_per_s: dict[str, float] = {}
        """The bandwidth of the links to a member, where it is limited."""
        self._busy_until: dict[tuple[str, str], float] = {}
        self.paused: dict[str, list[Callable[[], None]]] = {}
        self.tap: Callable[[str, str, Message], bool] | None = None
        """Sees each message; False drops it."""
        self.sent: list[tuple[str, str, Message]] = []
        self._last: dict[tuple[str, str], float] = {}

    def join(self, endpoint: Endpoint) -> None:
        for other in self.endpoints.values():
            self._loop.call_soon(self._connect, endpoint, other)
        self.endpoints[endpoint.name] = endpoint

    def _connect(self, one: Endpoint, other: Endpoint) -> None:
        if one.alive and other.alive:
            one.receiver.on_connected(other.name)
            other.receiver.on_connected(one.name)

    def leave(self, endpoint: Endpoint) -> None:
        endpoint.alive = False
        if self.endpoints.get(endpoint.name) is endpoint:
            del self.endpoints[endpoint.name]
            for other in self.endpoints.values():
                self._loop.call_soon(self._disconnect, other, endpoint.name)

    def _disconnect(self, endpoint: Endpoint, gone: str) -> None:
        if endpoint.alive:
            self._deliver(endpoint, lambda: endpoint.receiver.on_disconnected(gone))

    def break_link(self, one: str, other: str) -> None:
        """Break a connection. Both ends see the disconnect and an immediate reconnect."""
        a, b = self.endpoints[one], self.endpoints[other]
        a.receiver.on_disconnected(other)
        b.receiver.on_disconnected(one)
        self._loop.call_soon(self._connect, a, b)

    def send(self, source: Endpoint, target_name: str, message: Message) -> bool:
        target = self.endpoints.get(target_name)
        self.sent.append((source.name, target_name, message))
        if target is None or not source.alive:
            return False
        raw = msgspec.msgpack.encode(message)
        if self.tap is not None and not self.tap(source.name, target_name, message):
            return True
        copies = 1 + (self._rng.random() < self.repetition)
        for _ in range(copies):
            if self._rng.random() < self.loss or (source.name, target_name) in self.cut:
                continue
            when = self._transmit(source, target, len(raw)) + self.latency_s
            if self._rng.random() < self.reordering:
                when += self._rng.uniform(0, 0.1)
            else:  # asyncio does not keep the order of timers for the same instant
                link = (source.name, target_name)
                when = self._last[link] = max(when, self._last.get(link, 0.0) + 1e-7)
            self._loop.call_at(when, self._arrive, source, target, raw)
        return True

    def backlog_s(self, source: str, target: str) -> float:
        """How long a message that is sent now waits for the link."""
        return max(0.0, self._busy_until.get((source, target), 0.0) - self._loop.time())

    def _transmit(self, source: Endpoint, target: Endpoint, size: int) -> float:
        """Return when the last byte is sent. The target sees a long message arrive in parts."""
        now, rate = self._loop.time(), self.bytes_per_s.get(target.name)
        if rate is None:
            return now
        began = now + self.backlog_s(source.name, target.name)
        for sent in range(PACKET_BYTES, size, PACKET_BYTES):
            self._loop.call_at(began + sent / rate + self.latency_s, self._part, source, target)
        done = self._busy_until[source.name, target.name] = began + (size + FRAME_BYTES) / rate
        return done

    def _part(self, source: Endpoint, target: Endpoint) -> None:
        if target.alive and source.alive and (source.name, target.name) not in self.cut:
            self._deliver(target, lambda: target.receiver.on_receiving(source.name))

    def _arrive(self, source: Endpoint, target: Endpoint, raw: bytes) -> None:
        if not target.alive or not source.alive:
            return
        if (source.name, target.name) in self.cut:
            return
        message = msgspec.msgpack.decode(raw, type=Message)
        self._deliver(target, lambda: target.receiver.on_message(source.name, message))

    def _deliver(self, target: Endpoint, call: Callable[[], None]) -> None:
        if target.name in self.paused:
            self.paused[target.name].append(call)
        else:
            call()


class Endpoint:
    """One node's network."""

    def __init__(self, wire: Wire, name: str) -> None:
        self._wire = wire
        self.name = name
        self.alive = False
        self.receiver: Any = None

    async def start(self, receiver: Any) -> None:
        self.receiver = receiver
        self.alive = True
        self._wire.join(self)

    async def stop(self) -> None:
        self._wire.leave(self)

    def set_members(self, members: Members) -> None:
        """The wire connects all running nodes, members or not."""

    def send(self, peer: str, message: Message) -> bool:
        return self._wire.send(self, peer, message)


class Recorder(Observer):
    def __init__(self) -> None:
        self.applied: list[tuple[int, int, bytes]] = []
        self.leadership: list[int | None] = []
        self.installed: list[int] = []
        self.halts: list[str] = []
        self.members: list[Members] = []
        self.removals: list[str] = []

    def on_applied(self, index, term, entry, applied):
        self.applied.append((index, term, entry))

    def on_leadership(self, term):
        self.leadership.append(term)

    def on_installed(self, index):
        self.installed.append(index)

    def on_members(self, members):
        self.members.append(members)

    def on_removed(self, reason):
        self.removals.append(reason)

    def on_halt(self, reason):
        self.halts.append(reason)


class Member:
    """One node and its disk, across restarts."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.disk = SimDisk()
        self.up = False
        self.file: str | None = None
        """The names in its configuration file, if they are not the first members."""
        self.options: dict[str, Any] = {}
        """Further arguments of `Consensus`."""
        self.consensus: Consensus
        self.endpoint: Endpoint
        self.machine: ListMachine
        self.recorder: Recorder

    @property
    def engine(self) -> Any:
        return self.consensus._engine

    @property
    def leads(self) -> bool:
        return self.up and self.consensus.leading_term is not None


class Cluster:
    """Members that can be started, killed, partitioned, paused and wiped."""

    def __init__(self, names: str = "abc", seed: int = 1, **settings: Any) -> None:
        self.loop = asyncio.get_running_loop()
        self.rng = random.Random(seed)
        self.settings = RaftSettings(**{"journal_step_bytes": 1024, **settings})
        self.wire = Wire(self.loop, self.rng)
        self.members = {name: Member(name) for name in names}
        self.first_names = names

    def __getitem__(self, name: str) -> Member:
        return self.members[name]

    def new_machine(self, name: str) -> Any:
        return ListMachine()

    def joined(self, member: Member) -> None:
        """Hook for a member that is constructed but not yet started."""

    async def start(self, *names: str, observers: Iterable[Observer] = ()) -> Cluster:
        for name in names or self.members:
            member = self.members[name]
            assert not member.up
            member.endpoint = Endpoint(self.wire, name)
            member.machine = self.new_machine(name)
            member.recorder = Recorder()
            member.consensus = Consensus(
                name,
                Members.first(
                    ClusterMember(one, (one, 1)) for one in member.file or self.first_names
                ),
                Path("/data"),
                b"s" * 32,
                member.machine,
                self.settings,
                clock=self.loop.time,
                rng=random.Random(self.rng.random()),
                level=getattr(member.machine, "supported_level", 1),
                network=member.endpoint,
                disk=member.disk,
                **member.options,
            )
            for observer in (member.recorder, *observers):
                member.consensus.add_observer(observer)
            self.joined(member)
            await member.consensus.start()
            member.up = True
        return self

    def prepare(self, name: str, **options: Any) -> Member:
        """Create a node with an empty disk, and a file that joins the cluster."""
        member = self.members[name] = Member(name)
        member.file = "".join({*self.first_names, name})
        identity = cluster_id(self.settings.cluster, self.first_names)
        member.options = {"join": True, "cluster_id": identity, **options}
        return member

    async def add(self, name: str) -> None:
        """Start a new node, add it, and wait until its promotion is committed."""
        self.prepare(name)
        await self.start(name)
        leader = await self.elected()
        await leader.consensus.add_member(name, (name, 1), "")
        await self.wait(lambda: name in leader.consensus._engine.member_tracker.committed.voters)

    async def remove(self, name: str) -> None:
        """Remove a node that is not the leader. If it is running, wait until it has stopped."""
        await (await self.elected()).consensus.remove_member(name)
        if self[name].up:
            await self.wait(lambda: self[name].recorder.removals)
            self.kill(name)

    def kill(self, name: str, power_lost: bool = False) -> None:
        """Kill the process immediately, without any shutdown."""
        member = self.members[name]
        member.up = False
        member.engine.halted = "killed"
        if member.consensus._ticker is not None:
            member.consensus._ticker.cancel()
        self.wire.leave(member.endpoint)
        self.wire.paused.pop(name, None)
        member.disk.locked = False
        if power_lost:
            member.disk.crash(self.rng)

    def pause(self, name: str) -> None:
        """Like SIGSTOP: neither ticks nor reads."""
        self.wire.paused[name] = []
        self.members[name].consensus._ticker.cancel()

    def resume(self, name: str) -> None:
        """Resume a node in the worst order: timers first, then waiting messages."""
        waiting = self.wire.paused.pop(name)
        self.members[name].consensus._tick()
        for call in waiting:
            call()

    def isolate(self, name: str) -> None:
        for other in self.members:
            if other != name:
                self.wire.cut |= {(name, other), (other, name)}

    def heal(self) -> None:
        self.wire.cut.clear()

    @property
    def leader(self) -> Member | None:
        """The leader of the highest term, if it has its barrier applied."""
        leaders = [member for member in self.members.values() if member.leads]
        return max(leaders, key=lambda member: member.consensus.term, default=None)

    async def wait(self, condition: Callable[[], Any], limit_s: float = 30.0) -> Any:
        deadline = self.loop.time() + limit_s
        while not (found := condition()):
            assert self.loop.time() < deadline, "it did not come about in time"
            await asyncio.sleep(0.005)
        return found

    async def elected(self) -> Member:
        return await self.wait(lambda: self.leader)

    async def propose(self, *entries: bytes) -> int:
        """Append entries at the leader, and wait until all running nodes have applied them."""
        leader = await self.elected()
        index = 0
        for entry in entries:
            index = leader.consensus.append(entry)
        await self.settled(index)
        return index

    async def snapshot(self, name: str) -> int:
        """Snapshot all that a node has applied, and return the snapshot's position."""
        consensus = self.members[name].consensus
        await self.wait(lambda: not consensus.stats.snapshot_under_way)
        index = consensus.take_snapshot()
        await self.wait(lambda: not consensus.stats.snapshot_under_way)
        assert consensus.stats.last_snapshot_index == index
        return index

    async def settled(self, index: int = 0) -> None:
        """Wait until all running nodes agree."""
        up = [member for member in self.members.values() if member.up]

        def agreed() -> bool:
            leader = self.leader
            if leader is None:
                return False
            last = max(index, leader.consensus.last_index)
            return all(member.consensus.applied_index == last for member in up)

        await self.wait(agreed)
        assert len({member.machine.digest() for member in up}) == 1

    def followers(self) -> list[Member]:
        leader = self.leader
        return [m for m in self.members.values() if m.up and m is not leader]


class Puppet:
    """One real node, `a`, whose peers are played by the test."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster

    @classmethod
    async def start(cls, names: str = "abc", *, found: bool = True, **settings: Any) -> Puppet:
        puppet = cls(Cluster(names, **settings))
        await puppet.restart(found)
        return puppet

    async def restart(self, found: bool = True) -> None:
        await self.cluster.start("a")
        for peer in self.peers:
            self.node.endpoint.receiver.on_connected(peer)
        if found:
            self.found()

    def found(self) -> None:
        """Bootstrap the cluster: the other members report the same blank disks."""
        founders = {**dict.fromkeys(self.peers, 7), "a": self.consensus.incarnation}
        for peer in self.peers:
            self.say(peer, Introduction(0, 7, "blank", founders))
        assert self.consensus.standing == "voter"
        self.cluster.wire.sent.clear()

    @property
    def peers(self) -> list[str]:
        return [name for name in self.cluster.members if name != "a"]

    @property
    def node(self) -> Member:
        return self.cluster["a"]

    @property
    def consensus(self) -> Consensus:
        return self.node.consensus

    def say(self, peer: str, message: Message) -> None:
        self.node.endpoint.receiver.on_message(peer, message)

    def heard(self, kind: type[Any] | None = None, peer: str | None = None) -> list[Any]:
        """Return the messages sent since the last call, with the disk id replaced by 0."""
        said = [(to, self._anonymous(message)) for _, to, message in self.cluster.wire.sent]
        self.cluster.wire.sent.clear()
        return [
            message
            for to, message in said
            if (kind is None or isinstance(message, kind)) and (peer is None or peer == to)
        ]

    def _anonymous(self, message: Message) -> Message:
        if not isinstance(message, AppendReply | SnapshotReply):
            return message
        assert message.incarnation == self.consensus.incarnation
        return msgspec.structs.replace(message, incarnation=0)

    async def installed(self) -> None:
        """Wait until a received snapshot is installed or rejected."""
        engine = self.node.engine
        for _ in range(10_000):
            if engine._follower._installation is None or engine.halted is not None:
                return
            await asyncio.sleep(0)
        raise AssertionError("the installation never ended")

    async def settle(self) -> None:
        """Run the node's pending loop iterations without advancing time."""
        for _ in range(6):
            await asyncio.sleep(0)

    async def lead(self) -> int:
        """Make the node leader of the next term, with an uncommitted barrier. Return the term."""
        await self.cluster.wait(lambda: self.heard(PreVoteRequest))
        term = self.consensus.term
        self.say("b", PreVoteReply(term, term, granted=True))
        for peer in list(self.cluster.members)[1:]:
            self.say(peer, PreVoteReply(term, term, granted=True))
        for peer in list(self.cluster.members)[1:]:
            self.say(peer, VoteReply(self.consensus.term, granted=True))
        await self.settle()
        assert self.consensus.role == "leader"
        return self.consensus.term

    def follow(self, *entries: tuple[int, bytes], prev: tuple[int, int] = (0, 0), **more: Any):
        """Send an append from `b`, by default in the term of its last entry."""
        term = more.pop("term", entries[-1][0] if entries else self.consensus.term)
        commit = more.pop("commit", 0)
        self.say("b", Append(term, *prev, commit, list(entries)))
