"""Lets one process at a time write a data directory, also where file locks fail to.

A file lock decides at once among the processes that share it. But a folder may share its files and
not its locks, as between a container and its host, and a lock may exclude nobody. So every process
that wants the data also creates a file, its *record*, and follows one rule:

    It may write for `VALID_S` after a listing of the directory has shown its record and no other.

To get such a listing it deletes the other records, and a process whose record is gone has lost.

    the other record is        it is deleted
    newer than its own         at once; this is how the holder answers a process that asks
    of a process that ended    at once
    of a process that lives    never; the newcomer is refused
    of an unknown process      after `ANSWER_S`, when that process's right to write has run out

A record's name says where its file lock and its socket can be seen. Either one shows whether the
process lives, so only a record from another machine, boot or mount is unknown. Records are listed
and never read, because shared folders cache a file's content and attributes. Different releases
share these names and times, so they must not change.

A full XFS creates not even an empty file. So the lock file holds spare space, which a process frees
for a moment if its record does not fit.
"""

import errno
import hashlib
import logging
import os
import re
import socket
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

from timeball._system import files, local_sockets, locks

_log = logging.getLogger(__name__)

LIST_EVERY_S = 2.0
"""How often the holder lists the directory."""
VALID_S = 3.0
"""How long a listing permits writes."""
ANSWER_S = 6.0
"""How long a newcomer waits for an answer. Beyond `VALID_S`, this lets a begun write end."""
SPARE_BYTES = 512 * 1024
"""XFS wants about 200 KiB to be free before it creates a file, and uses little of that."""
_BLOCK_BYTES = 4096
_POLL_S = 0.05
_LOCK_FILE = "lock"
_RECORD = re.compile(r"holder\.(\w*)\.(\w*)\.(\w+)\.(\d+)\.(.*)")


class InUse(Exception):
    """Another process has the data directory."""


class InUseElsewhere(InUse):
    """A process that the file lock does not exclude has the data directory."""


def holds_no_data(name: str) -> bool:
    """Return whether a file of a data directory belongs to its lock, or to a file manager."""
    is_of_lock = name == _LOCK_FILE or _RECORD.fullmatch(name) is not None
    return is_of_lock or files.is_of_file_manager(name)


def require_unlocked(directory: Path) -> None:
    """Raise InUse if a process has the directory's file lock. This changes no file."""
    with suppress(FileNotFoundError):
        if locks.is_locked(directory / _LOCK_FILE):
            raise InUse(f"{directory} is in use by another process")


class _Record(NamedTuple):
    """The parts of a record's name."""

    lock_scope: str
    """Equal for processes that share their file locks. Empty if locks have no effect."""
    socket_scope: str
    """Equal for processes that share their abstract sockets. Empty if there are none."""
    token: str
    pid: str
    host: str

    @property
    def name(self) -> str:
        return ".".join(("holder", *self))

    @property
    def process(self) -> str:
        return f"process {self.pid} on {self.host}"


