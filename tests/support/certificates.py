"""TLS configurations for tests, and certificates as other tools would issue them."""

import atexit
import contextlib
import shutil
import ssl
import tempfile
from datetime import UTC, datetime, timedelta
from functools import cache
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from timeball.cluster.config import load_settings
from timeball.cluster.tls import pem
from timeball.cluster.tls.authority import Authority, create_certificates, default_ca_key

_shared_authority = cache(Authority.create)
_issued = {}
"""Certificates and keys from the shared CA, by the names of cluster and node."""


@cache
def shared_ca_file():
    """Return the certificate of the CA that all secured test clusters of this process share."""
    directory = Path(tempfile.mkdtemp(prefix="timeball-ca-"))
    atexit.register(shutil.rmtree, directory, ignore_errors=True)
    (directory / "ca.pem").write_bytes(pem.certificates_pem([_shared_authority().certificate]))
    return directory / "ca.pem"


@cache
def trusting_context():
    """Return a client's context that trusts the shared CA."""
    return ssl.create_default_context(cafile=shared_ca_file())


def install_shared_certificates(settings):
    """Write the shared CA and a certificate for each node. All nodes must be on loopback."""
    authority = _shared_authority()
    for node in settings.nodes:
        if (names := (settings.name, node.name)) not in _issued:
            _issued[names] = authority.issue(settings.name, node)
        files = settings.tls_files(node.name)
        files.cert_file.parent.mkdir(exist_ok=True)
        install(settings, node.name, *_issued[names])
        files.key_file.chmod(pem.PRIVATE_MODE)
    shutil.copy(shared_ca_file(), files.ca_file)
    default_ca_key(files.ca_file).write_bytes(pem.key_pem(authority.key))


def loopback_bundle(settings):
    """Return a certificate of the shared CA for loopback, followed by its key."""
    certificate, key = _shared_authority().issue(settings.name, settings.nodes[0])
    return pem.certificates_pem([certificate]) + pem.key_pem(key)


def tls_settings(directory, *, mode="require", cluster="test", certificates=True):
    """Write the configuration of nodes a, b and c on the hosts a.test, b.test and c.test."""
    lines = [f'name = "{cluster}"', 'secret = "the secret of the cluster"']
    for name in "abc":
        lines += ["[[nodes]]", f'name = "{name}"']
        lines += [f'raft = "{name}.test:7101"', f'http = "{name}.test:7001"']
    lines += ["[auth]", "enabled = false"]
    directory.mkdir(exist_ok=True)
    (directory / "timeball.toml").write_text("\n".join([*lines, "[tls]", f'mode = "{mode}"']))
    settings = load_settings(directory / "timeball.toml")
    if certificates:
        create_certificates(settings)
    return settings


def authority_of(settings):
    return Authority.load(settings.path.with_name("ca.pem"), settings.path.with_name("ca.key"))


def sign(authority, *extensions, days=(-1, 30), key=None, name="other tool"):
    """Return a certificate with only these extensions, and its key."""
    key = key or ec.generate_private_key(ec.SECP256R1())
    start, end = (datetime.now(UTC) + timedelta(days=day) for day in days)
    builder = x509.CertificateBuilder(
        issuer_name=authority.certificate.subject,
        subject_name=x509.Name.from_rfc4514_string(f"CN={name}"),
        public_key=key.public_key(),
        serial_number=x509.random_serial_number(),
        not_valid_before=start,
        not_valid_after=end,
    )
    for extension in extensions:
        builder = builder.add_extension(extension, critical=False)
    return builder.sign(authority.key, hashes.SHA256()), key


def hosts(*names):
    return x509.SubjectAlternativeName([x509.DNSName(name) for name in names])


def install(settings, node, certificate, key, *intermediates):
    files = settings.tls_files(node)
    files.cert_file.write_bytes(pem.certificates_pem([certificate, *intermediates]))
    files.key_file.write_bytes(pem.key_pem(key))


def presented(client, server, host):
    """Run a handshake in memory and return the server's certificate. Raises ssl.SSLError."""
    to_client, to_server = ssl.MemoryBIO(), ssl.MemoryBIO()
    near = client.wrap_bio(to_client, to_server, server_hostname=host)
    for end in (near, server.wrap_bio(to_server, to_client, server_side=True)) * 3:
        with contextlib.suppress(ssl.SSLWantReadError):
            end.do_handshake()
    return x509.load_der_x509_certificate(near.getpeercert(binary_form=True))


def connect(client, server, host):
    return presented(client.client_context(), server.http_server_context(), host)
