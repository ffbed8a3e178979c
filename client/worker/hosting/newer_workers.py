"""Tells a worker that a process which it has started runs newer code, as under a reloader.

A worker inside a program puts the path of a *marker* into its environment, under a name that is
derived from its app, queues and cluster. Only its descendants inherit that. If one of them starts
the same worker, it creates the marker, sets its time, and holds a shared lock on it.

So a program without such descendants has no file, thread or timer for this.
"""

import asyncio
import hashlib
import os
import secrets
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import NamedTuple

from timeball._system import files, markers
from timeball.client.tasks.running import IMPORTED_NS
from timeball.client.worker.hosting.locations import source_files

RESTART_S = 10
"""How long a reloader may take to start its next process. The old code must not run meanwhile."""
_MARKER_FLAGS = os.O_RDWR | os.O_CREAT | files.NO_FOLLOW

_own_markers: set[str] = set()
"""Those of this process. A fork inherits them, and has no newer code either."""


class WorkerKey(NamedTuple):
    """Workers with equal keys do the same work. `queues` is empty for all of the app's."""

    app: str
    queues: tuple[str, ...]
    urls: tuple[str, ...]

    @classmethod
    def of(cls, app: str, queues: Sequence[str], urls: Sequence[str]) -> WorkerKey:
        """Return the key, whatever the order of the lists."""
        return cls(app, tuple(sorted(set(queues))), tuple(sorted(urls)))

    @property
    def variable(self) -> str:
        """The environment variable that lists the markers of such workers."""
        digest = hashlib.blake2b(repr(self).encode(), digest_size=8).hexdigest()
        return f"_TIMEBALL_WORKER_{digest.upper()}"


@contextmanager
def announcing(key: WorkerKey) -> Iterator[None]:
    """During the block, let the processes that have started this one see its worker."""
    with ExitStack() as held:
        for marker in set(_markers(key)) - _own_markers:
            with suppress(OSError):  # such as a read-only disk, which is no reason to run no jobs
                descriptor = files.open_descriptor(marker, _MARKER_FLAGS, 0o600)
                held.callback(os.close, descriptor)
                markers.lock(descriptor)
                os.utime(descriptor if os.utime in os.supports_fd else marker)
        yield


class _Children(NamedTuple):
    """What a marker says."""

    started_ns: int
    """When the latest worker started."""
    are_running: bool


class ChildWorkers:
    """The workers with one key in the processes that this one starts before `close`."""

    def __init__(self, key: WorkerKey) -> None:
        self._key = key
        self._marker: str | None = None
        self._seen: _Children | None = None
        with suppress(FileNotFoundError):  # there is no writable temporary directory
            # The name is random, because other users can create files in this directory.
            self._marker = os.path.join(tempfile.gettempdir(), f"timeball-{secrets.token_hex(16)}")
            _own_markers.add(self._marker)
            # Inherited markers stay in the list, so that every ancestor sees a new worker.
            os.environ[key.variable] = os.pathsep.join([*_markers(key), self._marker])

    def close(self) -> None:
        """Remove the marker."""
        if self._marker is None:
            return
        if others := [each for each in _markers(self._key) if each != self._marker]:
            os.environ[self._key.variable] = os.pathsep.join(others)
        else:
            os.environ.pop(self._key.variable, None)
        _own_markers.discard(self._marker)
        with suppress(OSError):
            os.unlink(self._marker)

    def have_newer_code(self) -> bool:
        """Whether a worker has started on changed files since the last call, or is about to.

        A reloader ends its process after an edit, and only then starts the next.
        """
        children = self._read()
        if children is None or children == self._seen:
            return False
        self._seen = children
        # A child with the same code, such as a web server's process, is no reason to yield.
        return _has_source_changed(children.started_ns if children.are_running else time.time_ns())

    async def wait_until_gone(self) -> None:
        """Wait until none has run for `RESTART_S`."""
        absent_s = 0
        while absent_s < RESTART_S:
            await asyncio.sleep(2)
            self._seen = self._read()
            are_running = self._seen is not None and self._seen.are_running
            absent_s = 0 if are_running else absent_s + 2

    def _read(self) -> _Children | None:
        if self._marker is None:
            return None
        try:
            with open(self._marker, "r+b", opener=files.open_descriptor) as file:
                started_ns = os.fstat(file.fileno()).st_mtime_ns
                return _Children(started_ns, markers.is_locked(file.fileno()))
        except OSError:
            return None


def _markers(key: WorkerKey) -> list[str]:
    return [each for each in os.environ.get(key.variable, "").split(os.pathsep) if each]


def _has_source_changed(until_ns: int) -> bool:
    """Libraries do not count: their many files would block the event loop on a slow disk."""
    for path in source_files():
        with suppress(OSError):
            if IMPORTED_NS < markers.changed_ns(path) <= until_ns:
                return True
    return False
