"""Two services and a timer share a directory, with the guide's lines for systemd."""

from contextlib import closing

import pytest

from support.deployment.files import code_blocks
from support.directories import until
from support.hosts.runbook_site import copy_checkout
from support.hosts.systemd_host import Host

(SERVICE,) = code_blocks("directory-in-production.md", "Run it under systemd", "ini")
PYTHON = "/srv/shop/.venv/bin/python"
TASKS = """
import time
from pathlib import Path
from timeball import App

app = App("shop")

def note(line):
    with open("/var/lib/shop/notes", "a") as file:
        print(line, file=file)

def hold(name):
    note(f"start {name}")
    while not Path(f"/var/lib/shop/release-{name}").exists():
        time.sleep(0.1)
    note(f"end {name}")

@app.task(queue="first")
def draining() -> None:
    hold("draining")

@app.task(queue="second")
def long() -> None:
    hold("long")

@app.task(queue="second")
def tick() -> None:
    pass
"""
REPORT = "from tasks import note, tick\ntick.enqueue().result()\nnote('tick')\n"
TIMER = "[Timer]\nOnActiveSec=1\nOnUnitInactiveSec=3\nAccuracySec=100ms\n"
"""systemd refuses more than five starts in ten seconds."""
INSTALL = """
python3 -m venv /srv/shop/.venv
/srv/shop/.venv/bin/pip install --constraint constraints.txt "$(echo dist/*.whl)[server]"
"""


def write_units(host, options):
    worker = next(x for x in SERVICE.splitlines() if x.startswith("ExecStart="))
    commands = {
        "first": f"{worker} --queue first",
        "second": f"{worker} --queue second",
        "report": f"ExecStart={PYTHON} report.py\nType=oneshot",
    }
    for name, command in commands.items():
        unit = SERVICE.replace(worker, command) + options
        host.write(f"/etc/systemd/system/{name}.service", unit)
    host.write("/etc/systemd/system/report.timer", TIMER)


def as_root(host, code):
    variable = "TIMEBALL_URLS=dir:/var/lib/shop/jobs"
    return host.run(f'cd /srv/shop; {variable} {PYTHON} -c "from tasks import *; {code}"').strip()


def nodes(host):
    """Return the service of each process that is a directory's node."""
    processes = host.run("ps -e -ww -o unit= -o args=").splitlines()
    return [line.split()[0] for line in processes if "timeball.cluster.directory" in line]


@pytest.mark.timeout(600)
@pytest.mark.parametrize("options", ["", "ProtectSystem=strict", "DynamicUser=yes"])
def test_restart_of_the_service_with_the_node_repeats_no_job(options):
    with closing(Host("tb-a")) as host:
        copy_checkout(host)
        host.run(INSTALL)
        if "DynamicUser" not in options:
            host.run("useradd --system shop")
        host.write("/srv/shop/tasks.py", TASKS)
        host.write("/srv/shop/report.py", REPORT)
        write_units(host, options)

        def notes():
            return host.run("cat /var/lib/shop/notes || true").splitlines()

        host.run("systemctl start first")
        until(lambda: nodes(host))
        host.run("systemctl start second report.timer")
        jobs = as_root(host, "print(draining.enqueue().id, long.enqueue().id)").split()
        until(lambda: {"start draining", "start long", "tick"} <= set(notes()))
        assert set(nodes(host)) == {"first.service"}

        worker = host.show("first", "MainPID")
        host.run("systemctl restart --no-block first")
        until(lambda: host.show("first", "ActiveState") == "deactivating")
        host.run("sleep 3; touch /var/lib/shop/release-draining")
        until(lambda: host.show("first", "MainPID") not in (worker, "0"))
        ticks = notes().count("tick")
        until(lambda: notes().count("tick") >= ticks + 3)
        host.run("touch /var/lib/shop/release-long")

        as_root(host, f"draining.job('{jobs[0]}').result(); long.job('{jobs[1]}').result()")
        assert sorted(line for line in notes() if line != "tick") == [
            *("end draining", "end long", "start draining", "start long")
        ]
        assert [host.show(unit, "NRestarts") for unit in ("first", "second")] == ["0", "0"]
        journal = host.run("journalctl --output=cat --unit=first --unit=second --unit=report")
        assert "Failed with result" not in journal
        assert "Traceback" not in journal
