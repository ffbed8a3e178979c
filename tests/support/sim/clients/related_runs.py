"""Steps that wait for earlier jobs or take a patch, and a client that continues ended runs."""

import asyncio
import contextlib
import random
import re
from collections import Counter
from typing import TYPE_CHECKING

from support.sim.checks.tasks import FAILED, Step, expected_result
from timeball.client import Conflict, JobFailed, current_execution
from timeball.client.errors import NotFound, OutcomeUnknown, Overloaded, StorageFull, Unavailable

if TYPE_CHECKING:
    from support.sim.clients.tasks import TaskWorkload

RELATED_STEPS = ("wait for", "patch")
PAUSE_S = 1.5
"""The mean time between two continuations."""
_TEMPORARY = (Overloaded, OutcomeUnknown, StorageFull, Unavailable)


@contextlib.contextmanager
def _unless_it_repeats():
    """Ignore only the refusals of a continuation that would repeat or skip a step."""
    try:
        yield
    except Conflict as error:
        if not re.search(
            "already continued|has cleaned up|cannot resume|which .*resumes", str(error)
        ):
            raise


class RelatedRuns:
    """Knows the programs of the acknowledged jobs, and when the patch is deployed."""

    def __init__(self, workload: TaskWorkload, seed: int) -> None:
        self.programs: dict[str, list[Step]] = {}
        self._around, self._checker = workload.around, workload.checker
        self._rng = rng = random.Random(f"{seed}/related runs")
        self._deployed_s = self._around.loop.time() + rng.uniform(0, 30)
        self._requests: Counter[str] = Counter()
        self._expected: dict[str, list[str]] = {}
        """The checkpoints with which each continuation must begin."""

    def with_steps(self, program: list[Step]) -> list[Step]:
        """Add some of these steps to a program."""
        program = list(program)
        for kind in RELATED_STEPS:
            if self._rng.random() < 0.3:
                program.insert(self._rng.randrange(len(program)), Step(kind))
        return program

    async def perform(self, name: str, kind: str) -> str | None:
        """Return what is wrong, if anything."""
        return await (self._patch(name) if kind == "patch" else self._wait(name))

    async def _patch(self, name: str) -> str | None:
        run, is_deployed = current_execution(), self._around.loop.time() >= self._deployed_s
        answer = is_deployed and await run.patched(name)
        self._checker.counts[f"patches {answer}"] += is_deployed
        # This deploy replaces no process. An unchecked call could therefore get a value that the
        # old code has computed, and that the worker has kept for lack of room.
        stored = await run.checkpoint(name, _echo, answer)
        return None if stored is answer else f"patched was {stored}, and is {answer}"

    async def _wait(self, name: str) -> str | None:
        run = current_execution()
        if not (other := await run.checkpoint(f"{name} job", self._earlier_job, run.job_id)):
            return None
        self._checker.counts["waits for unfinished jobs"] += other not in self._checker.ended
        try:
            found = await run.wait_for(name, other)
        except JobFailed as error:
            if error.error_type == "ChildUnknown" and other in self._checker.ended:
                return None  # retention has removed it
            found = FAILED if error.error_type == "NonRetryable" else error.error_type
        return None if found == expected_result(self.programs[other]) else f"{other}: {found}"

    async def _earlier_job(self, job_id: str) -> str:
        """Waits for earlier jobs form no cycle."""
        earlier = [one for one in self.programs if int(one.partition("-")[0]) < int(job_id)]
        return self._rng.choice(earlier[-4:] or [""])

    async def continue_runs(self, client, left_s) -> None:
        """Continue ended runs from their end or from a checkpoint, while the faults last."""
        rng, checker = self._rng, self._checker
        while (pause_s := rng.expovariate(1 / PAUSE_S)) < left_s():
            await asyncio.sleep(pause_s)
            if not (ended := [one for one in self.programs if one in checker.ended]):
                continue
            original = rng.choice(ended)
            values = checker.last_values[original]
            name = rng.choice([None, rng.choice(values or [None])])
            self._requests[original] += 1
            with contextlib.suppress(*_TEMPORARY, NotFound), _unless_it_repeats():
                created = await client.continue_execution(
                    original, from_checkpoint=name, keep_messages=name is not None
                )
                self.programs[created.execution_id] = self.programs[original]
                kept = values[: values.index(name)] if name else values
                self._expected[created.execution_id] = kept
                checker.counts["continuations"] += 1

    def check(self) -> None:
        """Call this when all runs have ended."""
        first_values, violated = self._checker.first_values, self._around.violated
        for execution_id, expected in self._expected.items():
            if (found := first_values.get(execution_id)) != expected:
                violated(f"task_continued: {execution_id} began with {found}, not {expected}")
        if surplus := self._checker.continued - self._requests:
            violated(f"task_continued: {surplus} were continued more often than requested")


async def _echo(value: bool) -> bool:
    return value
