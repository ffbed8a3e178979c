"""Hides what macOS lacks from every Python process that has this directory on its PYTHONPATH.

For example: `PYTHONPATH=tests/integration/cluster/without_linux timeball demo`.
"""

import ctypes
import errno
import os
import select
import signal
import socket
import sys
import time

HIDDEN = {
    os: (
        *("fdatasync", "pidfd_open", "memfd_create", "timerfd_", "eventfd", "sched_getaffinity"),
        *("sched_setaffinity", "posix_fa", "pipe2", "waitid", "splice", "O_TMPFILE", "O_NOATIME"),
    ),
    select: ("epoll", "POLLRDHUP"),
    signal: ("pidfd_send_signal", "sigtimedwait", "sigwaitinfo", "SIGRT"),
    socket: ("TCP_USER_TIMEOUT", "TCP_KEEPIDLE", "TCP_QUICKACK", "TCP_CORK", "TCP_INFO"),
    time: ("CLOCK_BOOTTIME", "CLOCK_TAI"),
}
"""Prefixes of the names to delete, by module."""
HIDDEN_IN_LIBC = ("timerfd_", "fdatasync")

for module, prefixes in HIDDEN.items():
    for name in [name for name in dir(module) if name.startswith(prefixes)]:
        delattr(module, name)
if hasattr(os, "process_cpu_count"):  # it calls `sched_getaffinity` where that exists
    os.process_cpu_count = os.cpu_count

_find_symbol = ctypes.CDLL.__getitem__


def _find_portable_symbol(library, name):
    if name.startswith(HIDDEN_IN_LIBC):
        raise AttributeError(name)
    return _find_symbol(library, name)


def _hide_proc_and_sys(event, arguments):
    opens = event in ("open", "os.listdir", "os.scandir")
    if opens and str(arguments[0]).startswith(("/proc/", "/sys/")):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), arguments[0])


ctypes.CDLL.__getitem__ = _find_portable_symbol
sys.addaudithook(_hide_proc_and_sys)
