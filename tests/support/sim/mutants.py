"""Applies mutants to the running process.

`tests/mutants` patches a copy of the source and runs tests on it. This module instead swaps the
code object of the mutated function temporarily, which also affects modules that have imported it.
"""

import importlib
from pathlib import Path
from typing import Any

from mutants.mutant import Mutant
from mutants.table import MUTANTS
from support.sim.unsafe_features import FEATURE_BUGS

ROOT = Path(__file__).parents[3]
_CORE_BUGS = (
    "retry-loses-the-overlap-slot",
    "times-before-the-creation",
    "truncated-change-stays",
    "removed-node-is-not-notified",
    "receipts-are-not-consulted",
    "waiting-holder-frees-its-key",
    "stale-completion-adds-follow-ups",
    "follower-withdraws-the-whole-claim",
    "reset-takes-the-lease",
)
_SECOND_DEFENCES = {
    "batch-mixes-keys": "edited-items-share-a-call",
    "room-is-kept-for-an-idle-lease": "room-stall-lasts",
}
"""Rules that would hide the loss of another, and are removed with it."""
_ALL = {mutant.name: mutant for mutant in (*MUTANTS, *FEATURE_BUGS)}
NAMES = (
    *_CORE_BUGS,
    *(bug.name for bug in FEATURE_BUGS if bug.name not in _SECOND_DEFENCES.values()),
)


def without_rule(name: str) -> list[tuple[Any, str, Any]]:
    """Return the patches that remove a rule."""
    return [_patch(_ALL[each]) for each in (name, _SECOND_DEFENCES.get(name)) if each]


def _patch(mutant: Mutant) -> tuple[Any, str, Any]:
    path, function = mutant.place.split("::")
    module = importlib.import_module(f"timeball.{path.removesuffix('.py').replace('/', '.')}")
    changed = dict(vars(module))
    text = mutant.applied_to((ROOT / path).read_text("utf-8"))
    exec(compile(text, path, "exec"), changed)
    return _at(vars(module), function), "__code__", _at(changed, function).__code__


def _at(namespace: dict[str, Any], path: str) -> Any:
    first, *rest = path.split(".")
    found = namespace[first]
    for name in rest:
        found = getattr(found, name)
    return found
