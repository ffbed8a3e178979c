"""Nodes, clients and webhooks accept the same certificates, whatever Python's defaults are."""

import ssl

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec

from support.certificates import authority_of, install, presented, sign, tls_settings
from timeball.client.runners import WebhookRunner
from timeball.client.transport.tls import TrustStore
from timeball.cluster.tls import pem
from timeball.cluster.tls.authority import Authority
from timeball.cluster.tls.node_tls import NodeTls

IS_CA = x509.BasicConstraints(ca=True, path_length=None)


def without_key_usage(root):
    """A self-signed CA as `openssl req -x509` makes it."""
    key = ec.generate_private_key(ec.SECP256R1())
    named, _ = sign(root, key=key)
    return sign(Authority(named, key), IS_CA, key=key)


def intermediate(root):
    return sign(root, IS_CA)


@pytest.mark.parametrize("make_ca", [without_key_usage, intermediate])
def test_clients_accept_a_ca_that_nodes_accept(tmp_path, make_ca):
    settings = tls_settings(tmp_path)
    ca, ca_file = Authority(*make_ca(authority_of(settings))), tmp_path / "ca.pem"
    ca_file.write_bytes(pem.certificates_pem([ca.certificate]))
    certificate, key = ca.issue("test", settings.node("a"))
    install(settings, "a", certificate, key)
    server = NodeTls(settings, "a").http_server_context()
    webhook = WebhookRunner("https://a.test/", most=1, ca_file=str(ca_file))
    for client in (TrustStore(ca_file).context(), webhook._trust):
        assert presented(client, server, "a.test") == certificate
        with pytest.raises(ssl.SSLCertVerificationError):
            presented(client, server, "b.test")
