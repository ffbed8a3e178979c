"""Hides the calls that macOS lacks from this Linux process, and imposes the limits of macOS.

`make test-macos` imports it from a `.pth` file, and so into every process of its environment. That
target also lowers the soft limit of open files, which a process may raise for its children.

It cannot show what the kernel of macOS does differently: kqueue, its timers, or its file systems.
"""

import ctypes
import errno
import fcntl
import functools
import os
import select
import signal
import socket
import sys
import time
import types
from importlib.machinery import PathFinder

HIDDEN = {
    os: (
        *("fdatasync", "pidfd_open", "memfd_create", "timerfd_", "eventfd", "sched_getaffinity"),
        *("sched_set", "sched_param", "SCHED_BATCH", "SCHED_IDLE", "posix_fa", "pipe2", "waitid"),
        *("splice", "copy_file_range", "getrandom", "unshare", "setns", "getresuid", "setresuid"),
        *("getxattr", "setxattr", "listxattr", "removexattr"),
        *("O_TMPFILE", "O_NOATIME", "O_PATH"),
    ),
    fcntl: ("F_OFD_", "F_SETPIPE_SZ", "F_GETPIPE_SZ"),
    select: ("epoll", "POLLRDHUP"),
    signal: ("pidfd_send_signal", "sigtimedwait", "sigwaitinfo", "SIGRT"),
    socket: (
        *("TCP_USER_TIMEOUT", "TCP_KEEPIDLE", "TCP_QUICKACK", "TCP_CORK", "TCP_INFO"),
        *("SO_PEERCRED", "MSG_MORE"),
    ),
    time: ("CLOCK_BOOTTIME", "CLOCK_TAI"),
}
"""Prefixes of the names to delete, by module."""
HIDDEN_IN_LIBC = ("timerfd_", "fdatasync", "prctl", "mallopt", "malloc_trim", "gnu_get_")
MAX_SOCKET_PATH_BYTES = 103
"""A socket's address has room for 104, with the closing NUL."""
MAX_BACKLOG = 128
F_FULLFSYNC = 51
ROOT = os.path.realpath(__file__).rsplit(os.sep, 4)[0] + os.sep


def _error(number, *details):
    return OSError(number, os.strerror(number), *details)


def _wrap(owner, name, wrapper):
    """Replace a function with `wrapper`, whose first argument is the original."""
    original = getattr(owner, name)

    @functools.wraps(original)
    def replacement(*arguments, **options):
        return wrapper(original, *arguments, **options)

    setattr(owner, name, replacement)
    for functions in (os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks):
        if original in functions:
            functions.add(replacement)


class _System(types.ModuleType):
    # While it is in the module's dictionary, code that runs often bypasses the property.
    _platform = vars(sys).pop("platform")

    def __new__(cls, name):
        return types.ModuleType(name)  # `import` makes each module with `type(sys)`

    @property
    def platform(self):
        """Libraries see Linux, or they would load the frameworks of macOS."""
        path = sys._getframe(1).f_code.co_filename
        is_ours = path.startswith(ROOT) and "/lib/python" not in path  # Python may be in build/
        chooses_start_method = path.endswith("multiprocessing/context.py")
        return "darwin" if is_ours or chooses_start_method else _System._platform

    @platform.setter
    def platform(self, name):
        _System._platform = name


sys.__class__ = _System


def _find_symbol(find, library, name):
    if name.startswith(HIDDEN_IN_LIBC):
        raise AttributeError(name)
    return find(library, name)


def _check_path(path):
    if f"{path}/".startswith(("/proc/", "/sys/")):
        raise _error(errno.ENOENT, path)


def _on_visible_path(function, path, *arguments, **options):
    _check_path(path)
    return function(path, *arguments, **options)


def _check_address(sock, address):
    if sock.family == socket.AF_UNIX:
        path = os.fsencode(address)
        if path.startswith(b"\0"):  # an abstract name
            raise _error(errno.ENOENT)
        if len(path) > MAX_SOCKET_PATH_BYTES:
            raise OSError("AF_UNIX path too long")
    elif address[0].startswith("127.") and address[0] != "127.0.0.1":
        raise _error(errno.EADDRNOTAVAIL)


def _audit(event, arguments):
    if event in ("open", "os.listdir", "os.scandir"):
        _check_path(arguments[0])
    elif event in ("socket.bind", "socket.connect"):
        _check_address(*arguments)


def _listen(listen, sock, backlog=MAX_BACKLOG):
    listen(sock, min(backlog, MAX_BACKLOG))


def _connect(connect, sock, address):
    """A Unix socket with a full backlog refuses. Linux would wait, or ask to try again."""
    if sock.family != socket.AF_UNIX:
        connect(sock, address)
        return
    timeout_s = sock.gettimeout()
    sock.setblocking(False)
    try:
        connect(sock, address)
    except BlockingIOError:
        raise _error(errno.ECONNREFUSED) from None
    finally:
        sock.settimeout(timeout_s)


def _control(control, descriptor, command, *arguments, sync=os.fsync):
    if command == F_FULLFSYNC:
        return sync(descriptor)
    return control(descriptor, command, *arguments)


class _UvloopFinder:
    """uvloop calls `listen` from C, so its backlog is limited when it is imported."""

    @staticmethod
    def find_spec(name, path=None, target=None):
        spec = PathFinder.find_spec(name, path, target) if name == "uvloop" else None
        if spec is not None:
            _wrap(spec.loader, "exec_module", _load_uvloop)
        return spec


def _load_uvloop(execute, uvloop):
    execute(uvloop)
    for name in ("create_server", "create_unix_server"):
        _wrap(uvloop.Loop, name, _serve)


def _serve(serve, *arguments, backlog=100, **options):
    return serve(*arguments, backlog=min(backlog, MAX_BACKLOG), **options)


# The kernel of macOS reports POLLHUP for a peer's FIN. Linux has a separate flag for that.
select.POLLHUP |= getattr(select, "POLLRDHUP", 0)
for module, prefixes in HIDDEN.items():
    for name in [name for name in dir(module) if name.startswith(prefixes)]:
        delattr(module, name)
if hasattr(os, "process_cpu_count"):  # it calls `sched_getaffinity` where that exists
    os.process_cpu_count = os.cpu_count
for name in ("stat", "lstat", "readlink"):  # these raise no audit event
    _wrap(os, name, _on_visible_path)
_wrap(ctypes.CDLL, "__getitem__", _find_symbol)
_wrap(socket.socket, "listen", _listen)
_wrap(socket.socket, "connect", _connect)
_wrap(fcntl, "fcntl", _control)
fcntl.F_FULLFSYNC = F_FULLFSYNC
sys.meta_path.insert(0, _UvloopFinder)
sys.addaudithook(_audit)
