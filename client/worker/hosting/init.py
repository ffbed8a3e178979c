"""Reaps orphaned processes when a worker is process 1 of a container.

The orphans of commands and tasks become children of process 1, and stay zombies until it waits for
them. The worker cannot wait for any child without taking exit codes from `subprocess`. So it forks:
the child is the worker, and the parent only passes on signals and reaps.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import threading
from typing import NoReturn

from timeball.client.handlers import process_tree


def reap_orphans() -> None:
    """Continue in a child if this process adopts orphans and has no other threads."""
    if sys.platform != "linux" or threading.active_count() > 1 or not process_tree.adopts_orphans():
        return
    names = ("CHLD", "TERM", "INT", "HUP", "QUIT", "USR1", "USR2")
    signals = {signal.Signals[f"SIG{name}"] for name in names}
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signals)
    if worker := os.fork():
        _serve(worker, signals)
    os.setsid()  # else a terminal's Ctrl-C would arrive twice
    process_tree.end_with_parent()
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _serve(worker: int, signals: set[signal.Signals]) -> NoReturn:
    while True:
        if (number := signal.sigwait(signals)) != signal.SIGCHLD:
            os.kill(worker, number)
        with contextlib.suppress(ChildProcessError):
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if ended[0] == worker:
                    code = os.waitstatus_to_exitcode(ended[1])
                    os._exit(code if code >= 0 else 128 - code)
