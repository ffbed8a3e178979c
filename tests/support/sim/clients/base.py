"""Simulated clients and workers: they use the protocol, and record what they observe.

Submitters create jobs of every kind, retry unanswered requests with the same request id, and cancel
and replay some jobs. Workers claim, send heartbeats, complete, fail, release, go silent and
complete late, or disconnect. The checkers of `bench` read the recorded history.
"""

import asyncio
import math
import random
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec

from support.sim.checks.history import History
from support.sim.checks.named_limits import NamedLimitsChecker
from support.sim.checks.options import (
    OFFERS,
    TASK_LISTS,
    TASKS,
    OptionsChecker,
    draw_from,
    with_options,
)
from support.sim.checks.tasks import QUEUES as TASK_QUEUES
from support.sim.checks.timetable_events import QUEUE, PayloadDelivered
from support.sim.checks.workflows import QUEUES as STEP_QUEUES
from support.sim.http import Answer, Lost, Refused, Web, render_request
from support.sim.limit_uses import LimitUses
from support.sim.limits import DEFAULTS, Limits
from support.sim.loop import Process, SimLoop
from timeball.bench.verify.history import (
    CancelAcknowledged,
    CreateSent,
    Delivered,
    Event,
    JobAcknowledged,
    ReplayAcknowledged,
    ReportAnswered,
)
from timeball.client import messages

TYPE = "application/msgpack"
_encode = msgspec.msgpack.Encoder().encode

ADMINISTERED = "administered"
"""The queue of the administrator's jobs, which no other client touches."""
DEBOUNCED = "debounced"
RELAYED = "relayed"
SHARED_QUEUES = ("shared-1", "shared-2")
DURABLE = "durable"
MIXED_QUEUES = ("mixed-1", "mixed-2")
REACTIONS = "mixed-reactions"
STORED = "stored"
DEPLOYED = "deployed"
FOLLOWED_QUEUES = ("followed-1", "followed-2")
AUDITED = "audited"
ERASED = "erased"
LIMITED = "limited"
PROBED = "probed"
BACKLOG = "backlog"
NOTIFIED = "notifications"
BULK_QUEUES = ("bulk-source", "bulk-target")
SEPARATE = (
    ADMINISTERED,
    *BULK_QUEUES,
    DEBOUNCED,
    RELAYED,
    *SHARED_QUEUES,
    DURABLE,
    STORED,
    DEPLOYED,
    *FOLLOWED_QUEUES,
    AUDITED,
    ERASED,
    LIMITED,
    PROBED,
    BACKLOG,
    NOTIFIED,
    *MIXED_QUEUES,
    REACTIONS,
    *STEP_QUEUES,
    *TASK_QUEUES,
)
"""The queues whose jobs have checks of their own."""
HURRY_MS = 30_000
"""From this long after the end, workers use short polls, so none waits at an empty queue."""
CALM_MS = 3_000
"""From this long after the end, no delayed attempt of a request is still on its way."""
FULL = 429
_RETRY_STATUSES = (FULL, 503, 507)
"""Statuses after which a request is retried, unless the cluster may stay full."""


class Environment(msgspec.Struct, eq=False):
    """What every client of a run shares."""

    loop: SimLoop
    web: Web
    nodes: list[str]
    judge_us: Callable[[], int]
    """The highest time that any leader's clock has shown; see `checks.run`."""
    true_ms: Callable[[], int]
    earliest_lead_ms: int
    """How far behind the true time the slowest clock of the run may be (0 or less)."""
    record: Callable[[Event], None]
    log: Callable[..., None]
    broken: Callable[[str], None]
    """Called with a response that no node may give."""
    violated: Callable[[str], None]
    ends_ms: int
    """When submitters stop, and recurring jobs with them."""
    history: History
    close_timetables: Callable[[], Awaitable[bool]]
    """Checks and cancels the timekeepers' schedules. Returns False if there was nothing to do."""
    honest: bool = False
    """Whether workers have stopped misbehaving."""
    skewed: bool = False
    tasks: bool = False
    limits: Limits = DEFAULTS
    limit_uses: LimitUses = msgspec.field(default_factory=LimitUses)
    """Returns the named limits for a new job, if any."""
    named_limits: NamedLimitsChecker | None = None
    demands: OptionsChecker = msgspec.field(default_factory=OptionsChecker)
    batch_rng: random.Random | None = None
    """Set while jobs of all kinds may have a `batch`."""
    cluster_paused: asyncio.Event = msgspec.field(default_factory=asyncio.Event)
    """Set while the `Maintainer` keeps the cluster paused."""

    def batch(self) -> messages.Batch | None:
        """Return the `batch` for a new job, if any."""
        if self.batch_rng is None:
            return None
        return self.batch_rng.choice(
            [None, messages.Batch(4, wait_ms=100), messages.Batch(2, 0, "key")]
        )

    @property
    def is_calm(self) -> bool:
        return self.true_ms() > self.ends_ms + CALM_MS


