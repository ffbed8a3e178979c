"""Mutual TLS between Raft peers on real sockets: who is admitted, and in which modes."""

import asyncio
import logging
import random
import ssl
import time

import msgspec
import pytest

from support.certificates import authority_of, hosts, install, sign, tls_settings
from timeball.cluster.dev.local_cluster import free_ports
from timeball.cluster.raft.config import RaftSettings
from timeball.cluster.raft.members import ClusterMember, Members, Removal
from timeball.cluster.raft.transport.handshake import VERSION, Hello
from timeball.cluster.raft.transport.messages import Append, RemovalNotice
from timeball.cluster.raft.transport.tcp import TcpNetwork
from timeball.cluster.tls import pem
from timeball.cluster.tls.node_tls import NodeTls

SECRET = b"the secret of the cluster"


class Peer:
    """A network and what it has received."""

    def __init__(self, name, members, tls, secret):
        self.connected, self.messages = [], []
        clock = asyncio.get_running_loop().time
        settings = RaftSettings(handshake_timeout_s=30, idle_timeout_s=30)
        self.network = TcpNetwork(
            name, members, "cluster", secret, settings, clock, random.Random(name), tls=tls
        )

    def on_message(self, peer, message):
        self.messages.append((peer, message))

    def on_connected(self, peer):
        self.connected.append(peer)

    def on_receiving(self, peer): ...

    def on_disconnected(self, peer): ...


@pytest.fixture
async def start():
    """Start a node. With `dials=False` its peers' addresses are closed ports."""
    *ports, closed = free_ports(4)
    members = {name: ("127.0.0.1", port) for name, port in zip("abc", ports, strict=True)}
    peers = []

    async def start(name, tls, *, dials=True, secret=SECRET):
        known = members if dials else dict.fromkeys(members, ("127.0.0.1", closed))
        peers.append(Peer(name, {**known, name: members[name]}, tls, secret))
        await peers[-1].network.start(peers[-1])
        return peers[-1]

    start.members = members
    yield start
    for peer in peers:
        await peer.network.stop()


@pytest.fixture
def settings(tmp_path):
    return tls_settings(tmp_path)


async def until(condition):
    async with asyncio.timeout(20):
        while not condition():  # noqa: ASYNC110 - sockets set no event
            await asyncio.sleep(0.005)


async def assert_talk(a, b):
    await until(lambda: a.connected and b.connected)
    large = Append(1, 0, 0, 0, [(1, random.randbytes(1_000_000))])
    a.network.send("b", large)
    b.network.send("a", large)
    await until(lambda: a.messages and b.messages)
    assert (a.messages, b.messages) == ([("b", large)], [("a", large)])


NEIGHBOURS = [(None, "accept"), ("accept", "prefer"), ("prefer", "require")]


@pytest.mark.parametrize("modes", [*NEIGHBOURS, *(pair[::-1] for pair in NEIGHBOURS)], ids=str)
async def test_peers_in_adjacent_tls_modes_connect_in_either_direction(
    start, settings, tmp_path, modes
):
    first, second = (
        mode and NodeTls(tls_settings(tmp_path, mode=mode, certificates=False), name)
        for name, mode in zip("ab", modes, strict=True)
    )
    await assert_talk(await start("a", first, dials=False), await start("b", second))


def after_removal_of_b(start, at_s):
    nodes = tuple(ClusterMember(name, address) for name, address in start.members.items())
    return Members(nodes, (Removal("b", 5, int(at_s * 1000)),), 9)


async def test_certificate_from_before_a_removal_is_refused_when_the_name_returns(start, settings):
    a = await start("a", NodeTls(settings, "a"))
    a.network.set_members(after_removal_of_b(start, time.time() + 60))
    b = await start("b", NodeTls(settings, "b"))
    await until(lambda: a.connected or b.messages)
    assert a.connected == []
    assert b.messages[0] == ("a", RemovalNotice(0, 5, added_again=False))
    a.network.set_members(after_removal_of_b(start, time.time() - 3600))
    await until(lambda: a.connected)


