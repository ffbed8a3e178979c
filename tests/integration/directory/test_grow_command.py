"""`timeball grow` changes nothing on a mistake, and can be repeated after any failure."""

import errno
import shutil

import pytest
from click.testing import CliRunner

from support.directories import CREATE, payloads, refusal
from timeball.client.cli import main


@pytest.fixture
def run(product, monkeypatch):
    def run(command, code=0):
        result = CliRunner().invoke(main, command)
        assert result.exit_code == code, result.output
        return result.output

    monkeypatch.chdir(product.root)
    product.python("-c", CREATE)
    return run


def test_mistakes_leave_the_directory_as_it_is(product, run):
    run("init three --local")
    run("init named --name shop")
    run(f"init inside --data-dir {product.jobs}/{{node}}")
    run("init used")
    product.write("used/data/a/journal-1", "")
    for config, code, text in [
        ("three", 2, "add the other nodes later"),
        ("named", 2, "the cluster 'timeball'"),
        ("inside", 2, "choose a place outside"),
        ("used", 3, "is not empty"),
    ]:
        assert text in run(f"grow dir:data/jobs --config {config}/timeball.toml", code)
    assert "check the path" in run("grow dir:data/job --config used/timeball.toml", 3)
    assert "write dir:" in run("grow data/jobs --config used/timeball.toml", 2)
    assert payloads(product.url) == [1]


def test_interrupted_move_is_finished_and_never_reaches_a_second_cluster(product, run, monkeypatch):
    def full(*_paths):
        raise OSError(errno.ENOSPC, "No space left on device")

    product.write("data/jobs/settings.toml", "[archive]\nkeep_ms = 7_776_000_000")
    for name in ("small", "prod", "second"):
        run(f"init {name}")
    with monkeypatch.context() as patch:
        patch.setattr(shutil, "copy", full)
        for name in ("small", "prod"):
            assert "run this again" in run(f"grow dir:data/jobs --config {name}/timeball.toml", 3)
    assert "moved to a cluster" in refusal(product.url)
    for _ in range(2):
        assert "sets archive.keep_ms" in run("grow dir:data/jobs --config prod/timeball.toml")
    assert "already moved" in run("grow dir:data/jobs --config second/timeball.toml", 3)
    (kept,) = (product.jobs / "backups").iterdir()
    assert payloads(f"dir:{kept}") == payloads(f"dir:{product.root}/prod/data") == [1]