class Client:
    """Tries one node after another until one responds."""

    def __init__(self, around: Environment, name: str, rng: random.Random) -> None:
        self.around = around
        self.name = name
        self.rng = rng
        self.process = Process(around.loop, name)
        self.api_key: str | None = None
        self.doubts = 0
        """Number of attempts with an unknown outcome."""
        self._node = rng.choice(around.nodes)
        self._requests = 0

    def new_id(self) -> str:
        self._requests += 1
        return f"{self.name}-{self._requests}"

    async def ask(
        self,
        method: str,
        path: str,
        body: Any = None,
        *,
        kind: Any = None,
        headers: dict[str, str] | None = None,
        retry_for_s: float = 8.0,
        timeout_s: float = 1.5,
    ) -> Any:
        """Return the decoded response, a final Problem, or None after the deadline.

        `timeout_s` limits each attempt. A request with an unknown outcome is retried, which is safe
        because every request of these clients is idempotent. Under tight limits a 429 is final,
        unless an earlier attempt may still take effect.
        """
        around, loop = self.around, self.around.loop
        raw = b"" if body is None else _encode(body)
        sent = {"accept": TYPE, **(headers or {})}
        if self.api_key is not None:
            sent["authorization"] = f"Bearer {self.api_key}"
        if raw:
            sent["content-type"] = TYPE
        request = render_request(method, path, raw, sent)
        ends, doubts = loop.time() + retry_for_s, self.doubts
        while True:
            node = self._node
            try:
                answer = await around.web.ask(self.name, self.process, node, request, timeout_s)
            except (Refused, Lost) as error:
                around.log("unanswered", self.name, node, path, type(error).__name__)
                self.doubts += isinstance(error, Lost)
            else:
                around.log("answer", self.name, node, path, answer.status)
                if answer.status not in _RETRY_STATUSES:
                    return self._decoded(path, answer, kind)
                if answer.status == FULL and around.limits.refuses:
                    around.history.counts["refusals"] += 1
                    if self.doubts == doubts or around.is_calm:
                        return _problem(answer)
                    await asyncio.sleep(1)
                self.doubts += _problem(answer).outcome == "unknown"
            self._node = self.rng.choice(around.nodes)
            if loop.time() >= ends:
                return None
            await asyncio.sleep(self.rng.uniform(0.02, 0.3))

    async def insist(self, method: str, path: str, kind: Any, body: Any = None) -> Any:
        """Repeat a request, under one request id, until it has a final response."""
        headers = {} if method == "GET" else {"timeball-request-id": self.new_id()}
        return await self.ask(method, path, body, kind=kind, headers=headers, retry_for_s=math.inf)

    def is_full(self, problem: Any) -> bool:
        """Whether this is a refusal that the run's limits explain."""
        is_problem = isinstance(problem, messages.Problem)
        return is_problem and problem.status == FULL and self.around.limits.refuses

    def expect_full(self, problem: Any, what: str) -> None:
        if not self.is_full(problem):
            self.around.broken(f"{what} was refused: {problem}")

    def _decoded(self, path: str, answer: Answer, kind: Any) -> Any:
        if answer.status < 300:
            return msgspec.msgpack.decode(answer.body, type=kind)
        problem = _problem(answer)
        if answer.status >= 500 and problem.outcome != "unknown":
            self.around.broken(f"{path} was answered with {answer.status}: {problem.detail}")
        return problem


def _problem(answer: Answer) -> messages.Problem:
    return msgspec.msgpack.decode(answer.body, type=messages.Problem)


