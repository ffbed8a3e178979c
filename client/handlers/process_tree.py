"""Finds, ends and reaps the processes that a worker or a handler's process has started.

The handler's process leads a session and a process group, which its children inherit. On Linux it
also adopts orphaned descendants, so that those that leave the group are still found in /proc.

If a worker is process 1 of a container, the orphans of commands and tasks become its children, and
stay zombies until it waits for them. It cannot wait for any child without taking exit codes from
`subprocess`. So it forks: the child is the worker, and the parent only passes on signals and reaps.
"""

import contextlib
import ctypes
import os
import signal
import subprocess
import sys
import threading
from collections import defaultdict
from collections.abc import Collection
from operator import attrgetter
from pathlib import Path
from typing import Any, NoReturn

from timeball.client.runtime.postponed import end_postponing_threads

_PF_EXITING = 4
_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
_PR_GET_CHILD_SUBREAPER = 37
_MAX_PASSES = 10
"""A process may fork while it is being stopped, so the search is repeated."""


def become_root() -> None:
    """Make this process the root of a tree that `kill` can end."""
    if hasattr(os, "setsid"):
        os.setsid()
    if sys.platform == "linux":
        _prctl(_PR_SET_CHILD_SUBREAPER, 1)


def _adopts_orphans() -> bool:
    """Whether orphaned descendants become children of this process. Linux only."""
    flag = ctypes.c_int()
    _prctl(_PR_GET_CHILD_SUBREAPER, ctypes.addressof(flag))
    return os.getpid() == 1 or bool(flag.value)


def _prctl(option: int, argument: int) -> None:
    ctypes.CDLL(None).prctl(option, *map(ctypes.c_ulong, (argument, 0, 0, 0)))


def signal_name(number: int) -> str:
    """Return "SIGKILL" and the like."""
    return {each.value: each.name for each in signal.Signals}.get(number, f"signal {number}")


def has_leftovers() -> bool:
    """Whether this process has children beside its libraries' helpers; False if it cannot know."""
    if not hasattr(os, "WNOHANG"):
        return False
    try:
        # This may take a child's exit code. That is harmless: the handler has ended, and after a
        # True the pool kills this process.
        ended, _ = os.waitpid(-1, os.WNOHANG)
    except ChildProcessError:
        return False
    running = descendants(os.getpid())
    # Without /proc none are listed, so any child counts.
    return bool(ended or not running or running - _helpers())


def _helpers() -> set[int]:
    """Return the processes that `multiprocessing` and joblib keep for later calls."""
    loky = "joblib.externals.loky"
    return {
        _member("multiprocessing.resource_tracker", "_resource_tracker._pid"),
        _member("multiprocessing.forkserver", "_forkserver._forkserver_pid"),
        _member(f"{loky}.backend.resource_tracker", "_resource_tracker._pid"),
        *(_member(f"{loky}.reusable_executor", "_executor._processes") or ()),
    }


def _member(module: str, path: str) -> Any:
    """Return None if the module is not imported, or this version lacks the member."""
    try:
        return attrgetter(path)(sys.modules.get(module))
    except AttributeError:
        return None


def terminate_descendants(root: int) -> None:
    """Send SIGTERM to the processes that `root` started."""
    if hasattr(os, "killpg"):
        with contextlib.suppress(OSError):
            os.killpg(root, signal.SIGTERM)  # the root itself ignores it
        for pid in descendants(root):
            with contextlib.suppress(OSError):
                if os.getpgid(pid) != root:
                    os.kill(pid, signal.SIGTERM)


def kill(root: int) -> None:
    """Kill the processes that `root` started, then its group. `root` may have ended already."""
    if not hasattr(os, "killpg"):
        with contextlib.suppress(OSError):
            command = ["taskkill", "/F", "/T", "/PID", str(root)]
            subprocess.run(command, capture_output=True, check=False)
        return
    if root != os.getpid():  # else it would see its programs end, and go on
        with contextlib.suppress(OSError):
            os.killpg(root, signal.SIGSTOP)
    kill_descendants(root)
    with contextlib.suppress(OSError):
        os.killpg(root, signal.SIGKILL)


