"""The node of a directory notices at once that the directory has been deleted."""

import shutil
from contextlib import closing
from pathlib import Path

import pytest

from timeball.client.runtime.directory_layout import DATA
from timeball.cluster.directory.takeover import HeldDisk


def test_sync_fails_as_soon_as_the_directory_is_deleted(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    disk = HeldDisk()
    with closing(disk.lock_data()), closing(disk.create(Path(DATA, "journal"))) as journal:
        journal.append(b"first")
        journal.sync()
        journal.append(b"second")
        shutil.rmtree(DATA)
        with pytest.raises(OSError, match="has been deleted"):
            journal.sync()
