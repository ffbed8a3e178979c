"""Does to one schedule of a virtual cluster what its application, workers and operators do."""

import asyncio
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from unittest import mock

from support.schedule_life.model import CRON, NIGHTLY, STEPS, TIMER, ZONE
from timeball import App, Cron, Every, Retry
from timeball.client import At, Conflict, InvalidRequest, NotFound, Union, Worker, messages
from timeball.client.definitions.times import normalized
from timeball.client.tasks import schedule_lookups, schedules

NAME = "default.ann"
RETRY = Retry(max_attempts=100)
OBSTACLES = {
    "runs": "count towards `max_runs`",
    "immediate run": "`immediately` starts no run",
    "skips": "keeps its skips",
}
"""The words by which each warning about a schedule's record is known."""


def _release(name, **options):
    async def bill(card: int) -> None: ...

    return App("shop").task(name=name, retry=RETRY, **options)(bill)


RELEASES = (
    _release("bill"),
    _release("bill", priority=7),
    _release("charge", aliases=["bill"]),
)


def _schedule(definition):
    if definition.plan == TIMER:
        return normalized(Union([At(definition.at)], overlap=definition.overlap))
    names = ("start", "until", "max_runs", "catch_up", "overlap")
    options = {name: getattr(definition, name) for name in names}
    if definition.plan == CRON:
        return normalized(Cron(CRON, **options))
    if definition.plan in NIGHTLY:
        return normalized(Cron(definition.plan, ZONE.key, **options))
    step = {"months": 1} if definition.plan == "monthly" else {"interval": STEPS[definition.plan]}
    return normalized(Every(immediately=definition.immediately, **step, **options))


def _time(ms):
    return None if ms is None else datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=ms)


