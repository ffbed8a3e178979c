"""A node checks its TLS files, explains what is wrong with them, and reloads only valid ones."""

import ssl
import time

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.x509.oid import ExtendedKeyUsageOID
from msgspec.structs import replace

from support.certificates import authority_of, hosts, install, presented, sign, tls_settings
from timeball.cluster.config import ConfigError, parse_settings
from timeball.cluster.raft.members import ClusterMember, Members
from timeball.cluster.tls import pem
from timeball.cluster.tls.authority import Authority
from timeball.cluster.tls.node_tls import NodeTls

DAY_S = 86_400


@pytest.fixture
def settings(tmp_path):
    return tls_settings(tmp_path)


def served(tls, client=None):
    return presented(client or tls.client_context(), tls.http_server_context(), "a.test")


@pytest.mark.parametrize("host", ["a.test", "localhost", "127.0.0.1", "::1"])
def test_issued_tls_certificates_pass_strict_verification(settings, host):
    client = ssl.create_default_context(cafile=settings.tls_files("a").ca_file)
    client.verify_flags |= ssl.VERIFY_X509_STRICT  # Python's default
    server = NodeTls(settings, "a").http_server_context()
    assert presented(client, server, host).issuer == authority_of(settings).certificate.subject


def test_forwarding_verifies_the_host_and_the_ca(settings, tmp_path):
    client = NodeTls(settings, "b").client_context()
    with pytest.raises(ssl.SSLCertVerificationError, match="Hostname mismatch"):
        presented(client, NodeTls(settings, "a").http_server_context(), "c.test")
    with pytest.raises(ssl.SSLCertVerificationError):
        served(NodeTls(tls_settings(tmp_path / "foreign"), "a"), client)


def der(certificate):
    return certificate.public_bytes(serialization.Encoding.DER)


def test_peer_that_the_file_lacks_is_identified_by_its_uri_or_its_stored_address(settings):
    tls, authority = NodeTls(settings, "a"), authority_of(settings)
    named, _ = authority.issue("test", replace(settings.node("b"), name="d"))
    by_host, _ = sign(authority, hosts("d.test"))
    assert tls.peer_mismatch(der(named), "d") is None
    assert "does not know" in tls.peer_mismatch(der(by_host), "d")
    tls.members = lambda: Members((ClusterMember("d", ("d.test", 7101)),))
    assert tls.peer_mismatch(der(by_host), "d") is None


def test_issue_time_of_a_certificate_excludes_the_backdating_by_the_own_ca(settings):
    tls, authority, now_s = NodeTls(settings, "a"), authority_of(settings), int(time.time())
    assert tls.issued_at_s(der(authority.issue("test", settings.node("b"))[0])) >= now_s
    assert tls.issued_at_s(der(sign(authority, hosts("b.test"))[0])) < now_s


def own(*extensions, **options):
    return lambda s: install(s, "a", *sign(authority_of(s), *extensions, **options))


def edit(file, change):
    def apply(settings):
        path = getattr(settings.tls_files("a"), file)
        path.write_bytes(change(path.read_bytes()))

    return apply


def encrypted(key):
    return serialization.load_pem_private_key(key, None).private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.BestAvailableEncryption(b"password"),
    )


URI_ONLY = x509.SubjectAlternativeName([x509.UniformResourceIdentifier("urn:timeball:test:a")])
FAULTS = {
    "a.pem cannot be read": lambda s: s.tls_files("a").cert_file.unlink(),
    "a.pem is truncated": edit("cert_file", lambda text: text[:300]),
    "ca.pem is truncated": edit("ca_file", lambda text: text + text[:300]),
    "ca.pem contains no valid certificate": edit("ca_file", lambda _: b""),
    "a.key contains no valid private key": edit("key_file", lambda text: text[:100]),
    "a.pem is UTF-16": edit("cert_file", lambda text: text.decode().encode("utf-16")),
    "a.key is protected by a password": edit("key_file", encrypted),
    "a.key is not the key of": edit("key_file", lambda _: pem.key_pem(Authority.create().key)),
    "a.pem expired on": own(hosts("a.test"), days=(-9, -1)),
    "a.pem is not valid until": own(hosts("a.test"), days=(1, 9)),
    "neither the node's Raft host 'a.test'": own(hosts("*.test", "b.test")),
    "not valid for the node's HTTP host 'a.test'": own(URI_ONLY),
    "both serverAuth and clientAuth": own(
        hosts("a.test"), x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH])
    ),
    "was not issued by a CA in": lambda s: install(
        s, "a", *Authority.create().issue("test", s.node("a"))
    ),
    "issued to 'urn:timeball:test:b'": lambda s: install(
        s, "a", *authority_of(s).issue("test", s.node("b"), ["a.test"])
    ),
    "issued to 'urn:timeball:staging:a'": lambda s: install(
        s, "a", *authority_of(s).issue("staging", s.node("a"))
    ),
}


