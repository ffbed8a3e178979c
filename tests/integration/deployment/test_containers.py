"""The StatefulSet forms a secure cluster. tests/hosts/test_image.py runs the Compose file.

No container engine runs here. Each container is a set of namespaces with the file's own command,
variables, mounts, read-only root and host name.
"""

import json
import shlex
import sys
from pathlib import Path

from support.deployment.files import image_command, image_environment, manifests, shell_blocks


def connect(directory, *hosts):
    return image_environment() | {
        "TIMEBALL_URLS": ",".join(f"https://{host}:7001" for host in hosts),
        "TIMEBALL_CA_FILE": str(directory / "ca.pem"),
        "TIMEBALL_API_KEY_FILE": str(directory / "admin.key"),
    }


def create_job(machine, environ):
    create = ["timeball", "job", "create", "--queue=mail", "--after=1h", "--json"]
    return json.loads(machine.run(create, environ))["job_id"]


def http_status(machine, url):
    """Request a URL as the kubelet does, without credentials or a certificate check."""
    return machine.attempt(["curl", "-sk", "-m5", "-o/dev/null", "-w%{http_code}", url]).stdout


def prepare_worker(machine, directory, host):
    """Create a module of tasks, the worker's key and the queue's limit as the guide says."""
    (directory / "app").mkdir()
    (directory / "app/tasks.py").write_text(
        "from timeball.client import App\napp = App('shop')\n"
        "app.queue('default', max_concurrency=77)\n@app.task\ndef work(): ...\n"
    )
    environ = connect(directory / "cluster", host)
    for section in ("Workers", "Apply the declarations"):
        step = shell_blocks("deployment.md", section)[0]
        machine.shell(f'cd "$1"; {step}', directory, environ=environ)
    assert '"max_concurrency":77' in machine.run(
        ["timeball", "queue", "show", "default", "--json"], environ
    ).replace(" ", "")


def assert_secure(client, node):
    assert http_status(client, f"https://{node.address}:7001/v1/jobs") == "401"
    assert http_status(client, f"http://{node.address}:7001/healthz") != "200"
    assert node.shell("find /etc/timeball -name ca.key -o -name admin.key") == ""


ARCHIVE_AT_WORK = """
import os
from timeball.cluster.archive import commands, rows
from timeball.cluster.archive.storage.engine import StorageEngine

engine = StorageEngine()

def change(command):
    summary = engine.change(command)
    assert isinstance(summary, commands.Summary), summary
    return summary

directory, hour_ms = "/var/lib/timeball/archive", 3_600_000
change(commands.Open(directory, commands.RetentionPolicy(100 * hour_ms, 10**9, 30)))
finished = [
    rows.Row(rows.end_of(0) + n, rows.SUCCEEDED, n, 1, n // 30 * 1_000, "q", f"task{n % 30}")
    for n in range(1, 30 * 120)
]
for row in finished:
    row.body = rows.as_body(os.urandom(1_000))
change(commands.Write(0, 0, 1, 120_000, [rows.encode(finished)]))
change(commands.Write(1, 0, 1, 0, now_ms=3 * hour_ms))  # the statistics of each second expire
change(commands.Open(directory, commands.RetentionPolicy(100 * hour_ms, 2**20, 30)))
assert change(commands.Write(1, 0, 1, 0, now_ms=3 * hour_ms)).executions < 1_000
"""


def test_archive_in_a_container_writes_only_to_the_volume(network, tmp_path):
    container = network.add("container")
    (tmp_path / "volume").mkdir()
    container.mount(tmp_path / "volume", "/var/lib/timeball")
    container.make_root_read_only()
    container.run([sys.executable, "-c", ARCHIVE_AT_WORK], image_environment())


def secret_files(command, directory):
    """Return the keys and files of `kubectl create secret generic`."""
    paths = [directory / word.partition("=")[2] for word in shlex.split(command)[5:]]
    return {
        file.name: file for path in paths for file in (path.glob("*") if path.is_dir() else [path])
    }


