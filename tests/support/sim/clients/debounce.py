"""A client that submits debounced jobs and runs them, and checks what it receives.

It submits ascending numbers, one at a time, so the last submit that a job covers has the highest.

Each submit must be covered by a run that has the last payload and is not early. Runs of one key
must not overlap.
"""

import asyncio
import random
from collections import defaultdict
from collections.abc import Iterator

from support.sim.clients.base import DEBOUNCED, Client, Environment
from timeball.client import messages

_SETTINGS = (
    messages.Debounce("a", delay_ms=400, max_wait_ms=1_500),
    messages.Debounce("b", delay_ms=900, max_wait_ms=60_000),
)


class Debouncer(Client):
    """Submits until the run's end, and repeats some old submits under their idempotency keys."""

    def __init__(self, around: Environment, name: str, rng: random.Random) -> None:
        super().__init__(around, name, rng)
        self._covered: dict[str, list[tuple[messages.NewJob, int]]] = defaultdict(list)
        """By execution id: the submits, each with the earliest time that a node had for it."""
        self._delivered: dict[str, list[tuple[int, int]]] = defaultdict(list)
        """By execution id: the payload and time of each delivery."""
        self.ended = asyncio.Event()
        self.process.start(self._submit())
        self.process.start(self._claim())

    def judge(self) -> Iterator[str]:
        """Return the violations, once the cluster is at rest."""
        for execution_id in sorted(self._delivered.keys() - self._covered.keys()):
            yield f"debounce_extra: {execution_id} ran, and covers no submit"
        for execution_id, submits in self._covered.items():
            (_, first_ms), (last, last_ms) = submits[0], submits[-1]
            deliveries = self._delivered[execution_id]
            if {payload for payload, _ in deliveries} != {last.payload}:
                yield f"debounce_lost: {execution_id} covers {last.payload}, but ran {deliveries}"
            due_ms = min(last_ms + last.debounce.delay_ms, first_ms + last.debounce.max_wait_ms)
            if any(at_ms < due_ms for _, at_ms in deliveries):
                yield f"debounce_early: {execution_id} is due at {due_ms}, but ran {deliveries}"

    async def _submit(self) -> None:
        around, rng = self.around, self.rng
        keyed: list[tuple[messages.NewJob, str]] = []
        number = 0
        while around.true_ms() < around.ends_ms:
            await asyncio.sleep(rng.choice([0.01, 0.1, 0.39, 0.4, 1.0]))
            number += 1
            job = messages.NewJob(
                queue=DEBOUNCED,
                payload=number,
                retry=messages.Retry(max_attempts=100, initial_ms=300, max_ms=500),
                idempotency_key=rng.choice([None, f"{self.name}-key-{number}"]),
                debounce=rng.choice(_SETTINGS),
                limits=around.limit_uses(),
                batch=around.batch(),
            )
            sent_ms = around.true_ms() + around.earliest_lead_ms
            execution_id = await self._create(job)
            if execution_id is None:
                continue
            self._covered[execution_id].append((job, sent_ms))
            if job.idempotency_key:
                keyed.append((job, execution_id))
            if keyed and rng.random() < 0.2:
                job, execution_id = rng.choice(keyed[-4:])
                if await self._create(job) != execution_id:
                    around.violated(f"debounce_extra: a repeat of {job.payload} got another job")
        self.ended.set()

    async def _create(self, job: messages.NewJob) -> str | None:
        """Retry until the outcome is known. Return None if there is no room."""
        answer = await self.insist("POST", "/v1/jobs", messages.JobCreated, job)
        if isinstance(answer, messages.JobCreated):
            return answer.execution_id
        self.expect_full(answer, "a debounced submit")
        return None

    async def _claim(self) -> None:
        while True:
            claim = messages.Claim(
                queue=DEBOUNCED,
                worker=self.name,
                wait_ms=8_000,
                lease_ms=1_500,
                request_id=self.new_id(),
            )
            answer = await self.ask("POST", "/v1/claims", claim, kind=messages.Claimed, timeout_s=9)
            for delivery in answer.executions if isinstance(answer, messages.Claimed) else ():
                at_ms = self.around.judge_us() // 1_000
                self._delivered[delivery.execution_id].append((delivery.payload, at_ms))
                self.process.start(self._work(delivery))

    async def _work(self, delivery: messages.Delivery) -> None:
        roll = 1.0 if self.around.honest else self.rng.random()
        await asyncio.sleep(self.rng.choice([0.0, 0.3, 1.0]))
        hold = delivery.execution_id, delivery.token
        if roll > 0.25:
            path, body = "complete", messages.Successes([messages.Success(*hold)])
        elif roll > 0.05:
            path, body = "fail", messages.Failures([messages.Failure(*hold)])
        else:
            return
        await self.ask("POST", f"/v1/executions/{path}", body, kind=messages.Reports)
