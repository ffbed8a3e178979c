"""Several Linux machines on a private network, made of namespaces. No root access is needed.

Each machine has its own address, host names, /etc, /opt and /var/lib, so the shipped deployment
files run with their real paths and ports. Nothing outside the private network is reachable.
"""

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

TIMEOUT_S = 100
SYSTEM_PATH = "/usr/local/bin:/usr/bin:/bin:/usr/sbin:/sbin"
_DISPOSABLE = {"TIMEBALL_DISPOSABLE_DATA": "1"}
"""A machine's disks are in the temporary directory, which may be in memory."""
_HOLD = ["sh", "-c", "echo ready; exec cat"]
"""Keeps namespaces alive until its standard input is closed."""
_SET_UP = """
root=$1 address=$2; shift 2
ip link set lo up; ip address add "$address/24" dev eth0; ip link set eth0 up
for kept; do mkdir -p "$root$kept"; mount -n --bind -r "$kept" "$root$kept"; done
for directory in /opt /var/lib /etc; do mount -n --rbind "$root$directory" $directory; done
"""
_READ_ONLY = """
mount -n -o remount,bind,ro /
for directory in /tmp /var/tmp /etc /opt /var/lib; do
  mount -n --rbind $directory $directory; mount -n -o remount,bind,ro $directory
done
[ ! -w /tmp ]
[ ! -w /var/tmp ]
[ ! -w / ]
"""
_KEPT = sorted(
    path
    for path in set(map(os.path.realpath, (sys.base_prefix, sys.prefix, Path(__file__).parents[3])))
    if path.startswith(("/opt/", "/var/lib/"))
)
"""Python and this checkout stay visible if they are in a directory that machines replace."""


class Machine:
    """A set of namespaces in which commands can run."""

    def __init__(self, root: Path, address: str, holder: Sequence[str]) -> None:
        self.root = root
        """The machine's files as the test sees them: its /etc is `root / "etc"`."""
        self.address = address
        self._processes: list[subprocess.Popen] = []
        self._holder = subprocess.Popen(
            [*holder, *_HOLD], stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        assert self._holder.stdout.readline() == b"ready\n", "user namespaces are not available"
        self.pid = self._holder.pid
        self.enter = ["nsenter", f"--target={self.pid}", "-U", "-n", "-m", "--preserve-credentials"]
        """Prefix of a command that runs on this machine."""

    def attempt(
        self, command: Sequence[str], environ: Mapping[str, str] | None = None
    ) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [*self.enter, *command],
            env={"PATH": SYSTEM_PATH, **_DISPOSABLE, **(environ or {})},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )

    def run(self, command: Sequence[str], environ: Mapping[str, str] | None = None) -> str:
        """Run a command that must succeed, and return its output."""
        done = self.attempt(command, environ)
        assert done.returncode == 0, f"{command}\n{done.stdout}\n{done.stderr}"
        return done.stdout

    def shell(
        self, script: str, *arguments: object, environ: Mapping[str, str] | None = None
    ) -> str:
        return self.run(
            ["bash", "-euo", "pipefail", "-c", script, "-", *map(str, arguments)], environ
        )

    def start(self, command: Sequence[str], environ: Mapping[str, str]) -> subprocess.Popen:
        """Start a server. Its output goes to `root / "log"`."""
        with (self.root / "log").open("ab") as log:
            process = subprocess.Popen(
                [*self.enter, *command], env={**_DISPOSABLE, **environ}, stdout=log, stderr=log
            )
        self._processes.append(process)
        return process

    def mount(self, source: Path, target: str, *, read_only: bool = False) -> None:
        """Mount a file or directory at `target`, which is under /etc, /opt or /var/lib."""
        point = self.root / target.lstrip("/")
        (point if source.is_dir() else point.parent).mkdir(parents=True, exist_ok=True)
        point.touch()
        self.run(["mount", "-n", "--bind", *(["-r"] if read_only else []), str(source), target])

    def make_root_read_only(self) -> None:
        """Leave only the volumes writable. Call it after `mount`."""
        self.shell(_READ_ONLY)

    def close(self) -> None:
        for process in self._processes:
            process.kill()
            process.wait()
        self._holder.communicate()


class Network:
    """Machines on one bridge. Use it with `contextlib.closing`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.machines: list[Machine] = []
        self._switch = Machine(directory, "", ["unshare", "--map-root-user", "--net", "--mount"])
        self._switch.shell("ip link add switch type bridge; ip link set switch up")

    def add(self, name: str) -> Machine:
        """Add a machine. /opt/timeball is this installation. `name` is not published."""
        root = self._directory / name
        for path in ("etc", "opt", "var/lib"):
            (root / path).mkdir(parents=True)
        if os.path.isdir("/etc/alternatives"):
            shutil.copytree("/etc/alternatives", root / "etc/alternatives", symlinks=True)
        (root / "etc/hosts").write_text("127.0.0.1 localhost\n")
        (root / "etc/nsswitch.conf").write_text("hosts: files\npasswd: files\ngroup: files\n")
        (root / "etc/passwd").write_text("root:x:0:0::/:/bin/sh\n")
        (root / "etc/group").write_text("root:x:0:\n")
        (root / "opt/timeball/bin").mkdir(parents=True)
        (root / "opt/timeball/bin/python").symlink_to(sys.executable)
        (root / "opt/timeball/bin/timeball").symlink_to(Path(sys.executable).with_name("timeball"))
        number = len(self.machines) + 1
        holder = [*self._switch.enter, "unshare", "--net", "--mount"]
        machine = Machine(root, f"10.0.0.{number}", holder)
        self.machines.append(machine)
        self._switch.shell(
            "ip link add port$1 type veth peer name eth0 netns $2\n"
            "ip link set port$1 master switch up",
            number,
            machine.pid,
        )
        machine.shell(_SET_UP, root, machine.address, *_KEPT)
        return machine

    def publish(self, host: str, machine: Machine) -> None:
        """Make a host name resolve on the machines that exist now."""
        for each in self.machines:
            with (each.root / "etc/hosts").open("a") as hosts:
                hosts.write(f"{machine.address} {host}\n")

    def logs(self) -> str:
        files = [machine.root / "log" for machine in self.machines]
        return "\n".join(f"{file}:\n{file.read_text()[-2000:]}" for file in files if file.exists())

    def wait(self, condition: Callable[[], object]) -> None:
        """Wait until `condition` returns something true."""
        deadline = time.monotonic() + TIMEOUT_S / 2
        while not condition():
            assert time.monotonic() < deadline, self.logs()
            time.sleep(0.2)

    def close(self) -> None:
        for machine in (*self.machines, self._switch):
            machine.close()
