"""Lets a signal reach the main thread while that waits. On Windows, few waits end for one."""

import asyncio
import os
import signal
import socket
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress


def must_poll() -> bool:
    """Return whether this thread misses Ctrl-C while it waits for a lock or a socket."""
    return sys.platform == "win32" and threading.current_thread() is threading.main_thread()


@contextmanager
def waking(loop: asyncio.AbstractEventLoop) -> Iterator[None]:
    """Wake Windows' selector loop on each signal. psycopg needs that loop; the default wakes."""
    if sys.platform != "win32" or type(loop) is not asyncio.SelectorEventLoop:
        yield
        return
    # Windows can select only sockets. Python writes a byte to this one for each signal.
    reader, writer = socket.socketpair()

    def discard() -> None:
        with suppress(BlockingIOError):
            # Waking is enough: Python runs the signal's handler once `select` has returned.
            reader.recv(4_096)

    with reader, writer:
        reader.setblocking(False)
        writer.setblocking(False)
        loop.add_reader(reader, discard)
        previous = signal.set_wakeup_fd(writer.fileno())
        try:
            yield
        finally:
            signal.set_wakeup_fd(previous)
            loop.remove_reader(reader)


def terminate_self() -> None:
    """Send SIGTERM to this process, from any thread."""
    if sys.platform == "win32":  # where `os.kill` calls no handler
        signal.raise_signal(signal.SIGTERM)
    else:
        os.kill(os.getpid(), signal.SIGTERM)
