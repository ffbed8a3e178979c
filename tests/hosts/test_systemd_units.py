"""What systemd does with the shipped units: readiness, restarts, a reboot and backups."""

import time

import pytest

from support.deployment.files import shell_blocks, unit_settings
from support.directories import until
from support.hosts.runbook_site import copy_checkout

pytestmark = pytest.mark.timeout(900)

TASKS = """
import time
from timeball import App

app = App("shop")

def note(line):
    with open("/opt/app/out/jobs", "a") as file:
        print(line, file=file)

@app.task
def work(name: str, seconds: int) -> None:
    note(f"start {name}")
    time.sleep(seconds)
    note(f"end {name}")
"""
INSTALL_WORKER = """
useradd --system app
install -d -o app /opt/app/out
ln -s /opt/timeball /opt/app/.venv
chmod 600 /etc/timeball/worker.env
cp configs/timeball-worker.service /etc/systemd/system
systemctl enable --now timeball-worker
"""


@pytest.fixture
def host(site):
    """The machine of a cluster of one node, with a copy of configs/."""
    site.add_hosts("a")
    site.follow("Install")
    copy_checkout(site.hosts["a"])
    return site.hosts["a"]


def test_node_reports_its_start_and_is_restarted_unless_it_was_removed(site):
    site.add_hosts("abc")
    first, unit = site.hosts["a"], "timeball@a"
    site.shell(
        "timeball init prod --node a=tb-a --node b=tb-b --node c=tb-c "
        "--data-dir '/var/lib/timeball/{node}'\n"
        "for node in a b c; do prepare_machine $node; done"
    )
    assert first.attempt(f"systemctl start {unit}").returncode == 1, "it has no configuration"
    first.run(f"systemctl stop {unit}")

    # With this default, any start takes as long as one with a very long journal.
    first.write("/etc/systemd/system.conf.d/hasty.conf", "[Manager]\nDefaultTimeoutStartSec=50ms\n")
    first.run("systemctl daemon-reexec")
    site.shell("copy_config a; start_node a")
    assert (site.status("a", "/healthz"), site.status("a", "/readyz")) == (200, 503)
    site.shell("for node in b c; do copy_config $node; start_node $node; done; wait_healthy")

    first.run(f"systemctl kill -s SIGHUP {unit}")
    until(lambda: "ignoring SIGHUP" in first.run(f"journalctl -u {unit}"))
    assert first.show(unit, "NRestarts") == "0"
    first.run(f"kill -s SIGKILL {first.show(unit, 'MainPID')}")
    until(lambda: first.show(unit, "NRestarts") == "1")
    site.shell("wait_ready a")

    site.shell("wait_healthy; timeball cluster remove a")
    until(lambda: first.show(unit, "SubState") == "failed")
    time.sleep(int(unit_settings()["RestartSec"]) + 1)
    state = [first.show(unit, name) for name in ("SubState", "ExecMainStatus", "NRestarts")]
    assert state == ["failed", "5", "1"]


def test_first_node_of_a_grown_cluster_that_loses_its_data_starts_no_second_cluster(site, host):
    site.add_hosts("b")
    original = host.path("/etc/timeball/timeball.toml").read_text()
    site.shell("prepare_machine b; add_node b; stop_node b")
    assert host.path("/etc/timeball/timeball.toml").read_text() == original
    host.run("test -f /var/lib/timeball/a.join")
    for lost in ("/var/lib/timeball/a", "/var/lib/timeball"):
        host.run(f"systemctl stop timeball@a; rm -r {lost}; systemctl start timeball@a")
        ready = "curl -s --cacert prod/ca.pem https://tb-a:7001/readyz"
        until(lambda ready=ready: "waits to be contacted by its cluster" in site.shell(ready))


def test_reboot_stops_the_worker_before_the_node_and_no_job_runs_twice(site, host):
    key = site.shell("timeball apikey create --name worker --role work --role submit").strip()
    variables = "TIMEBALL_URLS=https://tb-a:7001\nTIMEBALL_CA_FILE=/etc/timeball/ca.pem\n"
    host.write("/etc/timeball/worker.env", f"{variables}TIMEBALL_API_KEY={key}\n")
    host.write("/opt/app/tasks.py", TASKS)
    site.workstation.write("/root/tasks.py", TASKS)
    host.run(INSTALL_WORKER)
    units = "configs/timeball-* timeball@a.service"
    assert host.run(f"systemd-analyze verify {units} 2>&1") == ""
    notes = host.path("/opt/app/out/jobs")

    def python(code):
        return site.shell(f'.venv/bin/python -c "from tasks import work; {code}"').strip()

    job = python("print(work.enqueue('long', 10).id)")
    until(notes.exists)
    host.reboot()
    python(
        f"work.job('{job}').result(wait_ms=20_000); work.enqueue('next', 0).result(wait_ms=20_000)"
    )
    assert notes.read_text().splitlines() == ["start long", "end long", "start next", "end next"]

    journal = host.run("journalctl --output=cat --identifier=systemd --grep='Timeball (node|w)'")
    events = [line.partition(".service")[0] for line in journal.splitlines()]
    assert events[-7:] == [
        *("Stopping timeball-worker", "Stopped timeball-worker"),
        *("Stopping timeball@a", "Stopped timeball@a"),
        *("Starting timeball@a", "Started timeball@a", "Started timeball-worker"),
    ]


def test_failed_backup_can_be_started_again_and_the_timer_catches_up(site, host):
    create_key, install, _ = shell_blocks("backup.md", "Back up every night")
    site.shell(f"{create_key}scp backup.key root@tb-a:")
    host.write("/root/backup.env", "TIMEBALL_URLS=https://tb-a:7001\nBACKUP_TO=/mnt/backups/\n")
    host.run("install -d -o timeball /mnt/backups")
    backups, unit = host.path("/mnt/backups"), "timeball-backup.service"
    assert host.attempt(install).returncode == 1, "the unit may not write there yet"
    assert (host.show(unit, "SubState"), list(backups.iterdir())) == ("auto-restart", [])

    host.write(f"/etc/systemd/system/{unit}.d/to.conf", "[Service]\nReadWritePaths=/mnt/backups\n")
    host.run(f"systemctl daemon-reload\n{install}")
    (first,) = backups.iterdir()
    assert site.json("cluster")["last_backup_age_ms"] >= 0
    host.run(f"/opt/timeball/bin/timeball restore /mnt/backups/{first.name} --check")

    first.unlink()
    host.run("touch --date='2 days ago' /var/lib/systemd/timers/stamp-timeball-backup.timer")
    host.reboot()
    until(lambda: list(backups.glob(f"*{first.suffix}")))
