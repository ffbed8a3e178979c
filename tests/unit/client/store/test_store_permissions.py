"""A store in a directory is private, unless that directory was set up for several users."""

import os
import stat

import pytest

from timeball.client.store.backends import Directory

NOBODY = 65_534
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")


@pytest.fixture(autouse=True, params=[0o022, 0o002])
def umask(request):
    before = os.umask(request.param)
    yield request.param
    os.umask(before)


def put(root):
    Directory(root).put("folder/object", memoryview(b"x"))
    return [path.stat() for path in (root, root / "folder", root / "folder/object")]


def modes(root):
    return [stat.S_IMODE(status.st_mode) for status in put(root)]


def test_new_store_is_private(tmp_path):
    tmp_path.chmod(0o775)
    assert modes(tmp_path / "store") == [0o700, 0o700, 0o600]


@pytest.mark.parametrize(
    "expected",
    [
        [0o755, 0o700, 0o600],
        [0o750, 0o700, 0o600],
        [0o775, 0o770, 0o660],
        [0o2775, 0o2770, 0o660],
        [0o2750, 0o2750, 0o640],
    ],
)
def test_only_a_group_that_shares_the_directory_reads_its_objects(tmp_path, expected):
    tmp_path.chmod(expected[0])
    assert modes(tmp_path) == expected


def test_new_store_in_the_directory_of_a_group_belongs_to_that_group(tmp_path, umask):
    tmp_path.chmod(0o2775)
    assert modes(tmp_path / "store") == [0o2770 & ~umask, 0o2770 & ~umask, 0o660 & ~umask]


@as_root
def test_owner_outside_the_group_still_reads_what_the_group_writes(tmp_path):
    os.chown(tmp_path, NOBODY, 0)
    tmp_path.chmod(0o775)
    assert modes(tmp_path) == [0o775, 0o775, 0o664]


@as_root
def test_what_root_writes_belongs_to_the_owner_of_the_store(tmp_path):
    os.chown(tmp_path, NOBODY, NOBODY)
    assert [status.st_uid for status in put(tmp_path)] == [NOBODY] * 3
