"""A cluster from `timeball init` forms, whichever kind of address its nodes' names have."""

import re

import pytest

from support.deployment.files import image_environment

NAMES = "abc"
WITHOUT_IPV6 = "echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6"


def start_cluster(network, family, edit=lambda text: text):
    """Run `init` where the names do not resolve, and start each node on a machine of its own."""
    environ = image_environment()
    workstation = network.add("workstation")
    files = workstation.root / "opt/prod"
    nodes = [f"--node={name}=tb-{name}" for name in NAMES]
    workstation.run(
        ["timeball", "init", "/opt/prod", "--data-dir=/var/lib/{node}", *nodes], environ
    )
    (files / "timeball.toml").write_text(edit((files / "timeball.toml").read_text()))
    machines = {name: network.add(name) for name in NAMES}
    for name, machine in machines.items():
        if family == "ipv6":
            machine.address = f"fd00::{name}"
            machine.shell("ip address flush dev eth0")
            machine.shell("ip address add $1/64 dev eth0 nodad", machine.address)
        elif family == "ipv4":
            machine.shell(WITHOUT_IPV6)
        network.publish(f"tb-{name}", machine)
        machine.mount(files, "/etc/timeball")
    for name, machine in machines.items():
        machine.start(["timeball", "server"], environ | {"TIMEBALL_NODE": name})
    for name in NAMES:
        ready = [
            "curl",
            "-fs",
            "--cacert",
            "/etc/timeball/ca.pem",
            f"https://tb-{name}:7001/readyz",
        ]
        network.wait(lambda ready=ready: machines["a"].attempt(ready).returncode == 0)
    return machines["a"]


@pytest.mark.parametrize("family", ["ipv6", "ipv4"])
def test_cluster_forms_on_machines_with_one_kind_of_address(network, family):
    start_cluster(network, family)


def test_file_without_dual_stack_listens_on_ipv4_alone(network):
    machine = start_cluster(network, "both", lambda text: re.sub("dual_stack.*", "", text))
    listening = {line.split()[3] for line in machine.run(["ss", "-Hltn"]).splitlines()}
    assert listening == {"0.0.0.0:7001", "0.0.0.0:7101"}
