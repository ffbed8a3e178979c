"""Starts the durable clients of a plan, and has their observations checked at the end."""

import random

from support.sim.checks.durable import DurableChecker
from support.sim.clients.base import Environment
from support.sim.clients.durable import Director, DurableClient, TimeRepairer
from support.sim.clients.durable_worker import DurableWorker
from support.sim.faults import LEAP, LEAP_MS
from support.sim.loop import Process
from support.sim.plans import Plan


class DurableWorkload:
    """The durable part of one simulation."""

    def __init__(self, around: Environment, plan: Plan) -> None:
        self.checker = DurableChecker(around)
        self._plan = plan
        self._leaps = plan.has(LEAP)
        self._index = 0
        self._is_ahead = False

    def _parts(self, name: str) -> tuple[DurableChecker, str, random.Random]:
        return self.checker, name, random.Random(f"{self._plan.seed}/{name}")

    def start(self) -> list[Director]:
        """Return the clients that must end before the final checks."""
        count = self._plan.directors
        for number in range(min(count, 2)):
            DurableWorker(*self._parts(f"durable-worker{number}"), absolute_times=not self._leaps)
        if self._leaps:
            TimeRepairer(*self._parts("repairer"))
        pause_s = 4.0 if self._plan.submitters else 1.0
        return [Director(*self._parts(f"director{number}"), pause_s) for number in range(count)]

    def has_leapt(self, index: int, ahead_ms: int) -> bool:
        """Return whether the plan's leap explains how far an applied entry is ahead."""
        is_ahead = self._leaps and LEAP_MS // 4 < ahead_ms <= LEAP_MS
        if index > self._index:
            if is_ahead and not self._is_ahead:
                self.checker.leaps_ms.append(self.checker.around.true_ms())
            self._index, self._is_ahead = index, is_ahead
        return is_ahead

    async def judge(self, process: Process, *, at_rest: bool) -> None:
        """Run the final checks in the auditor's process."""
        if at_rest and self._plan.directors:
            auditor = DurableClient(*self._parts("auditor"))
            auditor.process = process
            await auditor.audit()
        else:
            self.checker.judge(None)