async def test_removal_closes_the_connection_of_a_certificate(start, settings):
    a = await start("a", NodeTls(settings, "a"), dials=False)
    b = await start("b", NodeTls(settings, "b"))
    await until(lambda: a.connected and b.connected)
    a.network.set_members(after_removal_of_b(start, time.time() + 60))
    b.network.send("a", Append(1, 0, 0, 0, []))
    await until(lambda: a.messages or b.messages)
    assert a.messages == []


async def test_tls_peers_need_no_secret_and_may_be_identified_by_host(start, settings):
    install(settings, "b", *sign(authority_of(settings), hosts("b.test")))
    a = await start("a", NodeTls(settings, "a"), secret=b"", dials=False)
    await assert_talk(a, await start("b", NodeTls(settings, "b"), secret=b""))


async def assert_rejected(start, caplog, tls, other, dials, reason):
    """Node a rejects whoever runs as node b with `other`, repeatedly, and logs it once."""
    caplog.set_level(logging.WARNING)
    a = await start("a", tls, dials=dials)
    b = await start("b", other, dials=not dials)
    await until(lambda: a.network.refusals >= 3 or a.connected)
    assert a.connected == b.connected == []
    lines = [line for line in caplog.messages if line.startswith("node a:") and reason in line]
    assert 1 <= len(lines) < 3
    assert "at 127.0.0.1 port" in lines[0]


@pytest.mark.parametrize("dials", [True, False])
async def test_a_peer_with_a_foreign_certificate_is_refused(
    start, settings, tmp_path, caplog, dials
):
    foreign = tls_settings(tmp_path / "foreign")
    both = [authority_of(foreign).certificate, authority_of(settings).certificate]
    foreign.tls_files("b").ca_file.write_bytes(pem.certificates_pem(both))
    tls, other = NodeTls(settings, "a"), NodeTls(foreign, "b")
    await assert_rejected(start, caplog, tls, other, dials, "its certificate is not trusted")
    await until(lambda: "it rejected this node's certificate" in caplog.text)


@pytest.mark.parametrize("dials", [True, False])
async def test_a_peer_with_another_nodes_certificate_is_refused(start, settings, caplog, dials):
    tls, other = NodeTls(settings, "a"), NodeTls(settings, "c")
    await assert_rejected(start, caplog, tls, other, dials, "does not belong to node b")


async def test_shared_secret_is_rejected_once_tls_is_required(start, settings, caplog):
    await assert_rejected(start, caplog, NodeTls(settings, "a"), None, False, "does not use TLS")


async def test_node_without_tls_reports_that_its_peer_uses_tls(start, settings, caplog):
    await assert_rejected(start, caplog, None, NodeTls(settings, "b"), False, "no [tls] table")


async def test_a_peer_without_a_certificate_is_refused(start, settings, caplog):
    a = await start("a", NodeTls(settings, "a"), dials=False)
    context = ssl.create_default_context(cafile=settings.tls_files("a").ca_file)
    _, writer = await asyncio.open_connection(*start.members["a"], ssl=context)
    hello = msgspec.msgpack.encode(Hello(VERSION, "cluster", "", "b", "a", b"n" * 32))
    writer.write(len(hello).to_bytes(4, "big") + hello)
    await until(lambda: a.network.refusals)
    writer.transport.abort()
    assert a.connected == []
    assert "did not return a certificate" in caplog.text


async def test_a_peer_is_admitted_without_a_restart_once_its_ca_is_trusted(
    start, settings, tmp_path
):
    newer = tls_settings(tmp_path / "newer")
    both = pem.certificates_pem([authority_of(one).certificate for one in (settings, newer)])
    newer.tls_files("b").ca_file.write_bytes(both)
    tls = NodeTls(settings, "a")
    a, b = await start("a", tls, dials=False), await start("b", NodeTls(newer, "b"))
    await until(lambda: a.network.refusals)
    settings.tls_files("a").ca_file.write_bytes(both)
    tls.reload()
    await assert_talk(a, b)
