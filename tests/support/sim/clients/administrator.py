"""A client that sends every kind of administrative write, and knows what each must return.

It works on jobs, queues and a worker name that no other client touches, and repeats each request
until it has a response. So its model is exact, however many responses are lost: a write that takes
effect twice, or whose repeat reports another outcome, contradicts it.

After `not_applied` it continues under a new request id, unless an earlier attempt is in doubt. A
node that says so falsely therefore causes a second effect too.
"""

import asyncio
import random
from collections import Counter
from typing import Any

from support.sim.clients.base import ADMINISTERED, BULK_QUEUES, Client, Environment
from support.sim.clients.outbox import Relays
from timeball.client import messages
from timeball.cluster.background.bulk_runner import STEP_EXECUTIONS

DAY_MS = 86_400_000
DEAD_LETTERS = 8
YEARLY = messages.Cron("0 0 1 1 *")


class Contradiction(Exception):
    """A response is not what the writes before it imply."""


class Abandoned(Exception):
    """The limits do not let a scenario go on."""


class Administrator(Client):
    """Runs one scenario after the other until the run's end."""

    queues: tuple[str, ...] = (ADMINISTERED,)
    dead_queue = ADMINISTERED

    def __init__(self, around: Environment, name: str, rng: random.Random) -> None:
        super().__init__(around, name, rng)
        self.ended = asyncio.Event()
        self.repeated = 0
        """Writes that were sent again after an attempt with an unknown outcome."""
        self._queue_version = 0
        self._saw_gap = False
        """Whether a response in this scenario said that it lacks part of the archive."""
        self._lists_dead = False
        """Whether this scenario has asked for its dead letters."""
        self.process.start(self._administer())

    def _scenarios(self) -> list[Any]:
        return [self._job, self._dead_letters, self._queue, self._worker, self._backup]

    async def _administer(self) -> None:
        try:
            while self.around.true_ms() < self.around.ends_ms:
                self._saw_gap = self._lists_dead = False
                await self.rng.choice(self._scenarios())()
        except Abandoned:
            await self._cancel_all()
            if self.doubts:  # a lost request may yet create jobs that its repeat could not
                while not self.around.is_calm:  # noqa: ASYNC110
                    await asyncio.sleep(0.5)
                await self._cancel_all()
        except Contradiction as contradiction:
            # An archive that says so may lack dead letters (reference/archive.md).
            if not (self._saw_gap or (self._lists_dead and self._may_have_lost_dead_letters())):
                self.around.violated(f"idempotency: {contradiction}")
            await self._cancel_all()
        self.ended.set()

    def _may_have_lost_dead_letters(self) -> bool:
        history = self.around.history
        return any(
            record.facts is not None
            and (record.facts.queue, record.facts.outcome) == (self.dead_queue, "dead")
            and history.may_be_gone(name)
            for name, record in history.records.items()
        )

    async def _cancel_all(self) -> None:
        for queue in self.queues:
            path = f"/v1/jobs?consistency=strong&queue={queue}&limit=1000"
            page = await self.insist("GET", path, messages.JobList)
            for job in page.jobs if isinstance(page, messages.JobList) else ():
                if job.state == "active":
                    await self.insist(
                        "POST", f"/v1/jobs/{job.job_id}/cancel", messages.JobCancelled
                    )

    async def _create(self, batch: messages.NewJobs) -> None:
        created = await self._send("POST", "/v1/jobs/batch", messages.JobsCreated, batch)
        if any(self.is_full(result.problem) for result in created.results):
            raise Abandoned

    async def _send(
        self, method: str, path: str, kind: Any, body: Any = None, headers: Any = None
    ) -> Any:
        """Retry until there is a response, and return it. A rejection is a contradiction."""
        await asyncio.sleep(self.rng.expovariate(1 / 0.4))
        doubts, request_id = self.doubts, ""
        while True:
            in_doubt = self.doubts > doubts
            request_id = request_id if in_doubt else self.new_id()
            sent = {"timeball-request-id": request_id, **(headers or {})}
            answer = await self.ask(method, path, body, kind=kind, headers=sent, retry_for_s=0.0)
            if self.is_full(answer):
                if not in_doubt or self.around.is_calm:
                    raise Abandoned
                answer = None
            if isinstance(answer, messages.Problem):
                raise Contradiction(f"{method} {path} ({request_id}) was refused: {answer.detail}")
            if answer is not None:
                self.repeated += in_doubt and method != "GET"
                if path.startswith("/v1/dead") and (history := getattr(answer, "history", None)):
                    self._saw_gap |= history.state in ("incomplete", "degraded")
                return answer
            await asyncio.sleep(self.rng.uniform(0.02, 0.3))

    async def _read(self, path: str, kind: Any, query: str = "") -> Any:
        return await self._send("GET", f"{path}?consistency=strong{query}", kind)

    async def _job(self) -> None:
        definition = messages.JobPut(queue=ADMINISTERED, schedule=YEARLY)
        named = f"/v1/jobs/by-name/{self.name}"
        absent = {"if-none-match": "*"}
        put = await self._send("PUT", named, messages.JobChanged, definition, absent)
        expect("put", (put.status, put.version), ("created", 1))
        job = f"/v1/jobs/{put.job_id}"
        replaced = messages.JobPut(queue=ADMINISTERED, schedule=YEARLY, priority=1)
        for method, path, body, headers, version in (
            ("PUT", named, replaced, {"if-match": '"1"'}, 2),
            ("PATCH", job, messages.JobUpdate(priority=2), {"if-match": '"2"'}, 3),
            ("POST", f"{job}/pause", None, None, 3),
            ("POST", f"{job}/resume", None, None, 3),
        ):
            changed = await self._send(method, path, messages.JobChanged, body, headers)
            expect(f"{method} {path}", (changed.status, changed.version), ("changed", version))
        until_ms = self.around.true_ms() - DAY_MS
        year = messages.BackfillRequest(until_ms - 365 * DAY_MS, until_ms)
        filled = await self._send("POST", f"{job}/backfill", messages.JobBackfilled, year)
        expect("backfill", (len(filled.created), filled.existing), (1, []))
        await self._send("POST", f"{job}/trigger", messages.JobTriggered)
        view = await self._read(job, messages.JobView)
        expect("the job", (view.version, view.timetable.paused), (3, None))
        listed = await self._read(
            "/v1/executions", messages.ExecutionList, f"&queue={ADMINISTERED}"
        )
        origins = [one.origin for one in listed.executions if one.job_id == put.job_id]
        expect("its executions", sorted(origins), ["backfill", "timetable", "trigger"])
        method, path = self.rng.choice([("DELETE", job), ("POST", f"{job}/cancel")])
        cancelled = await self._send(method, path, messages.JobCancelled)
        expect("cancel", cancelled.status, "cancelled")

    async def _dead_letters(self) -> None:
        job = messages.NewJob(queue=ADMINISTERED, retry=messages.Retry(max_attempts=1))
        batch = messages.NewJobs([job] * DEAD_LETTERS)
        await self._create(batch)
        await self._let_die(DEAD_LETTERS)
        left = DEAD_LETTERS
        for verb, status, kind, by_id in (
            ("replay", "replayed", messages.ReplayAnswers, messages.Replay),
            ("purge", "purged", messages.PurgeAnswers, messages.Purge),
        ):
            page = messages.DeadSelection(queue=ADMINISTERED, limit=2)
            moved = await self._send("POST", f"/v1/dead/{verb}-matching", messages.DeadMoved, page)
            dead = await self._dead()
            expect(f"{verb} by filter", (moved.moved, len(dead)), (2, left - 2))
            named = await self._send("POST", f"/v1/dead/{verb}", kind, by_id(dead[:1]))
            expect(f"{verb} by id", named.results[0].status, status)
            left -= 3
        await self._let_die(DEAD_LETTERS - 3)
        rest = messages.DeadSelection(queue=ADMINISTERED)
        moved = await self._send("POST", "/v1/dead/purge-matching", messages.DeadMoved, rest)
        expect("the last purge", moved.moved, DEAD_LETTERS - 3)

    async def _dead(self) -> list[str]:
        self._lists_dead = True
        page = await self._read("/v1/dead", messages.ExecutionList, f"&queue={self.dead_queue}")
        return [execution.execution_id for execution in page.executions]

    async def _let_die(self, count: int) -> None:
        """Claim executions and let their only attempt expire, until `count` are dead."""
        claim = messages.Claim(
            queue=self.dead_queue, worker=self.name, max_executions=99, lease_ms=500
        )
        while (dead := len(await self._dead())) < count:
            if self._may_have_lost_dead_letters():
                raise Abandoned
            await self._send("POST", "/v1/claims", messages.Claimed, claim)
        expect("dead letters", dead, count)

    async def _queue(self) -> None:
        path = f"/v1/queues/{self.name}"
        limit = self._queue_version + 1
        for method, suffix, body, state in (
            ("PUT", "", messages.QueueSettings(max_concurrency=limit), "active"),
            ("POST", "/pause", None, "paused"),
            ("POST", "/drain", None, "draining"),
            ("PATCH", "", messages.QueueUpdate(max_concurrency=limit + 1), "draining"),
            ("POST", "/resume", None, "active"),
        ):
            headers = {"if-match": f'"{self._queue_version}"'}
            queue = await self._send(method, path + suffix, messages.QueueDetails, body, headers)
            expect(f"{method} {path}{suffix}", queue.state, state)
            self._queue_version = queue.version
        declared = messages.DeclaredQueue(
            self.name, "sim", messages.QueueSettings(max_concurrency=limit)
        )
        request = messages.QueueDeclarations((declared,))
        await self._send("POST", "/v1/queues", messages.SchedulesDeclared, request)
        queue = await self._read(path, messages.QueueDetails)
        if queue.overridden:
            expect("the overridden limit", queue.max_concurrency, limit + 1)
            reset = messages.QueueUpdate(reset=True)
            queue = await self._send("PATCH", path, messages.QueueDetails, reset)
        expect("the declared limit", queue.max_concurrency, limit)
        self._queue_version = queue.version

    async def _worker(self) -> None:
        path = f"/v1/workers/{self.name}-worker"
        for verb, instruction in (("quiet", "quiet"), ("terminate", "terminate"), ("resume", None)):
            await self._send("POST", f"{path}/{verb}", messages.WorkerDetails)
            worker = await self._read(path, messages.WorkerDetails)
            expect(verb, worker.instruction, instruction)

    async def _backup(self) -> None:
        await self._send("POST", "/v1/cluster/backup/confirm", messages.BackupConfirmed)
        view = await self._read("/v1/cluster", messages.ClusterView)
        expect("a backup is recorded", isinstance(view.last_backup_age_ms, int), True)


