"""A child process in a process group of its own, of which nothing is left when it has ended.

    start ──▶ runs ──▶ first process ends ──▶ rest of the group killed ──▶ output read to its end
                └ end(grace): SIGTERM to the group, SIGKILL after the grace

On Linux the first process is watched through a descriptor (pidfd) and reaped last of all: until
then the number of its group can belong to nobody else, so no signal ever goes astray. Without pidfd
a thread reaps the first process and kills the rest of the group immediately afterwards. The number
stays reserved while the group has members; an empty group's could only be reused in that instant.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import os
import signal
import subprocess
import tempfile
import threading
from collections.abc import Mapping
from typing import IO, Self

from timeball.client.runners.output import MAX_OUTPUT_BYTES, Tail

log = logging.getLogger("timeball.runners")

MAX_STDERR_BYTES = 16 * 1024
"""Of the standard error, so many bytes are kept."""
OUTPUT_DRAIN_S = 1.0
"""How long output may stay open when the group is gone: in the hands of who left the group."""
REAP_S = 1.0
"""How long a killed process may take to be gone when there is no time to wait for it."""
READ_BYTES = 64 * 1024
SHELL = "/bin/sh"
_UNAVAILABLE = (errno.ENOSYS, errno.EPERM)
"""How an old kernel or a container's system call filter rejects a call that Python offers."""


class ProcessGroup:
    """A shell command that runs. `output` and `stderr` are what it wrote last, bounded."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self.output = Tail(MAX_OUTPUT_BYTES)
        self.stderr = Tail(MAX_STDERR_BYTES)
        self._process = process
        self._pidfd = -1
        self._ended = asyncio.Event()
        self._pipes: list[_Pipe] = []

    @classmethod
    def start(cls, command: str, environment: Mapping[str, str], stdin: bytes) -> Self:
        """Start a command with this on its standard input. Raises OSError."""
        with _input_file(stdin) as file:
            process = subprocess.Popen(
                [SHELL, "-c", command],
                stdin=file,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                env=dict(environment),
                start_new_session=True,
            )
        child = cls(process)
        try:
            child._watch()
        except BaseException:
            child.close()
            raise
        return child

    async def ended(self) -> None:
        """Wait until the first process has ended."""
        await self._ended.wait()

    async def collect(self) -> int:
        """Of a child that has ended, end what it left and read what it wrote; its exit code.

        The code is negative for the signal that ended it.
        """
        self._signal(signal.SIGKILL)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(OUTPUT_DRAIN_S):
                for pipe in self._pipes:
                    await pipe.closed.wait()
        self.close()
        return self._process.returncode

    async def end(self, grace_ms: int) -> None:
        """Have the group end: by SIGTERM, and by SIGKILL after the grace."""
        self._signal(signal.SIGTERM)
        self._signal(signal.SIGCONT)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(grace_ms / 1_000):
                await self._ended.wait()
        self._signal(signal.SIGKILL)
        await self._ended.wait()

    def close(self) -> None:
        """Leave nothing behind, at once; also in the middle of everything else."""
        if self._process.returncode is None:
            self._signal(signal.SIGKILL)
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(REAP_S)
        for pipe in self._pipes:
            pipe.close()
        if self._pidfd >= 0:
            asyncio.get_running_loop().remove_reader(self._pidfd)
            os.close(self._pidfd)
            self._pidfd = -1

    def _watch(self) -> None:
        process = self._process
        assert process.stdout is not None
        assert process.stderr is not None
        self._pipes = [_Pipe(process.stdout, self.output), _Pipe(process.stderr, self.stderr)]
        loop = asyncio.get_running_loop()
        self._pidfd = _linux_descriptor("pidfd_open", process.pid)
        if self._pidfd >= 0:
            loop.add_reader(self._pidfd, self._on_exit)
        else:
            threading.Thread(target=self._reap, args=(loop,), daemon=True).start()

    def _reap(self, loop: asyncio.AbstractEventLoop) -> None:
        """Wait for the first process in this thread, then kill the rest of its group."""
        self._process.wait()
        self._signal_group(signal.SIGKILL)
        with contextlib.suppress(RuntimeError):  # the loop is closed, so nothing waits
            loop.call_soon_threadsafe(self._ended.set)

    def _on_exit(self) -> None:
        asyncio.get_running_loop().remove_reader(self._pidfd)
        self._ended.set()

    def _signal(self, number: signal.Signals) -> None:
        """Signal the whole group, which exists until its first process is reaped."""
        if self._process.returncode is None:
            self._signal_group(number)

    def _signal_group(self, number: signal.Signals) -> None:
        try:
            os.killpg(self._process.pid, number)
        except ProcessLookupError:
            return  # the group is empty
        except PermissionError:
            log.warning("process group %d belongs to another user", self._process.pid)


class _Pipe:
    """The reading end of a pipe, whose last bytes go to a tail; `closed` when it has ended."""

    def __init__(self, file: IO[bytes], tail: Tail) -> None:
        self.closed = asyncio.Event()
        self._file = file
        self._tail = tail
        os.set_blocking(file.fileno(), False)
        asyncio.get_running_loop().add_reader(file.fileno(), self._read)

    def close(self) -> None:
        """Read no more."""
        if not self.closed.is_set():
            asyncio.get_running_loop().remove_reader(self._file.fileno())
            self._file.close()
            self.closed.set()

    def _read(self) -> None:
        if data := os.read(self._file.fileno(), READ_BYTES):
            self._tail.add(data)
        else:
            self.close()


def _linux_descriptor(function: str, argument: int | str) -> int:
    """Call a Linux-only function of `os` that returns a file descriptor; -1 if unavailable."""
    if not hasattr(os, function):
        return -1
    try:
        return int(getattr(os, function)(argument))
    except OSError as error:
        if error.errno not in _UNAVAILABLE:
            raise
        return -1


def _input_file(data: bytes) -> IO[bytes]:
    """Put the data in a nameless file, in memory if possible: the child need not read it."""
    fd = _linux_descriptor("memfd_create", "payload")
    file = os.fdopen(fd, "w+b") if fd >= 0 else tempfile.TemporaryFile()  # noqa: SIM115
    file.write(data)
    file.seek(0)
    return file
