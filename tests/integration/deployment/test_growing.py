"""A secure single node grows to three and leaves; the result can be recovered and restored."""

import asyncio
import shutil

import pytest

from support.commands_on_files import timeball
from timeball.client import Client
from timeball.client.messages import Success
from timeball.cluster.config import load_settings
from timeball.cluster.config.editing import node_table
from timeball.cluster.dev.local_cluster import LocalCluster, free_ports
from timeball.cluster.health.member_list import JoinMarker
from timeball.cluster.server.exit_codes import EXIT_REMOVED

pytestmark = [pytest.mark.asyncio(loop_scope="session"), pytest.mark.real_commands]


def connect(cluster):
    return Client(cluster.urls, api_key=cluster.api_key, ca_file=cluster.ca_file)


async def command(cluster, *arguments):
    """Run `timeball cluster …`, which finds the configuration beside the CA file."""
    access = ("--url", ",".join(cluster.urls), "--ca-file", cluster.ca_file)
    key = ("--api-key-file", cluster.config.with_name("admin.key"))
    output = await asyncio.to_thread(timeball, "cluster", *arguments, *access, *key)
    cluster.settings = load_settings(cluster.config)
    return output


async def assert_has(cluster, names, execution_id):
    async with connect(cluster) as client:
        assert [one.name for one in (await client.members()).members if one.votes] == names
        assert (await client.execution(execution_id, consistency="strong")).result == "done"
        await client.create(payload="more")


async def test_one_node_grows_to_three_and_leaves_and_its_work_survives(tmp_path):
    cluster = LocalCluster.in_directory(tmp_path, names=["a"], secure=True)
    config, backup = cluster.config, tmp_path / "backup"
    async with cluster:
        async with connect(cluster) as client:
            await client.create(payload="first")
            (first,) = (await client.claim(worker="w", wait_ms=10_000)).executions
            await client.complete([Success(first.execution_id, first.token, result="done")])
        raft, http = (f"127.0.0.1:{port}" for port in free_ports(2))
        added = await command(cluster, "add", "b", "--raft", raft, "--http", http)
        assert f"timeball server --config {config} --node b" in added
        await cluster.start_node("b")
        assert "b is a voter" in await command(cluster, "add", "b", "--wait")
        await cluster.add_node("c")
        await command(cluster, "remove", "a")
        assert await cluster.wait("a") == EXIT_REMOVED
        assert "node c is the leader" in await command(cluster, "transfer", "c")
        await assert_has(cluster, ["b", "c"], first.execution_id)
        await command(cluster, "backup", backup)
        await cluster.caught_up()
    assert "a node without data joins it" in timeball("config", "check", config, "--node", "c")
    assert "a.pem" not in timeball("cert", "issue", "--config", config)

    # The file decides the members of a recovered or restored cluster.
    both, b = config.read_text(), cluster.settings.node("b")
    config.write_text(both.replace(node_table("b", b.raft, b.http), ""))
    timeball("recover", "--config", config, "--survivor", "c", "--force-new-cluster")
    async with LocalCluster(config) as recovered:
        await assert_has(recovered, ["c"], first.execution_id)

    config.write_text(both.replace('name = "b"', 'name = "a"'))
    for name in "ac":
        shutil.rmtree(tmp_path / name)
        output = timeball("restore", backup, "--config", config, "--node", name)
        assert "refused the certificates of removed nodes (a)" in output
    timeball("cert", "issue", "--config", config)
    async with LocalCluster(config) as restored:
        await assert_has(restored, ["a", "c"], first.execution_id)


async def test_emptied_first_node_with_its_original_file_starts_no_second_cluster(tmp_path):
    cluster = LocalCluster.in_directory(tmp_path, names=["a"], secure=True)
    original = cluster.config.read_text()
    async with cluster:
        await cluster.add_node("b")
    cluster.config.write_text(original)
    shutil.rmtree(tmp_path / "a")
    emptied = LocalCluster(cluster.config)
    try:
        await emptied.start_node("a")
        async with asyncio.timeout(120):
            while (view := await emptied.view("a")) is None:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        assert "waits to be contacted by its cluster" in view.obstacle
    finally:
        await emptied.close()
    assert (
        f"to start a new cluster, delete {cluster.config}.a.join"
        in emptied.log_path("a").read_text()
    )


async def test_join_marker_is_written_where_possible_and_deleted_for_a_single_node(tmp_path):
    settings = LocalCluster.in_directory(tmp_path, secure=True).settings
    (tmp_path / "a.join").symlink_to(tmp_path / "missing" / "file")
    marker = JoinMarker(settings, "a")
    marker.update(settings.nodes)
    assert marker.found() == [tmp_path / f"{settings.path.name}.a.join"]
    marker.update(settings.nodes[:1])
    assert marker.found() == []


async def test_named_join_marker_outlasts_the_disk_of_the_others(tmp_path, monkeypatch):
    monkeypatch.setenv("TIMEBALL_JOIN_MARKER", str(tmp_path / "a.join"))
    settings = LocalCluster.in_directory(tmp_path / "disk", secure=False).settings
    JoinMarker(settings, "a").update(settings.nodes)
    shutil.rmtree(tmp_path / "disk")
    assert JoinMarker(settings, "a").found() == [tmp_path / "a.join"]
