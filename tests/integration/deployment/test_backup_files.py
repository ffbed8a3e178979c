"""The shipped CronJob takes a backup, and the shipped Job restores it.

No container engine or Kubernetes runs here; see `test_containers`.
"""

import json

import pytest

from support.deployment.files import image_command, image_environment, manifests, shell_blocks


class Site:
    """Nodes in containers with the paths of the image, one job, and a key for backups."""

    def __init__(self, network, directory, hosts):
        self.network, self.directory, self.hosts = network, directory, hosts
        self.outside = network.add("outside")
        self.machines = {name: network.add(name) for name in hosts}
        nodes = " ".join(f"--node {name}={host}" for name, host in hosts.items())
        self.shell(
            f"timeball init cluster --data-dir '/var/lib/timeball/{{node}}' {nodes} --host timeball"
        )
        for name, machine in self.machines.items():
            (directory / name).mkdir()
            machine.mount(directory / "cluster", "/etc/timeball", read_only=True)
            machine.mount(directory / name, "/var/lib/timeball")
            network.publish(hosts[name], machine)
            machine.make_root_read_only()
        network.publish("timeball", machine)
        self.start()
        self.job = self.create_job()
        self.shell(shell_blocks("backup.md", "Back up every night")[0])

    def shell(self, script):
        environ = image_environment() | {"TIMEBALL_URLS": "https://timeball:7001"}
        environ |= {
            "TIMEBALL_CA_FILE": "cluster/ca.pem",
            "TIMEBALL_API_KEY_FILE": "cluster/admin.key",
        }
        return self.outside.shell(f'cd "$1"; {script}', self.directory, environ=environ)

    def create_job(self):
        return json.loads(self.shell("timeball job create --after=1h --json"))["job_id"]

    def start(self):
        self.processes = [
            machine.start(image_command(None), image_environment() | {"TIMEBALL_NODE": name})
            for name, machine in self.machines.items()
        ]
        for host in self.hosts.values():
            check = ["curl", "-skf", f"https://{host}:7001/readyz"]
            self.network.wait(lambda: self.outside.attempt(check).returncode == 0)  # noqa: B023

    def stop(self):
        for process in self.processes:
            process.terminate()
        assert [process.wait(60) for process in self.processes] == [0] * len(self.processes)

    def add_client(self, name):
        """Return a machine with the key for backups, on which only /var/lib/backups is writable."""
        machine = self.network.add(name)
        self.network.publish("timeball", next(iter(self.machines.values())))
        (self.directory / "backups").mkdir()
        machine.mount(self.directory / "backups", "/var/lib/backups")
        machine.mount(self.directory / "backup.key", "/etc/timeball/backup.key")
        machine.mount(self.directory / "cluster/ca.pem", "/etc/timeball/ca.pem")
        machine.make_root_read_only()
        return machine

    def lose_a_job_and_stop(self):
        """Return the one backup, which must have counted."""
        assert json.loads(self.shell("timeball cluster --json"))["last_backup_age_ms"] >= 0
        self.create_job()
        self.stop()
        (backup,) = (self.directory / "backups").iterdir()
        return backup

    def assert_restored(self):
        self.start()
        jobs = json.loads(self.shell("timeball job list --json --consistency strong"))
        assert [job["job_id"] for job in jobs] == [self.job]
        for name in self.hosts:
            assert {path.name for path in (self.directory / name).glob("*/")} == {
                name,
                f"{name}.old",
            }


@pytest.mark.timeout(600)
def test_backup_of_the_cron_job_is_restored_by_the_kubernetes_job(network, tmp_path):
    site = Site(network, tmp_path, {"timeball-0": "timeball-0.timeball-nodes"})
    (cron_job,) = manifests("kubernetes-backup.yaml").values()
    (container,) = cron_job["spec"]["jobTemplate"]["spec"]["template"]["spec"]["containers"]
    arguments = [one.replace("$(BACKUP_TO)", "/var/lib/backups/") for one in container["args"]]
    environ = image_environment() | {one["name"]: one["value"] for one in container["env"]}
    site.add_client("cron-job").run(image_command(arguments), environ)
    backup = site.lose_a_job_and_stop()

    (job,) = manifests("kubernetes-restore.yaml").values()
    pod = json.loads(json.dumps(job).replace("POD-NAME", "timeball-0"))["spec"]["template"]["spec"]
    (claim,) = manifests()["StatefulSet", "timeball"]["spec"]["volumeClaimTemplates"]
    used = pod["volumes"][1]["persistentVolumeClaim"]["claimName"]
    assert used == f"{claim['metadata']['name']}-timeball-0"
    (container,), machine = pod["containers"], site.machines["timeball-0"]
    environ = image_environment() | {one["name"]: one["value"] for one in container["env"]}
    environ |= {"GENERATION": "1", "BACKUP_URL": "/dev/null"}
    assert machine.attempt(container["command"], environ).returncode == 3
    assert not (tmp_path / "timeball-0/timeball-0.old").exists()
    machine.run(container["command"], environ | {"BACKUP_URL": str(backup)})
    site.assert_restored()
