"""Builds images with buildah, on base images that are made here instead of pulled."""

import json
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

from support.hosts.prepare import COMPILER_TREE, MINIMAL_TREE, PIP_SETTINGS, PYTHON, RUN, WHEELS

_FILES = RUN / "image"
"""A link to the root directory of the built image."""
_SETTINGS = RUN / "image.json"
_STORAGE = ("--root", RUN / "storage", "--runroot", "/run/storage", "--storage-driver", "vfs")
_PATH = "/usr/local/bin:/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin"


def _buildah(*arguments: str | Path) -> str:
    environment = os.environ | {"TMPDIR": str(RUN)}
    return subprocess.check_output(["buildah", *_STORAGE, *arguments], env=environment, text=True)


def make_bases() -> None:
    """Make the Dockerfile's base images. As in the official ones, only the full one has gcc."""
    tag = PYTHON.replace("python", "python:")
    for name, tree in ((f"{tag}-bookworm", COMPILER_TREE), (f"{tag}-slim-bookworm", MINIMAL_TREE)):
        container = _buildah("from", "scratch").strip()
        root = Path(_buildah("mount", container).strip())
        subprocess.run(["cp", "--archive", f"{tree}/.", root], check=True)
        if tree == COMPILER_TREE:
            shutil.copytree(WHEELS, root / "wheels")
            (root / "etc/pip.conf").write_text(PIP_SETTINGS)
        _buildah("config", "--env", f"PATH={_PATH}", container)
        _buildah("commit", "--quiet", "--rm", container, name)


def build(arguments: list[str]) -> None:
    """Build an image with the arguments of `docker build`, and unpack it."""
    print(_buildah("build", "--isolation=chroot", "--pull-never", "--format=docker", *arguments))
    tag = arguments[arguments.index("--tag") + 1]
    container = _buildah("from", "--pull-never", tag).strip()
    _FILES.symlink_to(_buildah("mount", container).strip())
    described = json.loads(_buildah("inspect", "--type=image", tag))
    _SETTINGS.write_text(json.dumps(described["Docker"]["config"] | {"Tag": tag}))


def settings() -> dict:
    """Return the image's Tag, User, Env, Entrypoint, Cmd and so on."""
    return json.loads(_SETTINGS.read_text())


def copy_files() -> Path:
    """Return a new root directory with the image's files. They are hard links: do not edit them."""
    root = Path(tempfile.mkdtemp(dir=RUN))
    subprocess.run(["cp", "--archive", "--link", f"{_FILES}/.", root], check=True)
    return root
