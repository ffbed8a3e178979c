"""Starts a Python process with a socket to its parent. The child keeps the standard streams."""

import os
import socket
import subprocess
import sys
import weakref
from collections.abc import Callable, Mapping, Sequence

from timeball._system import processes

if sys.platform == "win32":
    import msvcrt

    from timeball._system.windows import processes as windows


def start(
    arguments: Sequence[str],
    environment: Callable[[int], Mapping[str, str]],
    directory: str,
) -> tuple[subprocess.Popen[bytes], socket.socket]:
    """Start Python apart from the terminal's Ctrl-C. Return it and the socket. Raises OSError.

    `environment` gets the number that the child passes to `inherited`.
    """
    # A supervisor starts its workers with this, so Ctrl-C does not reach the subprocesses of tasks.
    command = [processes.python(), *arguments]
    ours, theirs = socket.socketpair()
    if sys.platform == "win32":
        # An inherited socket may be unusable, so it is shared through a pipe.
        reading, writing = os.pipe()
        with open(reading, "rb"), open(writing, "wb") as pipe:
            child = subprocess.Popen(
                command,
                cwd=directory,
                stdout=1,  # else a child that inherits the pipe gets no standard streams
                startupinfo=windows.inheriting(reading),
                **processes.apart_options(environment(msvcrt.get_osfhandle(reading))),
            )
            pipe.write(theirs.share(child.pid))
        # If the last copy closed with the child, Windows would discard what that has just sent.
        weakref.finalize(child, theirs.close)
    else:
        # The parent closes its copy,
        # or it would never read the end of the stream when the child dies.
        with theirs:
            child = subprocess.Popen(
                command,
                cwd=directory,
                pass_fds=[theirs.fileno()],
                **processes.apart_options(environment(theirs.fileno())),
            )
    return child, ours


def descriptors_to_pass(link: socket.socket) -> list[int]:
    """Return the `pass_fds` of a child to which `lend` will give a socket."""
    return [] if sys.platform == "win32" else [link.fileno()]


def lend(link: socket.socket, child_pid: int) -> str:
    """Return the text with which a child calls `borrowed`."""
    if sys.platform == "win32":
        return link.share(child_pid).hex()
    return str(link.fileno())


def borrowed(text: str) -> socket.socket:
    """Return the socket that the parent has lent."""
    if sys.platform == "win32":
        return socket.fromshare(bytes.fromhex(text))
    return socket.socket(fileno=int(text))


def inherited(number: int) -> socket.socket:
    """Return the child's end of the socket. Its own children do not inherit it."""
    if sys.platform == "win32":
        with open(msvcrt.open_osfhandle(number, os.O_RDONLY), "rb") as pipe:
            link = socket.fromshare(pipe.read())
    else:
        link = socket.socket(fileno=number)
    # A task's subprocess would otherwise keep the socket open after this process has died.
    link.set_inheritable(False)
    return link
