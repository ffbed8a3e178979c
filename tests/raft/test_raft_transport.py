"""The transport on real sockets: members connect, and unauthenticated peers get nothing."""

import asyncio
import pickle
import random
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from typing import Any

import msgspec
import pytest
import pytest_asyncio

from timeball.cluster.raft.config import RaftSettings
from timeball.cluster.raft.transport.connection import PeerConnection
from timeball.cluster.raft.transport.handshake import (
    MAX_HANDSHAKE_FRAME,
    VERSION,
    Challenge,
    FrameMac,
    Hello,
    PeerRejected,
    Proof,
    Transcript,
)
from timeball.cluster.raft.transport.messages import (
    Append,
    AppendReply,
    Message,
    SnapshotChunk,
    TimeoutNow,
)
from timeball.cluster.raft.transport.tcp import TcpNetwork

SECRET = b"the secret of the cluster"
CLUSTER = "c" * 32
STEP_S = 0.01
SETTINGS = RaftSettings(handshake_timeout_s=0.3, max_unauthenticated=5, idle_timeout_s=0.8)


class Receiver:
    def __init__(self) -> None:
        self.messages: list[tuple[str, Message]] = []
        self.connected: list[str] = []
        self.disconnected: list[str] = []
        self.receiving: list[str] = []

    def on_message(self, peer: str, message: Message) -> None:
        self.messages.append((peer, message))

    def on_connected(self, peer: str) -> None:
        self.connected.append(peer)

    def on_receiving(self, peer: str) -> None:
        self.receiving.append(peer)

    def on_disconnected(self, peer: str) -> None:
        self.disconnected.append(peer)


def free_ports(count: int) -> list[int]:
    sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    ports = [s.getsockname()[1] for s in sockets]
    for s in sockets:
        s.close()
    return ports


class Net:
    """Members on loopback, started one by one."""

    def __init__(self, names: str = "ab") -> None:
        ports = free_ports(len(names))
        self.members = {n: ("127.0.0.1", p) for n, p in zip(names, ports, strict=True)}
        self.networks: dict[str, TcpNetwork] = {}
        self.receivers: dict[str, Receiver] = {}
        self.writers: list[asyncio.StreamWriter] = []
        self.foundings: dict[str, str] = {}
        self.now_s = 0.0

    async def keep_time(self) -> None:
        """Advance the members' clock in steps, so that it stands still while the host stalls."""
        while True:
            await asyncio.sleep(STEP_S)
            self.now_s += STEP_S

    async def start(self, name: str, secret: bytes = SECRET, **over: Any) -> TcpNetwork:
        members = {**self.members, **over.pop("members", {})}
        network = TcpNetwork(
            name,
            members,
            over.pop("cluster", CLUSTER),
            secret,
            over.pop("settings", SETTINGS),
            lambda: self.now_s,
            random.Random(name),
            founding=lambda: self.foundings.get(name, ""),
        )
        self.networks[name] = network
        self.receivers[name] = Receiver()
        await network.start(self.receivers[name])
        return network

    async def dial(self, name: str = "a") -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await asyncio.open_connection(*self.members[name])
        self.writers.append(writer)
        return reader, writer


async def until(condition: Callable[[], Any]) -> None:
    async with asyncio.timeout(30):
        while not condition():  # noqa: ASYNC110 - what happens in sockets sets no event
            await asyncio.sleep(0.005)


@pytest_asyncio.fixture
async def net() -> AsyncIterator[Net]:
    net = Net()
    keeping_time = asyncio.create_task(net.keep_time())
    yield net
    keeping_time.cancel()
    for writer in net.writers:
        writer.transport.abort()
    for network in net.networks.values():
        await network.stop()


def frame(content: bytes) -> bytes:
    return len(content).to_bytes(4, "big") + content


async def read_frame(reader: asyncio.StreamReader) -> bytes:
    return await reader.readexactly(int.from_bytes(await reader.readexactly(4), "big"))


async def assert_closed(reader: asyncio.StreamReader) -> None:
    """Assert that the other side closes the connection without sending more."""
    async with asyncio.timeout(30):
        try:
            assert await reader.read() == b""
        except ConnectionResetError:
            return


async def shake_hands(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, secret: bytes = SECRET
) -> Transcript:
    hello = Hello(VERSION, CLUSTER, "", "b", "a", b"n" * 32)
    writer.write(frame(msgspec.msgpack.encode(hello)))
    challenge = msgspec.msgpack.decode(await read_frame(reader), type=Challenge)
    transcript = Transcript(secret, hello, challenge.nonce)
    writer.write(frame(msgspec.msgpack.encode(transcript.proof("dialler"))))
    return transcript


