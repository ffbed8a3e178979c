"""Network addresses, as the configuration file writes them."""

import ipaddress
import re

import msgspec

PORTS = range(1, 65536)
_LABEL = r"[A-Za-z0-9_-]{1,63}"
_HOST = re.compile(rf"{_LABEL}(\.{_LABEL})*\.?|[0-9A-Fa-f:.]*:[0-9A-Fa-f:.]*(%[A-Za-z0-9_.-]+)?")
"""A host name, an IPv4 address or an IPv6 address. Other text can make a resolver raise."""


class Address(msgspec.Struct, frozen=True):
    """A host and a port."""

    host: str
    port: int

    @property
    def is_loopback(self) -> bool:
        """Whether only this machine can reach the address."""
        ip = self._ip()
        return self.host == "localhost" if ip is None else ip.is_loopback

    @property
    def is_wildcard(self) -> bool:
        """Whether the host means "all interfaces": ``0.0.0.0`` or ``::``."""
        ip = self._ip()
        return ip is not None and ip.is_unspecified

    @property
    def is_name(self) -> bool:
        """Whether the host is a name, which may have addresses of either IP version."""
        return self._ip() is None

    def normalized(self) -> Address:
        """Return one spelling of the address, to compare it. No name is resolved."""
        ip = self._ip()
        host = self.host.lower().removesuffix(".") if ip is None else str(ip)
        # A listener on "localhost" may take either loopback address, so all three can collide.
        return Address("127.0.0.1" if host in ("localhost", "::1") else host, self.port)

    def _ip(self) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
        try:
            return ipaddress.ip_address(self.host)
        except ValueError:
            return None

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{host}:{self.port}"


def parse_address(text: str) -> Address:
    """Parse ``host:port``. Raises ValueError with the remedy."""
    host, colon, port = text.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    # Without brackets, an IPv6 address's last group cannot be told from a port.
    elif ":" in host:
        host = ""
    is_number = port.isascii() and port.isdigit() and len(port) <= 5
    if colon and _HOST.fullmatch(host) and is_number and int(port) in PORTS:
        return Address(host, int(port))
    remedy = (
        "remove the scheme and any path"
        if "://" in text
        else "expected a port from 1 to 65535, as in 10.0.0.1:7101 or [::1]:7101"
    )
    raise ValueError(f"{text!r} is not host:port; {remedy}")


def parse_listen_address(text: str, default_port: int) -> Address:
    """Parse ``host:port``, or a host alone. Raises ValueError with the remedy."""
    has_port = ":" in text.rpartition("]")[2]
    if not text.isdigit():  # a resolver would take a bare port for an IPv4 address
        try:
            return parse_address(text if has_port else f"{text}:{default_port}")
        except ValueError:
            pass
    raise ValueError(f"{text!r} is not a host or host:port, such as 0.0.0.0, 0.0.0.0:7001 or [::]")
