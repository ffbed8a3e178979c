"""Raft messages over TCP: framed, authenticated and size-limited.

A frame is its length (u32, big-endian), a 16-byte MAC and a MessagePack message. A frame without a
message is a ping. Handshake frames and frames inside TLS have no MAC. Unauthenticated connections
are limited in number, time and frame size. Peers authenticate with the shared secret (`handshake`)
or with certificates (`tls`); the first byte of a connection says which.

While two nodes have no connection, both dial with a short, jittered backoff, so one blocked
direction does no harm. A connection carries both directions. If there are two, both nodes prefer
the one dialled by the higher name. A new connection from the same dialler replaces the old one,
whose other end must be gone.

A node dials the members that it knows. It also accepts an authenticated node that it does not know,
since it may have missed that node's addition. A certificate from before its name's removal gets a
`RemovalNotice` and nothing else.
"""

from __future__ import annotations

import asyncio
import logging
import random
import secrets
from collections import defaultdict
from collections.abc import Callable, Mapping
from typing import TypeVar, cast

import msgspec

from timeball.cluster.raft.config import MIN_SECRET_BYTES, RaftSettings
from timeball.cluster.raft.members import ClusterMember, Members
from timeball.cluster.raft.storage.metadata import foundings_agree, is_restored
from timeball.cluster.raft.transport.handshake import (
    MAC_BYTES,
    MAX_HANDSHAKE_FRAME,
    NONCE_BYTES,
    VERSION,
    Challenge,
    FrameMac,
    Hello,
    PeerRejected,
    Proof,
    Transcript,
    digest_of,
)
from timeball.cluster.raft.transport.interface import Receiver
from timeball.cluster.raft.transport.messages import Message, RemovalNotice
from timeball.cluster.raft.transport.tls import FIRST_BYTE, PeerTls, TlsStream

_logger = logging.getLogger(__name__)
_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(Message)
_T = TypeVar("_T")


def _frame(content: bytes, mac: bytes = b"") -> bytes:
    return (len(mac) + len(content)).to_bytes(4, "big") + mac + content


def _decode(raw: bytes | memoryview, kind: type[_T]) -> _T:
    try:
        return msgspec.msgpack.decode(raw, type=kind)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise PeerRejected(f"invalid handshake: {error}") from error


class _Encoded:
    """An encoded message. Its hash is computed at most once, and only for a MAC."""

    def __init__(self, content: bytes) -> None:
        self.content = content
        self._digest = b""

    def digest(self) -> bytes:
        self._digest = self._digest or digest_of(self.content)
        return self._digest


_PING = _Encoded(b"")