async def test_members_connect_and_exchange_messages_in_both_directions(net: Net):
    a, b = await net.start("a"), await net.start("b")
    await until(lambda: net.receivers["a"].connected and net.receivers["b"].connected)
    a.send("b", TimeoutNow(1))
    b.send("a", AppendReply(2, True, 3))
    await until(lambda: net.receivers["a"].messages and net.receivers["b"].messages)
    assert net.receivers["a"].messages == [("b", AppendReply(2, True, 3))]
    assert net.receivers["b"].messages == [("a", TimeoutNow(1))]


async def test_transport_delivers_messages_in_order_without_duplicates(net: Net):
    a, _ = await net.start("a"), await net.start("b")
    await until(lambda: net.receivers["a"].connected)
    for term in range(500):
        a.send("b", TimeoutNow(term))
    await until(lambda: len(net.receivers["b"].messages) == 500)
    assert [m.term for _, m in net.receivers["b"].messages] == list(range(500))


# Defect H1 of decision 0002.
async def test_restarted_peer_is_reconnected_quickly(net: Net):
    await net.start("a")
    b = await net.start("b")
    await until(lambda: net.receivers["a"].connected)
    await b.stop()
    await until(lambda: net.receivers["a"].disconnected)
    await net.start("b")
    restarted_s = net.now_s
    await until(lambda: len(net.receivers["a"].connected) == 2)
    assert net.now_s - restarted_s < 2


# Defect H1 of decision 0002.
@pytest.mark.parametrize("blind", ["a", "b"])
async def test_peers_connect_when_only_one_of_them_can_dial(net: Net, blind: str):
    other = "b" if blind == "a" else "a"
    await net.start(blind, members={other: ("127.0.0.1", free_ports(1)[0])})
    await net.start(other)
    await until(lambda: net.receivers[blind].connected)
    net.networks[blind].send(other, TimeoutNow(1))
    await until(lambda: net.receivers[other].messages)


# Defect H1 of decision 0002.
async def test_host_names_are_resolved_and_an_unknown_name_affects_no_other_peer(net: Net):
    await net.start("a", members={"b": ("no-such-host.invalid", 1)})
    await net.start("b", members={"a": ("localhost", net.members["a"][1])})
    await until(lambda: net.receivers["a"].connected)


async def test_peer_restart_is_reported_as_a_disconnect_and_a_connect(net: Net):
    """A newer connection from the same dialler means a new process behind it."""
    await net.start("a", members={"b": ("127.0.0.1", free_ports(1)[0])})
    for _ in range(2):
        reader, writer = await net.dial()
        await shake_hands(reader, writer)
        await read_frame(reader)
    receiver = net.receivers["a"]
    await until(lambda: receiver.connected == ["b", "b"] and receiver.disconnected == ["b"])


async def test_silent_connection_is_closed(net: Net):
    await net.start("a", members={"b": ("127.0.0.1", free_ports(1)[0])})
    reader, writer = await net.dial()
    await shake_hands(reader, writer)
    await until(lambda: net.receivers["a"].connected)
    await until(lambda: net.receivers["a"].disconnected)


async def test_idle_connection_is_kept_alive_by_pings(net: Net):
    await net.start("a")
    await net.start("b")
    await until(lambda: net.receivers["a"].connected)
    connected_s = net.now_s
    await until(lambda: net.now_s > connected_s + 2 * SETTINGS.idle_timeout_s)
    assert net.receivers["a"].disconnected == []


