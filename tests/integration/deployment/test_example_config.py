"""configs/three-nodes.toml forms a secure cluster by the commands in its own header."""

import re
import shutil

from support.deployment.files import CONFIGS, image_environment


def test_the_example_configuration_forms_a_secure_cluster(network, tmp_path):
    config = shutil.copy(CONFIGS / "three-nodes.toml", tmp_path)
    steps = re.findall(r"^#   \$ (.+)$", (CONFIGS / "three-nodes.toml").read_text(), re.MULTILINE)
    machines = {name: network.add(name) for name in "abc"}  # 10.0.0.1 to 10.0.0.3
    first = machines["a"]
    script = "\n".join(['cd "$1"', *steps, "echo $ADMIN_KEY_SHA256"])
    digest = first.shell(script, tmp_path, environ=image_environment()).split()[-1]
    environ = image_environment() | {"ADMIN_KEY_SHA256": digest}
    for name, machine in machines.items():
        machine.start(["timeball", "server", "--config", config, "--node", name], environ)

    environ |= {"TIMEBALL_URLS": "https://10.0.0.2:7001"}
    environ |= {"TIMEBALL_CA_FILE": str(tmp_path / "ca.pem")}
    admin = environ | {"TIMEBALL_API_KEY_FILE": str(tmp_path / "admin.key")}
    network.wait(lambda: first.attempt(["timeball", "cluster"], admin).returncode == 0)
    assert "API key" in first.attempt(["timeball", "job", "list"], environ).stderr
