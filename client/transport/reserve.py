"""A transport that can still connect when tasks have used up the process's open files.

It holds some file descriptors, and closes one just before it needs one. A task may take that one
first, so there are several.
"""

import os
import socket
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial

from timeball._names import AddressInfo
from timeball._system import files
from timeball.client.transport.async_pool import AsyncPool
from timeball.client.transport.directory.link import DirectoryLink
from timeball.client.transport.http import AsyncTransport
from timeball.client.transport.scopes import PerLoop, PerProcess
from timeball.client.transport.tls import TrustStore

SIZE = 16
"""Enough to launch the node of a directory."""


class Reserve:
    """The spare descriptors that the workers of a process share."""

    def __init__(self) -> None:
        self._held: list[int] = []
        self._users = 0
        self._lock = threading.RLock()  # `lent` may be nested

    @contextmanager
    def kept(self) -> Iterator[None]:
        """Hold the descriptors during a block."""
        with self._lock:
            self._users += 1
            self.refill()
        try:
            yield
        finally:
            with self._lock:
                self._users -= 1
                if not self._users:
                    self._close(SIZE)

    @contextmanager
    def lent(self, count: int) -> Iterator[None]:
        """Free some descriptors for a block, and take back those that it has not used."""
        with self._lock:
            # Refilling to `SIZE` in a nested block would take back what the outer one has lent.
            size = len(self._held)
            self._close(count)
            try:
                yield
            finally:
                self.refill(size)

    def refill(self, size: int = SIZE) -> None:
        """Replace the descriptors that are missing, as far as the process has any left."""
        with self._lock, suppress(OSError):
            while self._users and len(self._held) < size:
                self._held.append(files.open_descriptor(os.devnull, os.O_RDONLY))

    def _close(self, count: int) -> None:
        for _ in range(min(count, len(self._held))):
            os.close(self._held.pop())


RESERVE = PerProcess(Reserve)


class ReservedTransport(AsyncTransport):
    """Opens its connections with descriptors of the `RESERVE`, while that is kept."""

    def __init__(self, trust: TrustStore, urls: Sequence[str]) -> None:
        super().__init__(1, trust, urls)
        self._pools = PerLoop(partial(AsyncPool, self._endpoints, 1, _open_socket))
        if self._links is not None:
            self._links = PerProcess(partial(_Link, urls[0]))

    async def close(self) -> None:
        """Close all connections, and keep their descriptors for the next transport."""
        await super().close()
        RESERVE.get().refill()


class _Socket(socket.socket):
    def close(self) -> None:
        super().close()
        RESERVE.get().refill()  # at once, or each refused connection would cost a descriptor


def _open_socket(info: AddressInfo) -> socket.socket:
    with RESERVE.get().lent(1):
        return _Socket(*info[:3])


class _Link(DirectoryLink):
    def connect(self) -> socket.socket:
        with RESERVE.get().lent(1):
            return super().connect()

    # A poll may launch a node, which needs descriptors for locks, pipes and the new process.
    def poll(self, now_s: float) -> bool:
        with RESERVE.get().lent(SIZE):
            return super().poll(now_s)
