"""Runs a command, and now and then stops all of its processes for a second, as a busy host does.

Usage: `python tests/project/with_stalls.py [--every SECONDS] COMMAND ...`. It needs Linux.
"""

import argparse
import contextlib
import ctypes
import os
import random
import signal
import sys
import time
from pathlib import Path

STALL_S = 1.0
POLL_S = 0.02
PR_SET_CHILD_SUBREAPER = 36


def read_status(pid):
    """Return the fields of a process's status; none if it has ended."""
    with contextlib.suppress(OSError):
        lines = Path(f"/proc/{pid}/status").read_text("utf-8", "replace").splitlines()
        return dict(line.split(":\t", 1) for line in lines if ":\t" in line)
    return {}


def is_running(pid):
    return read_status(pid).get("State", "X")[0] not in "TtZX"


def is_stopping(pid):
    return int(read_status(pid).get("ShdPnd", "0"), 16) >> (signal.SIGSTOP - 1) & 1


def children_of(parents):
    pids = [int(name) for name in os.listdir("/proc") if name.isdigit()]
    return {pid for pid in pids if int(read_status(pid).get("PPid", 0)) in parents}


def send(pid, number):
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.kill(pid, number)


def stall():
    """Stop all descendants of this process, except those that a test has stopped.

    Parents stop first and continue last, so none starts or signals a child in between.
    """
    family, stopped = {os.getpid()}, []
    try:
        while children := children_of(family) - family:
            family |= children
            running = [pid for pid in children if not is_stopping(pid) and is_running(pid)]
            stopped += running
            for pid in running:
                send(pid, signal.SIGSTOP)
            give_up_s = time.monotonic() + 5 * POLL_S  # one may be waiting for a disk
            while any(map(is_running, running)) and time.monotonic() < give_up_s:
                time.sleep(0.001)
        time.sleep(STALL_S)
    finally:
        for pid in reversed(stopped):
            send(pid, signal.SIGCONT)


def wait(child, timeout_s):
    """Return the child's exit code, or None after the timeout. Also reaps adopted orphans."""
    until_s = time.monotonic() + timeout_s
    while time.monotonic() < until_s:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if pid == child:
            return os.waitstatus_to_exitcode(status)
        if not pid:
            time.sleep(POLL_S)
    return None


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--every", type=float, default=60, help="mean seconds between two stalls")
    parser.add_argument("command", nargs=argparse.REMAINDER)
    options = parser.parse_args()
    if options.every <= 0 or not options.command:
        parser.error("give a command, and an interval above 0")
    # A process whose parent has ended stays a descendant.
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    child = os.posix_spawnp(
        options.command[0], options.command, os.environ, setsigdef=[signal.SIGPIPE]
    )
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda received, _: send(child, received))
    stalls = 0
    while (code := wait(child, options.every * random.uniform(0.5, 1.5))) is None:
        stall()
        stalls += 1
    print(f"stalls of {STALL_S:g} s: {stalls}", file=sys.stderr)
    return code


if __name__ == "__main__":
    sys.exit(main())
