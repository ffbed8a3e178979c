"""Checks raft.pml with SPIN: runs each search, reaches its goals, and removes each of its rules.

Each run has a directory in build/model. If an assertion fails, trace.txt there has the steps.
"""

import argparse
import re
import shlex
import shutil
import subprocess
import sys
from dataclasses import asdict, dataclass
from pathlib import Path

from model.searches import SEARCHES
from project.release_check import cannot_run

MODEL = Path(__file__).with_name("raft.pml")
BUILD = Path("build/model")
RULES = sorted(set(re.findall(r"RULE\(([A-Z_]+),", MODEL.read_text())))
PROPERTIES = ("term_has_one_leader", "committed_entry_is_kept")
GOAL = "goal_is_reached"
MAX_MEMORY_MIB = 4096


@dataclass(frozen=True)
class Result:
    states: int
    assertion: str | None
    """The assertion that ended the search. None if it has visited every state."""


def output_of(directory, *command):
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"{shlex.join(command)} failed in {directory}:\n{done.stdout}{done.stderr}")
    return done.stdout


def parse_report(report):
    """Read the verifier's report. It says "errors: 0" also if it has run out of memory or depth."""
    states = re.search(r"(\S+) states, stored", report)
    violated = re.search(rf"assertion violated\W+({'|'.join([*PROPERTIES, GOAL])})", report)
    cut_short = "Search not completed" in report or "max search depth too small" in report
    if states and violated:
        return Result(int(float(states[1])), violated[1])
    if states and "errors: 0" in report and not cut_short:
        return Result(int(float(states[1])), None)
    sys.exit(f"The search was not exhaustive:\n{report}")


def verify(directory, bounds, *, goal="NO_GOAL", without=None):
    """Build a verifier in `directory`, and run it."""
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)
    macros = {name.upper(): int(value) for name, value in asdict(bounds).items()}
    macros |= {f"WITHOUT_{rule}": int(rule == without) for rule in RULES}
    macros["GOAL"] = goal
    defines = "".join(f"#define {name} {value}\n" for name, value in macros.items())
    shutil.copy(MODEL, directory)
    (directory / "search.pml").write_text(f'{defines}#include "{MODEL.name}"\n')
    output_of(directory, "spin", "-a", "search.pml")
    # Every step uses shared variables, so partial order reduction would save nothing.
    options = ["-DSAFETY", "-DNOREDUCE", "-DNOFAIR", f"-DMEMLIM={MAX_MEMORY_MIB}"]
    output_of(directory, "gcc", "-O1", "-w", *options, "-o", "pan", "pan.c")
    # -E: every run ends at the bounds, which is no deadlock.
    result = parse_report(output_of(directory, "./pan", "-E", "-n"))
    if result.assertion:
        replay = output_of(directory, "./pan", "-r", "-S")
        (directory / "trace.txt").write_text("".join(re.findall(r"(?m)^node \d.*\n", replay)))
    return result


def check(name, search):
    """Print a line for each run of a search. Return whether all have ended as they must."""
    runs = [("all-rules", {}, [None])]
    runs += [(f"goal-{goal}", {"goal": goal}, [GOAL]) for goal in search.goals]
    runs += [(f"without-{rule}", {"without": rule}, PROPERTIES) for rule in search.rules]
    print(f"{name}: {search.bounds}", flush=True)
    passed = True
    for run, options, expected in runs:
        directory = BUILD / name / run
        result = verify(directory, search.bounds, **options)
        endings = {None: "exhaustive, no counterexample", GOAL: "reached"}
        ending = endings.get(result.assertion, f"violates {result.assertion}")
        if result.assertion not in expected:
            ending += f"  FAILED, see {directory}"
            passed = False
        print(f"  {run:42}{result.states:12,} states  {ending}", flush=True)
    return passed


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="SEARCH", help="default: all")
    names = parser.parse_args().names or list(SEARCHES)
    if unknown := [name for name in names if name not in SEARCHES]:
        parser.error(f"unknown search {unknown[0]!r}; choose from {', '.join(SEARCHES)}")
    if missing := [program for program in ("spin", "gcc") if not shutil.which(program)]:
        cannot_run(f"install {' and '.join(missing)}")
    failed = [name for name in names if not check(name, SEARCHES[name])]
    if failed:
        sys.exit(f"Failed: {', '.join(failed)}")


if __name__ == "__main__":
    main()
