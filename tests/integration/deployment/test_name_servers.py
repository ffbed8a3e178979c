"""A cluster whose first name server is silent, so that each lookup takes five seconds."""

import json
import sys
from collections import Counter

import pytest

from support.deployment import name_server
from support.deployment.files import image_environment

JOBS = 100
TASKS = """\
import time
from timeball import App, Retry

app = App("shop")

@app.task(retry=Retry(max_attempts=1))
def work(number: int) -> int:
    with open("/var/lib/starts", "a") as starts:
        starts.write(f"{number}\\n")
    time.sleep(1)
    return number
"""
PRODUCER = f"""\
from tasks import work
jobs = [work.enqueue(number) for number in range({JOBS})]
assert [job.result() for job in jobs] == list(range({JOBS}))
"""


class Site:
    """Three nodes and a machine for programs, which find each other only through DNS."""

    def __init__(self, network, directory):
        self._network = network
        self._files = directory / "prod"
        self._records = directory / "records"
        self._records.touch()
        self._servers = [network.add("silent"), network.add("answering")]
        for machine, files in zip(self._servers, ([], [self._records]), strict=True):
            machine.start([sys.executable, name_server.__file__, machine.address, *files], {})
        self.programs = self._add("programs")
        self.variables = image_environment() | {
            "TIMEBALL_URLS": ",".join(f"https://tb-{name}.test:7001" for name in "abc"),
            "TIMEBALL_CA_FILE": str(self._files / "ca.pem"),
            "TIMEBALL_API_KEY_FILE": str(self._files / "admin.key"),
            "PYTHONPATH": str(directory),
        }
        nodes = [f"--node={name}=tb-{name}.test" for name in "abc"]
        self.programs.run(["timeball", "init", str(self._files), *nodes], image_environment())
        self.nodes = {}
        self.machines = {}

    def _add(self, name):
        machine = self._network.add(name)
        (machine.root / "etc/nsswitch.conf").write_text("hosts: files dns\npasswd: files\n")
        lines = [f"nameserver {server.address}\n" for server in self._servers]
        (machine.root / "etc/resolv.conf").write_text("".join(lines))
        return machine

    def start_node(self, name):
        """Start a node on a new machine, with a new address and the data that it had."""
        machine = self._add(f"{name}-{len(self._network.machines)}")
        volume = self._files.with_name(f"volume-{name}")
        volume.mkdir(exist_ok=True)
        machine.mount(volume, "/var/lib/timeball")
        with self._records.open("a") as records:
            records.write(f"{machine.address} tb-{name}.test\n")
        command = ["timeball", "server", f"--config={self._files}/timeball.toml", f"--node={name}"]
        self.nodes[name] = machine.start(command, image_environment())
        self.machines[name] = machine

    def curl(self, name, path, *options):
        key = (self._files / "admin.key").read_text().split()[-1]
        url = f"https://{self.machines[name].address}:7001{path}"
        command = ["curl", "-skf", "-m5", f"-HAuthorization: Bearer {key}", *options, url]
        return self.programs.attempt(command)

    def is_ready(self, name):
        return self.curl(name, "/readyz").returncode == 0

    def accepts_job(self, name):
        job = ("-HContent-Type: application/json", '-d{"queue": "other"}')
        return self.curl(name, "/v1/jobs", *job).returncode == 0


@pytest.mark.timeout(400)
def test_cluster_forms_survives_a_failover_and_runs_each_job_once(network, tmp_path):
    (tmp_path / "tasks.py").write_text(TASKS)
    site = Site(network, tmp_path)
    for name in "abc":
        site.start_node(name)
    network.wait(lambda: all(map(site.is_ready, "abc")))
    network.wait(lambda: all(map(site.accepts_job, "abc")))

    starts = site.programs.root / "var/lib/starts"
    starts.touch()
    site.programs.start(["timeball", "worker", "tasks", "--concurrency=5"], site.variables)
    producer = site.programs.start([sys.executable, "-c", PRODUCER], site.variables)
    network.wait(lambda: len(starts.read_text().split()) >= JOBS // 5)
    leader = json.loads(site.curl("a", "/v1/cluster").stdout)["leader"]
    site.nodes[leader].kill()
    site.nodes[leader].wait()
    site.start_node(leader)

    network.wait(lambda: producer.poll() is not None)
    assert producer.returncode == 0, network.logs()
    assert Counter(map(int, starts.read_text().split())) == dict.fromkeys(range(JOBS), 1)
    network.wait(lambda: site.is_ready(leader) and site.accepts_job(leader))
    for machine in (site.programs, site.machines[leader]):
        assert "the lookup of the name tb-" in (machine.root / "log").read_text()
