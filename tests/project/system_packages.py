"""Installs the Debian packages that slow tests need, if their commands are missing.

Unlike those of `support/programs.py`, these need many libraries. So they are installed system-wide.
Unless this runs as root, it asks before it calls `sudo`. Arguments name the commands to install; by
default, all but those that only `make test-hosts` needs.
"""

import os
import shutil
import subprocess
import sys

FOR_HOSTS = {
    "buildah": ["buildah"],
    "debootstrap": ["debootstrap"],
    "mkfs.ext4": ["e2fsprogs"],
    "systemd-nspawn": ["systemd-container"],
}
PACKAGES = {
    **FOR_HOSTS,
    "chromium": ["chromium", "fonts-dejavu-core"],
    "firefox-esr": ["firefox-esr"],
    "bindfs": ["bindfs", "fuse3"],
    "ip": ["iproute2"],
    "curl": ["curl"],
    "jq": ["jq"],
    "mkfs.xfs": ["xfsprogs"],
    "openssl": ["openssl"],
    "spin": ["spin", "gcc", "libc6-dev"],  # it writes its verifiers in C
    "ssconvert": ["gnumeric"],
    "valgrind": ["valgrind"],
}
"""By the command that they provide."""
OTHER_BROWSERS = ("chromium-browser", "google-chrome")


def missing(wanted):
    path = os.pathsep.join([os.environ["PATH"], "/usr/sbin", "/sbin"])
    wanted = wanted or [command for command in PACKAGES if command not in FOR_HOSTS]
    commands = [command for command in wanted if not shutil.which(command, path=path)]
    if "TIMEBALL_CHROMIUM" in os.environ or any(map(shutil.which, OTHER_BROWSERS)):
        return [command for command in commands if command != "chromium"]
    return commands


def is_allowed(question):
    return sys.stdin.isatty() and input(question).strip().lower() in ("y", "yes")


def install(commands):
    """Install the packages of these commands. Return whether that has worked."""
    packages = [package for command in commands for package in PACKAGES[command]]
    sudo = ["sudo"] if os.geteuid() else []
    if not all(map(shutil.which, [*sudo, "apt-get"])):
        return False
    if sudo and not is_allowed(f"Install {', '.join(packages)} with sudo apt-get? [y/N] "):
        return False
    print(f"installing {', '.join(packages)} with apt-get", flush=True)
    apt = [*sudo, "env", "DEBIAN_FRONTEND=noninteractive", "apt-get", "--quiet"]
    steps = (["update"], ["install", "--yes", "--no-install-recommends", *packages])
    return all(subprocess.run([*apt, *step], check=False).returncode == 0 for step in steps)


if __name__ == "__main__" and (commands := missing(sys.argv[1:])) and not install(commands):
    sys.exit(
        f"the tests need {', '.join(commands)}, which could not be installed. "
        "Install them yourself, or run `make test`, which does not need them."
    )
