"""Nodes that cannot lead for lack of disk space say so, and a single one still serves backups."""

import asyncio
from io import BytesIO

import pytest

from support.auth_nodes import ADMIN, AuthNodes, read_stream
from support.raft_harness import virtual
from timeball.client.errors import TimeballError
from timeball.cluster.backup.restore import load_backup


async def fill_disks(nodes, free_bytes=0):
    for member in nodes.members.values():
        member.disk.capacity = member.disk.used + free_bytes
    await asyncio.sleep(20)


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("free_mib", [1, 100], ids=["full", "low"])
@virtual
async def test_single_node_without_space_backs_up_every_acknowledged_job(free_mib, restarts):
    nodes = await AuthNodes().start()
    key = await nodes.create_key("nightly", "backup")
    for _ in range(3):
        await nodes.admin("POST", "/v1/jobs", {})
    await fill_disks(nodes, free_mib * 2**20)
    if restarts:
        nodes.kill("a")
        await nodes.start("a")
        await asyncio.sleep(2)
    assert (await nodes.ask(None, "GET", "/readyz", node="a")).status == 503
    reply = await nodes.ask(key, "POST", "/v1/cluster/backup", node="a")
    assert reply.status == 200, reply
    assert load_backup(BytesIO(await read_stream(reply)))[0].jobs == 3


@pytest.mark.parametrize("names", ["a", "abc"])
@virtual
async def test_refusals_for_lack_of_space_name_the_disk(names):
    nodes = await AuthNodes(names).start()
    key = await nodes.create_key("operator", "admin")
    await fill_disks(nodes)
    assert "disk" in (await nodes.ask(None, "GET", "/readyz", node="a")).body["detail"]
    with pytest.raises(TimeballError, match="disk"):
        await nodes.client(key, "a").compact()


@virtual
async def test_one_of_three_nodes_without_space_serves_no_backup_on_its_own():
    nodes = await AuthNodes("abc").start()
    key = await nodes.create_key("nightly", "backup")
    await fill_disks(nodes)
    for secret in (key, ADMIN):
        reply = await nodes.ask(secret, "POST", "/v1/cluster/backup", node="a")
        assert (reply.status, "disk" in reply.body["detail"]) == (503, True)
