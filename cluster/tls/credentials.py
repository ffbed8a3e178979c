"""Loads a node's CA bundle, certificate and key into `ssl` contexts, and proves that they work.

The proof is a TLS handshake of the node with itself, in memory. It finds what peers and clients
would reject later, when the cause would be much harder to see.
"""

import contextlib
import ssl
from datetime import UTC, datetime
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from timeball.cluster.config import Settings, TlsFiles
from timeball.cluster.tls import pem
from timeball.cluster.tls.authority import is_issued_by
from timeball.cluster.tls.identity import identity_mismatch
from timeball.cluster.tls.pem import CertificateError

_UNTRUSTED = {2, 7, 18, 19, 20, 21}
"""OpenSSL's verification codes for a chain that leads to no trusted CA."""
_WRONG_PURPOSE = 26
_WRONG_HOST = {62, 64}
_REMEDIES = {
    (9, 10): "a CA or an intermediate is outside its validity period; renew it, or check the clock",
    (24, 32, 79): (
        "its issuer is not a CA; a CA needs basicConstraints=CA:TRUE, and keyCertSign if it has a "
        "key usage"
    ),
    (25,): "the chain has more intermediates than a CA's pathlen allows",
    (47, 48): "a name in it is outside a CA's name constraints",
    (66, 67, 68): "use RSA keys of at least 2048 bits or ECDSA, and SHA-256 or better",
}
"""What to do about other verification codes."""


class Credentials(NamedTuple):
    """The contexts made from one version of a node's files."""

    http_server: ssl.SSLContext
    http_client: ssl.SSLContext
    raft_server: ssl.SSLContext
    raft_client: ssl.SSLContext
    expiry: datetime
    """When the node's certificate, or an intermediate in its file, expires."""
    ca_expiry: datetime
    """When the CA that issued it expires. Other CAs in the bundle do not count."""


def load_credentials(settings: Settings, name: str) -> Credentials:
    """Load and check the files of the node `name`. Raises CertificateError."""
    files = settings.tls_files(name)
    node = settings.node(name)
    cas = pem.read_certificates(files.ca_file)
    chain = pem.read_certificates(files.cert_file)
    # These checks come before OpenSSL's, because they can name the file and the remedy.
    if pem.read_key(files.key_file).public_key() != chain[0].public_key():
        raise CertificateError(
            f"{files.key_file} is not the key of the first certificate in {files.cert_file}"
        )
    _check_dates(chain[0], files)
    if mismatch := identity_mismatch(chain[0], settings.name, name, [node.raft.host]):
        raise CertificateError(f"{files.cert_file} does not belong to node {name}: {mismatch}")
    # If no CA has issued it, the handshake below explains that. `chain` keeps `max` from failing
    # first.
    issuers = [ca for ca in cas if any(is_issued_by(one, ca) for one in chain)] or chain
    # OpenSSL gets the certificates that were parsed here, and does not read the file again.
    trusted = b"".join(ca.public_bytes(Encoding.DER) for ca in cas)
    try:
        credentials = Credentials(
            http_server=_with_certificate(_context(ssl.PROTOCOL_TLS_SERVER, trusted), files),
            http_client=_context(ssl.PROTOCOL_TLS_CLIENT, trusted),
            raft_server=_raft_context(ssl.PROTOCOL_TLS_SERVER, trusted, files),
            raft_client=_raft_context(ssl.PROTOCOL_TLS_CLIENT, trusted, files),
            expiry=min(one.not_valid_after_utc for one in chain),
            ca_expiry=max(ca.not_valid_after_utc for ca in issuers),
        )
        _handshake(credentials.raft_client, credentials.raft_server, None)
        _handshake(credentials.http_client, credentials.http_server, node.http.host.rstrip("."))
    except ssl.SSLCertVerificationError as error:
        raise CertificateError(_explain(error, files, node.http.host)) from error
    except (OSError, ValueError) as error:
        raise CertificateError(
            f"OpenSSL rejects {files.cert_file} or {files.key_file} ({error}); check that both "
            "are PEM files with LF or CRLF line endings, and that an RSA key has at least 2048 bits"
        ) from error
    return credentials


def _check_dates(certificate: x509.Certificate, files: TlsFiles) -> None:
    start = certificate.not_valid_before_utc
    end = certificate.not_valid_after_utc
    if datetime.now(UTC) > end:
        raise CertificateError(
            f"{files.cert_file} expired on {end:%Y-%m-%d %H:%M} UTC; renew it, for example with "
            "`timeball cert issue`"
        )
    if datetime.now(UTC) < start:
        raise CertificateError(
            f"{files.cert_file} is not valid until {start:%Y-%m-%d %H:%M} UTC; check the clock"
        )


def _context(protocol: int, trusted: bytes) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # the bundle may hold an intermediate
    context.load_verify_locations(cadata=trusted)
    return context


def _with_certificate(context: ssl.SSLContext, files: TlsFiles) -> ssl.SSLContext:
    # Without a password, OpenSSL would prompt for one if the key were swapped for an encrypted one.
    context.load_cert_chain(files.cert_file, files.key_file, password="")
    return context


def _raft_context(protocol: int, trusted: bytes, files: TlsFiles) -> ssl.SSLContext:
    context = _context(protocol, trusted)
    # Only Timeball's nodes connect to this port, while HTTP must also serve other clients.
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # both sides check the node's identity instead
    context.verify_mode = ssl.CERT_REQUIRED
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        context.num_tickets = 0  # no resumption: every connection presents a certificate
    return _with_certificate(context, files)


def _handshake(client: ssl.SSLContext, server: ssl.SSLContext, host: str | None) -> None:
    to_client = ssl.MemoryBIO()
    to_server = ssl.MemoryBIO()
    ends = (
        # A certificate lists an IPv6 address without its zone, such as "%eth0".
        client.wrap_bio(to_client, to_server, server_hostname=host and host.partition("%")[0]),
        server.wrap_bio(to_server, to_client, server_side=True),
    )
    for end in ends * 3:  # a handshake takes at most three round trips
        with contextlib.suppress(ssl.SSLWantReadError):
            end.do_handshake()


def _explain(error: ssl.SSLCertVerificationError, files: TlsFiles, host: str) -> str:
    if error.verify_code in _UNTRUSTED:
        return (
            f"{files.cert_file} was not issued by a CA in {files.ca_file}; add its CA to that "
            "file, or append any intermediate certificates to the node's certificate"
        )
    if error.verify_code == _WRONG_PURPOSE:
        return (
            f"{files.cert_file} must allow both serverAuth and clientAuth in its extended key "
            "usage, because nodes use it in both roles"
        )
    if error.verify_code in _WRONG_HOST:
        return (
            f"{files.cert_file} is not valid for the node's HTTP host {host!r}; issue a "
            "certificate with that subject alternative name"
        )
    failure = f"{files.cert_file} fails verification against {files.ca_file}"
    remedies = (text for codes, text in _REMEDIES.items() if error.verify_code in codes)
    return ": ".join([failure, error.verify_message, *remedies])
