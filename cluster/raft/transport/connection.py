"""One TCP connection between two nodes: its frames and its handshake.

A frame is its length (u32, big-endian), a 16-byte MAC and a MessagePack message. A frame without a
message is a ping. Handshake frames and frames inside TLS have no MAC. Peers authenticate with the
shared secret (`handshake`) or with certificates (`tls`); the first byte of a connection says which.
"""

import asyncio
import secrets
from collections.abc import Callable
from typing import Protocol, cast

import msgspec

from timeball.cluster.raft.config import RaftSettings
from timeball.cluster.raft.transport.handshake import (
    MAC_BYTES,
    MAX_HANDSHAKE_FRAME,
    NONCE_BYTES,
    Challenge,
    FrameMac,
    Hello,
    PeerRejected,
    Proof,
    Transcript,
    digest_of,
)
from timeball.cluster.raft.transport.messages import Message
from timeball.cluster.raft.transport.tls import FIRST_BYTE, PeerTls, TlsStream

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(Message)


def _frame(content: bytes, mac: bytes = b"") -> bytes:
    return (len(mac) + len(content)).to_bytes(4, "big") + mac + content


def _decode[T](raw: bytes | memoryview, kind: type[T]) -> T:
    try:
        return msgspec.msgpack.decode(raw, type=kind)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise PeerRejected(f"invalid handshake: {error}") from error


class Encoded:
    """An encoded message. Its hash is computed at most once, and only for a MAC."""

    def __init__(self, content: bytes) -> None:
        self.content = content
        self._digest = b""

    def digest(self) -> bytes:
        # The leader sends the same append to all followers, and each MAC covers only this hash.
        self._digest = self._digest or digest_of(self.content)
        return self._digest


PING = Encoded(b"")


def encode(message: Message) -> Encoded:
    """Encode a message once, for any number of connections."""
    return Encoded(_encoder.encode(message))


class Owner(Protocol):
    """What a connection needs from its network."""

    name: str
    settings: RaftSettings
    clock: Callable[[], float]
    tls: PeerTls | None

    def admit(self, connection: PeerConnection) -> bool: ...

    def hello(self, peer: str) -> Hello: ...

    def check_hello(self, hello: Hello) -> Hello: ...

    def transcript(self, hello: Hello, challenge: Challenge) -> Transcript: ...

    def authenticated(self, connection: PeerConnection, peer: str) -> None: ...

    def receive(self, peer: str, message: Message) -> None: ...

    def receiving(self, peer: str) -> None: ...

    def refused(self, connection: PeerConnection, reason: str) -> None: ...

    def lost(self, connection: PeerConnection) -> None: ...


class PeerConnection(asyncio.Protocol):
    """One TCP connection to a peer, including its handshake."""

    def __init__(self, network: Owner, dialled: str | None) -> None:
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
        self.send(encode(message))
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
        # A follower counts part of a message as a heartbeat, because the real ones wait behind it.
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
        # The TLS context proves only that a trusted CA issued the certificate, not to whom.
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
            # A stranger must not make this node buffer a large frame.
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
        # This includes an unknown kind, so a new kind is sent only to peers that announce it.
        except msgspec.MsgspecError as error:
            raise PeerRejected(f"invalid message: {error}") from error
        self._network.receive(peer, message)

    def _on_tls_hello(self, tls: TlsStream, content: bytes) -> None:
        hello = self._network.check_hello(_decode(content, Hello))
        # The network checks this again, and acts on a rival cluster only after authentication.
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
            self._hello = hello
            self.founding = hello.founding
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

    def send(self, message: Encoded) -> bool:
        """Send a frame. Return False if it was dropped because the send buffer is full."""
        transport = self._transport
        content = message.content
        assert transport is not None
        if self.closed or transport.is_closing():
            return False
        # A stalled peer must not fill the memory, and Raft repeats what is lost. The frame is
        # dropped before it takes a MAC's number, because a gap would fail authentication.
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
            self.send(PING)
