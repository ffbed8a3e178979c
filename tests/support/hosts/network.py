"""The sandbox's network: a namespace for each host, on one bridge, with no route to the outside."""

import subprocess

from support.hosts.prepare import RUN

NAMES = (
    *("workstation", "tb-a", "tb-b", "tb-c", "tb-d"),
    *("timeball-a", "timeball-b", "timeball-c", "timeball-workers", "one-off"),
)
HOSTS_FILE = RUN / "hosts"
"""The /etc/hosts of every host, and of the sandbox itself."""
_BRIDGE = """
ip link add switch type bridge
ip address add 10.0.0.1/24 dev switch
ip link set switch up
mount --bind "$1" /etc/hosts
"""
_PORT = """
ip netns add $1
ip link add port$2 type veth peer name eth0 netns $1
ip link set port$2 master switch up
ip -netns $1 address add 10.0.0.$2/24 dev eth0
ip -netns $1 link set eth0 up
ip -netns $1 link set lo up
"""


def create() -> None:
    lines = ["127.0.0.1 localhost"]
    lines += [f"10.0.0.{number} {name}" for number, name in enumerate(NAMES, 2)]
    HOSTS_FILE.write_text("\n".join(lines) + "\n")
    subprocess.run(["sh", "-ec", _BRIDGE, "-", HOSTS_FILE], check=True)
    for number, name in enumerate(NAMES, 2):
        subprocess.run(["sh", "-ec", _PORT, "-", name, str(number)], check=True)


def namespace(name: str) -> str:
    """Return the path of a host's network namespace."""
    return f"/run/netns/{name}"
