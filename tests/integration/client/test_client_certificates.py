"""A rejected certificate fails a call quickly, with the cause and the remedy."""

import asyncio
import contextlib
import ipaddress
import ssl

import pytest
from cryptography import x509

from support.certificates import hosts, sign
from timeball.client import Client, NotFound, SyncClient, Unavailable
from timeball.cluster.dev.local_cluster import free_ports
from timeball.cluster.tls import pem
from timeball.cluster.tls.authority import Authority

LOOPBACK = x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))])
PROBLEM = b'{"type": "urn:timeball:problem:not-found", "title": "", "status": 404}'
NOT_FOUND = b"HTTP/1.1 404 X\r\nContent-Type: application/problem+json\r\n\r\n" + PROBLEM


@contextlib.asynccontextmanager
async def node(directory, authority, names=LOOPBACK, **options):
    """Yield the URL of a server that responds 404, and the requests that reach it."""
    issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.key.public_key())
    certificate, key = sign(authority, names, issuer, **options)
    (directory / "node.pem").write_bytes(pem.certificates_pem([certificate]) + pem.key_pem(key))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(directory / "node.pem")
    requests = []

    async def serve(reader, writer):
        with contextlib.suppress(OSError, EOFError), contextlib.closing(writer):
            requests.append(await reader.readuntil(b"\r\n\r\n"))
            writer.write(NOT_FOUND)

    async with await asyncio.start_server(serve, "127.0.0.1", 0, ssl=context) as server:
        yield f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}", requests


def write_ca(directory, authority):
    (directory / "ca.pem").write_bytes(pem.certificates_pem([authority.certificate]))
    return directory / "ca.pem"


@pytest.mark.parametrize(
    ("trusted", "options", "message"),
    [
        ("system", {}, "--ca-file or TIMEBALL_CA_FILE"),
        ("other", {}, r"not signed by a CA in .*ca\.pem"),
        ("issuer", {"days": (-2, -1)}, "has expired.*renew"),
        ("issuer", {"days": (1, 2)}, "not yet valid.*clock"),
        ("issuer", {"names": hosts("a.test")}, "mismatch.*host name that the certificate lists"),
    ],
    ids=["no-ca", "other-ca", "expired", "future", "other-host"],
)
async def test_rejected_certificate_error_gives_the_cause_and_the_remedy(
    tmp_path, trusted, options, message
):
    issuer = Authority.create()
    ca_file = write_ca(tmp_path, issuer if trusted == "issuer" else Authority.create())
    settings = {"api_key": "key", "ca_file": "" if trusted == "system" else ca_file}
    async with node(tmp_path, issuer, **options) as (url, requests):
        async with Client(url, **settings) as client:
            with pytest.raises(Unavailable, match=message):
                await client.create()
            with pytest.raises(Unavailable, match=message):
                await anext(client.events())
        with SyncClient(url, **settings) as blocking, pytest.raises(Unavailable, match=message):
            await asyncio.to_thread(blocking.create)
    assert requests == []


async def test_a_node_that_is_down_does_not_hide_the_certificate_error(tmp_path):
    down = f"https://127.0.0.1:{free_ports(1)[0]}"
    async with (
        node(tmp_path, Authority.create()) as (url, _),
        Client([url, down], timeout_ms=2_000) as client,
    ):
        with pytest.raises(Unavailable, match="certificate is not trusted"):
            await client.job("1")


async def test_a_changed_ca_file_is_used_without_a_restart(tmp_path):
    new = Authority.create()
    ca_file = write_ca(tmp_path, Authority.create())
    async with node(tmp_path, new) as (url, _), Client(url, ca_file=ca_file) as client:
        with pytest.raises(Unavailable, match="not trusted"):
            await client.job("1")
        write_ca(tmp_path, new)
        with pytest.raises(NotFound):
            await client.job("1")
        ca_file.write_text("half written")
        with pytest.raises(NotFound):
            await client.job("1")
