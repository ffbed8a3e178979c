"""Checks whether this machine can compile the core.

`make bench` runs this file as a script, which exits with 1 and says what is missing. It imports
nothing of Timeball, whose compiled modules may be out of date at that point.
"""

import os
import shlex
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path


def compiler_problem() -> str | None:
    """Say what is missing and how to get it; None if nothing is. It chooses as setuptools does."""
    command = shlex.split(os.environ.get("CC") or sysconfig.get_config_var("CC") or "") or ["cc"]
    headers = Path(sysconfig.get_path("include"))
    remedy = "install one (Debian: build-essential), or set CC"
    if shutil.which(command[0]) is None:
        return f"there is no C compiler ({command[0]} was not found): {remedy}"
    if not (headers / "Python.h").exists():
        return f"Python's headers are not in {headers}: install them (Debian: python3-dev)"
    check = [*command, f"-I{headers}", "-fsyntax-only", "-xc", "-"]
    if subprocess.run(check, input=b"#include <Python.h>\n", capture_output=True).returncode:
        return f"there is no working C compiler ({command[0]} fails on Python.h): {remedy}"
    return None


if __name__ == "__main__" and (problem := compiler_problem()):
    sys.exit(f"Measuring the interpreted core, because {problem}.")
