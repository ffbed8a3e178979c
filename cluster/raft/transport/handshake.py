"""The handshake in which two members prove that they know the cluster's secret.

C and S are fresh nonces:

    dialler  → listener   Hello(version, cluster id, founding, from, to, C)
    listener → dialler    Challenge(S)
    dialler  → listener   Proof(HMAC("dialler" | transcript))
    listener → dialler    Proof(HMAC("listener" | transcript))

The transcript contains every field with its length. A proof is therefore valid for one connection,
one direction and these two names only, which defeats replay and reflection. The listener sends no
HMAC to an unauthenticated peer.

Both sides then derive one key per direction. Every later frame carries a keyed BLAKE2b of its
sequence number and the SHA-256 of its content, so forged, dropped, repeated and reordered frames
are detected, and a broadcast is hashed only once. This
protocol does not encrypt; `tls` replaces it when TLS is configured.
"""

import hashlib
import hmac

import msgspec

# Peers refuse any other version, so a change would split a cluster during a rolling upgrade.
VERSION = 2
NONCE_BYTES = 32
MAC_BYTES = 16
# This bounds what an unauthenticated peer can make a node buffer. A `Hello` must fit.
MAX_HANDSHAKE_FRAME = 512


class Hello(msgspec.Struct, frozen=True, array_like=True):
    """The dialler's first message."""

    version: int
    cluster_id: str
    founding: str
    """A hash of the disks that bootstrapped the sender's cluster; empty if it has none yet."""
    sender: str
    receiver: str
    nonce: bytes
    members_changed: bool = False
    """Whether the sender knows of a change, so that it may be a member that the receiver has
    missed. It only lets the handshake proceed, and so is not in the transcript."""


class Challenge(msgspec.Struct, frozen=True, array_like=True):
    """The listener's nonce."""

    nonce: bytes


class Proof(msgspec.Struct, frozen=True, array_like=True):
    """The HMAC that proves knowledge of the secret."""

    mac: bytes


class PeerRejected(Exception):
    """The peer failed authentication or broke the protocol."""


class Transcript:
    """The fields of one handshake, from which proofs and keys are derived."""

    def __init__(self, secret: bytes, hello: Hello, listener_nonce: bytes) -> None:
        if len(hello.nonce) != NONCE_BYTES or len(listener_nonce) != NONCE_BYTES:
            raise PeerRejected("a nonce has the wrong length")
        self._secret = secret
        said = [
            str(hello.version).encode(),
            hello.cluster_id.encode(),
            hello.founding.encode(),
            hello.sender.encode(),
            hello.receiver.encode(),
            hello.nonce,
            listener_nonce,
        ]
        self._said = b"".join(len(part).to_bytes(4, "big") + part for part in said)

    def _derive(self, label: bytes) -> bytes:
        message = b"timeball raft " + label + b"\0" + self._said
        return hmac.digest(self._secret, message, "sha256")

    def proof(self, role: str) -> Proof:
        return Proof(self._derive(b"proof of the " + role.encode()))

    def check(self, role: str, proof: Proof) -> None:
        """Raise PeerRejected unless the proof is valid for `role`."""
        if not hmac.compare_digest(self.proof(role).mac, proof.mac):
            raise PeerRejected("authentication failed: secret mismatch")

    def key(self, role: str) -> bytes:
        """The key of the frames that `role` sends."""
        # Both directions count from 0, so with one key a frame could be reflected to its sender.
        return self._derive(b"frames of the " + role.encode())


def digest_of(content: bytes | memoryview) -> bytes:
    """Return the hash that represents a frame's content in its MAC."""
    return hashlib.sha256(content).digest()


class FrameMac:
    """The running MAC of one direction; each frame has its number."""

    def __init__(self, key: bytes) -> None:
        self._keyed = hashlib.blake2b(key=key, digest_size=MAC_BYTES)
        self._number = 0

    def next(self, content: bytes | memoryview) -> bytes:
        """The MAC of the next frame."""
        return self.next_of(digest_of(content))

    def next_of(self, digest: bytes) -> bytes:
        """The MAC of the next frame, given the digest of its content."""
        state = self._keyed.copy()
        state.update(self._number.to_bytes(8, "big") + digest)
        # The number is not sent. Each MAC that is computed must therefore be sent, and in order.
        self._number += 1
        return state.digest()