class Connection(asyncio.Protocol):
    """One TCP connection to a peer, including its handshake."""

    def __init__(self, network: TcpNetwork, dialled: str | None) -> None:
        self._network = network
        self._dialled = dialled
        self.peer: str | None = None
        """The name of the peer, once it has authenticated."""
        self.closed = False
        self.born_at = self.heard_at = self._spoke_at = network.clock()
        self._transport: asyncio.Transport | None = None
        self._address = "an unknown address"
        self._protocol_known = dialled is not None
        self._tls: TlsStream | None = None
        self._buffer = bytearray()
        self._hello: Hello | None = None
        self.founding = ""
        """The founding id that the peer has sent, if any."""
        self._transcript: Transcript | None = None
        self._send_mac: FrameMac | None = None
        self._receive_mac: FrameMac | None = None

    @property
    def dials(self) -> bool:
        """Whether this node dialled."""
        return self._dialled is not None

    @property
    def dialler(self) -> str | None:
        """The name of the node that dialled."""
        return self._network.name if self._dialled is not None else self.peer

    def __str__(self) -> str:
        name = self.peer or self._dialled
        return f"{'an unauthenticated peer' if name is None else f'node {name}'} at {self._address}"

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's is not a subclass
        if address := transport.get_extra_info("peername"):
            self._address = f"{address[0]} port {address[1]}"
        tls = self._network.tls
        if not self._network.admit(self):
            self.abort()
        elif self.dials and tls is not None and tls.dials_tls:
            self._tls = TlsStream(tls, self._transport.write, server_side=False)
            self._tls.receive(b"")
        elif self._dialled is not None:
            self._send_hello(self._dialled)

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002
        self.closed = True
        self._network.lost(self)

    def abort(self) -> None:
        self.closed = True
        if self._transport is not None:
            self._transport.abort()

    def certified_before(self, time_ms: int) -> bool:
        """Return whether the peer has shown a certificate that was issued before a time."""
        return self._tls is not None and self._tls.peer_issued_at_s() < time_ms // 1000

    def close_with(self, message: Message) -> None:
        """Send a last message, and read nothing more."""
        assert self._transport is not None
        self.send(_Encoded(_encoder.encode(message)))
        self.closed = True
        self._transport.close()

    def _send_hello(self, peer: str) -> None:
        self._hello = self._network.hello(peer)
        self._send_handshake(self._hello)

    def _send_handshake(self, message: Hello | Challenge | Proof) -> None:
        assert self._transport is not None
        write = self._transport.write if self._tls is None else self._tls.send
        write(_frame(_encoder.encode(message)))

    def data_received(self, data: bytes) -> None:
        if self.closed:
            return
        self.heard_at = self._network.clock()
        try:
            if not self._protocol_known:
                self._choose_protocol(data[0])
            plaintext = data if self._tls is None else self._decrypt(self._tls, data)
            self._buffer += plaintext
            self._take_frames()
        except PeerRejected as rejection:
            self._network.refused(self, str(rejection))
            self._close_rejected()
            return
        # Without plaintext, a TLS record is incomplete.
        if (self._buffer or not plaintext) and self.peer is not None and not self.closed:
            self._network.receiving(self.peer)

    def _close_rejected(self) -> None:
        if self._tls is None or self._tls.established:
            self.abort()
        elif self._transport is not None:
            self.closed = True
            self._transport.close()  # sends the TLS alert first, for the peer's log

    def _choose_protocol(self, first_byte: int) -> None:
        """Select TLS or the shared secret for an incoming connection, if this node allows it."""
        assert self._transport is not None
        self._protocol_known = True
        tls = self._network.tls
        if first_byte == FIRST_BYTE:
            if tls is None:
                raise PeerRejected("it uses TLS, but this node's configuration has no [tls] table")
            self._tls = TlsStream(tls, self._transport.write, server_side=True)
        elif tls is not None and not tls.accepts_plain:
            raise PeerRejected('it does not use TLS, and tls.mode is "require" on this node')

    def _decrypt(self, tls: TlsStream, data: bytes) -> bytes:
        plaintext = tls.receive(data)
        if self._dialled is not None and self._hello is None and tls.established:
            tls.check_peer(self._dialled)
            self._send_hello(self._dialled)
        return plaintext

    def _take_frames(self) -> None:
        buffer = self._buffer
        start = 0
        while len(buffer) - start >= 4 and not self.closed:
            length = int.from_bytes(buffer[start : start + 4], "big")
            limit = self._network.settings.max_frame_bytes
            if length > (limit if self.peer is not None else MAX_HANDSHAKE_FRAME):
                raise PeerRejected(f"a frame of {length} bytes exceeds the size limit")
            if len(buffer) - start - 4 < length:
                break
            content = bytes(memoryview(buffer)[start + 4 : start + 4 + length])
            start += 4 + length
            if self.peer is not None:
                self._on_frame(self.peer, content)
            elif self._tls is not None:
                self._on_tls_hello(self._tls, content)
            else:
                self._on_handshake(content)
        if start:
            del buffer[:start]

    def _on_frame(self, peer: str, content: bytes) -> None:
        body = memoryview(content)
        if self._tls is None:
            assert self._receive_mac is not None
            body = body[MAC_BYTES:]
            if not secrets.compare_digest(self._receive_mac.next(body), content[:MAC_BYTES]):
                raise PeerRejected("a frame failed authentication")
        if not body:
            return
        try:
            message = _decoder.decode(body)
        except msgspec.MsgspecError as error:
            raise PeerRejected(f"invalid message: {error}") from error
        self._network.receive(peer, message)

    def _on_tls_hello(self, tls: TlsStream, content: bytes) -> None:
        hello = self._network.check_hello(_decode(content, Hello))
        self.founding = hello.founding
        if self._dialled is None:
            tls.check_peer(hello.sender)
            self._send_hello(hello.sender)
        self.peer = self._dialled or hello.sender
        self._network.authenticated(self, self.peer)

    def _on_handshake(self, content: bytes) -> None:
        if self._dialled is None and self._hello is None:
            hello = self._network.check_hello(_decode(content, Hello))
            challenge = Challenge(secrets.token_bytes(NONCE_BYTES))
            self._hello, self.founding = hello, hello.founding
            self._transcript = self._network.transcript(hello, challenge)
            self._send_handshake(challenge)
        elif self._dialled is None:
            assert self._transcript is not None
            assert self._hello is not None
            self._transcript.check("dialler", _decode(content, Proof))
            self._send_handshake(self._transcript.proof("listener"))
            self._authenticated(self._hello.sender, "listener", "dialler")
        elif self._transcript is None:
            assert self._hello is not None
            self._transcript = self._network.transcript(self._hello, _decode(content, Challenge))
            self._send_handshake(self._transcript.proof("dialler"))
        else:
            self._transcript.check("listener", _decode(content, Proof))
            self._authenticated(self._dialled, "dialler", "listener")

    def _authenticated(self, peer: str, own_role: str, peer_role: str) -> None:
        assert self._transcript is not None
        self._send_mac = FrameMac(self._transcript.key(own_role))
        self._receive_mac = FrameMac(self._transcript.key(peer_role))
        self.peer = peer
        self._network.authenticated(self, peer)

    def send(self, message: _Encoded) -> bool:
        """Send a frame. Return False if it was dropped because the send buffer is full."""
        transport, content = self._transport, message.content
        assert transport is not None
        if self.closed or transport.is_closing():
            return False
        unsent = transport.get_write_buffer_size()
        if unsent + len(content) > self._network.settings.max_send_buffer_bytes:
            return False
        self._spoke_at = self._network.clock()
        if self._tls is not None:
            self._tls.send(_frame(content))
        else:
            assert self._send_mac is not None
            transport.write(_frame(content, self._send_mac.next_of(message.digest())))
        return True

    def ping_if_quiet(self, now: float, quiet_s: float) -> None:
        if now - self._spoke_at >= quiet_s:
            self.send(_PING)


