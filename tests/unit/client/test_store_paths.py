"""A store's directory may be written as this system writes paths, with a drive on Windows."""

from pathlib import Path

import pytest

from timeball.client.store import objects


@pytest.mark.parametrize("write", [str, Path.as_posix, Path.as_uri])
def test_store_finds_its_directory(tmp_path, monkeypatch, write):
    monkeypatch.setattr(objects, "Directory", Path)
    directory = tmp_path / "large values"
    assert objects.Store(f"{write(directory)}?keep=1h").backend == directory
