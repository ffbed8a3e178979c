"""Decides when a directory's node ends: after its last user, for a successor, or on SIGTERM."""

import asyncio
import errno
import logging
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from timeball._system import local_sockets, locks, loops
from timeball.client.runtime.directory_layout import USERS_LOCK
from timeball.cluster.raft.errors import Misconfigured
from timeball.cluster.server.planned_restart import HEARTBEAT_WAIT_MS

_log = logging.getLogger(__name__)

LINGER_S = 3.0
"""How long the node outlives its last user, so that a reload or the next command finds it."""
SIGNAL_WAIT_S = 5.0
"""How long the node goes on after SIGTERM, and after the last job of a worker that is stopping.

A service manager signals all its processes at once, and they need the node to finish their jobs
and requests. Users that stay belong to another service. They are served meanwhile, and then start
another node.
"""
_DRAIN_POLL_S = 0.25
_HANDOVER_S = HEARTBEAT_WAIT_MS / 1_000 + 0.5
"""Enough to extend the leases. Workers that are stopping can report to the successor."""
_NO_SOCKETS = (errno.EOPNOTSUPP, errno.ENOTSUP, errno.EPERM, errno.ENOSYS, errno.EINVAL, errno.EIO)
"""How file systems refuse to create a socket."""


def listen(name: str) -> socket.socket:
    """Listen on a socket, in place of one that a dead node has left."""
    try:
        return local_sockets.listen(name)
    except OSError as error:
        if error.errno not in _NO_SOCKETS:
            raise
        raise Misconfigured(
            f"its file system cannot hold a Unix socket ({error.strerror}), as with Windows drives "
            "under WSL and some shared folders; choose a directory on a local disk, such as "
            "dir:~/jobs, or use a Docker volume"
        ) from error


class Lifetime:
    """Watches for the reasons to end. While the node has users, it causes no wakeups."""

    def __init__(
        self,
        stop: Callable[[float], None],
        is_draining: Callable[[], bool],
        successors: socket.socket,
    ) -> None:
        """`stop` is `Node.request_stop`. `is_draining` says whether a stopping worker has a job."""
        self._stop = stop
        self._is_draining = is_draining
        self._is_ending = False
        self._loop = asyncio.get_running_loop()
        self._signalled = threading.Event()
        # A successor connects here. Unlike a process id, a socket is valid in every container.
        self._successors = successors
        self._ignore_successors = local_sockets.on_connection(
            self._successors, partial(self._end, "another node takes over", _HANDOVER_S)
        )
        loops.on_stop_signals(self._on_signal, hangup=True)
        threading.Thread(target=self._watch_users, name="timeball-users", daemon=True).start()

    def _watch_users(self) -> None:
        directory = locks.open_directory_lock(Path(), USERS_LOCK)
        while True:
            # Every client holds this lock shared, so taking it waits until the last has gone.
            locks.lock(directory)
            # New clients may come while the node lingers. The final lock lets none arrive unseen.
            locks.unlock(directory)
            self._signalled.wait(LINGER_S)
            if locks.try_lock(directory):  # until the process ends
                break
        with suppress(RuntimeError):  # the node has stopped for another reason
            self._loop.call_soon_threadsafe(self._end, "no program uses the directory", 0)

    def _on_signal(self) -> None:
        self._signalled.set()
        self._end_after_drain(self._loop.time() + SIGNAL_WAIT_S)

    def _end_after_drain(self, end_s: float) -> None:
        if self._is_draining():
            end_s = self._loop.time() + SIGNAL_WAIT_S
        if self._loop.time() < end_s:
            self._loop.call_later(_DRAIN_POLL_S, self._end_after_drain, end_s)
        else:
            self._end("it has received a signal", _HANDOVER_S)

    def _end(self, reason: str, worker_wait_s: float) -> None:
        if not self._is_ending:
            self._is_ending = True
            self._ignore_successors()
            _log.info("the node ends, because %s", reason)
            self._stop(worker_wait_s)