# Defect F5 of decision 0002.
@pytest.mark.parametrize(
    "said",
    [
        b"",
        b"GET / HTTP/1.1\r\nHost: a\r\n\r\n",
        frame(b""),
        frame(b"\xff" * 100),
        frame(pickle.dumps({"type": "append_entries", "term": 99})),
        frame(msgspec.msgpack.encode(TimeoutNow(99))),
        frame(msgspec.msgpack.encode(Hello(VERSION + 1, CLUSTER, "", "b", "a", b"n" * 32))),
        frame(msgspec.msgpack.encode(Hello(VERSION, "d" * 32, "", "b", "a", b"n" * 32))),
        frame(msgspec.msgpack.encode(Hello(VERSION, CLUSTER, "", "stranger", "a", b"n" * 32))),
        frame(msgspec.msgpack.encode(Hello(VERSION, CLUSTER, "", "a", "a", b"n" * 32))),
        frame(msgspec.msgpack.encode(Hello(VERSION, CLUSTER, "", "b", "b", b"n" * 32))),
        frame(msgspec.msgpack.encode(Hello(VERSION, CLUSTER, "", "b", "a", b"short"))),
        (2**31 - 1).to_bytes(4, "big") + b"x",
        (MAX_HANDSHAKE_FRAME + 1).to_bytes(4, "big"),
    ],
    ids=lambda said: said[4:20].hex() or said.hex() or "silence",
)
async def test_unauthenticated_peer_that_sends_garbage_is_disconnected(net: Net, said: bytes):
    await net.start("a")
    reader, writer = await net.dial()
    writer.write(said)
    await assert_closed(reader)
    assert net.receivers["a"].messages == []
    assert net.receivers["a"].connected == []


# Defect F5 of decision 0002.
@pytest.mark.parametrize(
    "said",
    [
        frame(msgspec.msgpack.encode(Hello(VERSION, CLUSTER, "", "stranger", "a", b"n" * 32))),
        frame(msgspec.msgpack.encode(Hello(VERSION, CLUSTER, "", "b", "elsewhere", b"n" * 32))),
        frame(msgspec.msgpack.encode(Hello(VERSION, "d" * 32, "", "b", "a", b"n" * 32))),
        (MAX_HANDSHAKE_FRAME + 1).to_bytes(4, "big"),
        (2**31 - 1).to_bytes(4, "big") + b"x",
    ],
    ids=["no member", "for another node", "of another cluster", "too long", "2 GiB"],
)
async def test_invalid_hello_is_disconnected_at_once_without_a_challenge(net: Net, said: bytes):
    """The connection is closed for its content, not by the handshake timeout."""
    await net.start("a", settings=RaftSettings(handshake_timeout_s=60))
    reader, writer = await net.dial()
    writer.write(said)
    await assert_closed(reader)


class Exploit:
    """Runs code when it is unpickled."""

    ran = False

    def __reduce__(self) -> tuple[Any, ...]:
        return (setattr, (Exploit, "ran", True))


# Defect F5 of decision 0002.
async def test_nothing_is_unpickled_before_or_after_the_handshake(net: Net):
    await net.start("a")
    reader, writer = await net.dial()
    writer.write(frame(pickle.dumps(Exploit())))
    await assert_closed(reader)
    reader, writer = await net.dial()
    transcript = await shake_hands(reader, writer)
    await read_frame(reader)
    body = pickle.dumps(Exploit())
    writer.write(frame(FrameMac(transcript.key("dialler")).next(body) + body))
    await assert_closed(reader)
    assert not Exploit.ran


async def test_nodes_of_separately_bootstrapped_clusters_do_not_connect(net: Net, caplog):
    net.foundings = {"a": "1" * 16, "b": "2" * 16}
    await net.start("a")
    await net.start("b")
    await until(lambda: net.networks["a"].refusals >= 3 and net.networks["b"].refusals >= 3)
    assert net.receivers["a"].connected == net.receivers["b"].connected == []
    assert "is from a different cluster with the same name" in caplog.text


@pytest.mark.parametrize("foundings", [{}, {"a": "1"}, {"b": "1"}, {"a": "1", "b": "1"}], ids=str)
async def test_blank_node_connects_to_a_peer_of_any_bootstrap(net: Net, foundings: dict[str, str]):
    net.foundings = foundings
    await net.start("a")
    await net.start("b")
    await until(lambda: net.receivers["a"].connected and net.receivers["b"].connected)


async def test_node_rejects_a_connection_to_itself(net: Net):
    await net.start("a", members={"b": net.members["a"]})
    await until(lambda: net.networks["a"].refusals >= 2)
    assert net.receivers["a"].connected == []


async def test_dialling_peer_without_the_secret_is_rejected(net: Net):
    await net.start("a")
    reader, writer = await net.dial()
    await shake_hands(reader, writer, b"another secret, as long")
    await assert_closed(reader)
    assert net.receivers["a"].connected == []


async def test_listening_peer_without_the_secret_is_rejected(net: Net):
    await net.start("a")
    await net.start("b", secret=b"another secret, as long")
    await until(lambda: net.networks["a"].refusals > 3)
    assert net.receivers["a"].connected == []
    assert net.receivers["b"].connected == []