class BulkAdministrator(Administrator):
    """Takes batches of jobs through every bulk action. Each action must count each job once."""

    queues = BULK_QUEUES
    dead_queue = BULK_QUEUES[1]

    def __init__(
        self, around: Environment, name: str, rng: random.Random, relays: Relays | None
    ) -> None:
        self._relays = relays
        super().__init__(around, name, rng)

    def _scenarios(self) -> list[Any]:
        return [self._bulk_actions]

    async def _bulk_actions(self) -> None:
        count, tag = self.rng.choice([3, 3, STEP_EXECUTIONS + 10]), self.new_id()
        job = messages.NewJob(
            queue=BULK_QUEUES[0],
            schedule=messages.After(delay_ms=DAY_MS),
            retry=messages.Retry(max_attempts=1),
            tags=[tag],
            limits=self.around.limit_uses() if count < STEP_EXECUTIONS else (),
        )
        batch, tagged = messages.NewJobs([job] * count), messages.BulkFilter(tag=tag)
        await self._create(batch)
        await self._act("run_now", messages.BulkFilter(queue=job.queue, tag=tag), count)
        await self._act("move", tagged, count, self.dead_queue)
        if count < DEAD_LETTERS:
            await self._let_die(count)
            await self._act("retry", tagged, count)
        await self._act("cancel", tagged, count)
        await self._act("empty", messages.BulkFilter(queue=self.dead_queue), 0)

    async def _act(self, kind: Any, wanted: Any, count: int, to_queue: str | None = None) -> None:
        start = messages.StartBulk(action=kind, filter=wanted, to_queue=to_queue)
        action = await self._send("POST", "/v1/bulk", messages.BulkAction, start)
        while action.state == "running":
            action = await self._read(f"/v1/bulk/{action.bulk_id}", messages.BulkAction)
        left = Counter({one.reason: one.count for one in action.left_alone})
        # It counts the outbox's rows that may match, as each relay last reported them
        # (guides/outbox.md). A report has queues but no tags, and no row is a dead letter.
        relays = self._relays if wanted.queue is None and kind != "retry" else None
        rows = min(left["in_outbox"], relays.rows * relays.started if relays else 0)
        self.around.history.counts["outbox rows in bulk actions"] += rows
        # A full queue takes no further job (reference/memory.md).
        may_be_full = self.around.limits.refuses and kind in ("move", "retry")
        refused = left["no_room"] if may_be_full else 0
        outcome = (action.state, action.matched, action.changed)
        expect(f"bulk {kind}", outcome, ("finished", count + rows, count - refused))
        if refused:
            raise Abandoned


def expect(what: str, found: Any, expected: Any) -> None:
    if found != expected:
        raise Contradiction(f"{what}: {found}, expected {expected}")
