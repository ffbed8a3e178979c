"""An interface as plain facts, and the rule that compares two versions of it.

An interface maps each subject (a function, a command, a schema, a stored record) to a list of
facts. A later version must keep every subject and every fact. It may add both, with one exception:
a fact that starts with "requires" or "returns" is a demand on the caller, and a subject that was
released may not gain one. A requirement may be dropped.
"""

import json
from collections.abc import Iterable, Mapping
from pathlib import Path

Interface = dict[str, list[str]]

REQUIRES = "requires "
CALLER_OBLIGATIONS = (REQUIRES, "returns ")


def breaking_changes(released: Interface, current: Interface) -> list[str]:
    """List every difference that could break a program written against `released`."""
    changes = []
    for subject, facts in released.items():
        if subject not in current:
            changes.append(f"{subject}: removed")
            continue
        now = current[subject]
        changes += [
            f"{subject}: no longer true: {fact}"
            for fact in facts
            if fact not in now and not fact.startswith(REQUIRES)
        ]
        changes += [
            f"{subject}: now {fact}"
            for fact in now
            if fact.startswith(CALLER_OBLIGATIONS) and fact not in facts
        ]
    return changes


def unique(facts: Iterable[str]) -> list[str]:
    return list(dict.fromkeys(facts))


def read(path: Path):
    return json.loads(path.read_text("utf-8"))


def write(path: Path, items: Mapping[str, object]) -> None:
    """Write a JSON object with one key per line, so that it can be searched and compared."""
    lines = (f"{json.dumps(key)}: {json.dumps(value)}" for key, value in items.items())
    path.write_text("{\n" + ",\n".join(lines) + "\n}\n", "utf-8")
