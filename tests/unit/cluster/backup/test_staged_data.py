"""What a start does with the new data of a `recover`, `restore` or `grow` that was killed."""

import errno
import os
from contextlib import closing

import pytest

from timeball._system import files
from timeball.cluster.directory.stopped import make_place, prepare_start
from timeball.cluster.raft.errors import Misconfigured
from timeball.cluster.raft.storage.filesystem import RealDisk


@pytest.fixture
def data(tmp_path):
    for name in ("a", "a.new"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "metadata").write_text(name)
    return tmp_path / "a"


def test_start_makes_staged_data_unusable(data, tmp_path):
    prepare_start(data)
    assert (data / "metadata").read_text() == "a"
    data.rename(tmp_path / "deleted")
    prepare_start(data)
    assert not data.exists()
    assert [path.read_text() for path in tmp_path.glob("backups/unused-*/a/metadata")] == ["a.new"]


def test_staged_data_is_refused_unless_the_old_data_was_moved(data, tmp_path):
    data.rename(tmp_path / "deleted")
    os.utime(make_place(tmp_path, "before-restore"), (1e9, 1e9))  # of an earlier attempt
    place = make_place(tmp_path, "before-recovery")
    with pytest.raises(Misconfigured, match="may have run since"):
        prepare_start(data)
    (tmp_path / "deleted").rename(place / "a")
    prepare_start(data)
    assert (data / "metadata").read_text() == "a.new"


def test_start_leaves_the_staged_data_of_a_running_command_alone(data, tmp_path):
    with closing(RealDisk().lock(data)), pytest.raises(Misconfigured, match="in use"):
        prepare_start(data)
    assert (tmp_path / "a.new").exists()


def test_node_starts_although_it_cannot_move_staged_data(data, monkeypatch, caplog):
    def refuse(*_):
        raise OSError(errno.EROFS, "Read-only file system")

    monkeypatch.setattr(files, "replace", refuse)
    prepare_start(data)
    assert f"delete {data}.new" in caplog.text
