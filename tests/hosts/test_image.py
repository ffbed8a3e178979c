"""The Dockerfile builds, and the guides' commands for Docker Compose work with its image."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from support.deployment.files import ROOT, compose_services, shell_blocks
from support.deployment.machines import SYSTEM_PATH
from support.hosts import image
from support.hosts.containers import Container

pytestmark = pytest.mark.timeout(1800)

START, CONNECT, START_ONE, GROW = shell_blocks("deployment.md", "Docker Compose")
USER = 1234
"""The operator's user id, which the image does not know."""
TASKS = """
import os
from timeball import App

app = App("shop")
app.queue("default", max_concurrency=77)

@app.task
def user() -> int:
    return os.getuid()
"""
# The commands run as root, for the namespaces. So the operator's files are handed over first.
DOCKER = f"""
id() {{ echo {USER}; }}
docker() {{
  [ ! -d cluster ] || [ "$1" = build ] || chown -R {USER} cluster
  PYTHONPATH="$TESTS" python -m support.hosts.docker "$@"
}}
"""


def shell(directory, script):
    environment = {"PATH": f"{Path(sys.executable).parent}:{SYSTEM_PATH}", "PYTHONSAFEPATH": "1"}
    done = subprocess.run(
        ["bash", "-euo", "pipefail", "-c", DOCKER + script],
        cwd=directory,
        env=environment | {"TESTS": ROOT / "tests", "HOME": directory},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, f"{script}\n{done.stdout}\n{done.stderr}"
    return done.stdout


class Project:
    """A directory in which the operator runs `docker compose`."""

    def __init__(self, directory):
        self.directory = directory

    def shell(self, script):
        """Run a script with the guide's variables. No port is published, so they name the nodes."""
        variables = CONNECT.removesuffix("timeball cluster\n")
        for number, node in enumerate("abc", 1):
            variables = variables.replace(f"localhost:700{number}", f"timeball-{node}:7001")
        return shell(self.directory, variables + script)

    def create_job(self):
        return json.loads(self.shell("timeball job create --after=1h --json"))["job_id"]

    def jobs(self):
        listed = json.loads(self.shell("timeball job list --json --consistency strong"))
        return [job["job_id"] for job in listed]

    def container(self, name):
        return Container(self.directory, name, compose_services(self.directory)[name])


@pytest.fixture(scope="module", autouse=True)
def _image():
    image.make_bases()
    (build,) = shell_blocks("deployment.md", "The image")
    shell(ROOT, build)


@pytest.fixture
def project(tmp_path):
    project = Project(tmp_path)
    yield project
    for log in tmp_path.glob("*.output"):
        print(log.name, log.read_text()[-3000:])
    project.shell("docker compose stop timeball-workers; docker compose stop")


def test_compose_project_runs_a_secure_cluster_and_a_worker_and_is_restored(project):
    project.shell(START)
    project.shell("timeball cluster")
    status = "curl -sk -m5 -o/dev/null -w%{http_code}"
    for node in "abc":
        assert project.shell(f"{status} https://timeball-{node}:7001/v1/jobs") == "401"
        assert project.shell(f"{status} http://timeball-{node}:7001/healthz || true") != "200"
        keys = ["find", "/etc/timeball", "-name", "ca.key", "-o", "-name", "admin.key"]
        assert project.container(f"timeball-{node}").execute(keys).stdout == ""
        assert "core: compiled" in (project.directory / f"timeball-{node}.output").read_text()
    assert (
        project.container("timeball-a").execute(["python", "-c", "import obstore"]).returncode == 0
    )

    job = project.create_job()
    project.shell("timeball cluster backup timeball.backup")
    project.create_job()
    (restore,) = shell_blocks("backup.md", "Restore under Docker Compose")
    project.shell(restore)
    assert project.jobs() == [job]
    for node in "abc":
        volume = project.directory / f"data-{node}"
        assert {path.name for path in volume.glob("*/")} == {node, f"{node}.old"}

    (project.directory / "app").mkdir()
    (project.directory / "app/tasks.py").write_text(TASKS)
    create_key, start_worker, _ = shell_blocks("deployment.md", "Workers")
    (apply,) = shell_blocks("deployment.md", "Apply the declarations")
    project.shell(create_key + apply + start_worker)
    assert json.loads(project.shell("timeball queue show default --json"))["max_concurrency"] == 77
    call = "from tasks import user; print(user.enqueue().result())"
    assert int(project.shell(f"PYTHONPATH=app python -c '{call}'")) == USER
    assert project.shell(f"{status} http://timeball-workers:9400/metrics") == "200"


def test_one_container_grows_to_three(project):
    project.shell(f"{START.splitlines()[0]}\n{START_ONE}")
    job = project.create_job()
    project.shell(GROW)
    project.shell("until timeball cluster; do sleep 1; done; docker compose stop timeball-a")
    assert project.jobs() == [job]


def test_image_runs_one_node_from_variables_as_its_own_user(project):
    project.shell(START.splitlines()[0])
    service = compose_services(project.directory)["timeball-a"]
    del service["user"]
    service["volumes"] = [volume for volume in service["volumes"] if volume["type"] == "volume"]
    key = "0123456789abcdef" * 4
    service["environment"] = {"TIMEBALL_DATA_DIR": "/var/lib/timeball", "TIMEBALL_ADMIN_KEY": key}
    Container(project.directory, "timeball-a", service).start()
    create = f"timeball job create --url http://timeball-a:7001 --api-key {key} --timeout-ms 60s"
    shell(project.directory, create)
    assert (project.directory / "data-a/a").stat().st_uid == 10001
