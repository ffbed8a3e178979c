"""Counts the instructions per execution of each load, and compares them with `budget.toml`.

`make cost` runs this, and `make record-cost` with `--record`.
"""

import argparse
import json
import os
import platform
import shlex
import subprocess
import sys
import sysconfig
import tempfile
import tomllib
from importlib.metadata import version
from pathlib import Path

from timeball.cluster.monitoring import build_info

BUDGET = Path(__file__).with_name("budget.toml")
TOLERANCE_PCT = 2
RULE = "Raising the budget takes a commit that says why."
HEADER = f"""\
# Instructions per execution: of a worker, and of a leader under six loads (see measure.py).
# `make cost` fails if one is exceeded by more than {TOLERANCE_PCT} %.
# `make record-cost` writes this file. {RULE}
"""
ENVIRONMENT = {"PYTHONPATH": str(BUDGET.parents[1]), "PYTHONHASHSEED": "0"}
"""Nothing is inherited: a variable such as `PYTHONMALLOC` would change the counts."""
MEASURE = [sys.executable, "-P", "-m", "cost.measure"]


def output_of(*command: str) -> str:
    env = ENVIRONMENT | {"PATH": os.environ["PATH"]}
    done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"{shlex.join(command)} failed:\n{done.stderr}")
    return done.stdout


def toolchain() -> dict[str, str]:
    """Describe what the counts depend on, apart from the source."""
    core = build_info.core()
    if core == "compiled":
        compiler = shlex.split(os.environ.get("CC") or sysconfig.get_config_var("CC"))
        core += f" by {output_of(*compiler, '--version').splitlines()[0]}"
    return {
        "architecture": platform.machine(),
        "core": core,
        "python": sys.version,
        "libc": " ".join(platform.libc_ver()),
        "valgrind": output_of("valgrind", "--version").strip(),
        **{name: version(name) for name in ("mypy", "librt", "msgspec", "httptools")},
    }


def count_instructions() -> dict[str, int]:
    output_of(*MEASURE, "--help")  # caches the bytecode, which takes minutes under valgrind
    with tempfile.TemporaryDirectory() as directory:
        counts = f"{directory}/counts"
        options = ["--tool=cachegrind", "--cache-sim=no", f"--cachegrind-out-file={counts}"]
        return json.loads(output_of("valgrind", *options, *MEASURE, "--counts", counts))


def record(file: Path, counts: dict[str, int], tools: dict[str, str]) -> None:
    lines = [HEADER, "[instructions]", *(f"{load} = {count:_}" for load, count in counts.items())]
    lines += ["", "[toolchain]", *(f"{name} = {json.dumps(text)}" for name, text in tools.items())]
    file.write_text("\n".join(lines) + "\n")


def check(file: Path, counts: dict[str, int], tools: dict[str, str]) -> None:
    """Print the comparison, and exit if a load is over its budget.

    That holds with another toolchain too, or any upgrade would turn the check off unnoticed.
    """
    recorded = tomllib.loads(file.read_text())
    over = []
    for load, count in counts.items():
        budget = recorded["instructions"].get(load, 0)
        change = f"{count / budget - 1:+.1%} against {budget:,}" if budget else "no budget"
        print(f"{load}: {count:,} instructions per execution, {change}")
        if count * 100 > budget * (100 + TOLERANCE_PCT):
            over.append(load)
        elif count * 100 < budget * (100 - TOLERANCE_PCT):
            print("  To keep this gain, run `make record-cost`.")
    if others := [name for name in tools if tools[name] != recorded["toolchain"].get(name)]:
        print("The toolchain differs from the recorded one, which can change the counts:")
        for name in others:
            print(f"  {name}: {tools[name]} (recorded: {recorded['toolchain'].get(name)})")
        print("To see the cost of your change alone, first run `make record-cost` without it.")
    if over:
        sys.exit(
            f"More than {TOLERANCE_PCT} % over budget: {', '.join(over)}. "
            f"Lower the cost, or run `make record-cost`. {RULE}"
        )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--record", action="store_true", help="make the counts the new budget")
    asked = parser.parse_args()
    found = count_instructions(), toolchain()
    if asked.record:
        record(BUDGET, *found)
    check(BUDGET, *found)
