"""A cluster's own certificate authority (CA): creating it, and issuing node certificates.

Keys are ECDSA P-256. The certificates have the extensions that strict verifiers require, such as
Python's default context: key identifiers, key usage, and critical basic constraints.
"""

import secrets
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import NamedTuple, Self

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from timeball.cluster.config import NodeSettings, Settings
from timeball.cluster.tls import pem
from timeball.cluster.tls.identity import host_name, hosts_of, node_uri
from timeball.cluster.tls.pem import CertificateError

CA_DAYS = 3_650
NODE_DAYS = 730
"""Below the 825 days that Apple's verifier allows a server certificate."""

_BACKDATED = timedelta(days=1)
"""So that a machine whose clock is behind accepts a new certificate."""
_NODE_PREFIX = "Timeball node "
_LOOPBACK = ("localhost", "127.0.0.1", "::1")
"""In every node certificate, for health checks and commands on the node's own machine."""

File = tuple[Path, bytes, int]
"""A path, its content and its mode."""


class Authority(NamedTuple):
    """A CA certificate and its private key."""

    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey

    @classmethod
    def create(cls, days: int = CA_DAYS) -> Self:
        """Generate a CA. Its name is unique, so that several can share a bundle."""
        key = ec.generate_private_key(ec.SECP256R1())
        name = _name(f"Timeball CA {secrets.token_hex(4)}")
        certificate = (
            _builder(name, key.public_key(), datetime.now(UTC) + timedelta(days=days))
            .issuer_name(name)
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(_key_usage(ca=True), critical=True)
            .sign(key, hashes.SHA256())
        )
        return cls(certificate, key)

    @classmethod
    def load(cls, ca_file: Path, key_file: Path) -> Self:
        """Load the CA in the bundle `ca_file` that the key belongs to. Raises CertificateError."""
        key = pem.read_key(key_file)
        if not isinstance(key, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey):
            raise CertificateError(f"{key_file}: only ECDSA and RSA keys can issue certificates")
        own = [ca for ca in pem.read_certificates(ca_file) if ca.public_key() == key.public_key()]
        if not own:
            raise CertificateError(f"{key_file} is not the key of any certificate in {ca_file}")
        # A CA may have been renewed with the same key, so the bundle can have several for it.
        certificate = max(own, key=lambda ca: ca.not_valid_after_utc)
        if certificate.not_valid_after_utc <= datetime.now(UTC):
            raise CertificateError(
                f"the CA in {ca_file} expired on {certificate.not_valid_after_utc:%Y-%m-%d}; "
                "create a new one with `timeball cert add-ca`"
            )
        return cls(certificate, key)

    def issue(
        self, cluster: str, node: NodeSettings, hosts: Iterable[str] = (), days: int = NODE_DAYS
    ) -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey]:
        """Issue a certificate and a new key for a node, for use as server and as client.

        It covers the node's Raft and HTTP hosts, loopback and `hosts`, and never outlives the CA.
        """
        key = ec.generate_private_key(ec.SECP256R1())
        names = dict.fromkeys(map(host_name, (node.http.host, node.raft.host, *hosts, *_LOOPBACK)))
        uri = x509.UniformResourceIdentifier(node_uri(cluster, node.name))
        expiry = min(datetime.now(UTC) + timedelta(days=days), self.certificate.not_valid_after_utc)
        # Raft peers dial each other, and each shows this certificate in both roles.
        purposes = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
        certificate = (
            # A common name has at most 64 characters. The URI identifies the node, so a cut is
            # safe.
            _builder(_name(f"{_NODE_PREFIX}{node.name}"[:64]), key.public_key(), expiry)
            .issuer_name(self.certificate.subject)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_key_usage(ca=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
            .add_extension(x509.SubjectAlternativeName([*names, uri]), critical=False)
            .add_extension(self._key_identifier(), critical=False)
            .sign(self.key, hashes.SHA256())
        )
        return certificate, key

    def _key_identifier(self) -> x509.AuthorityKeyIdentifier:
        """A CA made by another tool may have computed its identifier in another way."""
        try:
            own = self.certificate.extensions.get_extension_for_class(x509.SubjectKeyIdentifier)
        except x509.ExtensionNotFound:
            return x509.AuthorityKeyIdentifier.from_issuer_public_key(self.key.public_key())
        return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(own.value)

    def node_files(
        self, settings: Settings, name: str, hosts: Iterable[str] = (), days: int = NODE_DAYS
    ) -> list[File]:
        """Issue a node's certificate, and return the files that `[tls]` names for it."""
        certificate, key = self.issue(settings.name, settings.node(name), hosts, days)
        paths = settings.tls_files(name)
        public = pem.certificates_pem([certificate])
        private = pem.key_pem(key)
        # The settings may name one file for both, which must then be as private as the key.
        if paths.cert_file == paths.key_file:
            return [(paths.key_file, public + private, pem.PRIVATE_MODE)]
        return [
            (paths.key_file, private, pem.PRIVATE_MODE),
            (paths.cert_file, public, pem.PUBLIC_MODE),
        ]


def is_issued_by(certificate: x509.Certificate, ca: x509.Certificate) -> bool:
    """Return whether `ca` signed `certificate`."""
    try:
        certificate.verify_directly_issued_by(ca)
    except ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm:
        return False
    return True


def issued_at(certificate: x509.Certificate) -> datetime:
    """Return when a certificate was issued. For another CA's, that is when it became valid."""
    # Peers refuse a certificate from before its node's removal. Without this correction, they would
    # also refuse one that was issued up to a day after it.
    own = certificate.subject.rfc4514_string().startswith(f"CN={_NODE_PREFIX}")
    return certificate.not_valid_before_utc + (_BACKDATED if own else timedelta())


def current_hosts(cert_file: Path) -> list[str]:
    """Return the hosts that a certificate covers; none if the file is missing or broken."""
    try:
        return [str(host.value) for host in hosts_of(pem.read_certificates(cert_file)[0])]
    except CertificateError:
        # A renewal calls this to keep earlier extra hosts, and must be able to replace a broken
        # file.
        return []


def default_ca_key(ca_file: Path) -> Path:
    """Return where the CA's private key is kept unless the user says otherwise."""
    return ca_file.with_suffix(".key")


def certificate_files(settings: Settings, hosts: Iterable[str] = ()) -> list[File]:
    """Generate a new CA and a certificate for every node. Nothing is written."""
    authority = Authority.create()
    # Every node needs the hosts, and an iterator would serve only the first.
    extra = list(hosts)
    ca_file = settings.tls_files(settings.nodes[0].name).ca_file
    files = [
        (ca_file, pem.certificates_pem([authority.certificate]), pem.PUBLIC_MODE),
        (default_ca_key(ca_file), pem.key_pem(authority.key), pem.PRIVATE_MODE),
    ]
    for node in settings.nodes:
        files += authority.node_files(settings, node.name, extra)
    return files


def create_certificates(settings: Settings) -> None:
    """Write a new CA and all node certificates to the paths in `[tls]`, replacing any files."""
    pem.replace_files(certificate_files(settings))


def _name(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


def _builder(
    subject: x509.Name, key: ec.EllipticCurvePublicKey, expiry: datetime
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(datetime.now(UTC) - _BACKDATED)
        .not_valid_after(expiry)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _key_usage(*, ca: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not ca,
        key_cert_sign=ca,
        crl_sign=ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
