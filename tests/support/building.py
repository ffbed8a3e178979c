"""Copies the sources and runs build commands without this environment's settings."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
UV = Path(sys.executable).with_name("uv")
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
