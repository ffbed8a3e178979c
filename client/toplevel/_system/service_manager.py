"""Reports to systemd that a service has started, by the protocol of sd_notify(3)."""

import os
import socket
import sys

_ADDRESS = "NOTIFY_SOCKET"


def notify_ready() -> None:
    """End the start of a unit with `Type=notify`. Elsewhere, do nothing. Raises OSError."""
    address = os.environ.get(_ADDRESS)
    if sys.platform == "linux" and address:
        if address.startswith("@"):  # an abstract socket
            address = "\0" + address[1:]
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
            sock.sendto(b"READY=1", address)


def child_environment() -> dict[str, str]:
    """Return the environment for a child process, which must not report for this service."""
    return {name: value for name, value in os.environ.items() if name != _ADDRESS}