async def test_replayed_handshake_is_rejected(net: Net):
    await net.start("a")
    reader, writer = await net.dial()
    transcript = await shake_hands(reader, writer)
    await read_frame(reader)
    recorded = [
        frame(msgspec.msgpack.encode(Hello(VERSION, CLUSTER, "", "b", "a", b"n" * 32))),
        frame(msgspec.msgpack.encode(transcript.proof("dialler"))),
    ]
    before = len(net.receivers["a"].connected)
    reader, writer = await net.dial()
    writer.write(recorded[0])
    await read_frame(reader)
    writer.write(recorded[1])
    await assert_closed(reader)
    assert len(net.receivers["a"].connected) == before


async def test_reflected_handshake_proof_is_rejected():
    transcript = Transcript(SECRET, Hello(VERSION, CLUSTER, "", "b", "a", b"n" * 32), b"m" * 32)
    transcript.check("dialler", transcript.proof("dialler"))
    with pytest.raises(PeerRejected):
        transcript.check("dialler", transcript.proof("listener"))
    assert transcript.key("dialler") != transcript.key("listener")


@pytest.mark.parametrize(
    "changed",
    [
        Hello(VERSION, CLUSTER, "", "a", "b", b"n" * 32),
        Hello(VERSION, CLUSTER, "", "b", "c", b"n" * 32),
        Hello(VERSION, "d" * 32, "", "b", "a", b"n" * 32),
        Hello(VERSION + 1, CLUSTER, "", "b", "a", b"n" * 32),
        Hello(VERSION, CLUSTER, "f" * 16, "b", "a", b"n" * 32),
        Hello(VERSION, CLUSTER, "", "b", "a", b"o" * 32),
    ],
)
async def test_handshake_proof_covers_every_field_of_the_hello(changed: Hello):
    transcript = Transcript(SECRET, Hello(VERSION, CLUSTER, "", "b", "a", b"n" * 32), b"m" * 32)
    with pytest.raises(PeerRejected):
        Transcript(SECRET, changed, b"m" * 32).check("dialler", transcript.proof("dialler"))


async def test_forged_replayed_or_corrupted_frame_closes_the_connection(net: Net):
    await net.start("a")
    body = msgspec.msgpack.encode(TimeoutNow(1))
    other = msgspec.msgpack.encode(TimeoutNow(2))
    for forge, sound in (
        (lambda mac: frame(b"m" * 16 + body), []),
        (lambda mac: frame(mac.next(body) + other), []),
        (lambda mac: frame(mac.next(body) + body) * 2, [TimeoutNow(1)]),
        (lambda mac: frame(b"short"), []),
    ):
        reader, writer = await net.dial()
        transcript = await shake_hands(reader, writer)
        await read_frame(reader)
        net.receivers["a"].messages.clear()
        writer.write(forge(FrameMac(transcript.key("dialler"))))
        async with asyncio.timeout(30):
            while await reader.read(1000):
                pass
        assert [message for _, message in net.receivers["a"].messages] == sound


async def test_frame_over_the_size_limit_is_rejected_even_from_a_member(net: Net):
    await net.start("a")
    reader, writer = await net.dial()
    await shake_hands(reader, writer)
    await read_frame(reader)
    writer.write((SETTINGS.max_frame_bytes + 1).to_bytes(4, "big"))
    async with asyncio.timeout(30):
        while await reader.read(1000):
            pass


async def test_slow_unauthenticated_connections_are_closed_at_the_deadline(net: Net):
    await net.start("a")
    reader, writer = await net.dial()

    async def trickle() -> None:
        for byte in frame(b"x" * 400):
            writer.write(bytes([byte]))
            await asyncio.sleep(0.05)

    slow = asyncio.create_task(trickle())
    began_s = net.now_s
    await assert_closed(reader)
    assert net.now_s - began_s < 5
    slow.cancel()
    await asyncio.gather(slow, return_exceptions=True)


async def test_oldest_unauthenticated_connections_are_closed_beyond_the_limit(net: Net):
    await net.start("a", settings=RaftSettings(handshake_timeout_s=60, max_unauthenticated=5))
    connections = [await net.dial() for _ in range(5)]
    await until(lambda: len(net.networks["a"]._unauthenticated) == 5)
    connections += [await net.dial() for _ in range(3)]
    for reader, _ in connections[:3]:
        await assert_closed(reader)
    assert len(net.networks["a"]._unauthenticated) == 5
    for _, writer in connections:
        writer.close()
    await until(lambda: not net.networks["a"]._unauthenticated)