class Submitter(Client):
    """Creates, cancels and replays until the run's end."""

    def __init__(self, around: Environment, name: str, rng: random.Random, pause_s: float) -> None:
        super().__init__(around, name, rng)
        self._pause_s = pause_s
        self._jobs: list[str] = []
        self._keyed: list[messages.NewJob] = []
        self._demanding = draw_from(rng)
        self.ended = asyncio.Event()
        """Whether it has sent its last request."""
        self.process.start(self._submit())

    async def _submit(self) -> None:
        around, rng = self.around, self.rng
        while True:
            await asyncio.sleep(rng.expovariate(1 / self._pause_s))
            if around.true_ms() >= around.ends_ms:
                break
            roll = rng.random()
            if roll < 0.72 or not self._jobs:
                await self._create([self._new_job()])
            elif roll < 0.82:
                await self._create([self._new_job() for _ in range(rng.randint(2, 6))])
            elif roll < 0.87 and self._keyed:
                await self._create([rng.choice(self._keyed)])
            elif roll < 0.95:
                await self._cancel(rng.choice(self._jobs))
            elif not around.skewed:
                await self._replay()
        self.ended.set()

    def _new_job(self) -> messages.NewJob:
        rng, around = self.rng, self.around
        schedule: messages.Schedule | None
        roll = rng.random()
        if roll < 0.25:
            schedule = None
        elif roll < 0.6:
            schedule = messages.After(delay_ms=rng.choice([0, 1, 50, 500, 3_000, 8_000]))
        elif roll < 0.85:
            schedule = messages.At(around.true_ms() + rng.randint(-1_000, 8_000))
        else:
            schedule = messages.Every(
                interval_ms=rng.choice([500, 1_000, 2_000]),
                until=around.true_ms() + rng.randint(2_000, 6_000),
                catch_up=rng.choice(["none", "one", "all"]),
            )
            if roll > 0.97:
                schedule = messages.Cron("*/2 * * * * *", until=schedule.until)
        job = messages.NewJob(
            queue=rng.choice(["even", "even", "odd"]),
            payload={"order": rng.randrange(12)},
            schedule=schedule,
            priority=rng.choice([5, 5, 5, 1, 9]),
            partition_key=rng.choice(["", "", "a", "a", "b", f"customer-{rng.randrange(40)}"]),
            retry=messages.Retry(
                max_attempts=rng.choice([1, 3, 5, 8]),
                initial_ms=rng.choice([0, 50, 400]),
                max_ms=1_000,
            ),
            timeout_ms=rng.choice([None, None, None, 1_500]),
            limits=around.limit_uses(),
            batch=around.batch(),
        )
        if job.partition_key not in ("", "a"):
            # The jobs of "b" also state a key, under which they take their turns.
            key = "b" if job.partition_key == "b" else ""
            tenant = "a" if key else job.partition_key
            job = msgspec.structs.replace(job, partition_key=key, tenant=tenant)
        job = with_options(job, self._demanding)
        if around.tasks:
            job = msgspec.structs.replace(job, task=self._demanding.choice(TASKS))
        if isinstance(schedule, messages.At) and rng.random() < 0.4:
            key = f"{self.name}-key-{len(self._keyed)}"
            job = msgspec.structs.replace(job, idempotency_key=key)
            self._keyed.append(job)
        return job

    async def _create(self, jobs: list[messages.NewJob]) -> None:
        around = self.around
        request_id = self.new_id()
        sent_us = around.true_ms() * 1000 + around.earliest_lead_ms * 1000
        around.record(
            CreateSent(
                at_us=sent_us,
                source=self.name,
                request_id=request_id,
                jobs=len(jobs),
            )
        )
        if len(jobs) == 1:
            headers = {"timeball-request-id": request_id}
            answer = await self.ask(
                "POST", "/v1/jobs", jobs[0], headers=headers, kind=messages.JobCreated
            )
            results = [answer]
        else:
            batch = messages.NewJobs(jobs, request_id)
            answer = await self.ask("POST", "/v1/jobs/batch", batch, kind=messages.JobsCreated)
            whole = isinstance(answer, messages.JobsCreated)
            results = answer.results if whole else [answer] * len(jobs)
        if answer is None:
            return
        for position, (job, result) in enumerate(zip(jobs, results, strict=True)):
            if not isinstance(result, messages.JobCreated) or result.status == "refused":
                problem = result.problem if isinstance(result, messages.JobCreated) else result
                if not _too_late(problem):
                    self.expect_full(problem, "a create")
                continue
            self._jobs.append(result.job_id)
            around.demands.created(result.job_id, job)
            around.record(
                JobAcknowledged(
                    at_us=around.judge_us(),
                    source=self.name,
                    request_id=request_id,
                    position=position,
                    job_id=result.job_id,
                    status=result.status,
                    sent_us=sent_us,
                    idempotency_key=job.idempotency_key,
                    schedule=job.schedule,
                    next_fires=result.next_fires,
                )
            )

    async def _cancel(self, job_id: str) -> None:
        around = self.around
        sent_us = around.judge_us()
        # Never give up: a cancel without a response may have ended a recurring job, and the
        # checkers would then report its later occurrences as missed.
        path, doubts = f"/v1/jobs/{job_id}/cancel", self.doubts
        answer = await self.ask("POST", path, kind=messages.JobCancelled, retry_for_s=math.inf)
        is_unknown = isinstance(answer, messages.Problem) and answer.status == 404
        if is_unknown and self.doubts > doubts and around.history.may_forget_cancelled(job_id):
            # An earlier attempt took effect. Without a request id, no receipt outlives the job.
            answer = messages.JobCancelled(job_id=job_id, status="cancelled")
        if isinstance(answer, messages.JobCancelled):
            around.record(
                CancelAcknowledged(
                    at_us=around.judge_us(),
                    source=self.name,
                    job_id=job_id,
                    status=answer.status,
                    sent_us=sent_us,
                )
            )

    async def _replay(self) -> None:
        around = self.around
        path = f"/v1/dead?queue={self.rng.choice(['even', 'odd', QUEUE])}&limit=10"
        page = await self.ask("GET", path, kind=messages.ExecutionList)
        dead = page.executions if isinstance(page, messages.ExecutionList) else []
        if not dead:
            return
        execution_id = self.rng.choice(dead).execution_id
        sent_us = around.judge_us()
        answer = await self.ask(
            "POST",
            "/v1/dead/replay",
            messages.Replay([execution_id]),
            kind=messages.ReplayAnswers,
        )
        if isinstance(answer, messages.ReplayAnswers):
            around.record(
                ReplayAcknowledged(
                    at_us=around.judge_us(),
                    source=self.name,
                    execution_id=execution_id,
                    status=answer.results[0].status,
                    sent_us=sent_us,
                )
            )


