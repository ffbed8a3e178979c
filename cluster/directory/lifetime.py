"""Decides when a directory's node ends: after its last user, for a successor, or on SIGTERM."""

from __future__ import annotations

import asyncio
import fcntl
import logging
import os
import signal
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from timeball.client.runtime.directory_layout import NODE_LOCK, STOP_SOCKET
from timeball.cluster.monitoring import build_info
from timeball.cluster.server.planned_restart import HEARTBEAT_WAIT_MS

_log = logging.getLogger(__name__)

LINGER_S = 3.0
"""How long the node outlives its last user, so that a reload or the next command finds it."""
SIGNAL_WAIT_S = 5.0
"""How long the node waits for its users after SIGTERM, before it stops as any single node does.

A service manager signals all its processes at once, and they need the node to finish their
requests. Users that stay belong to another service, and start another node.
"""
_HANDOVER_S = HEARTBEAT_WAIT_MS / 1_000 + 0.5
"""Enough to extend the leases. Workers that are stopping can report to the successor."""


def take_over() -> None:
    """Stop any other node of this directory, and block until it has ended."""
    with suppress(OSError), socket.socket(socket.AF_UNIX) as predecessor:
        predecessor.connect(STOP_SOCKET)
    lock = os.open(NODE_LOCK, os.O_RDWR | os.O_CREAT, 0o600)  # open until the process ends
    fcntl.flock(lock, fcntl.LOCK_EX)
    os.ftruncate(lock, os.write(lock, f"{build_info.version()} {os.getpid()}\n".encode()))


def listen(name: str) -> socket.socket:
    """Listen on a Unix socket, in place of one that a dead node has left."""
    Path(name).unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(name)
    listener.listen()
    return listener


class Lifetime:
    """Watches for the reasons to end. While the node has users, it causes no wakeups."""

    def __init__(self, stop: Callable[[float | None], None]) -> None:
        """`stop` is `Node.request_stop`."""
        self._stop = stop
        self._is_ending = False
        self._loop = loop = asyncio.get_running_loop()
        self._signalled = threading.Event()
        self._successors = listen(STOP_SOCKET)
        loop.add_reader(self._successors, self._end, "another node takes over", _HANDOVER_S)
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            loop.add_signal_handler(number, self._on_signal)
        threading.Thread(target=self._watch_users, name="timeball-users", daemon=True).start()

    def _watch_users(self) -> None:
        directory = os.open(".", os.O_RDONLY)
        while True:
            fcntl.flock(directory, fcntl.LOCK_EX)
            fcntl.flock(directory, fcntl.LOCK_UN)
            self._signalled.wait(LINGER_S)
            with suppress(BlockingIOError):
                fcntl.flock(directory, fcntl.LOCK_EX | fcntl.LOCK_NB)  # until the process ends
                break
        with suppress(RuntimeError):  # the node has stopped for another reason
            self._loop.call_soon_threadsafe(self._end, "no program uses the directory", 0)

    def _on_signal(self) -> None:
        self._signalled.set()
        self._loop.call_later(SIGNAL_WAIT_S, self._end, "it has received a signal", None)

    def _end(self, reason: str, worker_wait_s: float | None) -> None:
        if not self._is_ending:
            self._is_ending = True
            self._loop.remove_reader(self._successors)
            _log.info("the node ends, because %s", reason)
            self._stop(worker_wait_s)
