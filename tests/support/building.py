"""Copies the sources and runs build commands without this environment's settings."""

import os
import shutil
import subprocess
import sys
from importlib.metadata import distribution
from pathlib import Path

from packaging.requirements import Requirement

from support.programs import program

ROOT = Path(__file__).resolve().parents[2]
UV = Path(sys.executable).with_name("uv")
DJANGO_6 = ("django==6.1.4", "aiohttp", "click", "httptools", "msgspec", "psycopg[binary]")
CA_FILE = os.environ.get("SSL_CERT_FILE")
"""As it was before the integration tests replaced it. Installers need it."""


def copy_sources(target: Path) -> Path:
    """Copy what a clean checkout has, without the tests."""
    litter = shutil.ignore_patterns(
        ".*",
        "build",
        "dist",
        "*.egg-info",
        "*.so",
        "__pycache__",
        "tests",
        "node_modules",
        "timeball-data",
    )
    return shutil.copytree(ROOT, target, ignore=litter)


def clean_variables() -> dict[str, str]:
    changed = {"PYTHONPATH": None, "TIMEBALL_COMPILE": None, "SSL_CERT_FILE": CA_FILE}
    return {name: value for name, value in {**os.environ, **changed}.items() if value is not None}


def run(*command: str | Path, cwd: Path, **variables: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        command,
        cwd=cwd,
        env={**clean_variables(), **variables},
        capture_output=True,
        text=True,
        check=False,
    )


def install(python: Path, *arguments: str | Path, use_pip: bool = False) -> None:
    """Install packages with uv, which is faster, or with pip if uv is missing or fails."""
    if UV.exists() and not use_pip:
        done = run(UV, "pip", "install", "--python", python, *arguments, cwd=python.parent)
        if done.returncode == 0:
            return
    pip = (sys.executable, "-m", "pip", "--python", python, "install", "--quiet", "--no-compile")
    done = run(*pip, *arguments, cwd=python.parent)
    assert done.returncode == 0, done.stdout + done.stderr


def server_requirements():
    """Return what the extra `server` needs on this system."""
    needs = map(Requirement, distribution("timeball").requires)
    return [
        each.name for each in needs if each.marker and each.marker.evaluate({"extra": "server"})
    ]


def python_with_django_6(directory, with_server=False):
    """Return Python 3.12 and an import path with Django 6 and this checkout's client."""
    python, site = program("python3.12"), directory / "site"
    pins = (ROOT / "constraints.txt").read_text().splitlines()
    constraints = directory / "constraints.txt"
    constraints.write_text("\n".join(pin for pin in pins if not pin.startswith("Django==")))
    server = server_requirements() if with_server else []
    install(python, "--target", site, "--constraint", constraints, *DJANGO_6, *server)
    shutil.copytree(ROOT / "client/toplevel", site / "timeball")
    for package in ("client", "cluster", "wheel") if with_server else ("client",):
        (site / "timeball" / package).symlink_to(ROOT / package)
    (site / "timeball-0.dist-info").mkdir()
    read = distribution("timeball").read_text  # it may be the checkout's timeball.egg-info
    (site / "timeball-0.dist-info/METADATA").write_text(read("METADATA") or read("PKG-INFO"))
    return python, [site]
