"""Compares today's interface with the one that the previous release documented.

`interface/` has that release's facts, in one file for each part. Its `breaks.toml` lists the
differences that are meant.
"""

import tomllib
from pathlib import Path

from compatibility import facts

DIRECTORY = Path(__file__).parent / "interface"
BREAKS = DIRECTORY / "breaks.toml"
NO_BREAKS = """\
# The deliberate differences from the previous release, by part, as the test prints them:
#   cli = ["timeball old: removed"]
# Each needs a step on the upgrade page, unless no documented program can notice it.
"""


def read(part):
    return facts.read(DIRECTORY / f"{part}.json")


def check(part, current):
    """Fail unless a part differs from the previous release exactly as `breaks.toml` says."""
    found = set(facts.breaking_changes(read(part), current))
    listed = set(tomllib.loads(BREAKS.read_text("utf-8")).get(part, ()))
    problems = [f"not listed: {change}" for change in sorted(found - listed)]
    problems += [f"listed, but not found: {change}" for change in sorted(listed - found)]
    assert not problems, "\n".join([f"See `{part}` in {BREAKS}", *problems])


def replace(parts):
    """Record the interface of a new release."""
    for part, interface in parts.items():
        facts.write(DIRECTORY / f"{part}.json", interface)
    BREAKS.write_text(NO_BREAKS, "utf-8")
