"""Prepares the tests on real hosts, and runs a command in the namespaces that they need.

The command gets its own processes, mounts, network and cgroup. So the kernel removes all that the
tests have started or mounted when it ends, however it ends. Only the cgroup and the files are left
for this script to remove.
"""

import fcntl
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

from project import release_check, system_packages
from support.hosts import prepare

INSIDE = "TIMEBALL_HOSTS_SANDBOX"
"""The environment variable that is set in the sandbox."""
_PROGRAMS = [*system_packages.FOR_HOSTS, "ip"]
_UNSHARE = (
    *("unshare", "--mount", "--net", "--cgroup"),
    *("--pid", "--fork", "--kill-child", "--mount-proc"),
)
_JOIN_CGROUP = 'echo $$ > "$0/cgroup.procs" && exec "$@"'
# The shell stays as process 1, which has to collect orphans.
_SET_UP = """
set -e
mount -t tmpfs tmpfs /run
mount -t sysfs sysfs /sys
mount -t cgroup2 cgroup2 /sys/fs/cgroup
ip link set lo up
"$@" || exit
"""
_PROBE = "ip link add bridge0 type bridge && ip link add veth0 type veth peer name veth1"


def _missing() -> list[str]:
    """Return what this machine lacks. Install the Debian packages if it lacks nothing else."""
    if sys.platform != "linux":
        return ["Linux"]
    requirements = {
        "root": os.geteuid() == 0,
        "Debian's apt-get": shutil.which("apt-get"),
        "micromamba on PATH": shutil.which("micromamba"),
        "loop devices": Path("/dev/loop-control").exists(),
        "a mounted cgroup2 file system": _own_cgroup(),
    }
    if lacking := [name for name, is_met in requirements.items() if not is_met]:
        return lacking
    if (programs := system_packages.missing(_PROGRAMS)) and not system_packages.install(programs):
        return [f"{', '.join(programs)}, which apt-get could not install"]
    return []


def _missing_rights() -> str:
    """Return what the kernel refuses, as it does to root in most containers, or ""."""
    try:
        probe = _run_inside(["sh", "-c", _PROBE], stderr=subprocess.PIPE, text=True)
    except OSError as error:
        return f"a cgroup that it may write to ({error})"
    if probe.returncode:
        return f"the right to create namespaces, mounts and a bridge ({probe.stderr.strip()})"
    return ""


def _own_cgroup() -> Path | None:
    mounts = [line.split() for line in Path("/proc/self/mounts").read_text().splitlines()]
    points = [point for _, point, kind, *_ in mounts if kind == "cgroup2"]
    if not points:
        return None
    return Path(points[0] + Path("/proc/self/cgroup").read_text().partition("0::")[2].strip())


def _run_inside(command: list[str], **options) -> subprocess.CompletedProcess:
    # The name is the same in each run of a checkout, so the next run cleans up after SIGKILL.
    cgroup = _own_cgroup() / f"timeball-hosts-{prepare.ROOT.stat().st_ino}"
    cgroup.mkdir(exist_ok=True)
    enter = ["setpriv", "--pdeathsig=KILL", "sh", "-c", _JOIN_CGROUP, cgroup, *_UNSHARE]
    try:
        return subprocess.run(
            [*enter, "sh", "-c", _SET_UP, "sandbox", *command],
            env=os.environ | {INSIDE: "1"},
            stdin=subprocess.DEVNULL,
            check=False,
            **options,
        )
    finally:
        _remove_cgroup(cgroup)


def _remove_cgroup(cgroup: Path) -> None:
    while "populated 1" in (cgroup / "cgroup.events").read_text():
        time.sleep(0.1)  # the kernel is still killing the processes
    for directory, _, _ in os.walk(cgroup, topdown=False):
        os.rmdir(directory)


def main() -> int:
    os.environ["PATH"] += ":/usr/sbin:/sbin"
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    if lacking := _missing():
        release_check.cannot_run(f"it needs {'; '.join(lacking)}")
    prepare.HOME.mkdir(parents=True, exist_ok=True)
    with (prepare.HOME / ".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # the runs of one checkout share their files and cgroup
        if lacking := _missing_rights():
            release_check.cannot_run(f"it needs {lacking}")
        prepare.prepare()
        shutil.rmtree(prepare.RUN, ignore_errors=True)
        prepare.RUN.mkdir()
        try:
            return _run_inside(sys.argv[1:]).returncode
        finally:
            shutil.rmtree(prepare.RUN)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
