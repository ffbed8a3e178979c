"""Makes the root directory of a minimal Debian system. It needs root and `debootstrap`."""

import os
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path

_INSTALL = ("apt-get", "install", "--quiet", "--yes", "--no-install-recommends")
_BOOTSTRAP = 'mount --bind "$0" /mnt && exec debootstrap --variant=minbase "$1" /mnt'
"""`debootstrap` fails in a path with a space. No other process sees this mount."""


def make_tree(tree: Path, base: str | Path, packages: Sequence[str] = ()) -> None:
    """Make `tree` with these packages, from a release such as "trixie" or from another tree.

    `tree` exists only once it is complete.
    """
    partial = tree.with_name(f"{tree.name}.partial")
    shutil.rmtree(partial, ignore_errors=True)
    tree.parent.mkdir(parents=True, exist_ok=True)
    if isinstance(base, Path):
        _run("cp", "--archive", base, partial)
    else:
        partial.mkdir()
        _run("sh", "-c", _BOOTSTRAP, partial, base)
    shutil.copy("/etc/hosts", partial / "etc")  # it may name the mirror
    if packages:
        _run("chroot", partial, *_INSTALL, *packages)
    _run("chroot", partial, "apt-get", "clean")
    partial.rename(tree)


def _run(*command: str | Path) -> None:
    """Run in new namespaces, so that no mount and no server of a package outlives the command."""
    environment = os.environ | {"DEBIAN_FRONTEND": "noninteractive"}
    command = ("unshare", "--pid", "--fork", "--kill-child", "--mount-proc", *command)
    subprocess.run(command, stdin=subprocess.DEVNULL, env=environment, check=True)
