"""`timeball dev` beside another project's, and on a busy machine."""

import asyncio
import re
import socket
from contextlib import closing
from types import SimpleNamespace

import pytest

from support.commands_on_files import contents, timeball
from support.tasks.worker_programs import free_dev_port
from timeball.client.api.connection import DEFAULT_URLS, resolve
from timeball.client.testing import VirtualCluster
from timeball.cluster.cli import server
from timeball.cluster.dev import local_cluster
from timeball.cluster.dev.local_cluster import LocalCluster, NodeFailed
from timeball.cluster.raft.storage.filesystem import RealDisk
from timeball.cluster.state.schema.feature_levels import SUPPORTED_LEVEL


@pytest.fixture
def dev(tmp_path, monkeypatch):
    """Run the command, which prints its nodes' addresses instead of starting them."""

    async def develop(cluster, _):
        cluster._check_ports()
        print(*(f"{node.http.port}/{node.raft.port}" for node in cluster.settings.nodes))

    monkeypatch.setattr(server, "_develop", develop)
    return lambda *options, code=0: timeball("dev", "--data", tmp_path, *options, code=code)


def ports(base):
    return " ".join(f"{port}/{port + 100}" for port in range(base, base + 3))


@pytest.mark.parametrize("has_run_before", [False, True])
@pytest.mark.parametrize("taken", [0, 102])
def test_a_second_project_gets_a_remedy_that_works(dev, tmp_path, has_run_before, taken):
    base = free_dev_port()
    if has_run_before:
        dev("--base-port", base)
    before = contents(tmp_path)
    with socket.create_server(("127.0.0.1", base + taken)):
        error = dev("--base-port", base, code=2)
        assert contents(tmp_path) == before
        (other,) = map(int, re.findall(r"--base-port (\d+)", error))
        assert f"TIMEBALL_URLS=http://127.0.0.1:{other}," in error
        assert dev("--base-port", other) == ports(other)
        assert dev() == ports(other)


@pytest.mark.usefixtures("dev")
def test_programs_find_the_dev_cluster_of_their_project(tmp_path, monkeypatch):
    base, project = free_dev_port(), tmp_path / "second"
    (project / "src" / "other" / "timeball-data").mkdir(parents=True)
    monkeypatch.delenv("TIMEBALL_URLS", raising=False)
    monkeypatch.chdir(project)
    timeball("dev", "--base-port", base)
    own = tuple(f"http://127.0.0.1:{base + n}" for n in range(3))
    expected = {"..": DEFAULT_URLS, "src/other": DEFAULT_URLS, "src": own, ".": own}
    for directory, urls in expected.items():
        monkeypatch.chdir(project / directory)
        assert resolve(None).urls == urls
    (project / "timeball-data" / "ports").write_text("80@example.invalid")
    assert resolve(None).urls == DEFAULT_URLS


@pytest.mark.usefixtures("dev")
@pytest.mark.parametrize(
    ("options", "ignored"),
    [([], "timeball-data"), (["--sample"], "timeball-data"), (["--data=new"], "new")],
)
def test_git_ignores_the_data_but_no_directory_of_the_user(options, ignored, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "timeball-data").mkdir()
    timeball("dev", "--base-port", free_dev_port(), *options)
    timeball("dev", "--base-port", free_dev_port(), "--data=.")
    found = {path.parent.name: path.read_text() for path in tmp_path.rglob(".gitignore")}
    assert found == {ignored: "*\n"}


def test_new_ports_may_overlap_the_old_ones_and_keep_other_settings(dev, tmp_path):
    base, config = free_dev_port(), tmp_path / "timeball.toml"
    http_ports = [base - 1, base, base + 1]
    local_cluster.write_config(config, http_ports=http_ports, raft_ports=[1, 12, 123])
    before = config.read_text(), config.stat().st_mode
    assert dev("--base-port", base) == ports(base)
    assert re.sub(r":\d+", "", config.read_text()) == re.sub(r":\d+", "", before[0])
    assert config.stat().st_mode == before[1]


def test_the_ports_of_a_running_dev_cluster_are_not_changed(dev, tmp_path):
    dev("--base-port", free_dev_port())
    with closing(RealDisk().lock(tmp_path / "b")):
        before = contents(tmp_path)
        assert "is already running" in dev("--base-port", free_dev_port(), code=2)
        assert contents(tmp_path) == before


class SlowNodes(LocalCluster):
    """Its nodes respond after five minutes."""

    async def _start_process(self, options, log):
        self.ready_at = asyncio.get_running_loop().time() + 300
        return SimpleNamespace(pid=0, returncode=None, wait=asyncio.Event().wait)

    async def is_ready(self, name):
        return asyncio.get_running_loop().time() >= self.ready_at

    async def view(self, name):
        view = {"node": name, "serving": True, "term": 1, "feature_level": SUPPORTED_LEVEL}
        return SimpleNamespace(**view) if await self.is_ready(name) else None

    async def close(self):
        pass


@pytest.fixture
async def slow(tmp_path, monkeypatch):
    monkeypatch.setattr(local_cluster, "POLL_S", 5)
    async with VirtualCluster():  # for its virtual time
        yield SlowNodes.in_directory(tmp_path)


async def test_dev_waits_while_its_nodes_are_starting_and_says_so(slow, capsys):
    running = asyncio.create_task(server._run_all(slow, []))
    await asyncio.sleep(310)
    assert running.cancel(), running.exception()
    output = capsys.readouterr().out
    assert "still waiting for node a to be ready" in output
    assert f"export TIMEBALL_URLS={','.join(slow.urls)}\n" in output
    assert "Press Ctrl-C" in output


async def test_dev_stops_waiting_when_any_node_exits(slow):
    running = asyncio.create_task(server._run_all(slow, []))
    await asyncio.sleep(1)
    slow._processes["c"].returncode = 3
    with pytest.raises(NodeFailed, match="node c exited with code 3"):
        await asyncio.wait_for(running, 60)
