"""Mutual TLS for connections between Raft peers.

TLS runs over memory buffers instead of asyncio's TLS transport, for three reasons. One port can
serve both TLS and the shared-secret protocol during a migration. A connection counts against the
limit on unauthenticated peers from its first byte. And the reason for a failed handshake can be
logged, which asyncio discards on the server side.

Once TLS is established, each side sends a `Hello` and checks that the other's certificate belongs
to the node named in it. The shared secret is not used, and frames carry no MAC of their own.
"""

import ssl
from collections.abc import Callable
from typing import Protocol

from timeball.cluster.raft.transport.handshake import PeerRejected

FIRST_BYTE = 0x16
"""A TLS connection starts with this byte. The shared-secret protocol starts with 0."""

_RECORD_BYTES = 16 * 1024


class PeerTls(Protocol):
    """What the transport needs from a node's TLS configuration."""

    accepts_plain: bool
    """Whether incoming connections may still use the shared secret."""
    dials_tls: bool
    """Whether outgoing connections use TLS."""

    def raft_context(self, *, server_side: bool) -> ssl.SSLContext:
        """Return the current context. It must require a certificate from a trusted CA."""

    def peer_mismatch(self, certificate: bytes, peer: str) -> str | None:
        """Explain why a DER certificate does not belong to `peer`; None if it does."""

    def issued_at_s(self, certificate: bytes) -> int:
        """Return when a DER certificate was issued, in seconds since the epoch."""


class TlsStream:
    """One end of a TLS connection. It passes encrypted bytes to `write`."""

    def __init__(self, tls: PeerTls, write: Callable[[bytes], None], *, server_side: bool) -> None:
        self._tls = tls
        self._write = write
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        context = tls.raft_context(server_side=server_side)
        self._ssl = context.wrap_bio(self._incoming, self._outgoing, server_side=server_side)
        self.established = False

    def receive(self, data: bytes) -> bytes:
        """Process bytes from the socket and return the plaintext. Raises PeerRejected.

        The dialler calls it once with no data to start the handshake.
        """
        self._incoming.write(data)
        records = []
        try:
            if not self.established:
                self._ssl.do_handshake()
                self.established = True
            # All is read now: nothing signals data that is left in the buffer, not even data that
            # came with the handshake's last message.
            while record := self._ssl.read(_RECORD_BYTES):
                records.append(record)
        # This is the normal end: the input is used up. An empty read means that the peer has
        # closed.
        except ssl.SSLWantReadError:
            return b"".join(records)
        except ssl.SSLError as error:
            raise PeerRejected(_explain(error)) from error
        finally:
            if self._outgoing.pending:  # handshake messages, or the alert that explains a failure
                self._write(self._outgoing.read())
        raise PeerRejected("it ended the TLS session")

    def send(self, data: bytes) -> None:
        self._ssl.write(data)
        self._write(self._outgoing.read())

    def check_peer(self, peer: str) -> None:
        """Raise PeerRejected unless the other side's certificate belongs to the node `peer`."""
        certificate = self._ssl.getpeercert(binary_form=True)
        assert certificate is not None, "the context requires a certificate"
        # The context checks only the CA. Without this, one node could speak and vote as another.
        mismatch = self._tls.peer_mismatch(certificate, peer)
        if mismatch is not None:
            raise PeerRejected(f"its certificate does not belong to node {peer}: {mismatch}")

    def peer_issued_at_s(self) -> int:
        """Return when the other side's certificate was issued, in seconds since the epoch."""
        certificate = self._ssl.getpeercert(binary_form=True)
        assert certificate is not None, "the context requires a certificate"
        # The network refuses a certificate from before its name's removal, which revokes it.
        return self._tls.issued_at_s(certificate)


def _explain(error: ssl.SSLError) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        return (
            f"its certificate is not trusted ({error.verify_message}); it must be current and "
            "issued by a CA in this node's tls.ca_file"
        )
    reason = (error.reason or "unknown error").lower().replace("_", " ")
    # An alert is the peer's verdict, so the remedy lies on that node.
    if "alert" in reason and ("certificate" in reason or "unknown ca" in reason):
        return f"it rejected this node's certificate ({reason}); check its tls.ca_file and clock"
    return f"TLS error: {reason}"
