"""TLS configurations for tests, and certificates as other tools would issue them."""

import contextlib
import ssl
from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from timeball.cluster.config import load_settings
from timeball.cluster.tls import pem
from timeball.cluster.tls.authority import Authority, create_certificates


def tls_settings(directory, *, mode="require", cluster="test", certificates=True):
    """Write the configuration of nodes a, b and c on the hosts a.test, b.test and c.test."""
    lines = [f'name = "{cluster}"', 'secret = "the secret of the cluster"']
    for name in "abc":
        lines += ["[[nodes]]", f'name = "{name}"']
        lines += [f'raft = "{name}.test:7101"', f'http = "{name}.test:7001"']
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
