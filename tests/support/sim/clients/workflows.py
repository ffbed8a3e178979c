"""Clients that run random workflows, and workers that add steps and follow-ups to them."""

import asyncio
import random
from collections.abc import Container
from typing import Any

from msgspec.structs import replace

from support.sim.checks.workflows import QUEUES, SCHEDULED, Run, WorkflowChecker
from support.sim.clients.base import Client, Environment
from timeball.client import messages

MAX_DEPTH = 2
"""How deep follow-ups nest, so that every run ends."""


def random_steps(
    client: Client, count: int, label: str, prefix: str = "", **payload: int
) -> dict[str, messages.NewStep]:
    """A graph in random order, in which every step's name sorts after those of its parents."""
    rng, names = client.rng, [f"s{number:02}" for number in range(count)]
    steps = []
    for place, name in enumerate(names):
        after = rng.sample(names[:place], min(place, rng.choice([0, 1, 1, 1, 2, 3])))
        if count > 33:  # a fan-in whose parents must be paged
            after = names[:place] if place == count - 1 else []
        step = messages.NewStep(
            queue=rng.choice(QUEUES),
            payload={"run": label, "step": prefix + name, **payload},
            schedule=rng.choice(
                [None] * 5 + [messages.After(delay_ms=40), messages.After(delay_ms=700)]
            ),
            retry=messages.Retry(max_attempts=rng.choice([1, 2, 4]), initial_ms=50, max_ms=500),
            expires_after_ms=rng.choice([None] * 11 + [300]),
            limits=client.around.limit_uses(),
            batch=client.around.batch(),
            after=tuple(after),
            when=rng.choice(["success"] * 4 + ["failure", "always"]) if after else "success",
        )
        steps.append((name, step))
    rng.shuffle(steps)
    return dict(steps)


class WorkflowClient(Client):
    """Repeats each request until it has a response."""

    def __init__(
        self, around: Environment, name: str, rng: random.Random, judge: WorkflowChecker
    ) -> None:
        super().__init__(around, name, rng)
        self.judge = judge

    async def read(self, path: str, kind: Any, query: str = "") -> Any:
        return await self.insist("GET", f"{path}?consistency=strong{query}", kind)


class Composer(WorkflowClient):
    """Runs one workflow after the other, interferes with it, and retries it."""

    def __init__(
        self, around: Environment, name: str, rng: random.Random, judge: WorkflowChecker
    ) -> None:
        super().__init__(around, name, rng, judge)
        self.ended = asyncio.Event()
        self.process.start(self._compose())

    async def _compose(self) -> None:
        around, rng = self.around, self.rng
        while around.true_ms() < around.ends_ms:
            label = self.new_id()
            steps = random_steps(self, rng.choice([2, 3, 5, 7] * 8 + [35]), label)
            if rng.random() < 0.3:  # the last step may expire while it waits
                steps[max(steps)] = replace(steps[max(steps)], expires_at=around.true_ms() + 500)
            run = self.judge.submit(label, steps)
            body = messages.NewWorkflow(steps, label)
            created = await self.insist("POST", "/v1/workflows", messages.WorkflowCreated, body)
            if isinstance(created, messages.Problem):
                self.expect_full(created, f"workflow {label}")
                del self.judge.runs[label]
            else:
                await self._follow(run, f"/v1/workflows/{created.workflow_id}")
            await asyncio.sleep(rng.expovariate(1 / 2.0))
        self.ended.set()

    async def _follow(self, run: Run, path: str) -> None:
        around, rng = self.around, self.rng
        while True:
            view = await self.read(path, messages.WorkflowView)
            if isinstance(view, messages.Problem):
                self._require_removable(run, view)
                return
            if view.state == "running":
                await self._interfere(run, path, view)
                await asyncio.sleep(rng.uniform(0.4, 1.6))
                continue
            self.judge.ended(run, view)
            if view.state == "succeeded" or rng.random() < 0.4 or around.honest:
                return
            if rng.random() < 0.3:
                await self._purge()
            self.judge.retry(run, view)
            retried = await self.insist("POST", f"{path}/retry", messages.WorkflowChanged)
            if isinstance(retried, messages.Problem):
                self._require_removable(run, retried)
                return

    def _require_removable(self, run: Run, problem: messages.Problem) -> None:
        is_gone = problem.status in (404, 409) and self.around.limits.forgets
        if not (is_gone or self.is_full(problem)) or run.live():
            self.around.violated(f"workflow_lost: {run.label}: {problem.detail}")
        run.checked = True

    async def _interfere(self, run: Run, path: str, view: messages.WorkflowView) -> None:
        roll = 1.0 if self.around.honest else self.rng.random()
        jobs = [step.job_id for step in view.steps.values() if step.job_id]
        if roll < 0.06:
            run.may_be_cancelled = True
            body = messages.WorkflowCancel(force=self.rng.random() < 0.5)
            await self.insist("POST", f"{path}/cancel", messages.WorkflowChanged, body)
        elif roll < 0.12 and jobs:
            target = f"/v1/jobs/{self.rng.choice(jobs)}/cancel"
            await self.insist("POST", target, messages.JobCancelled)
        elif roll < 0.18:
            await self._purge()

    async def _purge(self) -> None:
        body = messages.DeadSelection(queue=self.rng.choice(QUEUES))
        await self.insist("POST", "/v1/dead/purge-matching", messages.DeadMoved, body)


