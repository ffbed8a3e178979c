"""The load of a chaos run: submitters, faulty workers, zombie workers and status readers.

Most jobs are submitted seconds ahead, so one is due every few milliseconds even while creates fail.
All clients connect through the client proxies. Random choices come from the run's seed; their
timing depends on the cluster.
"""

import asyncio
import random
from collections import deque
from contextlib import suppress
from typing import Any

import aiohttp
import msgspec

from timeball.bench.chaos.feature_worker import RETRY
from timeball.bench.harness import workload
from timeball.bench.harness.recording_client import JobRefused, RecordingClient
from timeball.bench.harness.worker_process import WorkerPool
from timeball.bench.verify.history import Recorder, StatusRead
from timeball.client.api.base import wall_ms
from timeball.client.errors import (
    InvalidRequest,
    NotFound,
    OutcomeUnknown,
    Overloaded,
    TimeballError,
    Unavailable,
)
from timeball.client.messages import (
    After,
    At,
    Claimed,
    Cron,
    Every,
    ExecutionList,
    NewJob,
    Schedule,
    Success,
)
from timeball.cluster.dev.timeouts import waiting_for

SUBMITTERS = 4
WORKERS = 3
ZOMBIES = 2
READERS = 2
LEASE_MS = 2_000
ZOMBIE_LEASE_MS = 1_000
ZOMBIE_HOLDS_S = (1.2, 2.5)
REPEAT_HOLD_S = 5.0
"""How long the jobs of a repeated claim run. No follower is frozen for longer."""
REPEAT_LEASE_MS = 10_000
AHEAD_MS = 8_000
"""Maximum delay from a job's creation to its due time. It exceeds most outages."""
FAR_MS = 3_600_000
BATCH = (2, 12)
REPEATED = 0.15
"""The fraction of creates that are sent again even though they were acknowledged."""
LAST_CREATES_S = 60.0
"""How long to wait for outstanding creates when the load ends."""
TIMEOUT_MS = 2_500
"""Timeout of a submitter's call, including retries. Short, to produce unknown outcomes."""
WORKER_FAULT_PAUSE_S = (3.0, 8.0)
WORKER_FROZEN_S = (2.5, 4.0)
REST_S = 0.1
SIDECAR_TIMEOUT_MS = 1_000
START_S = 30.0
"""How long workers may take to start."""
REMEMBERED = 1_000
"""Number of one-shot jobs kept for status reads."""
READ_SPACING_S = 0.1

_UNANSWERED = (OutcomeUnknown, Unavailable, Overloaded)
_executions = msgspec.json.Decoder(ExecutionList)


class Submitter:
    """Creates jobs of all kinds until stopped, and retries requests that got no response."""

    def __init__(
        self, client: RecordingClient, rng: random.Random, rate: float, remembered: deque[str]
    ) -> None:
        """`rate` is in jobs a second; one-shot jobs are added to `remembered`."""
        self._client = client
        self._rng = rng
        self._rate = rate
        self._remembered = remembered

    async def run(self, stop: asyncio.Event) -> None:
        """Submit until `stop`, then wait for the response to the last create."""
        while not stop.is_set():
            jobs = await self._submit()
            # The rate is in jobs, so the pause grows with the size of the request.
            await asyncio.sleep(jobs * self._rng.expovariate(self._rate))

    async def _submit(self) -> int:
        """Send one request until it is acknowledged. Return its number of jobs."""
        rng = self._rng
        match rng.choices(("single", "batch", "keyed", "cancelled", "recurring"), _SHARES)[0]:
            case "single":
                await self._answered(workload.STREAM, [self._one_shot()], single=True)
                return 1
            case "batch":
                jobs = [self._one_shot() for _ in range(rng.randint(*BATCH))]
                with suppress(JobRefused):  # the rule `pressure` counts these
                    await self._answered(workload.DELAYED, jobs)
                return len(jobs)
            case "keyed":
                key = f"key-{rng.getrandbits(64):x}"
                job = msgspec.structs.replace(self._one_shot(), idempotency_key=key)
                # These two have different request ids, so only the key can prevent a second job.
                for _ in range(2):
                    await self._answered(workload.KEYED, [job], single=True)
                return 1
            case "cancelled":
                # The job is far ahead, so that no outage lets it run before its cancel arrives.
                later = workload.job(workload.UNWANTED, After(delay_ms=FAR_MS), RETRY)
                (job_id,) = await self._answered(workload.UNWANTED, [later], single=True)
                await self._cancelled(job_id)
                return 1
            case _:
                job = workload.job(workload.INTERVAL, self._timetable(), RETRY)
                try:
                    await self._answered(workload.INTERVAL, [job], single=True)
                except InvalidRequest as error:
                    if "no future run time" not in str(error):
                        raise
                    return 0  # an outage has outlasted the schedule
                return 1

    def _one_shot(self) -> NewJob:
        rng = self._rng
        delay_ms = rng.randint(0, AHEAD_MS)
        schedule: Schedule | None = rng.choice(
            (After(delay_ms=delay_ms), At(wall_ms() + delay_ms), None)
        )
        label = rng.choices((workload.STREAM, workload.SLOW, workload.FLAKY), (90, 7, 3))[0]
        return workload.job(label, schedule, RETRY)

    def _timetable(self) -> Schedule:
        """Build a short schedule that ends between two nominal times, so all can be checked."""
        rng = self._rng
        until_ms = (wall_ms() + rng.randint(3_000, AHEAD_MS)) // 1000 * 1000 + 550
        # With `catch_up="all"`, the rule `missed_occurrences` can demand every nominal time. The
        # cron expression must be one of its `CRON_PERIODS_MS`.
        if rng.random() < 0.5:
            return Cron("* * * * * *", until=until_ms, catch_up="all")
        return Every(interval_ms=rng.choice((300, 700, 1_100)), until=until_ms, catch_up="all")

    async def _answered(self, label: str, jobs: list[NewJob], *, single: bool = False) -> list[str]:
        """Submit until acknowledged, and occasionally once more. Return the job ids."""
        request_id = self._client.name_request()
        async with waiting_for(f"a response to the create {request_id}", LAST_CREATES_S):
            # Every repeat has the same request id. The rule `duplicate_jobs` expects no second job.
            again = True
            while again:
                with suppress(*_UNANSWERED):
                    created = await self._client.submit(
                        label, jobs, single=single, request_id=request_id
                    )
                    again = self._rng.random() < REPEATED
        ids = [each.job_id for each in created]
        # The rule `reads` follows a job's only execution, and a recurring job has many.
        if not isinstance(jobs[0].schedule, Every | Cron):
            self._remembered.extend(ids)
        return ids

    async def _cancelled(self, job_id: str) -> None:
        async with waiting_for(f"a response to the cancel of {job_id}", LAST_CREATES_S):
            while True:
                with suppress(*_UNANSWERED):
                    await self._client.cancel(job_id)
                    return