class Driver:
    """The driver's worker speaks the protocol and claims on request, so idle months are free."""

    def __init__(self, cluster, kind):
        self.cluster, self.client, self.kind = cluster, cluster.client(), kind
        self.job_id, self._leases = "", []
        self._release, self._declared, self._numbered = 0, None, 0
        self._warnings = []
        self.received = {}
        """The task and the payload that each run has got, by its id."""
        self.claimed_at = {}

    @property
    def _task(self):
        return RELEASES[self._release]

    def as_oldest_run(self):
        """Make the puts and deletes of a block come from the oldest run that the worker has."""
        return mock.patch.object(schedules, "_caller", return_value=self._leases[0].execution_id)

    async def put(self, definition, way):
        """Return whether it was accepted. `way` is "put", "outbox" or "update"."""
        schedule, card = _schedule(definition), definition.card
        self._warnings = []
        try:
            if way == "update":
                payload = self._task.envelope(card) if self.kind == "task" else _payload(card)
                result = await self.client.update_job(
                    self.job_id, schedule=schedule, payload=payload
                )
                self._warnings = result.warnings
            elif way == "outbox":
                job = schedules._job(self._task, schedule, (card,), {})
                return await self._send_row(messages.JobPut(**job))
            elif self.kind == "task":
                result = await self._task.aput_schedule("ann", schedule, card)
                self.job_id = result.job_id
                self._warnings = result.warnings
            else:
                result = await self._put_job(schedule=schedule, payload=_payload(card), retry=RETRY)
                self.job_id = result.job_id or self.job_id
                self._warnings = [result.detail] if self.kind == "declared" else result.warnings
                return result.status != "refused"
        except InvalidRequest:
            return False
        except Conflict as error:
            if "was deleted" not in str(error):
                raise
            return False
        return True

    @property
    def warnings(self):
        """The parts of the record that the latest put has warned of."""
        return {part for part, words in OBSTACLES.items() if words in " ".join(self._warnings)}

    async def skip(self, at):
        """Return the status, or None if it was refused."""
        with suppress(Conflict):
            return (await self.client.skip(self.job_id, at)).status
        return None

    async def skipped(self):
        if self.kind == "task":
            return (await self._task.aget_schedule("ann")).skipped
        timetable = (await self.client.job(self.job_id)).timetable
        return list(map(datetime.fromisoformat, timetable.skipped_times))

    async def _put_job(self, **job):
        if self.kind == "plain":
            return await self.client.put_job(NAME, **job)
        if self.kind == "file":
            named = messages.NamedJob(NAME, messages.JobPut(tags=("managed-by:file",), **job))
            return (await self.client.apply_schedules(messages.ScheduleApply((named,)))).results[0]
        number = self._numbered + (job != self._declared)
        declared = messages.DeclaredJob(NAME, "shop", str(number), messages.JobPut(**job))
        (result,) = await self.client.declare_schedules(messages.ScheduleDeclaration((declared,)))
        if result.status not in ("ended", "refused"):  # the code in effect keeps its fingerprint
            self._numbered, self._declared = number, job
        return result

    async def _send_row(self, job):
        of_task = schedule_lookups.of_task(self._task, "ann")
        seen = await self.client.find_schedules(of_task)
        change = messages.ScheduleChange(
            name=NAME,
            queue="default",
            owners=[],
            job=job,
            seen_job_id=seen.place.job_id,
            seen_version=seen.place.version,
            of_task=of_task,
            caller=schedules._caller(),
        )
        self._numbered += 1
        row = messages.OutboxRow(f"{self._numbered:016}", schedule=change)
        sent = await self.client.send_outbox_rows([row], seen_index=seen.applied_index)
        found = await self.client.find_schedules(of_task)
        self.job_id = found.schedules[0].job_id if found.place.job_id else ""
        self._warnings = sent.results[0].warnings
        return sent.results[0].status == "accepted"

    async def delete(self, way):
        self._declared = None
        if way == "outbox":
            assert await self._send_row(None)
        elif self.kind == "task":
            await self._task.adelete_schedule("ann")
        else:
            with suppress(NotFound):
                await self.client.cancel(self.job_id, whole_name=True)

    async def has_job(self):
        with suppress(NotFound):
            return bool(await self.client.job_by_name(NAME))
        return False

    async def claim(self):
        claimed = await self.client.claim(worker="w", max_executions=100, lease_ms=3_600_000)
        new = sorted(claimed.executions, key=lambda each: each.nominal_ms)
        self._leases = sorted([*self._leases, *new], key=lambda each: each.nominal_ms)
        for each in new:
            self.received[each.execution_id] = (each.payload.get("task", ""), each.payload["args"])
            self.claimed_at[each.execution_id] = self.cluster.now
        return [
            (_time(x.nominal_ms), x.payload["args"]["card"], _time(x.previous_success_ms))
            for x in new
        ]

    async def history(self):
        """Return what the records of the runs in `received` say."""
        found = [
            x
            async for x in self.client.search_executions(state="any")
            if x.execution_id in self.received
        ]
        return {x.execution_id: (x.task or "", x.payload["args"]) for x in found}

    async def report(self, outcome):
        held, self._leases = [(x.execution_id, x.token) for x in self._leases], []
        if held and outcome == "succeed":
            await self.client.complete([messages.Success(*x) for x in held])
        elif held:
            how = {"retry_after_ms": 0, "non_retryable": outcome == "die"}
            await self.client.fail([messages.Failure(*x, **how) for x in held])

    async def deploy(self):
        """Let a real worker declare the task's next release. It gets no run."""
        self._release = min(self._release + 1, len(RELEASES) - 1)
        await self.client.pause_queue("default")
        async with Worker(self.cluster.client(), tasks=[self._task]):
            await asyncio.sleep(1)
        await self.client.resume_queue("default")

    async def lose_leader(self, length):
        """Have no leader for a while. The next one knows only what a snapshot has."""
        node, time = self.cluster._node, self.cluster._time

        def restart():
            node.group.state.load(list(node.group.state.dump()))
            time.set_wall_clock(time.now_ms + length // timedelta(milliseconds=1))

        await node.set_clock(restart, is_switch=False)
        await self.cluster.advance()


def _payload(card):
    return {"args": {"card": card}}
