"""Generates jobs with expiry or requirements, and checks their outcomes.

The checker compares what submitters requested and workers offered with what workers received, and
with the final view of each attempt. Expiry depends on log time, so it uses the attempt times that
the cluster reports.
"""

import random
from typing import Any

import msgspec

from timeball.bench.verify.history import FinalState
from timeball.bench.verify.run import instant_ms
from timeball.client import messages

OFFERS = ((), ("gpu",), ("eu", "gpu"), ("eu", "gpu", "ssd"))
TASKS = ("", "a", "a", "b")
TASK_LISTS = ((), ("a",), ("b", "c"), ("a", "b"))
"""The task lists that claims send. The last has every task."""


def draw_from(rng: random.Random) -> random.Random:
    """Derive a random generator from another, without changing that one's draws."""
    return random.Random(str(rng.getstate()[1][:8]))


def with_options(job: messages.NewJob, rng: random.Random) -> messages.NewJob:
    """Return the job, sometimes with added options."""
    roll = rng.random()
    asked: dict[str, Any] = {}
    if roll < 0.2:
        asked["requires"] = rng.choice([("gpu",), ("eu", "gpu"), ("ssd",)])
    if 0.3 < roll < 0.7:
        asked["concurrency_key"] = "ab"[int(roll * 1_000) % 2]
    if 0.1 < roll < 0.35:
        asked["expires_after_ms"] = rng.choice([1, 100, 400, 1_500, 4_000])
    if isinstance(job.schedule, messages.At) and rng.random() < 0.1:
        assert isinstance(job.schedule.time, int)
        asked["expires_at"] = job.schedule.time + rng.choice([1, 300, 2_000])
    return msgspec.structs.replace(job, **asked)


class OptionsChecker:
    """Records the options of each job, and checks that they were honoured."""

    def __init__(self) -> None:
        self.examined = 0
        self.violations: list[str] = []
        self.skipped = 0
        """Number of executions that expired."""
        self._jobs: dict[str, messages.NewJob] = {}
        self._handed: list[tuple[messages.Delivery, messages.Claim]] = []

    def created(self, job_id: str, job: messages.NewJob) -> None:
        self._jobs.setdefault(job_id, job)

    def handed(self, delivery: messages.Delivery, claim: messages.Claim) -> None:
        """Record a delivery. Its job may not be known yet."""
        self._handed.append((delivery, claim))

    def judge(self, final: FinalState) -> list[str]:
        """Return every violation of a job's options."""
        for delivery, claim in self._handed:
            job, offered = self._jobs.get(delivery.job_id), claim.tags
            if job is not None and job.task:
                self.examined += 1
                if delivery.task != job.task or job.task not in (claim.tasks or TASKS):
                    self.violations.append(
                        f"task: {delivery.execution_id}: {claim.tasks} got {job.task!r}"
                    )
            if job is not None and job.requires:
                self.examined += 1
                if not set(job.requires) <= set(offered):
                    self.violations.append(
                        f"requires: {delivery.execution_id}: {offered} got what requires"
                        f" {job.requires}"
                    )
        for view in final.executions:
            self._judge_expiry(view)
        return self.violations

    def _judge_expiry(self, view: messages.ExecutionView) -> None:
        job = self._jobs.get(view.job_id)
        expired = (view.state, view.reason) == ("skipped", "expired")
        self.skipped += expired
        if job is None:
            return
        bounds = [] if job.expires_at is None else [instant_ms_of(job.expires_at)]
        if job.expires_after_ms is not None:
            bounds.append(instant_ms(view.nominal_at) + job.expires_after_ms)
        if not bounds:
            if expired:
                self.violations.append(f"expiry: {view.execution_id}: expired, and never expires")
            return
        self.examined += 1
        for attempt in view.attempts:
            if instant_ms(attempt.claimed_at) >= min(bounds):
                self.violations.append(
                    f"expiry: {view.execution_id}: attempt {attempt.number} claimed at"
                    f" {attempt.claimed_at}, not before {min(bounds)} ms"
                )


def instant_ms_of(instant: str | int) -> int:
    return instant if isinstance(instant, int) else instant_ms(instant)
