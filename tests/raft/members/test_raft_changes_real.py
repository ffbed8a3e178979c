"""Changes of the members on real sockets and disks."""

import asyncio
import random
import shutil
import time

import pytest

from support.raft_harness import ListMachine
from timeball.cluster.dev.local_cluster import free_ports
from timeball.cluster.raft.config import RaftSettings
from timeball.cluster.raft.consensus import Consensus
from timeball.cluster.raft.errors import ChangeRefused, NotLeader, OutcomeUnknown
from timeball.cluster.raft.members import ClusterMember, Members
from timeball.cluster.raft.storage.metadata import cluster_id
from timeball.cluster.raft.transport.tcp import TcpNetwork

pytestmark = pytest.mark.slow
IDENTITY = cluster_id("timeball", "a")


class Nodes:
    """A cluster that began with node `a` alone."""

    def __init__(self, directory):
        self.directory = directory
        self._ports = free_ports(8)
        self.addresses = {name: self.new_address() for name in "abcd"}
        self.up = {}

    def new_address(self):
        return "127.0.0.1", self._ports.pop()

    async def start(self, name, file, secret=b"the secret of the cluster", founds=False):
        node = self.up[name] = Consensus(
            name,
            Members.first(ClusterMember(one, self.addresses[one]) for one in file),
            self.directory / name,
            secret,
            ListMachine(),
            RaftSettings(min_free_bytes=1, election_min_s=0.2, election_max_s=0.4),
            clock=time.monotonic,
            rng=random.Random(),
            cluster_id=IDENTITY,
            join=name != "a" and not founds,
        )
        await node.start()
        return node

    async def stop(self, *names):
        for name in names:
            await self.up.pop(name).stop()

    async def change(self, method, *arguments):
        """Repeat a change on the current leader until it is made."""
        async with asyncio.timeout(30):
            while True:
                for node in [one for one in self.up.values() if one.leading_term]:
                    try:
                        return await getattr(node, method)(*arguments)
                    except ChangeRefused, NotLeader, OutcomeUnknown:
                        continue
                await asyncio.sleep(0.01)

    async def add(self, name, file):
        await self.change("add_member", name, self.addresses[name], "")
        node = await self.start(name, file)
        await until(
            lambda: node.members.index and name in node._engine.member_tracker.committed.voters
        )


@pytest.fixture
async def nodes(tmp_path):
    nodes = Nodes(tmp_path)
    yield nodes
    await nodes.stop(*nodes.up)


async def until(condition):
    async with asyncio.timeout(20):
        while not condition():  # noqa: ASYNC110 - other nodes set no event here
            await asyncio.sleep(0.01)


async def test_nodes_find_each_other_after_missed_changes_and_moves(nodes):
    await nodes.start("a", "a")
    await nodes.add("b", "ab")
    await nodes.add("c", "ac")
    await nodes.stop("b")
    await nodes.add("d", "ad")
    await nodes.change("remove_member", "a")
    await until(lambda: nodes.up["a"].halted)
    assert "was removed" in nodes.up["a"].halted
    await nodes.stop("a")
    nodes.addresses["b"] = nodes.new_address()
    await nodes.change("move_member", "b", nodes.addresses["b"], None)
    await nodes.stop("c")
    b = await nodes.start("b", "ab")  # it knows a and c, and only d is up
    await until(lambda: b.quorum_seen and b.members.voters == list("bcd"))
    await nodes.stop("b", "d")
    nodes.addresses.update(b=nodes.new_address(), d=nodes.new_address())
    for name in "bd":  # a majority has moved, and only the files say so
        await nodes.start(name, "bcd")
    await nodes.change("move_member", "d", nodes.addresses["d"], None)


async def test_node_follows_the_leader_whose_removal_it_could_not_commit(nodes):
    for name in "abc":
        await nodes.start(name, "abc", founds=True)
    await until(lambda: all(one.applied_index and one.quorum_seen for one in nodes.up.values()))
    await nodes.change("transfer_leadership", "a")
    await until(lambda: nodes.up["a"].leading_term)
    engine = nodes.up["a"]._engine
    engine._network.send = lambda _peer, _message: False
    engine.leadership.change_members(engine.members.without("b", engine.last_index + 1, 0))
    await nodes.stop("a")
    await nodes.change("transfer_leadership", "b")

    a = await nodes.start("a", "abc", founds=True)
    assert a.members.names == ["a", "c"]
    await until(lambda: a.members.names == list("abc"))


async def test_emptied_node_that_started_a_second_cluster_halts_when_the_first_reaches_it(nodes):
    await nodes.start("a", "a")
    await nodes.add("b", "ab")
    await nodes.stop("b", "a")
    shutil.rmtree(nodes.directory / "a")
    a = await nodes.start("a", "a")
    await until(lambda: a.leading_term)
    index = a.append(b"accepted")
    await until(lambda: a.applied_index >= index)
    b = await nodes.start("b", "ab")
    await until(lambda: a.halted)
    assert "join = true" in a.halted
    assert f"exist only in {nodes.directory / 'a'}: do not delete it" in a.halted
    assert b.halted is None
    await nodes.stop("a")
    nodes.addresses["a"] = nodes.new_address()  # as the message advises
    a = await nodes.start("a", "a")
    await until(lambda: a.leading_term)
    assert a._machine.entries() == [b"accepted"]


async def test_single_node_without_a_secret_neither_adds_nor_admits_a_peer(nodes):
    a = await nodes.start("a", "a", secret=b"")
    with pytest.raises(ChangeRefused, match="cannot authenticate"):
        await a.add_member("b", nodes.addresses["b"], "")
    own = {"b": nodes.addresses["b"]}
    peer = TcpNetwork("b", own, IDENTITY, b"", RaftSettings(), time.monotonic, random.Random(1))
    peer.set_members(Members((ClusterMember("a", nodes.addresses["a"]),), index=1))
    connected = []

    class Receiver:
        on_connected = on_disconnected = on_receiving = connected.append

        def on_message(self, peer, message): ...

    await peer.start(Receiver())
    try:
        await until(lambda: a._network.refusals or connected)
    finally:
        await peer.stop()
    assert connected == []
