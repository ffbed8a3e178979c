"""Compares one node's history with what clients and workers observed, and measures lateness."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from itertools import chain, pairwise, product

from timeball.bench.verify.history import HandlerStarted
from timeball.bench.verify.run import Run, grouped, instant_ms
from timeball.client.messages import FoundExecution

LATE_LIMIT_MS = 2_000
PERIODS_MS = {"quarter_second": 250, "second": 1_000}
STEPS = {"split": (), "left": ("split",), "right": ("split",), "merge": ("left", "right")}
"""The steps of each workflow, with their parents."""


def lateness_ms(run: Run) -> list[tuple[int, int]]:
    """Return how late each execution first started, and when, in ascending order of lateness.

    A job counts from the moment its create was sent, so waiting for a leader is included.
    """
    started_us = {start.token: start.at_us for start in run.of(HandlerStarted)}
    found = []
    for deliveries in run.deliveries.values():
        first = deliveries[0]
        starts = (started_us[one.token] for one in deliveries if one.token in started_us)
        start_ms = min(starts, default=deliveries[-1].startable_us) // 1000
        creation = run.creations.get(first.job_id)
        due_ms = creation.sent_us // 1000 if creation else first.nominal_ms
        found.append((start_ms - due_ms, start_ms))
    return sorted(found)


def history_faults(
    run: Run, workflows: Collection[str], history: Sequence[FoundExecution]
) -> list[str]:
    """Describe how a node's finished executions differ from what was acknowledged."""
    succeeded = [one for one in history if one.state == "succeeded"]
    tokens = {one.execution_id: one.attempts[-1].token for one in succeeded}
    jobs = Counter(one.job_id for one in succeeded)
    steps = Counter((one.workflow_id, one.step) for one in succeeded)
    plain = [one for one in history if one.task not in PERIODS_MS]
    faults: Mapping[str, Sequence[object]] = {
        "jobs did not succeed exactly once": [job for job in run.creations if jobs[job] != 1],
        "workflow steps did not succeed exactly once": [
            step for step in product(workflows, STEPS) if steps[step] != 1
        ],
        "accepted completions are missing": [
            answer.execution_id
            for answer in chain.from_iterable(run.answers.values())
            if answer.kind == "complete"
            and answer.verdict == "accepted"
            and tokens.get(answer.execution_id) != answer.token
        ],
        "executions belong to no acknowledged create": [
            one.execution_id
            for one in plain
            if one.job_id not in run.creations and one.workflow_id not in workflows
        ],
        "results are wrong": [one.execution_id for one in plain if one.result != one.payload],
        "periodic runs are missing or repeated": _irregular_runs(succeeded),
    }
    return [f"{len(ones)} {what}, such as {ones[0]}" for what, ones in faults.items() if ones]


def _irregular_runs(succeeded: Sequence[FoundExecution]) -> list[str]:
    runs = grouped(succeeded, lambda one: one.task)
    return [f"all of {task}" for task in PERIODS_MS if not runs[task]] + [
        f"{task} after {earlier}"
        for task, period_ms in PERIODS_MS.items()
        for earlier, later in pairwise(sorted(instant_ms(one.nominal_at) for one in runs[task]))
        if later - earlier != period_ms
    ]
