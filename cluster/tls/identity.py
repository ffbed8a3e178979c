"""Decides whether a certificate belongs to a particular node.

A certificate issued by Timeball names its node in a subject alternative name (SAN), the URI
``urn:timeball:CLUSTER:NODE``. This tells apart nodes that share a host. A certificate without such
a URI belongs to a node if it lists the host of the node's Raft address. Wildcards do not count,
because they would let one node impersonate the others.
"""

import ipaddress
from collections.abc import Sequence
from urllib.parse import quote

from cryptography import x509

_URI_PREFIX = "urn:timeball:"

HostName = x509.DNSName | x509.IPAddress


def node_uri(cluster: str, node: str) -> str:
    """Return the URI that identifies a node in its certificate."""
    # Quoting keeps a colon in a name from giving two nodes the same URI.
    return f"{_URI_PREFIX}{quote(cluster, safe='')}:{quote(node, safe='')}"


def host_name(host: str) -> HostName:
    """Return the SAN for a DNS name or an IP address, in canonical form."""
    try:
        # A certificate cannot hold the zone of an IPv6 address, such as "%eth0".
        return x509.IPAddress(ipaddress.ip_address(host.partition("%")[0]))
    except ValueError:
        return x509.DNSName(host.lower().removesuffix("."))


def hosts_of(certificate: x509.Certificate) -> list[HostName]:
    """Return the DNS names and IP addresses that a certificate lists."""
    names = _alternative_names(certificate)
    return [host_name(str(name.value)) for name in names if isinstance(name, HostName)]


def identity_mismatch(
    certificate: x509.Certificate, cluster: str, node: str, raft_hosts: Sequence[str]
) -> str | None:
    """Explain why a certificate does not belong to `node`. Return None if it does.

    `raft_hosts` are the hosts at which the node is known: none if this node has not heard of it.
    """
    uris = [
        name.value
        for name in _alternative_names(certificate)
        if isinstance(name, x509.UniformResourceIdentifier) and name.value.startswith(_URI_PREFIX)
    ]
    expected = node_uri(cluster, node)
    # A URI decides alone. Nodes may share a host, so falling back to the hosts would let one stolen
    # key vote for several nodes.
    if uris:
        return None if expected in uris else f"it was issued to {uris[0]!r}, not to {expected!r}"
    # This lets a cluster use the certificates of an existing CA, which name only hosts.
    hosts = hosts_of(certificate)
    if any(host_name(host) in hosts for host in raft_hosts):
        return None
    if not raft_hosts:
        return f"it lacks the URI {expected!r}, and this node does not know that node's address"
    listed = ", ".join(repr(str(host.value)) for host in hosts[:5]) or "none"
    return (
        f"its subject alternative names ({listed}) include neither the node's Raft host "
        f"{raft_hosts[0]!r} nor the URI {expected!r}"
    )


def _alternative_names(certificate: x509.Certificate) -> list[x509.GeneralName]:
    try:
        extension = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
    except x509.ExtensionNotFound:
        return []
    return list(extension.value)
