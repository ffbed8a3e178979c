"""The TLS contexts of a running node, reloaded when their files change.

The files are polled by content, which also works when they are swapped through symbolic links, as
Kubernetes does. New files take effect only if they pass every check together. Until then the
previous contexts stay in use. Established connections are not affected by a reload.
"""

import asyncio
import logging
import ssl
from collections.abc import Callable, Iterator
from pathlib import Path

from cryptography import x509

from timeball.cluster.config import ConfigError, Settings
from timeball.cluster.health.node_health import Found
from timeball.cluster.raft.members import Members
from timeball.cluster.runtime.idle import IdlePacer
from timeball.cluster.tls.authority import issued_at
from timeball.cluster.tls.credentials import load_credentials
from timeball.cluster.tls.identity import identity_mismatch
from timeball.cluster.tls.pem import CertificateError

_log = logging.getLogger(__name__)

POLL_S = 1.0


class NodeTls:
    """One node's TLS configuration. Ask it for a context for each new connection."""

    def __init__(self, settings: Settings, name: str) -> None:
        """Load and check the node's files. `settings` must have `[tls]`. Raises ConfigError."""
        assert settings.tls is not None
        self._settings = settings
        self._name = name
        self.accepts_plain = settings.tls.accepts_plain
        self.dials_tls = settings.tls.dials_tls
        self.members: Callable[[], Members] = lambda: Members(())
        """Returns the stored members. The node sets it once it has built its consensus module."""
        # The files are read before they are loaded, so the next poll notices a change in between.
        self._loaded = self._read_files()
        try:
            self._credentials = load_credentials(settings, name)
        except CertificateError as error:
            raise ConfigError(settings.path, "tls", str(error)) from error
        self.reload_error: str | None = None
        """Why the files on disk are not the ones in use, or None."""
        self._task: asyncio.Task[None] | None = None

    def http_server_context(self) -> ssl.SSLContext:
        """Return the context of the HTTP listener. It requests no client certificate."""
        return self._credentials.http_server

    def client_context(self) -> ssl.SSLContext:
        """Return the context for HTTPS requests to other nodes. It verifies CA and host name."""
        return self._credentials.http_client

    def raft_context(self, *, server_side: bool) -> ssl.SSLContext:
        """Return a mutual TLS context. The caller must also call `peer_mismatch`."""
        # The context proves only that a trusted CA has issued the certificate, to any node.
        return self._credentials.raft_server if server_side else self._credentials.raft_client

    def peer_mismatch(self, certificate: bytes, peer: str) -> str | None:
        """Explain why a verified DER certificate does not belong to `peer`; None if it does."""
        member = self.members().get(peer)
        # The file is ahead of the stored members while this node catches up.
        hosts = [] if member is None else [member.raft[0]]
        hosts += [node.raft.host for node in self._settings.nodes if node.name == peer]
        try:
            parsed = x509.load_der_x509_certificate(certificate)
            return identity_mismatch(parsed, self._settings.name, peer, hosts)
        except (ValueError, x509.DuplicateExtension, x509.UnsupportedGeneralNameType) as error:
            return f"it cannot be parsed: {error}"

    def issued_at_s(self, certificate: bytes) -> int:
        """Return when a verified DER certificate was issued, in seconds since the epoch."""
        # The caller refuses a certificate that is older than the removal of its node's name.
        return int(issued_at(x509.load_der_x509_certificate(certificate)).timestamp())

    @property
    def expiry_s(self) -> dict[str, float]:
        """When the "node" certificate in use and its "ca" expire, in seconds since the epoch."""
        credentials = self._credentials
        return {"node": credentials.expiry.timestamp(), "ca": credentials.ca_expiry.timestamp()}

    def problems(self) -> Iterator[Found]:
        """Report files that could not be loaded."""
        if error := self.reload_error:
            # This is critical although the node works: it refuses to start with these files.
            text = f"it keeps its previous TLS files, and could not restart: {error}"
            yield "tls_files", "critical", text

    def start(self, pacer: IdlePacer) -> None:
        self._task = asyncio.create_task(self._watch(pacer))

    def stop(self) -> None:
        """Stop watching the files. Safe to call twice."""
        if self._task is not None:
            self._task.cancel()

    async def _watch(self, pacer: IdlePacer) -> None:
        while True:
            await pacer.sleep(POLL_S)
            # File reads and the test handshakes would block the loop. `reload` replaces all
            # contexts in one assignment, so the loop never sees a mixture.
            await asyncio.to_thread(self.reload)

    def reload(self) -> None:
        """Switch to the files on disk if they have changed and are valid; otherwise log why not."""
        content = self._read_files()
        if content == self._loaded:
            self.reload_error = None
            return
        try:
            credentials = load_credentials(self._settings, self._name)
        except CertificateError as error:
            # Every poll tries again, since the key may arrive later, or the certificate become
            # valid.
            if str(error) != self.reload_error:
                _log.warning("node %s: keeping the previous TLS files: %s", self._name, error)
            self.reload_error = str(error)
            return
        if self._read_files() != content:
            return  # still being written: the contexts may mix two versions
        self._credentials = credentials
        self._loaded = content
        self.reload_error = None
        _log.info(
            "node %s: reloaded the TLS files; the certificate expires on %s",
            self._name,
            f"{credentials.expiry:%Y-%m-%d}",
        )

    def _read_files(self) -> list[bytes | None]:
        return [_content(path) for path in self._settings.tls_files(self._name)]


def _content(path: Path) -> bytes | None:
    try:
        return path.read_bytes()
    except OSError:
        # `load_credentials` reports a file that cannot be read.
        return None