_SHARES = (55, 33, 4, 4, 4)


async def zombie(
    client: RecordingClient, name: str, rng: random.Random, stop: asyncio.Event
) -> None:
    """Claim, stay silent until the lease expires, then complete as if it were still held."""
    claim = {"worker": name, "max_executions": 2, "wait_ms": 500, "lease_ms": ZOMBIE_LEASE_MS}
    while not stop.is_set():
        await _claim_and_complete(client, claim, rng.uniform(*ZOMBIE_HOLDS_S))


async def sidecar(client: RecordingClient, name: str, stop: asyncio.Event) -> None:
    """Claim and complete immediately through a single node, like a worker on its machine.

    Ordinary workers move to a node that responds, and may all hang on one that goes silent. With a
    sidecar at every node, the first delivery after a fault measures the cluster, not the workers'
    choice of node.
    """
    claim = {"worker": name, "max_executions": 10, "wait_ms": 1_000, "lease_ms": LEASE_MS}
    while not stop.is_set():
        await _claim_and_complete(client, claim, 0)


async def _claim_and_complete(
    client: RecordingClient, claim: dict[str, Any], hold_s: float
) -> None:
    try:
        await _run(client, await client.claim(**claim), hold_s)
    except TimeballError:  # the node is gone or knows no leader; the request is recorded as sent
        await asyncio.sleep(REST_S)


async def repeater(
    own: RecordingClient, others: RecordingClient, name: str, stop: asyncio.Event
) -> None:
    """Wait for jobs at one node, and repeat each claim that fails there at the `others`.

    So a follower that is frozen is always forwarding a claim. The jobs of the repeat still run when
    that follower goes on, and finds that its client has left.
    """
    while not stop.is_set():
        claim: dict[str, Any] = {"worker": name, "wait_ms": 500, "lease_ms": REPEAT_LEASE_MS}
        claim["request_id"] = own.new_request_id()
        try:
            claimed = await own.claim(**claim)
        except TimeballError:
            await _claim_and_complete(others, claim, REPEAT_HOLD_S)
        else:
            with suppress(TimeballError):
                await _run(others, claimed, 0)


async def _run(client: RecordingClient, claimed: Claimed, hold_s: float) -> None:
    for delivery in claimed.executions:
        # The rule `repeats` compares the starts of all holders, including these.
        client.record_start(delivery)
    await asyncio.sleep(hold_s)
    await client.complete([Success(one.execution_id, one.token) for one in claimed.executions])


async def disrupt_workers(workers: WorkerPool, rng: random.Random, stop: asyncio.Event) -> None:
    """Kill one worker after another, or freeze it past its leases, until `stop`."""
    while True:
        with suppress(TimeoutError):
            await asyncio.wait_for(stop.wait(), rng.uniform(*WORKER_FAULT_PAUSE_S))
            return
        worker = rng.choice(workers.started)
        if rng.random() < 0.5:
            await workers.replace(worker)
        else:
            worker.send("stop")
            await asyncio.sleep(rng.uniform(*WORKER_FROZEN_S))
            worker.send("continue")


async def read_statuses(
    session: aiohttp.ClientSession,
    urls: dict[str, str],
    recorder: Recorder,
    rng: random.Random,
    remembered: deque[str],
    stop: asyncio.Event,
) -> None:
    """Read the status of one-shot jobs from each node in turn."""
    while not stop.is_set():
        await asyncio.sleep(READ_SPACING_S)
        if not remembered:
            continue
        job_id = remembered[rng.randrange(len(remembered))]
        for node, url in urls.items():
            read = await _read(session, node, url, job_id)
            if read is not None:
                recorder.record(read)


async def _read(
    session: aiohttp.ClientSession, node: str, url: str, job_id: str
) -> StatusRead | None:
    """Read a status from one node. Return None if it does not respond."""
    try:
        # This uses plain HTTP, because the rule `reads` needs one node's own log index.
        async with session.get(f"{url}/v1/executions?job={job_id}") as answer:
            body = await answer.read()
            state = None
            if answer.status == 200:
                (execution,) = _executions.decode(body).executions
                state = execution.state
            # A 404 is recorded too: the rule `reads` checks that a found job stays found.
            elif answer.status != NotFound.status:
                return None
            return StatusRead(
                node=node,
                job_id=job_id,
                applied_index=int(answer.headers["Timeball-Applied-Index"]),
                state=state,
            )
    except aiohttp.ClientError, TimeoutError:
        return None