def _too_late(problem: messages.Problem) -> bool:
    """Whether a recurring job had ended before the cluster received it."""
    return any(error.field.endswith("schedule.until") for error in problem.errors)


class Worker(Client):
    """Claims and runs jobs, and sometimes misbehaves."""

    def __init__(
        self,
        around: Environment,
        name: str,
        rng: random.Random,
        mischief: float,
        queues: tuple[str, ...] = ("even", "odd"),
    ) -> None:
        super().__init__(around, name, rng)
        self.queues = queues
        self._mischief = mischief
        self._offering = draw_from(rng)
        self.process.start(self._claim())

    async def _claim(self) -> None:
        around, rng = self.around, self.rng
        while True:
            wait_ms = rng.choice([0, 1_500, 4_000, 8_000])
            if around.true_ms() > around.ends_ms + HURRY_MS:
                wait_ms = min(wait_ms, 1_500)
            offered = self._offering.choice(OFFERS)
            if around.honest:
                offered = OFFERS[-1]  # every tag that a job may require, so that all jobs finish
            claim = messages.Claim(
                queue=rng.choice(self.queues),
                worker=self.name,
                max_executions=rng.choice([1, 1, 4, 20]),
                wait_ms=wait_ms,
                lease_ms=rng.choice([500, 1_000, 3_000]),
                request_id=self.new_id(),
                tags=offered,
            )
            if around.tasks:
                tasks = TASK_LISTS[-1] if around.honest else self._offering.choice(TASK_LISTS)
                claim = msgspec.structs.replace(claim, tasks=tasks)
            sent_us = around.judge_us()
            retry_for_s = rng.choice([0.0, 2.0, 8.0])
            timeout_s = wait_ms / 1000 + (
                0.02 if rng.random() < self._misbehaviour_rate() / 4 else 1.0
            )
            answer = await self.ask(
                "POST",
                "/v1/claims",
                claim,
                kind=messages.Claimed,
                retry_for_s=retry_for_s,
                timeout_s=timeout_s,
            )
            if not isinstance(answer, messages.Claimed):
                continue
            for delivery in answer.executions:
                around.demands.handed(delivery, claim)
                around.record(
                    Delivered(
                        at_us=around.judge_us(),
                        source=self.name,
                        execution_id=delivery.execution_id,
                        job_id=delivery.job_id,
                        token=delivery.token,
                        attempt=delivery.attempt,
                        nominal_ms=delivery.nominal_ms,
                        due_ms=delivery.due_ms,
                        claim_sent_us=sent_us,
                    )
                )
                if delivery.queue == QUEUE:
                    around.record(
                        PayloadDelivered(
                            at_us=around.judge_us(),
                            source=self.name,
                            execution_id=delivery.execution_id,
                            token=delivery.token,
                            attempt=delivery.attempt,
                            payload=delivery.payload,
                            due_ms=delivery.due_ms,
                        )
                    )
                self.process.start(self._work(delivery))
            if not wait_ms:
                await asyncio.sleep(rng.uniform(0.3, 1.5))

    def _misbehaviour_rate(self) -> float:
        return 0.0 if self.around.honest else self._mischief

    async def _work(self, delivery: messages.Delivery) -> None:
        rng = self.rng
        lease_s = delivery.lease_ms / 1000
        roll = rng.random() if rng.random() < self._misbehaviour_rate() else 1.0
        if self.around.limit_uses.is_on and not self.around.honest and delivery.token % 7 == 0:
            roll = 0.9  # only a release gives a share back
        await asyncio.sleep(rng.choice([0.0, 0.002, 0.05, 0.2]))
        if roll < 0.15:
            return  # abandons the execution
        if roll < 0.4:
            await asyncio.sleep(lease_s * rng.uniform(0.8, 3.0))  # a zombie
            await self._report("complete", delivery)
        elif roll < 0.6:
            for _ in range(rng.randint(1, 6)):
                await self._beat(delivery)
                await asyncio.sleep(lease_s / 3)
            await self._report("complete", delivery)
        elif roll < 0.85:
            await self._report("fail", delivery)
            if rng.random() < 0.2:
                await self._report("complete", delivery)
        elif roll < 0.95:
            await self._report("release", delivery)
        else:
            await self._report("complete", delivery)
            if rng.random() < 0.1:
                await self._report("complete", delivery)

    async def _beat(self, delivery: messages.Delivery) -> None:
        hold = messages.Hold(delivery.execution_id, delivery.token)
        await self.ask(
            "POST",
            "/v1/executions/heartbeat",
            messages.Heartbeats([hold]),
            kind=messages.HeartbeatAnswers,
            retry_for_s=0.0,
        )

    async def _report(self, kind: Any, delivery: messages.Delivery) -> None:
        around, rng = self.around, self.rng
        item: Any
        batch: Any
        identity = delivery.execution_id, delivery.token
        if kind == "complete":
            batch = messages.Successes([messages.Success(*identity, rng.randrange(100))])
        elif kind == "fail":
            item = messages.Failure(
                *identity,
                "Simulated",
                "it failed",
                rng.choice([None, None, 0, 700]),
                rng.random() < 0.1,
            )
            batch = messages.Failures([item])
        else:
            is_unstarted = around.limit_uses.is_on and delivery.token % 3 > 0
            batch = messages.Holds([messages.Hold(*identity, is_unstarted)])
        sent_us = around.judge_us()
        answer = await self.ask("POST", f"/v1/executions/{kind}", batch, kind=messages.Reports)
        if isinstance(answer, messages.Reports):
            around.record(
                ReportAnswered(
                    at_us=around.judge_us(),
                    source=self.name,
                    kind=kind,
                    execution_id=delivery.execution_id,
                    token=delivery.token,
                    verdict=answer.results[0].verdict,
                    sent_us=sent_us,
                )
            )