class Pod:
    def __init__(self, network, name, spec, secret, directory: Path, code: Path | None = None):
        self.name = name
        self.machine = network.add(name)
        if code is not None:
            self.machine.mount(code, "/opt/app", read_only=True)
        (self.container,) = spec["containers"]
        (config,) = spec["volumes"]
        for item in config["secret"]["items"]:
            if item["key"] not in secret and config["secret"].get("optional"):
                continue
            file = directory / config["name"] / item["path"]
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(secret[item["key"]].read_bytes())
            file.chmod(config["secret"]["defaultMode"])
        for mount in self.container["volumeMounts"]:
            source = directory / mount["name"]
            source.mkdir(exist_ok=True)
            self.machine.mount(source, mount["mountPath"], read_only="readOnly" in mount)
        if self.container["securityContext"]["readOnlyRootFilesystem"]:
            self.machine.make_root_read_only()

    def start(self):
        fields = {"metadata.name": self.name}
        environ = image_environment() | {
            variable["name"]: variable.get("value")
            or fields[variable["valueFrom"]["fieldRef"]["fieldPath"]]
            for variable in self.container["env"]
        }
        if "command" in self.container:  # an application's image
            command = ["env", "-C", "/opt/app", *self.container["command"]]
        else:
            command = image_command(self.container["args"])
        self.process = self.machine.start(command, environ)

    def passes(self, kubelet, probe):
        get = self.container[f"{probe}Probe"]["httpGet"]
        ports = {port["name"]: port["containerPort"] for port in self.container["ports"]}
        url = f"{get['scheme']}://{self.machine.address}:{ports[get['port']]}{get['path']}"
        return http_status(kubelet, url) == "200"


def test_the_stateful_set_forms_once_its_names_resolve_and_survives_a_rollout(network, tmp_path):
    block, _ = shell_blocks("deployment.md", "Kubernetes")
    init, create_secret, _ = block.replace("\\\n", " ").splitlines()
    outside = network.add("outside")
    outside.shell(f'cd "$1"; {init}', tmp_path, environ=image_environment())
    secret = secret_files(create_secret, tmp_path)
    spec = manifests()["StatefulSet", "timeball"]["spec"]
    pods = [
        Pod(network, f"timeball-{n}", spec["template"]["spec"], secret, tmp_path / f"volumes-{n}")
        for n in range(spec["replicas"])
    ]
    for pod in pods:
        pod.start()
    network.wait(lambda: all(pod.passes(outside, "startup") for pod in pods))
    assert all(pod.passes(outside, "liveness") for pod in pods)
    assert not any(pod.passes(outside, "readiness") for pod in pods)

    def all_ready():
        return all(pod.passes(outside, "readiness") for pod in pods)

    for pod in pods:
        network.publish(f"{pod.name}.{spec['serviceName']}", pod.machine)
    network.wait(all_ready)
    network.publish("timeball", pods[0].machine)
    network.publish("timeball.default.svc", pods[1].machine)
    job = create_job(outside, connect(tmp_path / "cluster", "timeball"))
    for pod in reversed(pods):
        assert_secure(outside, pod.machine)
        pod.process.terminate()
        assert pod.process.wait(spec["template"]["spec"]["terminationGracePeriodSeconds"]) == 0
        pod.start()
        network.wait(all_ready)
    environ = connect(tmp_path / "cluster", "timeball.default.svc")
    assert "mail" in outside.run(["timeball", "job", "get", job], environ)

    prepare_worker(outside, tmp_path, "timeball")
    secret = secret_files(shell_blocks("deployment.md", "Workers")[2], tmp_path)
    template = manifests()["Deployment", "timeball-worker"]["spec"]["template"]["spec"]
    worker = Pod(network, "worker", template, secret, tmp_path / "volumes", tmp_path / "app")
    worker.start()
    network.wait(lambda: worker.passes(outside, "startup"))
    assert worker.passes(outside, "liveness")
    assert not worker.passes(outside, "readiness")
    network.publish("timeball", pods[0].machine)
    network.wait(lambda: worker.passes(outside, "readiness"))
    worker.process.terminate()
    assert worker.process.wait(template["terminationGracePeriodSeconds"]) == 0
