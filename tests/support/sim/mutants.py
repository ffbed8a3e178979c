"""Applies mutants from the mutant table to the running process.

`tests/mutants` patches a copy of the source and runs tests on it. This module instead swaps the
code object of the mutated function temporarily, which also affects modules that have imported it.
"""

from __future__ import annotations

import importlib
from pathlib import Path
from typing import Any

from mutants.dispatch import batch_rules, deploy_rules, room_rules, task_rules, timetable_rules
from mutants.mutant import Mutant
from mutants.raft import change_rules, flow_rules
from mutants.state import (
    audit_rules,
    debounce_rules,
    declaration_rules,
    idempotency_rules,
    lifecycle_rules,
    outbox_rules,
    wait_rules,
    workflow_rules,
)

ROOT = Path(__file__).parents[3]
_OTHERS = (
    "receipts-are-not-consulted",
    "silence-counts-as-loss",
    "task-goes-to-any-claim",
    "child-released-at-first-parent",
    "children-ignore-added-steps",
    "failed-parent-releases-its-child",
    "retry-repeats-finished-work",
    "stale-completion-adds-follow-ups",
    "step-result-lost-with-its-job",
    "expired-step-strands-its-workflow",
    "submit-merges-into-a-leased-job",
    "merge-keeps-the-due-time",
    "outbox-stale-send-is-accepted",
    "truncated-change-stays",
    "removed-node-is-not-notified",
    "cancel-skips-the-cleanup",
    "waits-outlive-the-cancellation",
    "waiting-holder-frees-its-key",
    "holder-blocks-its-children",
    "progress-renews-nothing",
    "last-progress-is-dropped",
    "repeated-cancel-is-audited",
    "cancel-is-not-audited",
    "misfit-is-not-declined",
    "declined-job-returns-to-its-code",
    "child-has-no-version",
    "any-job-is-a-leftover",
    "restart-value-keeps-the-pin",
    "in-charge-draining-declares",
    "in-charge-earlier-wins",
    "lost-batch-uses-every-attempt",
    "failed-call-fails-every-job",
    "batch-mixes-keys",
    "ended-run-is-still-counted",
    "end-without-a-table-wakes-nothing",
    "overdue-child-starts-again",
    "room-is-kept-for-an-idle-lease",
)
_SECOND_DEFENCES = {
    "batch-mixes-keys": "edited-items-share-a-call",
    "room-is-kept-for-an-idle-lease": "room-stall-lasts",
}
"""Rules that would hide the loss of another, and are removed with it."""
_ALL: dict[str, Mutant] = {
    mutant.name: mutant
    for mutant in (
        *timetable_rules.RULES,
        *debounce_rules.RULES,
        *change_rules.RULES,
        *flow_rules.RULES,
        *idempotency_rules.RULES,
        *lifecycle_rules.RULES,
        *outbox_rules.RULES,
        *task_rules.RULES,
        *batch_rules.RULES,
        *audit_rules.RULES,
        *deploy_rules.RULES,
        *declaration_rules.RULES,
        *room_rules.RULES,
        *wait_rules.RULES,
        *workflow_rules.RULES,
    )
}
BY_NAME = {
    name: mutant
    for name, mutant in _ALL.items()
    if mutant in timetable_rules.RULES or name in _OTHERS
}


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
