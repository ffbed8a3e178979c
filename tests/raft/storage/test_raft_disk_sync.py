"""The real disk uses the call that makes data durable on each operating system."""

import errno
import os
from contextlib import closing

import pytest

from timeball.cluster.raft.storage.filesystem import RealDisk

fcntl = pytest.importorskip("fcntl", reason="needs Unix: it replaces calls of fcntl")
F_FULLFSYNC = 51
"""Its value on macOS."""


@pytest.fixture
def calls(monkeypatch):
    """The names of the sync calls that are made."""
    made = []
    monkeypatch.delattr(fcntl, "F_FULLFSYNC", raising=False)
    for name in ("fsync", "fdatasync"):
        monkeypatch.setattr(os, name, lambda _, name=name: made.append(name), raising=False)
    return made


def offer_full_sync(monkeypatch, calls, error=0):
    def call(fd, command):
        assert command == F_FULLFSYNC
        calls.append("F_FULLFSYNC")
        if error:
            raise OSError(error, os.strerror(error))

    monkeypatch.setattr(fcntl, "F_FULLFSYNC", F_FULLFSYNC, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", call)


def sync_file_and_directory(directory):
    with closing(RealDisk().create(directory / "journal")) as file:
        file.sync()
    RealDisk().sync_directory(directory)


def test_linux_uses_fdatasync_for_files(tmp_path, calls):
    sync_file_and_directory(tmp_path)
    assert calls == ["fdatasync", "fsync"]


def test_a_system_without_fdatasync_uses_fsync(tmp_path, calls, monkeypatch):
    monkeypatch.delattr(os, "fdatasync")
    sync_file_and_directory(tmp_path)
    assert calls == ["fsync", "fsync"]


def test_macos_sync_flushes_the_drive_cache(tmp_path, calls, monkeypatch):
    offer_full_sync(monkeypatch, calls)
    sync_file_and_directory(tmp_path)
    assert calls == ["F_FULLFSYNC"] * 2


@pytest.mark.parametrize("error", [errno.ENOTSUP, errno.ENOTTY, errno.EINVAL])
def test_file_system_without_full_sync_falls_back_to_fsync(tmp_path, calls, monkeypatch, error):
    offer_full_sync(monkeypatch, calls, error)
    sync_file_and_directory(tmp_path)
    assert calls == ["F_FULLFSYNC", "fsync"] * 2


def test_a_failed_full_sync_is_not_hidden_by_a_second_sync(tmp_path, calls, monkeypatch):
    offer_full_sync(monkeypatch, calls, errno.EIO)
    with pytest.raises(OSError, match="journal"):
        sync_file_and_directory(tmp_path)
    assert calls == ["F_FULLFSYNC"]