class Scheduler(WorkflowClient):
    """Keeps one scheduled workflow until the end of the run."""

    def __init__(
        self, around: Environment, name: str, rng: random.Random, judge: WorkflowChecker
    ) -> None:
        super().__init__(around, name, rng, judge)
        self.ended = asyncio.Event()
        self.process.start(self._schedule())

    async def _schedule(self) -> None:
        around, rng = self.around, self.rng
        overlap = rng.choice(["skip", "buffer_one", "cancel_running"])
        self.judge.scheduled = steps = random_steps(self, rng.randint(2, 4), SCHEDULED)
        self.judge.scheduled_may_be_cancelled = overlap == "cancel_running"
        every = messages.Every(
            interval_ms=rng.choice([3_000, 10_000]), until=around.ends_ms, overlap=overlap
        )
        body = messages.JobPut(queue=QUEUES[0], schedule=every, steps=steps)
        await self.insist("PUT", f"/v1/jobs/by-name/{self.name}", messages.JobChanged, body)
        await asyncio.sleep(max(0, around.ends_ms - around.true_ms()) / 1_000)
        self.ended.set()


class StepWorker(WorkflowClient):
    """Runs the jobs of one queue: fails, vanishes, completes late or twice, and adds work."""

    def __init__(
        self, around: Environment, name: str, rng: random.Random, judge: WorkflowChecker, queue: str
    ) -> None:
        super().__init__(around, name, rng, judge)
        self._queue = queue
        self.process.start(self._claim())

    async def _claim(self) -> None:
        while True:
            claim = messages.Claim(
                queue=self._queue,
                worker=self.name,
                max_executions=self.rng.choice([1, 20]),
                wait_ms=8_000,
                lease_ms=self.rng.choice([500, 1_500]),
                request_id=self.new_id(),
            )
            answer = await self.ask("POST", "/v1/claims", claim, kind=messages.Claimed, timeout_s=9)
            for delivery in answer.executions if isinstance(answer, messages.Claimed) else ():
                self.process.start(self._work(delivery))

    async def _work(self, delivery: messages.Delivery) -> None:
        rng = self.rng
        if delivery.step is not None:
            await self._check_inputs(delivery, delivery.step)
        roll = 1.0 if self.around.honest else rng.random()
        await asyncio.sleep(rng.choice([0.0, 0.01, 0.2]))
        if roll < 0.04:
            return
        if roll < 0.2:
            failure = messages.Failure(delivery.execution_id, delivery.token, output="it failed")
            await self._report("fail", messages.Failures([failure]))
            if roll > 0.08:
                return
        elif roll < 0.35:
            await asyncio.sleep(delivery.lease_ms / 1_000 * rng.uniform(0.8, 3.0))  # a zombie
        success = self.judge.reports[delivery.token] = self._completion(delivery)
        for _ in range(rng.choice([1, 1, 1, 2])):
            answer = await self._report("complete", messages.Successes([success]))
            if not isinstance(answer, messages.Reports):
                continue
            (report,) = answer.results
            if report.refusal and not self.around.limits.refuses:
                self.around.broken(f"follow-ups were refused: {report.refusal}")
            if report.verdict in ("stale", "finished") and (success.jobs or success.steps):
                self.judge.counts["stale follow-ups"] += 1

    async def _check_inputs(self, delivery: messages.Delivery, step: messages.StepContext) -> None:
        if step.parents is not None:
            self.judge.delivered(delivery, step.parents)
            return
        path = f"/v1/executions/{delivery.execution_id}/parents"
        page = await self.read(path, messages.ParentResults)
        view = await self.read(f"/v1/executions/{delivery.execution_id}", messages.ExecutionView)
        # After the lease has ended, a retry of the workflow may have changed the parents.
        last = view.attempts[-1] if isinstance(view, messages.ExecutionView) else None
        if last is not None and (last.token, last.outcome) == (delivery.token, "open"):
            self.judge.delivered(delivery, page.parents)

    def _completion(self, delivery: messages.Delivery) -> messages.Success:
        rng, token, payload = self.rng, delivery.token, delivery.payload
        origin = {"by": token, "depth": payload.get("depth", 0) + 1}
        jobs = steps = None
        if origin["depth"] <= MAX_DEPTH and rng.random() < 0.15:
            jobs = [messages.NewJob(rng.choice(QUEUES), origin)] * rng.randint(1, 2)
        if origin["depth"] <= MAX_DEPTH and rng.random() < 0.15:
            label, prefix = f"t{token}", ""
            if "step" in payload:
                label, prefix = payload["run"], f"{payload['step']}/"
            steps = random_steps(self, rng.randint(1, 3), label, prefix, **origin)
        return messages.Success(delivery.execution_id, token, token, jobs=jobs, steps=steps)

    async def _report(self, verb: str, batch: Any) -> Any:
        return await self.ask("POST", f"/v1/executions/{verb}", batch, kind=messages.Reports)


async def check_at_rest(client: WorkflowClient, others: Container[str]) -> None:
    """Check that every workflow has ended, and check those that no composer has followed.

    `others` are the executions of another workload, which checks the workflows that they start.
    """
    judge = client.judge
    listed = await client.read("/v1/workflows", messages.WorkflowList, "&limit=1000")
    for summary in listed.workflows:
        if summary.state == "running":
            judge.violated(f"workflow_stuck: {summary.workflow_id} {summary.step_counts}")
        elif summary.started_by is not None and summary.started_by not in others:
            run = judge.started_by.get(summary.started_by)
            if run is None or run.checked:
                judge.violated(f"follow-ups: {summary.started_by} started {summary.workflow_id}")
            else:
                path = f"/v1/workflows/{summary.workflow_id}"
                judge.ended(run, await client.read(path, messages.WorkflowView))
    for run in (*judge.runs.values(), *judge.started_by.values()):
        if run.live() or not (run.checked or client.around.limits.forgets):
            judge.violated(f"workflow_lost: {run.label} has no view; live steps: {run.live()}")
