"""The runbook's workstation, and the hosts that it reaches over SSH."""

import json
import shutil

from support.deployment.files import CONFIGS, ROOT, shell_blocks
from support.hosts.prepare import DIST
from support.hosts.systemd_host import Host

(DEFINITIONS,) = shell_blocks("runbook.md", "Before you start")
_SET_UP = """
python3 -m venv .venv
.venv/bin/pip install --constraint constraints.txt "$(echo dist/*.whl)[server]"
ln -s /root/.venv/bin/timeball /usr/local/bin
ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519
"""


def copy_checkout(host: Host) -> None:
    """Put the files that the guides use into /root."""
    shutil.copytree(CONFIGS, host.path("/root/configs"))
    shutil.copytree(DIST, host.path("/root/dist"))
    shutil.copy(ROOT / "constraints.txt", host.path("/root"))


class Site:
    def __init__(self) -> None:
        self.hosts: dict[str, Host] = {}
        """By the name of their node."""
        self.sections_followed: set[str] = set()
        self.workstation = Host("workstation")
        copy_checkout(self.workstation)
        self.workstation.write("/root/.ssh/config", "StrictHostKeyChecking accept-new\n")
        self.workstation.run(_SET_UP)

    def add_hosts(self, nodes: str) -> None:
        """Boot a new machine for each of these nodes."""
        key = self.workstation.path("/root/.ssh/id_ed25519.pub").read_text()
        for node in nodes:
            self.hosts[node] = Host(f"tb-{node}")
            self.hosts[node].write("/root/.ssh/authorized_keys", key)

    def shell(self, script: str) -> str:
        """Run a script on the workstation, after the runbook's definitions."""
        return self.workstation.run(DEFINITIONS + script)

    def follow(self, heading: str) -> None:
        """Run the blocks of a section of the runbook."""
        for block in shell_blocks("runbook.md", heading):
            self.shell(block)
        self.sections_followed.add(heading)

    def json(self, arguments: str):
        """Return the output of a command of `timeball`."""
        return json.loads(self.shell(f"timeball {arguments} --json"))

    def status(self, node: str, path: str) -> int:
        """Return the HTTP status of a request without a key, or 0 if nothing responds."""
        curl = "curl -s --cacert prod/ca.pem -o /dev/null -w '%{http_code}'"
        return int(self.shell(f"{curl} https://tb-{node}:7001{path} || true"))

    def reset(self) -> None:
        """Destroy the hosts, and forget their cluster."""
        while self.hosts:
            self.hosts.popitem()[1].close()
        self.workstation.run("rm -rf prod")
