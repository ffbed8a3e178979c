"""A Debian machine that boots its own systemd, under systemd-nspawn."""

import os
import shutil
import signal
import subprocess
import tempfile
from pathlib import Path

from support.deployment.machines import SYSTEM_PATH
from support.directories import until
from support.hosts import network
from support.hosts.prepare import HOST_TREE, PIP_SETTINGS, RUN, WHEELS

_TIMEOUT_S = 600
_EXIT_REBOOT = 133


class Host:
    """A new, running machine with one of `network.NAMES`."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.root = RUN / name
        subprocess.run(["cp", "--archive", HOST_TREE, self.root], check=True)
        self.write("/etc/hostname", name)
        self.write("/etc/hosts", network.HOSTS_FILE.read_text())
        self.write("/etc/pip.conf", PIP_SETTINGS)
        self._boot()

    def _boot(self) -> None:
        cgroup = Path(tempfile.mkdtemp(prefix=self.name, dir="/sys/fs/cgroup"))
        command = [
            *("sh", "-c", 'echo $$ > "$0/cgroup.procs" && exec "$@"', cgroup),
            *("systemd-nspawn", "--boot", f"--directory={self.root}", "--console=pipe"),
            *("--register=no", "--keep-unit", "--link-journal=no", "--resolv-conf=off"),
            f"--network-namespace-path={network.namespace(self.name)}",
            f"--bind-ro={WHEELS}:/wheels",
        ]
        console = self.root.with_suffix(".console")
        with console.open("w") as log:
            self._nspawn = subprocess.Popen(
                command,
                env={"PATH": SYSTEM_PATH, "SYSTEMD_NSPAWN_UNIFIED_HIERARCHY": "1"},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

        def has_booted() -> bool:
            assert self._nspawn.poll() is None, console.read_text()
            init = cgroup / "payload/init.scope/cgroup.procs"
            if not (init.exists() and (pids := init.read_text().split())):
                return False
            self._pid = min(map(int, pids))
            return self.attempt("systemctl is-active multi-user.target").returncode == 0

        until(has_booted)

    def path(self, path: str) -> Path:
        """Return where the tests find a file of this machine."""
        return self.root / path.lstrip("/")

    def write(self, path: str, text: str) -> None:
        self.path(path).parent.mkdir(parents=True, exist_ok=True)
        self.path(path).write_text(text)

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        """Run a Bash script as root, in /root. It stops at the first error."""
        enter = ["nsenter", f"--target={self._pid}", "--all", "env", "--chdir=/root"]
        return subprocess.run(
            [*enter, "bash", "-euo", "pipefail", "-c", script],
            env={"PATH": SYSTEM_PATH, "HOME": "/root", "LANG": "C.UTF-8"},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=_TIMEOUT_S,
            check=False,
        )

    def run(self, script: str) -> str:
        """Run a script that must succeed, and return its output."""
        done = self.attempt(script)
        assert done.returncode == 0, f"on {self.name}: {script}\n{done.stdout}\n{done.stderr}"
        return done.stdout

    def show(self, unit: str, name: str) -> str:
        """Return a property of a unit, such as ActiveState."""
        return self.run(f"systemctl show --value --property={name} {unit}").strip()

    def reboot(self) -> None:
        self.attempt("systemctl reboot")  # which may itself be killed
        assert self._nspawn.wait(_TIMEOUT_S) == _EXIT_REBOOT
        self._boot()

    def close(self) -> None:
        """Cut the power, and delete the disk. Print the end of the journal, for a failed test."""
        print(self.attempt("journalctl --no-pager --lines=80").stdout)
        os.kill(self._pid, signal.SIGKILL)
        self._nspawn.wait(_TIMEOUT_S)
        shutil.rmtree(self.root)