@pytest.mark.parametrize("reason", FAULTS)
def test_invalid_tls_files_prevent_a_start_and_never_replace_valid_ones(settings, reason, caplog):
    running = NodeTls(settings, "a")
    before = served(running)
    FAULTS[reason](settings)
    with pytest.raises(ConfigError, match=reason):
        NodeTls(settings, "a")
    running.reload()
    running.reload()
    assert served(running) == before
    assert reason in running.reload_error
    assert caplog.text.count("keeping the previous TLS files") == 1


def test_certificate_renewal_takes_effect_when_both_files_have_arrived(settings):
    tls = NodeTls(settings, "a")
    before, expiry = served(tls), tls.expiry_s
    key_file, cert_file = authority_of(settings).node_files(settings, "a", days=5)
    pem.replace_files([key_file])
    tls.reload()
    assert (served(tls), tls.expiry_s) == (before, expiry)
    pem.replace_files([cert_file])
    tls.reload()
    assert served(tls) != before
    assert tls.reload_error is None
    assert tls.expiry_s["node"] == pytest.approx(time.time() + 5 * DAY_S, abs=600)


def test_the_expiry_of_an_unrelated_ca_in_the_bundle_is_not_reported(settings):
    bundle = [Authority.create(days=1).certificate, authority_of(settings).certificate]
    settings.tls_files("a").ca_file.write_bytes(pem.certificates_pem(bundle))
    assert NodeTls(settings, "a").expiry_s["ca"] == bundle[1].not_valid_after_utc.timestamp()


def test_an_rsa_certificate_with_an_intermediate_and_only_a_host_name_works(settings):
    constraints = x509.BasicConstraints(ca=True, path_length=None)
    root = Authority.create()
    root = Authority(*sign(root, constraints, key=root.key, name="root"))  # no path length limit
    middle = Authority(*sign(root, constraints, name="middle", days=(-1, 10)))
    key = rsa.generate_private_key(65537, 2048)
    install(settings, "a", *sign(middle, hosts("A.Test"), key=key), middle.certificate)
    settings.tls_files("a").ca_file.write_bytes(pem.certificates_pem([root.certificate]))
    tls = NodeTls(settings, "a")
    assert served(tls).issuer == middle.certificate.subject
    assert tls.expiry_s["node"] == middle.certificate.not_valid_after_utc.timestamp()


@pytest.mark.parametrize("file", ["ca_file", "cert_file", "key_file"])
@pytest.mark.parametrize(
    "change",
    [
        lambda text: text.replace(b"\n", b"\r\n"),
        lambda text: b"\xef\xbb\xbf" + text,
        lambda text: "# Zürich CA\n".encode() + text.rstrip(),
    ],
    ids=["crlf", "bom", "comment"],
)
def test_pem_files_are_accepted_in_the_encodings_that_editors_save(settings, file, change):
    before = served(NodeTls(settings, "a"))
    edit(file, change)(settings)
    assert served(NodeTls(settings, "a")) == before


@pytest.mark.parametrize(
    ("mode", "url", "needs_secret"),
    [("accept", "http", True), ("prefer", "https", True), ("require", "https", False)],
)
def test_cluster_secret_is_required_until_plain_peers_are_refused(
    tmp_path, mode, url, needs_secret
):
    settings = tls_settings(tmp_path, mode=mode, certificates=False)
    assert settings.node("b").http_url == f"{url}://b.test:7001"
    without = settings.path.read_text().replace("secret =", "# secret =")
    if needs_secret:
        with pytest.raises(ConfigError, match="secret"):
            parse_settings(without, settings.path)
    else:
        assert parse_settings(without, settings.path).secret == b""
