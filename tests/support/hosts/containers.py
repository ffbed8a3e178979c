"""Runs a service of the Compose file from the built image, without a container engine.

A container has the service's command, variables, user, volumes and health check, a read-only root,
no capabilities and its own processes. Published ports, limits and the restart policy are left out.
"""

import os
import re
import shlex
import signal
import subprocess
from pathlib import Path

from support.directories import until
from support.hosts import image, network

# The shell becomes the container's command. It finds its outer process id in the old /proc.
_SET_UP = """
read pid _ < /proc/self/stat; echo $pid > "$2"
mount --bind "$1" "$1"; cd "$1"
mount -t proc proc proc
mount -t sysfs -r sysfs sys
mount -t tmpfs -o mode=755 tmpfs dev
for device in null zero random urandom; do
  touch dev/$device; mount --bind /dev/$device dev/$device
done
mkdir -m 1777 dev/shm
mount --bind /etc/hosts etc/hosts
"""


class Container:
    """The container of a service. Its state is in files, so any process can find it."""

    def __init__(self, project: Path, name: str, service: dict) -> None:
        self._project = project
        self._name = name
        self._service = service
        self._image = image.settings()
        assert service["image"] == self._image["Tag"]
        assert (service["read_only"], service["cap_drop"]) == (True, ["ALL"])
        self._pid_file = project / f"{name}.pid"
        self._exit_file = project / f"{name}.exit"
        self._log = project / f"{name}.output"

    def run(self, arguments: list[str], entry_point: str | None = None) -> int:
        """Run a separate container of the service to its end, and return the exit code."""
        command = self._command(arguments, entry_point)
        return subprocess.call(self._enter("one-off", Path(os.devnull), command))

    def start(self) -> None:
        if self._pid_file.exists():
            return
        self._exit_file.unlink(missing_ok=True)
        command = self._enter(self._name, self._pid_file, self._command([]))
        with self._log.open("a") as log:
            subprocess.run(
                ["sh", "-c", '("$@"; echo $? > "$0") &', self._exit_file, *command],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                check=True,
            )
        until(lambda: _read(self._pid_file))

    def wait_until_healthy(self) -> None:
        kind, *check = self._service["healthcheck"]["test"]
        assert kind == "CMD"

        def is_healthy() -> bool:
            assert not self._exit_file.exists(), _read(self._log)
            return self.execute(check).returncode == 0

        until(is_healthy)

    def execute(self, command: list[str]) -> subprocess.CompletedProcess[str]:
        """Run a command in the running container."""
        enter = ["nsenter", f"--target={_read(self._pid_file)}", "--all", "--root", "--wd"]
        command = [*enter, *self._as_user(command)]
        return subprocess.run(command, capture_output=True, text=True, check=False)

    def stop(self) -> None:
        """Send SIGTERM. The container must exit with 0 within its grace period."""
        if not self._pid_file.exists():
            return
        os.kill(int(_read(self._pid_file)), signal.SIGTERM)
        (grace_s,) = re.fullmatch(r"(\d+)s", self._service["stop_grace_period"]).groups()
        assert until(lambda: _read(self._exit_file), int(grace_s)) == "0", _read(self._log)
        self._pid_file.unlink()

    def _command(self, arguments: list[str], entry_point: str | None = None) -> list[str]:
        if entry_point is not None:
            return [entry_point, *arguments]
        arguments = arguments or self._service.get("command") or self._image["Cmd"]
        return [*self._image["Entrypoint"], *arguments]

    def _enter(self, host: str, pid_file: Path, command: list[str]) -> list[str | Path]:
        root = image.copy_files()  # for its mount points, which other containers must not see
        script = [_SET_UP, *(self._mount(root, volume) for volume in self._service["volumes"])]
        script.append('mount -o remount,bind,ro "$1"')
        script.append(shlex.join(["exec", "chroot", ".", *self._as_user(command)]))
        return [
            *("nsenter", f"--net={network.namespace(host)}", "unshare", "--mount", "--pid"),
            *("--fork", "sh", "-ec", "\n".join(script), "-", root, pid_file),
        ]

    def _mount(self, root: Path, volume: dict) -> str:
        source = self._project / volume["source"]
        target = root / volume["target"].lstrip("/")
        if volume["type"] == "volume" and not source.exists():
            # As in Docker, a new volume has the owner and the mode of the image's directory.
            subprocess.run(["cp", "--archive", target, source], check=True)
        if source.is_dir():
            target.mkdir(parents=True, exist_ok=True)
        else:
            target.parent.mkdir(parents=True, exist_ok=True)
            target.touch()
        mode = "ro" if volume.get("read_only") else "rw"
        return shlex.join(["mount", "--bind", "-o", mode, str(source), str(target)])

    def _as_user(self, command: list[str]) -> list[str]:
        user, group = self._service.get("user", self._image["User"]).split(":")
        variables = [
            f"{name}={value}" for name, value in self._service.get("environment", {}).items()
        ]
        return [
            *("setpriv", f"--reuid={user}", f"--regid={group}", "--clear-groups"),
            *("--inh-caps=-all", "--bounding-set=-all", "--no-new-privs"),
            *("env", "--ignore-environment", f"--chdir={self._service.get('working_dir', '/')}"),
            *(*self._image["Env"], *variables, *command),
        ]


def _read(path: Path) -> str:
    return path.read_text().strip() if path.exists() else ""
