"""One client's use of a directory: it keeps the node alive, and starts one when none runs."""

import io
import os
import re
import socket
import threading
import time
from contextlib import ExitStack, suppress
from pathlib import Path

from timeball._system import files, local_sockets, locks, users
from timeball.client.runtime.directory_layout import (
    LOG,
    NODE_LOCK,
    SCHEME,
    SOCKET,
    START_LOCK,
    USERS_LOCK,
)
from timeball.client.runtime.log_thread import DeferringLogger
from timeball.client.runtime.release import VERSION
from timeball.client.transport.directory.access import UnusableDirectory, open_private
from timeball.client.transport.directory.launch import launch, require_server

log = DeferringLogger("timeball.client")

POLL_S = 0.02
"""The pause between calls of `DirectoryLink.poll`."""
RELAUNCH_S = 5.0
"""After a node has failed to start, calls get its error for this long, and launch no other."""
_MAX_LAUNCHES = 3
"""The limit on consecutive launches of nodes that die without a reason."""
_NOTICE_AFTER_STEPS = 3
"""A starting node reports its progress once a second."""


def _installed_s() -> float:
    """Return when Timeball's files were installed; 0 if they are gone, or in an archive."""
    try:
        return os.lstat(__file__).st_ctime
    except OSError:
        return 0.0


_INSTALLED_AT_IMPORT_S = _installed_s()


