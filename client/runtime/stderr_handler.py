"""A log handler for standard error that does not stop its caller when nobody reads that stream.

Otherwise one line would block a worker's event loop, and healthy jobs would reach their timeouts.
A line is written at once if the stream is known to have room. If not, a thread writes it, with the
lines that follow it meanwhile, and then ends.
"""

import logging
import os
import select
import threading
from collections import deque
from contextlib import suppress
from operator import index
from typing import TextIO

MAX_BACKLOG = 16 * 1024 * 1024
"""In characters. Further lines are dropped, and counted in a later one."""
_WAIT_S = 0.25
"""How long a caller waits for the thread that it has started, since the reader may be just slow."""


class StderrHandler(logging.StreamHandler[TextIO]):
    """See the module's description."""

    def __init__(self) -> None:
        super().__init__()
        self._backlog: _Backlog | None = None
        self._dropped = 0

    def emit(self, record: logging.LogRecord) -> None:
        """Write a record, or leave it to the thread."""
        if self._backlog is not None and self._backlog.is_full():
            self._dropped += 1
            return
        try:
            text = self.format(record) + self.terminator
            if self._dropped:
                text = self.format(_notice_of(self._dropped)) + self.terminator + text
                self._dropped = 0
            self._write(text)
        except Exception:  # noqa: BLE001 (as in every handler)
            self.handleError(record)

    def flush(self) -> None:
        """Wait until all lines are written. `logging` calls this when the program ends."""
        if self._backlog is not None:
            self._backlog.thread.join()
        super().flush()

    def _write(self, text: str) -> None:
        # A direct write would overtake the lines that wait, even if the stream has room now.
        if self._backlog is not None and self._backlog.add(text):
            return
        if not _has_room(self.stream, text):
            backlog = _Backlog(self.stream, text)
            with suppress(RuntimeError):  # the interpreter is exiting, or has too many threads
                backlog.thread.start()
                self._backlog = backlog
                backlog.thread.join(_WAIT_S)
                return
        self.stream.write(text)
        self.stream.flush()


class _Backlog:
    """Lines that wait for a stream, and the thread that writes them."""

    def __init__(self, stream: TextIO, first: str) -> None:
        self.thread = threading.Thread(target=self._run, name="timeball-stderr", daemon=True)
        self._stream = stream
        self._lines = deque([first])
        self._size = len(first)
        self._lock = threading.RLock()  # a signal handler may log

    def is_full(self) -> bool:
        return self._size >= MAX_BACKLOG and self.thread.is_alive()

    def add(self, text: str) -> bool:
        """Return False if the thread has written its last line, or belongs to a fork's parent."""
        if not self.thread.is_alive():
            return False
        with self._lock:
            if not self._lines:
                return False
            self._lines.append(text)
            self._size += len(text)
        return True

    def _run(self) -> None:
        has_lines = True
        while has_lines:
            with suppress(OSError, ValueError):  # it is closed, so nothing can report that
                # The line stays in the queue meanwhile,
                # because `add` takes an empty one for the thread's end.
                self._stream.write(self._lines[0])
                self._stream.flush()
            with self._lock:
                self._size -= len(self._lines.popleft())
                has_lines = bool(self._lines)


def _has_room(stream: TextIO, text: str) -> bool:
    """Return False if a write may block. A pipe that is writable takes `PIPE_BUF` bytes."""
    try:
        descriptor = index(stream.fileno())
    except AttributeError, OSError, TypeError, ValueError:  # it is no file, such as `StringIO`
        return True
    if os.isatty(descriptor):  # a terminal counts as writable while it has room for one byte
        return False
    try:
        _, writable, _ = select.select([], [descriptor], [], 0)
    except OSError, ValueError:  # Windows can tell this only of sockets
        return False
    return bool(writable) and len(text.encode(errors="backslashreplace")) <= select.PIPE_BUF


def _notice_of(dropped: int) -> logging.LogRecord:
    return logging.LogRecord(
        name="timeball.log",
        level=logging.WARNING,
        pathname=__file__,
        lineno=0,
        msg="%d log lines were dropped, because standard error was not read",
        args=(dropped,),
        exc_info=None,
    )