class DataLock:
    """The exclusive right to write a data directory. Call `confirm` before each write.

    Raises InUse if another process has it, and OSError. `waiting` is called repeatedly
    while an earlier holder has time to answer.
    """

    def __init__(self, directory: Path, waiting: Callable[[], None] = lambda: None) -> None:
        self._directory = directory
        self._closed = threading.Event()
        self._listed_at = (float("-inf"), 0.0)
        """Both clocks: the monotonic one stands still while the machine sleeps."""
        with ExitStack() as resources:
            self._lock = self._open_locked(_LOCK_FILE, resources)
            token = os.urandom(8).hex()
            self._own = _Record(
                lock_scope=_lock_scope(directory / _LOCK_FILE, self._lock),
                socket_scope=_bind_socket(token, resources),
                token=token,
                pid=str(os.getpid()),
                host=re.sub(r"[^A-Za-z0-9.-]", "", socket.gethostname())[:64].rstrip("."),
            )
            self._remove_ended(self._list())  # first, in case the disk has no room for more files
            resources.callback(self._release)
            self.create_file(lambda: self._open_locked(self._own.name, resources))
            self._take_over(waiting)
            answering = threading.Thread(target=self._answer, name="data-lock", daemon=True)
            answering.start()
            resources.callback(answering.join)
            self._resources = resources.pop_all()

    def confirm(self) -> None:
        """Raise OSError if another process has taken the directory over. For any thread."""
        while not (self._is_valid() or self._closed.is_set()):
            try:
                self._renew()
            except OSError as error:
                # A listing needs a file descriptor. The lack of one must not halt the node.
                if error.errno not in (errno.EMFILE, errno.ENFILE):
                    raise
                # This needs no descriptor, and raises if a successor has deleted the record.
                (self._directory / self._own.name).stat()
                return

    def create_file[T](self, create: Callable[[], T]) -> T:
        """Call a function that creates an empty file. On a full disk, it gets the spare space."""
        try:
            return create()
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            files.truncate(self._lock, 1)
            return create()
        finally:
            # One block at a time, because a full XFS refuses the whole of a larger write.
            with suppress(OSError):
                for offset in range(os.fstat(self._lock).st_size, SPARE_BYTES, _BLOCK_BYTES):
                    files.pwrite(self._lock, bytes(_BLOCK_BYTES), offset)

    def close(self) -> None:
        self._closed.set()
        self._resources.close()

    def _open_locked(self, name: str, resources: ExitStack) -> int:
        descriptor = files.open_descriptor(self._directory / name, os.O_RDWR | os.O_CREAT)
        resources.callback(os.close, descriptor)
        if not locks.try_lock(descriptor):
            raise InUse(f"{self._directory} is in use by another process")
        # Clean-up jobs delete empty files. On a full disk, the name alone must do.
        with suppress(OSError):
            files.pwrite(descriptor, b"\n", 0)
        return descriptor

    def _release(self) -> None:
        with suppress(OSError):  # the next process finds that this one has ended
            self._remove(self._own)

    def _take_over(self, waiting: Callable[[], None]) -> None:
        """Wait until no earlier record can permit a write. Raises InUseElsewhere."""
        earlier = self._list() - {self._own}
        holders = " or ".join(sorted(each.process for each in earlier)) or "another process"
        try:
            # Steps are counted, so that a pause of the whole machine does not use up the time.
            for step in range(round(ANSWER_S / _POLL_S)):
                earlier = self._remove_ended(earlier & self._list_others())
                if not earlier:
                    break
                if step == 0:
                    _log.info("asking %s whether it still uses %s", holders, self._directory)
                waiting()
                time.sleep(_POLL_S)
            for record in earlier & self._list_others():
                self._require_not_alive(record)
                _log.info("taking over from %s, which does not answer", record.process)
            self._renew()
        except _Lost:
            raise InUseElsewhere(
                f"{self._directory} is in use by {holders}, which shares its files but not its "
                "locks, as between a container and its host; run this there, or stop that process"
            ) from None

    def _require_not_alive(self, record: _Record) -> None:
        if self._is_alive(record):
            raise InUseElsewhere(
                f"{self._directory} is held by {record.process}, which runs but does not answer; "
                "resume or stop it. If that process uses another copy of this directory, delete "
                f"the file {record.name} in this one"
            )

    def _is_alive(self, record: _Record) -> bool | None:
        """Return whether a record's process holds its lock or its socket; None if unknown."""
        if record.lock_scope and record.lock_scope == self._own.lock_scope:
            with suppress(OSError):
                return locks.is_locked(self._directory / record.name)
        if record.socket_scope and record.socket_scope == self._own.socket_scope:
            with suppress(OSError):
                return _is_bound(record.token)
        return None

    def _remove_ended(self, records: set[_Record]) -> set[_Record]:
        """Delete the records of processes that have ended, and return the others."""
        ended = {record for record in records if self._is_alive(record) is False}
        for record in ended:
            self._remove(record)
        return records - ended

    def _answer(self) -> None:
        while not self._closed.wait(LIST_EVERY_S):
            with suppress(OSError):  # `confirm` raises it, if it lasts
                self._renew()

    def _is_valid(self) -> bool:
        monotonic_s, wall_s = self._listed_at
        return time.monotonic() - monotonic_s < VALID_S and abs(time.time() - wall_s) < VALID_S

    def _renew(self) -> None:
        """Delete all other records, until a listing shows only this process's."""
        while True:
            began = (time.monotonic(), time.time())
            others = self._list_others()
            if not others:
                # A listing is valid from its start, since a newcomer may appear right after that.
                self._listed_at = began
                return
            for record in others:
                self._remove(record)

    def _list_others(self) -> set[_Record]:
        records = self._list()
        if self._own not in records:
            self._listed_at = (float("-inf"), 0.0)
            reason = "another process has taken over the data directory, or it was emptied"
            raise _Lost(errno.ESTALE, reason, str(self._directory))
        return records - {self._own}

    def _list(self) -> set[_Record]:
        matches = map(_RECORD.fullmatch, os.listdir(self._directory))
        return {_Record(*match.groups()) for match in matches if match}

    def _remove(self, record: _Record) -> None:
        files.remove(self._directory / record.name, missing_ok=True)


class _Lost(OSError):
    """This process's record is gone."""


def _lock_scope(path: Path, held: int) -> str:
    """Test a lock that this process holds, and name the kernel and the mount that it is in."""
    if not locks.is_locked(path):
        return ""
    return _digest(locks.kernel_name(_boot_id()), os.fstat(held).st_dev)


def _bind_socket(token: str, resources: ExitStack) -> str:
    """Hold a name that the kernel frees when this process ends, and return its scope.

    Only Linux has such sockets, which need no file system. This one accepts no connections.
    """
    try:
        network = os.readlink("/proc/self/ns/net")
        resources.enter_context(local_sockets.bind_abstract(_socket_name(token)))
    except OSError:
        return ""
    boot_id = _boot_id()
    return _digest(boot_id, network) if boot_id else ""


def _is_bound(token: str) -> bool:
    try:
        local_sockets.bind_abstract(_socket_name(token)).close()
    except OSError as error:
        if error.errno != errno.EADDRINUSE:
            raise
        return True
    return False


def _socket_name(token: str) -> str:
    return f"timeball-{token}"


def _boot_id() -> str:
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text("ascii")
    except OSError:
        return ""


def _digest(*parts: object) -> str:
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:16]
