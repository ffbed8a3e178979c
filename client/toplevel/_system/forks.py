"""Forks a helper process, which then needs no interpreter and no imports of its own.

Only Linux does this. Windows cannot, and on macOS the system's libraries, SQLite among them, may
crash in a forked child.
"""

import os
import socket
import sys
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress

from timeball._system import files, signals

_DESCRIPTORS = "/proc/self/fd"


class Forked:
    """A child process. `kill` and `poll` are like those of `Popen`."""

    def __init__(self, pid: int, sockets: list[socket.socket]) -> None:
        self._pid = pid
        self._sockets = sockets
        self._exit_code: int | None = None

    def take_sockets(self) -> list[socket.socket]:
        """Hand over this process's ends of the sockets. A second call returns none."""
        sockets = self._sockets
        self._sockets = []
        return sockets

    def kill(self) -> None:
        if self.poll() is None:  # or its id may be another process's by now
            os.kill(self._pid, signals.KILL)

    def poll(self) -> int | None:
        if sys.platform == "linux" and self._exit_code is None:
            try:
                has_ended, status = os.waitpid(self._pid, os.WNOHANG)
            except ChildProcessError:  # SIGCHLD is ignored, so the system has reaped it
                self._exit_code = 0
            else:
                if has_ended:
                    self._exit_code = os.waitstatus_to_exitcode(status)
        return self._exit_code

    def end_if_unused(self) -> None:
        """Kill and reap it, unless its sockets were taken."""
        # A node forks its archive process before it starts, and may end without having used it.
        if self._sockets:
            self.kill()
            with suppress(ChildProcessError):
                os.waitpid(self._pid, 0)
        # Only now: a child that finds them closed exits by itself, in a race with the signal.
        for each in self.take_sockets():
            each.close()


def is_safe() -> bool:
    """Return whether this process may fork. Another thread's locks would stay held in the child."""
    return sys.platform == "linux" and threading.active_count() == 1 and os.path.isdir(_DESCRIPTORS)


def fork_with_sockets(main: Callable[[list[int]], object], count: int, log: str) -> Forked | None:
    """Call `main` in a child, with `count` sockets to this process. Return None if it cannot fork.

    Beside these, the child keeps only standard input and output. Its errors go to the file `log`.
    """
    if sys.platform == "linux" and is_safe():
        with suppress(OSError), ExitStack() as closed, ExitStack() as closed_on_error:
            errors = closed.enter_context(open(log, "ab", opener=files.open_descriptor))
            pairs = [socket.socketpair() for _ in range(count)]
            ours = [closed_on_error.enter_context(end) for end, _ in pairs]
            theirs = [closed.enter_context(end).fileno() for _, end in pairs]
            pid = os.fork()
            if pid == 0:
                _run_child(main, theirs, errors.fileno())
            closed_on_error.pop_all()
            return Forked(pid, ours)
    return None


def _run_child(main: Callable[[list[int]], object], kept: list[int], errors: int) -> None:
    """Never return, because the callers belong to the parent."""
    try:
        os.dup2(errors, 2)
        # The child would otherwise hold the parent's file locks,
        # and keep its pipes and sockets open.
        for descriptor in set(map(int, os.listdir(_DESCRIPTORS))) - {0, 1, 2, *kept}:
            with suppress(OSError):  # one was that of the listing
                os.close(descriptor)
        main(kept)
    except BaseException as error:  # noqa: BLE001
        sys.excepthook(type(error), error, error.__traceback__)
    finally:
        # A normal exit would run the parent's exit handlers, and flush its buffers a second time.
        os._exit(0)
