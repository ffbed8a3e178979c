"""Makes this process the only node of the current directory."""

import errno
import os
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

from timeball._system import local_sockets
from timeball.client.runtime.directory_layout import BACKUPS, DATA, STOP_SOCKET
from timeball.cluster.directory import lifetime, node_lock
from timeball.cluster.directory.start_progress import StartProgress
from timeball.cluster.directory.stopped import prepare_start, read_grown
from timeball.cluster.monitoring import build_info
from timeball.cluster.raft.errors import HeldElsewhere, Misconfigured
from timeball.cluster.raft.storage.filesystem import DiskFile, Lock, RealDisk, RealFile

_UNREACHABLE_S = 3.0
"""How long a killed node may take to release its locks, after its sockets have closed."""
_GITIGNORE = f"""\
# Timeball's files hold the arguments and results of jobs.
/{DATA}
/{BACKUPS}/
/node.*
/.gitignore
"""


class HeldDisk(RealDisk):
    """The disk of a node that has locked its data before it was built. Reads count as progress."""

    def __init__(self) -> None:
        super().__init__()
        self.progress = StartProgress()

    def lock_data(self) -> Lock:
        """Lock the data. Raises Misconfigured."""
        return super().lock(Path(DATA), self.progress.note)

    def lock(self, directory: Path, waiting: Callable[[], None] = lambda: None) -> Lock:  # noqa: ARG002
        # `taking_over` holds the lock already, and a second one would be refused.
        return ExitStack()

    def listen(self, name: str) -> socket.socket:
        """Listen on a socket of the directory, even if the disk is full."""
        return self._locks[Path(DATA)].create_file(lambda: lifetime.listen(name))

    def confirm_locks(self) -> None:
        """The lock notices a deletion within seconds, but a program may go on at once."""
        try:
            os.stat(DATA)
        except FileNotFoundError:
            raise OSError(errno.ESTALE, "the directory has been deleted", DATA) from None
        super().confirm_locks()

    def open(self, path: Path) -> DiskFile:
        return _LoadedFile(path, self)


class _LoadedFile(RealFile):
    def __init__(self, path: Path, disk: HeldDisk) -> None:
        super().__init__(path, 0, disk.confirm_locks)
        self._progress = disk.progress

    def read(self, offset: int, length: int) -> bytes:
        self._progress.note()
        return super().read(offset, length)


@contextmanager
def taking_over(path: str) -> Iterator[HeldDisk]:
    """Stop any other node, and hold the data. Raises Misconfigured.

    The sockets and the content of the node's lock file belong to the holder of the data. A node on
    the other side of a shared folder passes the other locks, and must leave them alone.
    """
    lock = _wait_for_predecessor()  # open until the process ends
    try:
        prepare_start(Path(DATA))
    except Misconfigured as error:
        raise Misconfigured(os.path.join(path, str(error))) from error  # it begins with DATA
    if read_grown(Path()) is not None:
        raise Misconfigured("its jobs have moved to a cluster; use the URLs of that cluster")
    if os.fstat(lock).st_size == 0:  # no node has run here
        # A user's own file stays, and one that the user has deleted does not come back.
        with suppress(OSError), open(".gitignore", "x", encoding="ascii") as file:
            file.write(_GITIGNORE)
    disk = HeldDisk()
    try:
        held = disk.lock_data()
    except HeldElsewhere as error:
        raise Misconfigured(os.path.join(path, str(error))) from error  # it begins with DATA
    except Misconfigured as error:
        raise Misconfigured("`timeball server` runs on its data; use its URL") from error
    with closing(held):
        os.ftruncate(lock, os.write(lock, f"{build_info.version()} {os.getpid()}\n".encode()))
        yield disk


def _wait_for_predecessor() -> int:
    """Ask a running node to stop, and return the node's lock once it is free."""
    check_s = float("inf")
    try:
        local_sockets.connect(Path(STOP_SOCKET)).close()
    except ConnectionRefusedError:
        # The socket's file exists, but nobody listens here: its node was killed, or runs on the
        # other side of a shared folder.
        check_s = time.monotonic() + _UNREACHABLE_S
    except OSError:
        pass

    def waiting() -> None:
        nonlocal check_s
        if time.monotonic() > check_s:
            check_s = float("inf")
            _require_no_unreachable_node()

    return node_lock.acquire(Path(), waiting)


def _require_no_unreachable_node() -> None:
    """A node holds the data too. A user's `flock` holds only the node's lock, and is waited for."""
    if Path(DATA).is_dir():
        try:
            RealDisk().lock(Path(DATA)).close()
        except Misconfigured as error:
            raise Misconfigured(
                "it is in use by a node that shares its files but not its sockets, as between a "
                "container and its host; run this there, or stop that node's programs"
            ) from error