_REJECTION_LOG_INTERVAL_S = 10.0
_MAX_LOGGED_REASONS = 5
"""Per interval, each reason is logged once, so that one noisy peer does not hide another."""


class TcpNetwork:
    """The `Network` of real clusters.

    Args:
        members: The addresses in the configuration file; this node listens on its own.
        on_rival: Called with the name of a peer from a grown cluster with this cluster's id and
            credentials. This node was then probably emptied, and has started a second cluster.
    """

    def __init__(
        self,
        name: str,
        members: Mapping[str, tuple[str, int]],
        cluster_id: str,
        secret: bytes,
        settings: RaftSettings,
        clock: Callable[[], float],
        rng: random.Random,
        founding: Callable[[], str] = lambda: "",
        tls: PeerTls | None = None,
        on_rival: Callable[[str], None] = lambda _peer: None,
    ) -> None:
        uses_secret = tls is None or tls.accepts_plain
        self.can_authenticate = not uses_secret or len(secret) >= MIN_SECRET_BYTES
        if len(members) > 1 and not self.can_authenticate:
            raise ValueError(f"the cluster's secret must have at least {MIN_SECRET_BYTES} bytes")
        self.name = name
        self.settings = settings
        self.clock = clock
        self.tls = tls
        self.cluster_id = cluster_id
        self._configured = dict(members)
        self._members = Members.first(ClusterMember(*member) for member in members.items())
        self._on_rival = on_rival
        self._secret = secret
        self._founding = founding
        self._rng = rng
        self._receiver: Receiver | None = None
        self._server: asyncio.Server | None = None
        self._unauthenticated: dict[Connection, None] = {}
        """Connections that are still in the handshake, oldest first."""
        self._connections: dict[str, dict[str, Connection]] = defaultdict(dict)
        """Authenticated connections by peer, then by dialler."""
        self._disconnected: dict[str, asyncio.Event] = defaultdict(asyncio.Event)
        self._diallers: dict[str, asyncio.Task[None]] = {}
        self._message: Message | None = None
        """The last message sent. `_encoded` caches its encoding."""
        self._encoded = _PING
        self._tasks: list[asyncio.Task[None]] = []
        self.dropped = 0
        """Messages dropped because there was no connection or its buffer was full."""
        self.refusals = 0
        """Connections closed for failed authentication, a protocol error or a timeout."""
        self._refusals_logged = 0
        self._next_log_at = float("-inf")
        self._logged_reasons: set[str] = set()

    async def start(self, receiver: Receiver) -> None:
        self._receiver = receiver
        host, port = self._configured[self.name]
        loop = asyncio.get_running_loop()
        self._server = await loop.create_server(lambda: Connection(self, None), host, port)
        self._tasks.append(loop.create_task(self._keep_alive()))
        self._dial_members()

    def set_members(self, members: Members) -> None:
        self._members = members
        if self._tasks:
            self._dial_members()
        for connection in self._all():
            if not connection.closed:
                self._turns_away(connection)

    def _dial_members(self) -> None:
        """Dial exactly the other members. Connections to former members are left to them."""
        peers = set(self._members.names) - {self.name}
        for peer in self._diallers.keys() - peers:
            self._diallers.pop(peer).cancel()
        self._tasks = [task for task in self._tasks if not task.done()]
        for peer in sorted(peers - self._diallers.keys()):
            self._diallers[peer] = asyncio.create_task(self._keep_dialling(peer))
            self._tasks.append(self._diallers[peer])

    async def stop(self) -> None:
        self._receiver = None
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._tasks.clear()
        self._diallers.clear()
        if self._server is not None:
            self._server.close()
        for connection in self._all():
            connection.abort()
        await asyncio.sleep(0)  # aborted connections are closed in the next loop iteration

    def _all(self) -> list[Connection]:
        standing = [c for by_dialler in self._connections.values() for c in by_dialler.values()]
        return [*self._unauthenticated, *standing]

    def send(self, peer: str, message: Message) -> bool:
        connection = self._preferred(peer)
        if message is not self._message:  # encode a broadcast only once
            self._message, self._encoded = message, _Encoded(_encoder.encode(message))
        if connection is None or not connection.send(self._encoded):
            self.dropped += 1
            return False
        return True

    def _preferred(self, peer: str) -> Connection | None:
        by_dialler = self._connections.get(peer)
        if not by_dialler:
            return None
        return by_dialler[max(by_dialler)]

    # Callbacks from connections.

    def admit(self, connection: Connection) -> bool:
        """Return whether a new connection may start its handshake.

        Outgoing connections always may. At the limit of incoming ones, the oldest is closed: a real
        peer authenticates quickly, so idle connections cannot lock it out.
        """
        if self._receiver is None:
            self.refusals += 1
            return False
        if not connection.dials:
            waiting = [stranger for stranger in self._unauthenticated if not stranger.dials]
            if len(waiting) >= self.settings.max_unauthenticated:
                self.refused(waiting[0], "too many unauthenticated connections")
                waiting[0].abort()
                del self._unauthenticated[waiting[0]]
        self._unauthenticated[connection] = None
        return True

    def hello(self, peer: str) -> Hello:
        nonce = secrets.token_bytes(NONCE_BYTES)
        changed = self._members.index > 0
        return Hello(VERSION, self.cluster_id, self._founding(), self.name, peer, nonce, changed)

    def check_hello(self, hello: Hello) -> Hello:
        if hello.version != VERSION:
            raise PeerRejected(f"it uses protocol version {hello.version}, not {VERSION}")
        if hello.cluster_id != self.cluster_id:
            raise PeerRejected("its cluster name or node names differ from this configuration")
        if not foundings_agree(self._founding(), hello.founding) and not self._is_rival(hello):
            raise PeerRejected(
                f"the data of node {hello.sender!r} is from a different cluster with the same "
                "name, or was restored from a different backup; empty the data directory that "
                "does not belong to this cluster"
            )
        if hello.receiver != self.name or not self._may_be_member(hello):
            raise PeerRejected("it is not a member, or it dialled the address of another node")
        return hello

    def _may_be_member(self, hello: Hello) -> bool:
        name, members = hello.sender, self._members
        known = name in members or members.removal(name) is not None
        return name != self.name and (known or hello.members_changed)

    def _is_rival(self, hello: Hello) -> bool:
        """Return whether a grown cluster counts this node, which has founded another, as its own.

        A restore founds another cluster on purpose.
        """
        founded_by_itself = not self._members.index and not is_restored(self._founding())
        return founded_by_itself and hello.members_changed and hello.sender not in self._members

    def _turns_away(self, connection: Connection) -> bool:
        """Close a connection whose certificate is older than its name's removal."""
        removal = None if connection.peer is None else self._members.removal(connection.peer)
        if removal is None or not connection.certified_before(removal.at_ms):
            return False
        self.refused(connection, "its certificate was issued before the node was removed")
        connection.close_with(RemovalNotice(0, removal.index, added_again=False))
        return True

    def transcript(self, hello: Hello, challenge: Challenge) -> Transcript:
        if len(self._secret) < MIN_SECRET_BYTES:
            raise PeerRejected("this node's configuration has no cluster secret")
        return Transcript(self._secret, hello, challenge.nonce)

    def authenticated(self, connection: Connection, peer: str) -> None:
        if self._turns_away(connection):
            return
        if not foundings_agree(self._founding(), connection.founding):
            connection.abort()
            if not self._members.index and peer not in self._members:
                self._on_rival(peer)
            return
        self._unauthenticated.pop(connection, None)
        by_dialler = self._connections[peer]
        dialler = connection.dialler
        assert dialler is not None
        old = by_dialler.pop(dialler, None)
        if old is not None:
            old.abort()
        if self._receiver is None:
            connection.abort()
            return
        known = bool(by_dialler)
        by_dialler[dialler] = connection
        if old is not None and not known:
            self._receiver.on_disconnected(peer)
        if not known:
            self._receiver.on_connected(peer)

    def receive(self, peer: str, message: Message) -> None:
        if self._receiver is not None:
            self._receiver.on_message(peer, message)

    def receiving(self, peer: str) -> None:
        if self._receiver is not None:
            self._receiver.on_receiving(peer)

    def refused(self, connection: Connection, reason: str) -> None:
        self.refusals += 1
        now = self.clock()
        if now >= self._next_log_at:
            self._next_log_at = now + _REJECTION_LOG_INTERVAL_S
            self._logged_reasons.clear()
        if reason in self._logged_reasons or len(self._logged_reasons) >= _MAX_LOGGED_REASONS:
            return  # a misconfigured peer redials several times a second
        self._logged_reasons.add(reason)
        others = self.refusals - self._refusals_logged - 1
        self._refusals_logged = self.refusals
        _logger.warning(
            "node %s: closed the Raft connection with %s: %s%s",
            self.name,
            connection,
            reason,
            f" ({others} similar messages suppressed)" if others else "",
        )

    def lost(self, connection: Connection) -> None:
        self._unauthenticated.pop(connection, None)
        peer, dialler = connection.peer, connection.dialler
        if peer is None or dialler is None:
            return
        by_dialler = self._connections[peer]
        if by_dialler.get(dialler) is connection:
            del by_dialler[dialler]
            self._disconnected[peer].set()
            if not by_dialler and self._receiver is not None:
                self._receiver.on_disconnected(peer)

    # Keeping connections.

    async def _keep_dialling(self, peer: str) -> None:
        """Dial the peer whenever there is no connection, resolving its host name each time.

        If the file gives another address than the members, the two are tried in turn. That lets a
        cluster find itself after a majority has moved while it was down.
        """
        low = wait = self.settings.redial_min_s
        loop = asyncio.get_running_loop()
        use_file = False
        while True:
            if self._connections[peer]:
                wait, use_file = low, False
                self._disconnected[peer].clear()
                await self._disconnected[peer].wait()
            else:
                member = self._members.get(peer)
                assert member is not None
                host, port = self._configured.get(peer, member.raft) if use_file else member.raft
                use_file = not use_file
                try:
                    # Not wait_for, which may lose a cancellation (Python 3.11).
                    async with asyncio.timeout(self.settings.handshake_timeout_s):
                        await loop.create_connection(lambda: Connection(self, peer), host, port)
                except (OSError, TimeoutError) as error:
                    _logger.debug("node %s: cannot connect to node %s: %s", self.name, peer, error)
                else:
                    await asyncio.sleep(low)
                # An emptied first member must be reached before it starts a cluster of its own.
                eager = self._members.index and not member.added_index
                wait = min(2 * low if eager else self.settings.redial_max_s, wait * 2)
            await asyncio.sleep(wait * self._rng.uniform(0.5, 1.0))

    async def _keep_alive(self) -> None:
        """Ping idle connections; close dead ones and handshakes that take too long."""
        quiet = self.settings.idle_timeout_s / 4
        while True:
            await asyncio.sleep(min(quiet, self.settings.handshake_timeout_s / 4))
            now = self.clock()
            for connection in self._all():
                if connection.peer is not None:
                    connection.ping_if_quiet(now, quiet)
                    overdue = now - connection.heard_at > self.settings.idle_timeout_s
                else:
                    overdue = now - connection.born_at > self.settings.handshake_timeout_s
                if overdue:
                    self.refused(connection, "timed out")
                    connection.abort()
