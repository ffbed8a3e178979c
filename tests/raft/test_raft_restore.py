"""Restored nodes bootstrap a cluster only with each other, and join no other cluster."""

import asyncio
from pathlib import Path

import pytest

from support.raft_harness import Cluster, ListMachine, virtual
from timeball.cluster.backup.restore import write_data_directory
from timeball.cluster.raft.storage.metadata import ORIGIN, cluster_id, founding_id, foundings_agree
from timeball.cluster.raft.transport.messages import Introduction

BASE = 2**34


def restore(cluster, names, content=b"backup"):
    for name in names:
        state = ListMachine()
        state.apply(BASE, content)
        state.applied_index = BASE
        identity = cluster_id(cluster.settings.cluster, cluster.members)
        cluster[name].disk.wipe()
        write_data_directory(cluster[name].disk, Path("/data"), state, identity, name)


@virtual
async def test_restored_nodes_form_a_cluster_that_continues_the_log():
    cluster = Cluster("abcde")
    restore(cluster, "abcde")
    await cluster.start()
    assert await cluster.propose(b"new") > BASE
    for name in "abcde":
        cluster.kill(name, power_lost=True)
    await cluster.start()
    await cluster.propose(b"after a restart")


@pytest.mark.parametrize("other", [None, b"another backup"])
@virtual
async def test_restored_nodes_form_no_cluster_with_an_empty_node_or_another_backup(other):
    cluster = Cluster()
    restore(cluster, "ab")
    if other:
        restore(cluster, "c", other)
    await cluster.start()
    await asyncio.sleep(10)
    assert {member.consensus.standing for member in cluster.members.values()} == {"blank"}
    assert cluster["a"].consensus.obstacle.endswith("waiting for nodes: c")
    assert "restored from a backup" in cluster["c"].consensus.obstacle
    cluster.kill("c")
    restore(cluster, "c")
    await cluster.start("c")
    await cluster.propose(b"new")


@virtual
async def test_a_restored_node_does_not_join_the_old_cluster():
    cluster = await Cluster().start()
    await cluster.propose(b"old")
    cluster.kill("c")
    restore(cluster, "c")
    await cluster.start("c")
    await asyncio.sleep(10)
    assert cluster.leader is not None
    node = cluster["c"].consensus
    assert (node.standing, node.leader, node.last_index) == ("blank", None, BASE)
    assert "waiting for nodes: a, b" in node.obstacle


@pytest.mark.parametrize("restored_again", [False, True])
@virtual
async def test_a_replaced_disk_joins_a_restored_cluster_and_catches_up_before_it_votes(
    restored_again,
):
    cluster = Cluster()
    restore(cluster, "abc")
    await cluster.start()
    index = await cluster.propose(b"new")
    founders = cluster["c"].engine.storage.metadata.founders
    cluster.kill("c")
    cluster["c"].disk.wipe()
    if restored_again:
        restore(cluster, "c")
    await cluster.start("c")
    await cluster.wait(lambda: cluster["c"].consensus.standing == "voter")
    assert cluster["c"].consensus.last_index >= index
    assert cluster["c"].consensus.incarnation != founders["c"]
    await cluster.propose(b"more")
    assert cluster["c"].engine.storage.metadata.founders == founders


@virtual
async def test_restored_node_ignores_founders_from_another_backup():
    cluster = Cluster()
    restore(cluster, "a")
    await cluster.start("a")
    founders = {ORIGIN: 1, "a": cluster["a"].consensus.incarnation, "b": 2, "c": 3}
    cluster["a"].engine.membership.introduced("b", Introduction(1, 2, "voter", founders))
    assert cluster["a"].consensus.standing == "blank"


def test_handshake_rejects_peers_from_another_backup_or_bootstrap():
    empty, waiting, other_backup = ({}, {ORIGIN: 7}, {ORIGIN: 8})
    old, first, second = {"a": 1}, {ORIGIN: 7, "a": 1}, {ORIGIN: 7, "a": 2}

    def agree(one, other):
        ids = founding_id(one), founding_id(other)
        assert foundings_agree(*ids) == foundings_agree(*ids[::-1])
        return foundings_agree(*ids)

    assert all(agree(empty, other) for other in (empty, waiting, old, first))
    assert all(agree(waiting, other) for other in (waiting, first, second))
    assert not any(agree(waiting, other) for other in (old, other_backup))
    assert not any(agree(first, other) for other in (old, other_backup, second))
