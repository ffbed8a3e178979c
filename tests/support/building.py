"""Copies the sources and runs build commands without this environment's settings."""

import os
import shutil
import subprocess
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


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
    unwanted = ("PYTHONPATH", "TIMEBALL_COMPILE")
    return {name: value for name, value in os.environ.items() if name not in unwanted}


def run(*command: str | Path, cwd: Path, **variables: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        command,
        cwd=cwd,
        env={**clean_variables(), **variables},
        capture_output=True,
        text=True,
        check=False,
    )
