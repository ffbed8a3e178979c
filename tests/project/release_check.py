"""Runs the parts of `make release-check` that have not passed yet, and prints a table of all.

Each pass is recorded with its commit in build/release-check.json. A pass with uncommitted changes
is not recorded, because no commit has what was tested. A part that this machine cannot run has not
passed; see `cannot_run`.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

PARTS = (
    "test-interpreted",
    *("check", "test-long", "test-python-flags"),
    *("mutants", "model", "test-upgrade"),
    *("test-compiled", "cost", "chaos", "chaos-haproxy", "simulate"),
    *("test-windows", "test-macos", "test-hosts"),
)
RECORD = Path("build/release-check.json")
UNCOMMITTED = "uncommitted"
REASON_FILE = "TIMEBALL_CANNOT_RUN_FILE"
"""The variable that names the file for `cannot_run`. Make does not pass on an exit code."""


def cannot_run(reason):
    """End the calling part, because this machine lacks something."""
    if REASON_FILE in os.environ:
        Path(os.environ[REASON_FILE]).write_text(reason)
    sys.exit(f"This machine cannot run these tests: {reason}")


def git(*arguments):
    return subprocess.check_output(["git", *arguments], text=True).split()


def current_commit():
    return UNCOMMITTED if git("status", "--porcelain") else git("rev-parse", "HEAD")[0]


def run(part):
    """The simulator gets new seeds each time."""
    commit, began = current_commit(), time.monotonic()
    with tempfile.NamedTemporaryFile("r") as file:
        environment = {**os.environ, "FIRST": str(int(time.time())), REASON_FILE: file.name}
        done = subprocess.run(["make", "--no-print-directory", part], env=environment, check=False)
        reason = file.read()
    failure = "UNABLE" if reason else "FAILED"
    return {
        "result": failure if done.returncode else "passed",
        "reason": reason,
        "commit": commit if commit == current_commit() else UNCOMMITTED,
        "seconds": round(time.monotonic() - began),
    }


def save(record):
    RECORD.parent.mkdir(exist_ok=True)
    written = RECORD.with_suffix(".partial")
    written.write_text(json.dumps(record, indent=2))
    written.replace(RECORD)


def print_table(results):
    print(f"\n{'part':18}{'result':9}{'commit':13}minutes")
    for part in PARTS:
        if one := results.get(part):
            print(f"{part:18}{one['result']:9}{one['commit'][:11]:13}{one['seconds'] / 60:7.1f}")
        else:
            print(f"{part:18}not run")
    for part, one in results.items():
        if one["result"] == "UNABLE":
            print(f"\nThis machine cannot run {part}, so the check has not passed: {one['reason']}")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--since", metavar="COMMIT", help="also accept passes from this commit on")
    accepted = {current_commit()}
    if since := parser.parse_args().since:
        accepted.update(git("rev-list", "HEAD", "--not", f"{since}^@"))
    record = json.loads(RECORD.read_text()) if RECORD.exists() else {}
    passes = {part: one for part, one in record.items() if one["result"] == "passed"}
    results = {part: one for part, one in passes.items() if one["commit"] in accepted}
    try:
        for part in [one for one in PARTS if one not in results]:
            results[part] = run(part)
            if results[part]["commit"] != UNCOMMITTED:
                record[part] = results[part]
                save(record)
    except KeyboardInterrupt:
        return 130
    finally:
        print_table(results)
    return int(any(one["result"] != "passed" for one in results.values()))


if __name__ == "__main__":
    sys.exit(main())
