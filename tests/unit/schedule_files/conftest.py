"""The command line, connected to a real node in virtual time."""

from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from timeball.client.cli import context, main
from timeball.client.testing import SyncVirtualCluster


@pytest.fixture
def cluster(monkeypatch):
    with SyncVirtualCluster() as cluster:
        monkeypatch.setattr(context, "asyncio", SimpleNamespace(run=cluster._run))
        monkeypatch.setattr(context, "Client", lambda *_, **__: cluster._cluster.client())
        yield cluster


@pytest.fixture
def schedule(cluster, tmp_path, monkeypatch):
    """Run `timeball schedule WORDS`. `text` is first saved as the file that WORDS name."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TZ", "UTC")

    def run(words, text=None, *, code=0):
        if text is not None:
            data = text if isinstance(text, bytes) else text.encode()
            (tmp_path / words.split()[1]).write_bytes(data)
        result = CliRunner().invoke(main, ["schedule", *words.split()], catch_exceptions=False)
        assert result.exit_code == code, result.output
        return result

    return run


@pytest.fixture
def jobs(cluster):
    """Return the cluster's recurring jobs by name."""
    client = cluster.client()
    return lambda: {view.name: view.job for view in client.schedules()}
