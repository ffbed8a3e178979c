"""The two ways to reach the archive's storage: a child process, or calls within this process."""

import asyncio
import socket
import subprocess
from collections import deque
from collections.abc import Awaitable, Sequence
from pathlib import Path
from typing import NamedTuple, Protocol

import msgspec

from timeball._system import processes
from timeball._system.forks import Forked
from timeball.cluster.archive import commands
from timeball.cluster.archive.commands import LONG, LOOKUPS, READERS, SHORT, Failure, Reply
from timeball.cluster.archive.rows import encode
from timeball.cluster.archive.storage.engine import StorageEngine

MAX_WAITING_READS = 256
_CHILD = "timeball.cluster.archive.storage.child"
_ENDED = Failure("error", "its process has ended")
_REAP_S = 0.005
_decode = msgspec.msgpack.Decoder(Reply).decode


class Link(Protocol):
    """Carries commands to the storage. Failures are replies, not exceptions."""

    async def connect(self) -> None:
        """Start the storage unless it runs. Raises OSError."""

    def change(self, command: commands.Change) -> Awaitable[Reply]: ...

    def read(self, command: commands.Read) -> Awaitable[Reply]: ...

    async def close(self) -> None: ...


class Location(NamedTuple):
    """Where an archive is stored, and how it is reached."""

    link: Link
    directory: Path | None = None
    """None for an archive in memory."""


class InlineLink:
    """Executes commands on the event loop. It is deterministic, and meant for virtual time."""

    def __init__(self) -> None:
        self.engine = StorageEngine()

    async def connect(self) -> None:
        return

    async def change(self, command: commands.Change) -> Reply:
        return self.engine.change(command)

    async def read(self, command: commands.Read) -> Reply:
        return self.engine.read(command)

    async def close(self) -> None:
        self.engine.close()


class _Channel(asyncio.Protocol):
    """One socket to the child, which replies in order."""

    def __init__(self) -> None:
        self.transport: asyncio.Transport | None = None
        self.waiting: deque[asyncio.Future[Reply]] = deque()
        self._buffer = bytearray()

    def itself(self) -> _Channel:
        return self

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport  # type: ignore[assignment]

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002
        self.transport = None
        while self.waiting:
            self._reply(_ENDED)

    def data_received(self, data: bytes) -> None:
        buffer = self._buffer
        buffer += data
        while len(buffer) >= 4 and len(buffer) >= (end := 4 + int.from_bytes(buffer[:4])):
            message = buffer[4:end]
            del buffer[:end]
            self._reply(_decode(message))

    def _reply(self, reply: Reply) -> None:
        future = self.waiting.popleft()
        # Replies are matched by order, so a cancelled call stays in the queue until its own comes.
        if not future.done():
            future.set_result(reply)

    def call(self, command: commands.Message) -> asyncio.Future[Reply]:
        future: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
        if self.transport is None or self.transport.is_closing():
            future.set_result(_ENDED)
        elif len(self.waiting) >= MAX_WAITING_READS:
            future.set_result(Failure("error", "too many searches are waiting"))
        else:
            message = encode(command)
            self.waiting.append(future)
            self.transport.writelines((len(message).to_bytes(4), message))
        return future


class ProcessLink:
    """Runs the storage in a child process, where it cannot hold the node's interpreter lock."""

    def __init__(self, forked: Forked | None = None) -> None:
        """`forked` serves as the first process. A running node has threads, and cannot fork."""
        self._forked = forked
        self._process: subprocess.Popen[bytes] | Forked | None = None
        self._changes = _Channel()
        self._reads = [_Channel() for _ in READERS]
        self._long_read_lock = asyncio.Lock()

    async def connect(self) -> None:
        if all(channel.transport is not None for channel in (self._changes, *self._reads)):
            return
        # The child ends when any of its sockets closes, so all are replaced together.
        await self.close()
        loop = asyncio.get_running_loop()
        self._changes = _Channel()
        self._reads = [_Channel() for _ in READERS]
        channels = (self._changes, *self._reads)
        ours = self._start(len(channels))
        try:
            for end, channel in zip(ours, channels, strict=True):
                await loop.create_connection(channel.itself, sock=end)
        except BaseException:
            for end, channel in zip(ours, channels, strict=True):
                if channel.transport is None:
                    end.close()
            raise

    def _start(self, count: int) -> Sequence[socket.socket]:
        """Provide a process, and return the sockets to it."""
        if self._forked is not None and (sockets := self._forked.take_sockets()):
            self._process = self._forked
            return sockets
        ours, theirs = zip(*[socket.socketpair() for _ in range(count)], strict=True)
        try:
            self._process = processes.start_with_sockets(_CHILD, theirs)
        except BaseException:
            for end in ours:
                end.close()
            raise
        finally:
            # The child has its own copies. With these open, its death would not close our ends.
            for end in theirs:
                end.close()
        return ours

    def change(self, command: commands.Change) -> Awaitable[Reply]:
        return self._changes.call(command)

    async def read(self, command: commands.Read) -> Reply:
        """Send a lookup to its own reader. Any other read moves to `LONG` if it proves long."""
        by_id = isinstance(command, commands.Lookup | commands.LookupMany | commands.ListSteps) or (
            isinstance(command, commands.ListWorkflows) and command.wanted.id is not None
        )
        reply = await self._reads[LOOKUPS if by_id else SHORT].call(command)
        if isinstance(reply, Failure) and reply.kind == "long":
            async with self._long_read_lock:  # a read that is given up while it waits costs nothing
                return await self._reads[LONG].call(command)
        return reply

    async def close(self) -> None:
        """End the process. One that is stuck in the kernel is not waited for beyond a second."""
        for channel in (self._changes, *self._reads):
            if channel.transport is not None:
                channel.transport.abort()
        if (process := self._process) is not None:
            # This is safe: confirmed changes are durable, and the next start rolls back any other.
            process.kill()
            for _ in range(round(1 / _REAP_S)):
                await asyncio.sleep(_REAP_S)
                if process.poll() is not None:
                    break
            self._process = None
