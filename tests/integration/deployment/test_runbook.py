"""Every command block of the runbook works, in order, on a secure cluster of separate machines."""

from __future__ import annotations

import json
import os
import shutil
import signal
from contextlib import suppress
from pathlib import Path

import pytest

from support import patient_nodes
from support.deployment.files import CONFIGS, ROOT, shell_blocks, unit_settings
from support.deployment.machines import SYSTEM_PATH

STAND_INS = ("ssh", "scp", "systemctl", "useradd", "python3")
(DEFINITIONS,) = shell_blocks("runbook.md", "Before you start")


class Site:
    """A workstation and the hosts of the runbook."""

    def __init__(self, network, directory):
        self.network = network
        self.directory = directory
        self.blocks_run = 1
        self.workstation = network.add("workstation")
        self.hosts = {name: network.add(f"tb-{name}") for name in "abcd"}
        for name, machine in self.hosts.items():
            network.publish(f"tb-{name}", machine)
            (machine.root / "pid").write_text(str(machine.pid))
            (machine.root / "etc/systemd/system").mkdir(parents=True)
        for name in ("bin", "dist"):
            (directory / name).mkdir()
        for name in STAND_INS:
            (directory / "bin" / name).symlink_to(Path(__file__).with_name("stand_ins.sh"))
        (directory / "dist/timeball-1-py3-none-any.whl").touch()
        (directory / "configs").symlink_to(CONFIGS)
        self.patient = directory / "patient"  # the unit's command is split at spaces
        self.patient.symlink_to(patient_nodes.DIRECTORY)
        shutil.copy(ROOT / "constraints.txt", directory)

    def shell(self, script):
        environ = {
            "PATH": f"{self.directory}/bin:{SYSTEM_PATH}:/opt/timeball/bin",
            "MACHINES": str(self.workstation.root.parent),
            "UNIT_COMMAND": f"env PYTHONPATH={self.patient} {unit_settings()['ExecStart']}",
        }
        script = f'cd "$1"\n{DEFINITIONS}{script}'
        return self.workstation.shell(script, self.directory, environ=environ)

    def follow(self, heading):
        """Run the blocks of a section."""
        for block in shell_blocks("runbook.md", heading):
            self.shell(block)
            self.blocks_run += 1

    def request(self, node, path, key="admin", options=""):
        """Return the status and body of a response."""
        output = self.shell(
            f'curl -sS --cacert prod/ca.pem -H "Authorization: Bearer $(cat prod/{key}.key)" '
            f"-w '%{{http_code}}' {options} 'https://tb-{node}:7001/v1/{path}'"
        )
        return int(output[-3:]), json.loads(output[:-3])

    def submit(self, name, key):
        body = json.dumps({"tags": [name], "schedule": {"type": "after", "delay_ms": 86_400_000}})
        options = f"-H 'Content-Type: application/json' -d '{body}'"
        return self.request("a", "jobs", key, options)[0]

    def jobs(self, node):
        _, page = self.request(node, "jobs?consistency=strong")
        return {job["tags"][0] for job in page["jobs"]}

    def public_files(self, node):
        """Return what any user can read in /etc/timeball. These machines have only one user."""
        find = (
            r"find /etc/timeball -type d ! -perm -o=x -prune -o -type f -perm -o=r -printf '%P\n'"
        )
        return set(self.hosts[node].shell(find).split())

    def serves_current_certificate(self, node):
        served = self.shell(f"openssl s_client -connect tb-{node}:7001 2>/dev/null || true")
        return (self.directory / f"prod/certs/{node}.pem").read_text().strip() in served

    def wait_for_certificates(self):
        self.network.wait(lambda: all(map(self.serves_current_certificate, "abc")))

    def kill(self, node):
        pid_file = self.hosts[node].root / "service.pid"
        with suppress(FileNotFoundError, ProcessLookupError):
            os.kill(int(pid_file.read_text()), signal.SIGKILL)
        self.network.wait(lambda: not pid_file.exists())

    def erase(self, node):
        """Turn a host into a new machine."""
        self.kill(node)
        root = self.hosts[node].root
        shutil.rmtree(root / "etc/timeball")
        shutil.rmtree(root / "var/lib/timeball")
        (root / "opt/timeball/bin/pip").unlink()


@pytest.fixture
def site(network, tmp_path):
    site = Site(network, tmp_path)
    yield site
    print(network.logs())
    for node in site.hosts:
        site.kill(node)


@pytest.mark.timeout(400)
def test_every_command_block_of_the_runbook_succeeds(site):
    site.follow("Install")
    assert site.submit("first", "shop-1") == 201
    assert site.public_files("a") == {"ca.pem", "timeball.toml", "certs/a.pem"}
    site.follow("Grow")
    assert site.jobs("c") == {"first"}
    site.follow("Upgrade or restart")

    site.follow("Pause for maintenance")
    site.follow("Back up")
    assert site.submit("after the backup", "shop-1") == 201
    site.follow("Restore")
    assert site.jobs("b") == {"first"}

    site.follow("Rotate an API key")
    site.network.wait(lambda: site.request("a", "jobs", "shop-1")[0] == 401)
    shutil.copy(site.directory / "prod/admin.key", site.directory / "prod/old.key")
    site.follow("Rotate the admin key")
    assert [site.request("c", "jobs", key)[0] for key in ("old", "admin")] == [401, 200]

    for heading in ("Renew certificates", "Rotate the CA"):
        before = (site.directory / "prod/certs/a.pem").read_text()
        site.follow(heading)
        assert (site.directory / "prod/certs/a.pem").read_text() != before
        site.wait_for_certificates()

    assert site.submit("second", "shop-2") == 201
    site.erase("c")
    site.follow("Lose a node")
    site.follow("Lose a disk")
    assert site.jobs("b") == site.jobs("c") == {"first", "second"}

    assert site.submit("third", "shop-2") == 201
    site.follow("Replace a machine")
    site.follow("Change an address")
    assert [node["name"] for node in site.request("d", "cluster")[1]["nodes"]] == ["b", "c", "d"]
    assert site.jobs("d") == {"first", "second", "third"}
    assert site.blocks_run == (ROOT / "docs/guides/runbook.md").read_text("utf-8").count("```sh")