def kill_descendants(root: int, spared: Collection[int] = ()) -> set[int]:
    """Kill the processes that `root` started, except `spared` and theirs. Return their ids.

    All are stopped first, so that a script does not go on to its next command.
    """
    stopped: set[int] = set()
    for _ in range(_MAX_PASSES):
        if not (found := descendants(root, spared) - stopped):
            break
        _signal_each(found, signal.SIGSTOP)
        stopped |= found
    if stopped:  # Windows has neither signal
        _signal_each(stopped, signal.SIGKILL)
    return stopped


def _signal_each(pids: Collection[int], number: signal.Signals) -> None:
    for pid in pids:
        with contextlib.suppress(OSError):
            os.kill(pid, number)


def descendants(root: int, spared: Collection[int] = ()) -> set[int]:
    """List the members of the session of `root` and their descendants; none without /proc."""
    children: dict[int, list[int]] = defaultdict(list)
    pending = [root]
    for path in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError, ValueError):
            # The name in parentheses may itself contain spaces and ")".
            _, parent, _, session = (path / "stat").read_bytes().rpartition(b")")[2].split()[:4]
            children[int(parent)].append(int(path.name))
            if int(session) == root:
                pending.append(int(path.name))
    # A supervisor kills what its own handlers have started, and spares the workers that it runs.
    left_out = _trees(list(spared), children)
    return _trees(pending, children) - left_out - {root}


def _trees(pending: list[int], children: dict[int, list[int]]) -> set[int]:
    found: set[int] = set()
    while pending:
        found.add(pid := pending.pop())
        pending += children.pop(pid, ())
    return found


def reap_orphans() -> None:
    """Continue in a child if this process adopts orphans, and would lose nothing by that."""
    if sys.platform != "linux" or not _adopts_orphans():
        return
    end_postponing_threads()  # an enqueue before `app.run()` may have left one
    # A fork copies only the calling thread, so the worker would lose any others.
    if _count_threads() > 1:
        return
    # The child could not wait for the program's earlier subprocesses. One in another session, as a
    # directory's node is, has been detached.
    if any(_is_in_own_session(pid) for pid in descendants(os.getpid())):
        return
    names = ("CHLD", "TERM", "INT", "HUP", "QUIT", "USR1", "USR2")
    signals = {signal.Signals[f"SIG{name}"] for name in names}
    # They are blocked before the fork, so that none is lost before the parent's `sigwait`.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signals)
    if worker := os.fork():
        _reap(worker, signals)
    os.setsid()  # else a terminal's Ctrl-C would arrive twice
    _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)  # it is killed when its parent ends
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _count_threads() -> int:
    """Unlike `threading`, this knows the threads of C libraries, such as Polars' or CUDA's."""
    count = 0
    for thread in Path("/proc/self/task").glob("*"):
        with contextlib.suppress(OSError):  # it has just ended
            flags = int((thread / "stat").read_bytes().rpartition(b")")[2].split()[6])
            if not flags & _PF_EXITING:  # a joined thread stays listed for a moment
                count += 1
    return count or threading.active_count()  # /proc may be missing


def _is_in_own_session(pid: int) -> bool:
    try:
        return os.getsid(pid) == os.getsid(0)
    except ProcessLookupError:
        return False


def _reap(worker: int, signals: set[signal.Signals]) -> NoReturn:
    while True:
        if (number := signal.sigwait(signals)) != signal.SIGCHLD:
            os.kill(worker, number)
        with contextlib.suppress(ChildProcessError):
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if ended[0] == worker:
                    code = os.waitstatus_to_exitcode(ended[1])
                    os._exit(code if code >= 0 else 128 - code)
