"""A directory as the configured store."""

import pytest

from support.object_stores import DirectoryStore


@pytest.fixture
def store(tmp_path, monkeypatch):
    store = DirectoryStore(tmp_path, "1h")
    monkeypatch.setenv("TIMEBALL_STORE", store.url)
    return store
