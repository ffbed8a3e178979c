"""A directory's client and the archive, with the limits of macOS emulated."""

import errno
import os
import socket
import sys
import tempfile
from contextlib import ExitStack, closing

import pytest

from timeball._system import local_sockets
from timeball.client.transport.directory import link as link_module
from timeball.client.transport.directory.link import DirectoryLink
from timeball.cluster.archive.storage import database

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="needs Unix: it uses its sockets")


@pytest.fixture(autouse=True)
def _macos(monkeypatch):
    """There is no /proc, and a full backlog refuses a connection."""
    connect, is_directory = socket.socket.connect, os.path.isdir

    def refusing(sock, address):
        try:
            connect(sock, address)
        except BlockingIOError:
            raise OSError(errno.ECONNREFUSED, "Connection refused") from None

    monkeypatch.setattr(socket.socket, "connect", refusing)
    monkeypatch.setattr(os.path, "isdir", lambda x: "/proc" not in str(x) and is_directory(x))


@pytest.fixture
def launches(monkeypatch):
    launched = []
    monkeypatch.setattr(link_module, "launch", lambda path, *_: launched.append(path))
    return launched


def listen_in(directory, monkeypatch):
    directory.mkdir(0o700, parents=True)
    with monkeypatch.context() as patch:
        patch.chdir(directory)
        return local_sockets.listen("node.sock")


@pytest.mark.parametrize("temporary", ["", "t" * 100], ids=["usual", "long TMPDIR"])
def test_long_path_connects_without_chdir(tmp_path, monkeypatch, launches, temporary):
    directory = tmp_path / "OneDrive - Example Ltd" / ("ü" * 60)
    if temporary:
        monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / temporary))
    with listen_in(directory, monkeypatch) as node, monkeypatch.context() as patch:
        patch.delattr(os, "chdir")
        patch.delattr(os, "fchdir")
        with closing(DirectoryLink(f"dir:{directory}")) as link:
            assert link.poll(0)
        node.accept()[0].close()
    assert (launches, (directory / "node.sock").is_socket()) == ([], True)


def test_node_with_a_full_backlog_is_waited_for_and_a_dead_one_replaced(
    tmp_path, monkeypatch, launches
):
    directory = tmp_path / "jobs"
    with closing(DirectoryLink(f"dir:{directory}")) as link:
        with listen_in(directory, monkeypatch) as node, ExitStack() as waiting:
            node.listen(1)
            with pytest.raises(BlockingIOError):
                list(map(waiting.enter_context, iter(link.connect, None)))
            assert (link.poll(0), launches) == (True, [])
        assert (link.poll(0), launches) == (False, [directory])


def test_archive_flushes_the_drive_cache(tmp_path):
    with closing(database.open_for_writing(tmp_path)) as db:
        assert database.scalar(db, "PRAGMA fullfsync") == 1
