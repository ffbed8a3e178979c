"""`timeball server` reports to systemd when it has started, and no other node does."""

import socket
import subprocess
import sys
import uuid
from contextlib import contextmanager
from urllib.request import urlopen

import pytest

from support.directories import CREATE, processes_in, until
from support.real_clusters import RealCluster


@contextmanager
def notifications(address, monkeypatch):
    """Yield a socket like systemd's. Processes that start meanwhile get its address."""
    monkeypatch.setenv("NOTIFY_SOCKET", address)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(address.replace("@", "\0"))
        manager.settimeout(60)
        yield manager


@contextmanager
def first_of_three_nodes(directory):
    cluster = RealCluster.in_directory(directory, secure=False)
    command = [sys.executable, "-P", "-m", "timeball.client.cli", "server"]
    command += ["--config", cluster.config, "--node", "a"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as node:
        try:
            yield node, cluster.url("a")
        finally:
            node.terminate()
            node.communicate()
    assert node.returncode == 0


def assert_nothing_was_sent(manager):
    manager.setblocking(False)
    with pytest.raises(BlockingIOError):
        manager.recv(100)


@pytest.mark.parametrize("prefix", ["@", "{}/"], ids=["abstract", "file"])
def test_first_node_of_three_reports_once_it_listens(prefix, tmp_path, monkeypatch):
    address = prefix.format(tmp_path) + uuid.uuid4().hex[:8]
    with notifications(address, monkeypatch) as manager, first_of_three_nodes(tmp_path) as (_, url):
        assert manager.recv(100) == b"READY=1"
        with urlopen(f"{url}/healthz") as response:
            assert response.status == 200


def test_node_that_cannot_report_says_so_and_serves(tmp_path, monkeypatch):
    monkeypatch.setenv("NOTIFY_SOCKET", f"@{uuid.uuid4()}")
    with first_of_three_nodes(tmp_path) as (node, url):
        assert any("cannot report to systemd" in line for line in node.stderr)
        with urlopen(f"{url}/healthz") as response:
            assert response.status == 200


@pytest.mark.real_commands
async def test_nodes_of_a_development_cluster_do_not_report(tmp_path, monkeypatch):
    with notifications(f"@{uuid.uuid4()}", monkeypatch) as manager:
        async with RealCluster.in_directory(tmp_path):
            assert_nothing_was_sent(manager)


def test_node_of_a_directory_does_not_report(tmp_path, monkeypatch):
    monkeypatch.setenv("TIMEBALL_URLS", f"dir:{tmp_path}/jobs")
    with notifications(f"@{uuid.uuid4()}", monkeypatch) as manager:
        subprocess.run([sys.executable, "-P", "-c", CREATE], check=True)
        until(lambda: not processes_in(tmp_path))
        assert_nothing_was_sent(manager)
