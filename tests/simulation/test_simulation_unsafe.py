"""The simulator's checkers detect known bugs that are patched into the production code."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from support.sim.unsafe import UNSAFE

RUN = Path(__file__).with_name("simulate.py")
RAFT_TESTS = Path(__file__).parents[1] / "raft"
MAX_SEEDS = 25
DISKS = ("power", "blackout", "kill", "slow_disk")
PATHS = ("unordered", "repeating", "lossy", "break", "kill", "isolate", "stop")

FIRST_SEED = {
    "acks-before-sync": 2,
    "rewind-and-truncate": 41,
    "stale-tokens-count": 1,
    "pause-keeps-the-pending-occurrence": 3,
    "none-waits": 3,
    "trigger-is-not-repeatable": 3,
    "overlap-skip-buffers": 3,
    "buffer-without-bound": 4,
    "job-version-is-ignored": 4,
    "name-outlives-its-job": 3,
    "dead-letter-does-not-pause": 15,
    "backfill-is-superseded": 5,
    "backfill-duplicates-occurrences": 3,
    "running-gets-the-new-definition": 17,
    "retry-loses-the-overlap-slot": 17,
    "silence-counts-as-loss": 261,
}
"""The seed that shows each fault, if not 0. Later seeds are tried if it no longer does."""

OF_TASKS_AND_WORKFLOWS = {
    "task-goes-to-any-claim": (8, "task"),
    "child-released-at-first-parent": (3, "step_order"),
    "children-ignore-added-steps": (11, "step_outcome"),
    "failed-parent-releases-its-child": (3, "step_outcome"),
    "retry-repeats-finished-work": (4, "step_once"),
    "stale-completion-adds-follow-ups": (14, "follow-ups"),
    "step-result-lost-with-its-job": (3, "step_inputs"),
    "expired-step-strands-its-workflow": (4, "workflow_stuck"),
}
"""The seed and the broken rule of the faults that need a full run. The others use a basic one."""
FIRST_SEED |= {name: seed for name, (seed, _) in OF_TASKS_AND_WORKFLOWS.items()}

SEEN: dict[str, tuple[tuple[str, ...], set[str]]] = {
    "acks-before-sync": (DISKS, {"lost", "applied"}),
    "rewind-and-truncate": (PATHS, {"applied", "lost", "stuck", "failure"}),
    "stale-tokens-count": ((), {"stale_accepted", "lost", "double_accepted"}),
    "early-answers": ((), {"early"}),
    "leases-never-end": (("crash_worker",), {"stuck"}),
    "followers-differ": ((), {"digests", "replicas"}),
    "pause-keeps-the-pending-occurrence": ((), {"pause"}),
    "none-waits": ((), {"overlap"}),
    "limits-forgotten": ((), {"limits"}),
    "trigger-is-not-repeatable": ((), {"trigger"}),
    "overlap-skip-buffers": ((), {"overlap"}),
    "buffer-without-bound": ((), {"overlap"}),
    "job-version-is-ignored": ((), {"version"}),
    "name-outlives-its-job": ((), {"answer"}),
    "dead-letter-does-not-pause": ((), {"failure"}),
    "backfill-is-superseded": ((), {"backfill"}),
    "backfill-duplicates-occurrences": ((), {"stuck"}),
    "running-gets-the-new-definition": ((), {"payload"}),
    "times-before-the-creation": ((), {"accounting"}),
    "retry-loses-the-overlap-slot": ((), {"overlap"}),
    "receipts-are-not-consulted": (("lose_responses",), {"idempotency"}),
    "silence-counts-as-loss": (("slow", "wipe"), {"flow"}),
    "submit-merges-into-a-leased-job": (("kill",), {"debounce_lost"}),
    "merge-keeps-the-due-time": (("kill",), {"debounce_early"}),
    "outbox-stale-send-is-accepted": (("kill",), {"outbox_twice"}),
    **{name: ((), {rule}) for name, (_, rule) in OF_TASKS_AND_WORKFLOWS.items()},
}
"""For each bug: the fault kinds that expose it (empty: any), and the rules that it violates."""

BEYOND_RANDOM_SEEDS = {
    "any-log-may-lead": "test_candidate_with_a_shorter_log_gets_no_vote",
    "no-barrier": "test_leadership_is_announced_only_after_its_barrier_entry_is_applied",
    "start-without-sync": "test_entries_read_at_startup_survive_a_later_power_loss",
    "terms-ignored-on-acks": "test_acknowledgement_from_an_older_term_is_ignored",
    "votes-not-durable": "test_vote_survives_a_power_loss",
}
"""Bugs that random seeds rarely find, each with its directed test in `tests/raft`."""

TIMETABLES_BEYOND_RANDOM_SEEDS = {
    "trigger-duplicates-an-occurrence",
    "started-job-is-rescheduled",
    "budget-is-never-spent",
    "deleted-occurrence-leaves-no-history",
    "edit-loses-the-pending-occurrence",
    "edit-goes-back-in-time",
    "edit-withdraws-a-due-occurrence",
    "schedule-history-is-unbounded",
    "past-runs-without-budget",
    "paused-schedule-advances",
    "running-is-not-cancelled",
    "overlap-slot-is-not-passed-on",
    "stale-advance-is-applied",
    "schedule-advances-twice",
    "timetable-skips-a-backfill",
    "empty-advance-is-accepted",
    "two-of-a-job-are-leased",
    "leased-occurrence-is-withdrawn",
}
"""More bugs that random seeds rarely find. The mutant table names their directed tests.

Most of these rules are a second line of defence: the dispatcher never leases a second execution of
a job, and the planner never advances a timetable from a stale position. Some violations cannot be
observed from outside.
"""


@pytest.mark.timeout(300)
@pytest.mark.parametrize("name", SEEN)
def test_simulation_checkers_detect_each_injected_bug(name: str, tmp_path: Path):
    kinds, rules = SEEN[name]
    first = FIRST_SEED.get(name, 0)
    result = subprocess.run(
        [
            *(sys.executable, RUN, "--unsafe", name, "--jobs", "1", "--traces", tmp_path),
            *("--first", str(first), "--seeds", str(MAX_SEEDS), "--until", *rules),
            *(("--only", *kinds) if kinds else ()),
            *(() if name in OF_TASKS_AND_WORKFLOWS else ("--basic",)),
            *(("--early-pauses",) if name == "times-before-the-creation" else ()),
            *(("--debounce",) if rules & {"debounce_lost", "debounce_early"} else ()),
            *(("--outbox",) if "outbox_twice" in rules else ()),
        ],
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 1, f"{MAX_SEEDS} seeds and nobody has seen {name}: {result.stderr}"
    (broken,) = re.findall(r"^broken: (.*)$", result.stdout, re.MULTILINE)
    assert {*broken.split()} & rules


def test_every_injected_bug_is_covered_by_seeds_or_a_directed_test():
    beyond = {*BEYOND_RANDOM_SEEDS, *TIMETABLES_BEYOND_RANDOM_SEEDS}
    assert SEEN.keys() | beyond == set(UNSAFE)
    assert not SEEN.keys() & beyond
    directed = "".join(path.read_text("utf-8") for path in RAFT_TESTS.rglob("test_*.py"))
    for name in BEYOND_RANDOM_SEEDS.values():
        assert f"def {name}(" in directed