@pytest.mark.parametrize("blind", ["a", "b"])
@pytest.mark.usefixtures("many_open_files")
async def test_idle_unauthenticated_connections_do_not_lock_out_a_member(net: Net, blind: str):
    """This holds for 300 connections that reconnect when closed, whichever member dials."""
    settings = RaftSettings(handshake_timeout_s=60, max_unauthenticated=5)
    (nowhere,) = free_ports(1)
    other = {"a": "b", "b": "a"}[blind]
    sees = {blind: {other: ("127.0.0.1", nowhere)}}
    await net.start("a", settings=settings, members=sees.get("a", {}))

    over = False

    async def idle() -> None:
        while not over:
            reader, writer = await net.dial()
            with suppress(ConnectionResetError):
                await reader.read()
            writer.close()
            await asyncio.sleep(0.5)

    idlers = [asyncio.create_task(idle()) for _ in range(300)]
    await until(lambda: net.networks["a"].refusals > 100)
    await net.start("b", settings=settings, members=sees.get("b", {}))
    await until(lambda: net.receivers["a"].connected and net.receivers["b"].connected)
    a, b = net.networks["a"], net.networks["b"]
    a.send("b", TimeoutNow(1))
    b.send("a", TimeoutNow(2))
    await until(lambda: net.receivers["a"].messages and net.receivers["b"].messages)
    assert len([one for one in a._unauthenticated if not one.dials]) <= 5
    over = True
    while not all(one.done() for one in idlers):
        for writer in net.writers:
            writer.transport.abort()
        await asyncio.wait(idlers, timeout=0.1)


async def test_messages_to_a_peer_that_does_not_read_are_dropped_not_kept(net: Net):
    settings = RaftSettings(
        max_frame_bytes=4 * 1024 * 1024, max_send_buffer_bytes=8 * 1024 * 1024, idle_timeout_s=60
    )
    a = await net.start("a", settings=settings)
    reader, writer = await net.dial()
    await shake_hands(reader, writer)
    await until(lambda: net.receivers["a"].connected)
    writer.transport.pause_reading()
    for _ in range(60):
        a.send("b", SnapshotChunk(1, 1, 1, 1, 0, bytes(1024 * 1024)))
    assert a.dropped > 40
    assert not a.send("nobody", TimeoutNow(1))
    writer.transport.abort()


async def test_weak_cluster_secret_is_rejected():
    members = {"a": ("127.0.0.1", 1), "b": ("127.0.0.1", 2)}
    with pytest.raises(ValueError, match="at least 16 bytes"):
        TcpNetwork("a", members, CLUSTER, b"short", SETTINGS, lambda: 0.0, random.Random(1))


async def test_empty_handshake_proof_is_rejected():
    transcript = Transcript(SECRET, Hello(VERSION, CLUSTER, "", "b", "a", b"n" * 32), b"m" * 32)
    with pytest.raises(PeerRejected):
        transcript.check("dialler", Proof(b""))


async def test_peer_rejections_are_always_counted_but_logged_at_a_limited_rate(
    caplog: pytest.LogCaptureFixture,
):
    now = 0.0
    network = TcpNetwork(
        "a", {"a": ("h", 1)}, CLUSTER, SECRET, SETTINGS, lambda: now, random.Random(1)
    )
    connection = PeerConnection(network, None)
    for _ in range(50):
        network.refused(connection, "a wrong secret")
    now = 11.0
    network.refused(connection, "a wrong secret")
    assert network.refusals == 51
    first, second = (record.getMessage() for record in caplog.records)
    assert first.endswith("a wrong secret")
    assert second.endswith("(49 similar messages suppressed)")


async def test_receiver_is_notified_of_a_long_message_before_it_is_complete(net: Net):
    a = await net.start("a")
    await net.start("b")
    heard = net.receivers["b"]
    await until(lambda: net.receivers["a"].connected and heard.connected)
    assert a.send("b", Append(1, 0, 0, 0, [(1, bytes(2_000_000))]))  # more than one read returns
    await until(lambda: heard.messages)
    assert set(heard.receiving) == {"a"}


@pytest.mark.parametrize("iterations", range(4))
async def test_stop_closes_a_connection_that_has_just_been_accepted(net: Net, iterations: int):
    network = await net.start("a")
    with socket.create_connection(net.members["a"], timeout=10) as dialler:
        for _ in range(iterations):
            await asyncio.sleep(0)
        await network.stop()
        with suppress(ConnectionResetError):
            assert dialler.recv(1) == b""
