"""Identifies the client of a connection, for the limit on connections from one address."""

from __future__ import annotations

import ipaddress


def peer_key(name: object) -> str:
    """Return the key that identifies a peer: its address, or its /64 network for IPv6.

    An IPv6 host usually has a whole /64 to itself.
    """
    host = name[0] if isinstance(name, tuple) and name else ""
    if ":" not in host:
        return str(host)
    address = ipaddress.IPv6Address(host.partition("%")[0])
    if address.ipv4_mapped is not None:
        return str(address.ipv4_mapped)
    return str(ipaddress.IPv6Network((address, 64), strict=False))
