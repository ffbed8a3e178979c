"""A node listens on its listen addresses, and starts once a passing fault is over."""

from support.deployment.files import image_environment

CONFIG = """
name = "behind-nat"
secret = "${SECRET}"
[[nodes]]
name = "a"
raft = "not-resolvable:1"
http = "10.0.0.200:2"
raft_listen = "${OWN_ADDRESS}:7101"
http_listen = "${OWN_ADDRESS}:7001"
[process]
data_dir = "/var/lib/${DATA}"
[auth]
enabled = false
"""


def test_a_node_binds_its_listen_addresses_and_names_a_busy_one(network):
    machine = network.add("a")
    (machine.root / "etc/timeball").mkdir()
    (machine.root / "etc/timeball/timeball.toml").write_text(CONFIG)
    environ = image_environment() | {"TIMEBALL_NODE": "a", "OWN_ADDRESS": machine.address}
    environ |= {"SECRET": "0123456789abcdef", "DATA": "first"}
    ready = ["curl", "-fs", f"http://{machine.address}:7001/readyz"]

    first = machine.start(["timeball", "server"], environ)
    network.wait(lambda: machine.attempt(ready).returncode == 0)
    listening = {line.split()[3] for line in machine.run(["ss", "-Hltn"]).splitlines()}
    assert listening == {f"{machine.address}:7001", f"{machine.address}:7101"}

    environ["DATA"] = "second"
    busy = machine.attempt(["timeball", "server"], environ)
    assert busy.returncode == 2, "the systemd unit restarts after this code"
    assert f"{machine.address}:7001 is already in use" in busy.stderr
    first.terminate()
    assert first.wait() == 0
    machine.start(["timeball", "server"], environ)
    network.wait(lambda: machine.attempt(ready).returncode == 0)
