"""Signals that stop a process, and one that interrupts a computation.

On Windows, a signal from another process kills at once. So `terminate` sets an event there, and a
process that has called `receive_stop_requests` turns it into SIGTERM.
"""

import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Protocol

if sys.platform == "win32":
    from timeball._system.windows import processes as windows

KILL = getattr(signal, "SIGKILL", signal.SIGTERM)
"""The signal with which `os.kill` ends a process at once."""


class Child(Protocol):
    """A process of `subprocess` or of `asyncio`."""

    @property
    def pid(self) -> int: ...

    def send_signal(self, number: int, /) -> None: ...

    def terminate(self) -> None: ...


def stop_signals(*, hangup: bool = False) -> list[signal.Signals]:
    """List the signals that ask a process to stop; with `hangup`, a closing terminal's too."""
    numbers = [signal.SIGTERM, signal.SIGINT]
    if sys.platform == "win32":
        numbers.append(signal.SIGBREAK)
    elif hangup:
        numbers.append(signal.SIGHUP)
    return numbers


def receive_stop_requests() -> None:
    """Get SIGTERM from each `terminate`, rather than be killed. Safe to call twice."""
    if sys.platform == "win32":
        windows.receive_stop_requests()


def terminate(child: Child) -> None:
    """Send SIGTERM to a child that was started with `processes.python`."""
    if sys.platform == "win32" and windows.request_stop(child.pid):
        return
    # On Windows this kills a child that does not receive stop requests yet.
    child.terminate()


def resume(child: Child) -> None:
    """Let a child go on, in case it was suspended."""
    if sys.platform != "win32":
        # A suspended process does not handle SIGTERM until it goes on.
        child.send_signal(signal.SIGCONT)


@contextmanager
def cpu_limit(limit_s: float, interrupt: Callable[[], object]) -> Iterator[None]:
    """Call `interrupt` in a signal handler after this much CPU time. For the main thread only."""
    if sys.platform == "win32":
        with windows.cpu_limit(limit_s, interrupt):
            yield
    else:
        # Only a signal can interrupt a regular expression that backtracks.
        # This timer counts CPU time, so a busy machine does not trigger it.
        previous = signal.signal(signal.SIGVTALRM, lambda *_: interrupt())
        try:
            signal.setitimer(signal.ITIMER_VIRTUAL, limit_s)
            yield
        finally:
            signal.setitimer(signal.ITIMER_VIRTUAL, 0)
            signal.signal(signal.SIGVTALRM, previous)