class DirectoryLink:
    """Call `poll` until it returns True, and again whenever `is_up` is False; from any thread.

    `directory_layout` has the rules of the locks.
    """

    def __init__(self, url: str) -> None:
        self.path = Path(url.removeprefix(SCHEME))
        self.is_up = False
        self.calls: set[object] = set()
        """The requests and streams in flight. Add one before reading `is_up`."""
        self.opened_s = float("-inf")
        """When the directory was opened. An earlier connection may be to another one's node."""
        self._pid = os.getpid()
        self._polling = threading.Lock()
        self._directory: int | None = None
        self._is_user = False
        """Whether `_directory` has its shared lock."""
        self._errors: io.FileIO | None = None
        """The pipe from the node that this link has launched, until that serves or has ended."""
        self._launches = 0
        self._may_replace = True
        self._failure = ""
        self._failed_until_s = 0.0
        self.progressed_s = float("-inf")
        """When a starting node was last seen to make progress."""
        self._start_steps: set[int] = set()
        """The modification times that `START_LOCK` has had during this wait."""

    def close(self) -> None:
        """Let the node end, unless it has other users."""
        self.is_up = False
        self._is_user = False
        directory = self._directory
        self._directory = None
        if directory is not None and os.getpid() == self._pid:  # a daemon closes what it inherits
            os.close(directory)
        self._take_error()

    __del__ = close

    def release(self) -> None:
        """Let the node end until the next call, unless one is in flight."""
        with self._polling:
            was_up = self.is_up
            self.is_up = False  # first, so that a call that begins now polls afterwards
            if self.calls:
                self.is_up = was_up
            else:
                self.close()

    def connect(self) -> socket.socket:
        """Return a non-blocking connection to the node, at once. Raises OSError."""
        try:
            return local_sockets.connect(self.path / SOCKET, self._directory)
        except BaseException:
            self.is_up = False
            raise

    def poll(self, now_s: float) -> bool:
        """Take the next step to a node, and return whether it serves. Raises UnusableDirectory."""
        # Another thread is taking the step. This caller may be an event loop, and must not block.
        if not self._polling.acquire(blocking=False):
            return False
        try:
            self.is_up = self._become_user() and (self._finds_node() or self._start_node(now_s))
            if self.is_up:
                self._launches = 0
                self._start_steps.clear()
                self._take_error()
            return self.is_up
        except OSError as error:
            if error.errno is None:  # raised into the call, as by an alarm's handler
                raise
            raise UnusableDirectory(f"{error.filename or self.path}: {error.strerror}") from error
        finally:
            self._polling.release()

    def _become_user(self) -> bool:
        """Become a user of the directory. That fails while a node without users ends."""
        if self._directory is None or not _is_at(self._directory, self.path):
            self.close()
            # A program that could never launch a node must not leave a new directory behind.
            if not files.exists(self.path):
                require_server()
            self._directory = open_private(self.path)
            self.opened_s = time.monotonic()
        if not self._is_user:
            self._is_user = locks.try_lock(self._directory, shared=True)
        return self._is_user

    def _finds_node(self) -> bool:
        try:
            self.connect().close()
        except FileNotFoundError, ConnectionRefusedError:
            return False
        except BlockingIOError:  # it is busy
            return True
        # An outdated node counts as absent, so that a successor is launched. Nobody plans the
        # upgrade of such a node, and a web server that only reloads would keep it for ever.
        return not (self._may_replace and self._is_outdated())

    def _is_outdated(self) -> bool:
        """Whether the node is of an older release, or began before this copy was installed.

        A deploy may install another commit of one release, or delete the node's own files.
        """
        if _installed_s() != _INSTALLED_AT_IMPORT_S:
            return False  # a deploy has replaced this copy, perhaps by an older release
        with suppress(OSError):
            lock = self.path / NODE_LOCK
            own = _release(VERSION)
            if (running := _release(lock.read_text("ascii", "replace"))) != own:
                # A newer node stays, or programs of two releases would replace it in turn.
                return () < running < own
            # An installation time in the future would make every new node look outdated.
            return lock.stat().st_mtime < _INSTALLED_AT_IMPORT_S <= time.time()
        return False

    def _start_node(self, now_s: float) -> bool:
        """Launch a node unless one is starting. Return True if one turns out to serve."""
        if now_s < self._failed_until_s:
            raise UnusableDirectory(self._failure)
        with ExitStack() as stack:
            stack.callback(os.close, lock := self._open_start_lock())
            if not locks.try_lock_for_child(lock):
                self._follow_start(os.fstat(lock).st_mtime_ns, now_s)
                return False
            unlocking = stack.enter_context(ExitStack())
            unlocking.callback(locks.unlock_for_child, lock)  # a fork may have copied it
            # Another client's node may have begun to serve between the last look and this lock.
            if self._finds_node():
                return True
            self._require_exclusion()
            try:
                self._launch(lock)
            except UnusableDirectory as error:
                # An outdated node is better than none, so this link accepts it from now on.
                self._may_replace = False
                self._launches = 0
                if self._finds_node():
                    log.warning("%s keeps its node of an older release: %s", self.path, error)
                    return True
                self._failure = str(error)
                self._failed_until_s = now_s + RELAUNCH_S
                raise
            # The new node shares this lock, and releases it when it serves.
            unlocking.pop_all()
        return False

    def _follow_start(self, step: int, now_s: float) -> None:
        if step in self._start_steps:
            return
        # A slow node touches the file as it advances, and calls then extend their time limits. The
        # first value is no evidence of progress.
        if self._start_steps:
            self.progressed_s = now_s
        if len(self._start_steps) == _NOTICE_AFTER_STEPS:
            log.warning("waiting for the node of %s, which is still opening its data", self.path)
        self._start_steps.add(step)

    def _require_exclusion(self) -> None:
        """Test the start lock, which this link holds."""
        with io.FileIO(self._open_start_lock()) as other:
            if locks.try_lock_for_child(other.fileno()):
                raise UnusableDirectory(
                    "file locks have no effect on its file system, so programs cannot share one "
                    "node there; choose a directory on a local disk, or use `timeball server`"
                )

    def _open_start_lock(self) -> int:
        """Open the file, which root must not leave as its own."""
        path = self.path / START_LOCK
        flags = os.O_RDONLY | files.NO_FOLLOW
        try:
            lock = files.open_descriptor(path, flags | os.O_CREAT | os.O_EXCL, 0o644)
        except FileExistsError:
            return files.open_descriptor(path, flags)
        if not users.is_own(self.path):
            users.give(lock, self.path.stat())
        return lock

    def _launch(self, start_lock: int) -> None:
        """Launch a node, or raise the error of the previous one."""
        if reason := self._take_error():
            raise UnusableDirectory(reason)
        if self._launches == _MAX_LAUNCHES:
            raise UnusableDirectory(f"its node dies while it starts; see {self.path / LOG}")
        self._launches += 1
        reading, writing = files.open_report()
        try:
            self._errors = io.FileIO(reading)
            launch(self.path, start_lock, writing)
        finally:
            os.close(writing)

    def _take_error(self) -> str:
        errors = self._errors
        self._errors = None
        if errors is None:
            return ""
        with errors:
            # The last line is the node's reason, also if it has written a traceback.
            return (errors.read() or b"").decode(errors="replace").strip().rpartition("\n")[2]


def _is_at(directory: int, path: Path) -> bool:
    """Return False if the directory was deleted or moved after it was opened."""
    locked = locks.directory_lock_path(path, USERS_LOCK)
    return locked.exists() and os.path.samestat(os.fstat(directory), locked.stat())


def _release(text: str) -> tuple[int, ...]:
    found = re.match(r"(\d+)\.(\d+)\.(\d+)", text)
    return tuple(map(int, found.groups())) if found else ()
