"""A client with a backlog of several pages, which stays packed until the faults have ended.

So restarts and installs load pages, while some jobs come due and keys are repeated. In the end each
job must have been delivered with its own payload.
"""

import asyncio
import math
import random

from support.sim.clients.base import BACKLOG, Client, Environment
from timeball.client import messages

JOBS = 240
_EARLY_SHARE = 0.15
_RETRY = messages.Retry(max_attempts=100, initial_ms=0)


def _is_brief(number: int) -> bool:
    """Whether a job's key ends within the run, so that the leader sweeps it from its page."""
    return number % 7 == 0


class BacklogClient(Client):
    """It is its own worker."""

    def __init__(self, around: Environment, name: str, rng: random.Random, extra_ms: int) -> None:
        """Most jobs are due `extra_ms` after the other clients' end."""
        super().__init__(around, name, rng)
        self.ended = asyncio.Event()
        length_ms = around.ends_ms + extra_ms - around.true_ms()
        self._jobs = [self._new_job(number, length_ms) for number in range(JOBS)]
        self._ids: list[str] = []
        self._undelivered = set(range(JOBS))
        self.process.start(self._run())

    def _new_job(self, number: int, length_ms: int) -> messages.NewJob:
        is_early = self.rng.random() < _EARLY_SHARE
        delay_ms = self.rng.randrange(length_ms) if is_early else length_ms
        return messages.NewJob(
            queue=BACKLOG,
            payload=number,
            schedule=messages.After(delay_ms=delay_ms),
            idempotency_key=f"backlog-{number}",
            idempotency=messages.Idempotency(window_ms=2_000) if _is_brief(number) else None,
            priority=9 if number % 10 == 0 else 5,
            retry=_RETRY,
        )

    async def _run(self) -> None:
        self._ids = await self._create(self._jobs)
        while True:
            await self._work()
            number = self.rng.randrange(JOBS)
            if self._undelivered and self.rng.random() < 0.3 and not _is_brief(number):
                if await self._create([self._jobs[number]]) != [self._ids[number]]:
                    self.around.violated(f"backlog: the key of job {number} was forgotten")
            if not self._undelivered:
                self.ended.set()

    async def _create(self, jobs: list[messages.NewJob]) -> list[str]:
        batch = messages.NewJobs(jobs, self.new_id())
        created = await self._post("/v1/jobs/batch", batch, messages.JobsCreated)
        return [one.job_id for one in created.results]

    async def _work(self) -> None:
        claim = messages.Claim(
            queue=BACKLOG,
            worker=self.name,
            max_executions=100,
            wait_ms=3_000,
            lease_ms=5_000,
            request_id=self.new_id(),
        )
        deliveries = (await self._post("/v1/claims", claim, messages.Claimed)).executions
        for one in deliveries:
            if self._ids[one.payload] != one.job_id:
                self.around.violated(f"backlog: job {one.job_id} has the payload {one.payload}")
            self.around.history.counts["jobs of a backlog"] += one.payload in self._undelivered
            self._undelivered.discard(one.payload)
        if deliveries:
            items = [messages.Success(one.execution_id, one.token) for one in deliveries]
            await self._post("/v1/executions/complete", messages.Successes(items), messages.Reports)

    async def _post[T](self, path: str, body: object, kind: type[T]) -> T:
        while True:
            answer = await self.ask(
                "POST", path, body, kind=kind, retry_for_s=math.inf, timeout_s=6.0
            )
            if isinstance(answer, kind):
                return answer
            await asyncio.sleep(0.5)
