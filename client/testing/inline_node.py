"""The node of an inline cluster. Its caller takes the place of a worker, one job at a time.

Each method is one step in the node's own event loop, under a lock. A write and the claim that
follows it are one step, so a job goes to the thread that enqueued it.
"""

import contextlib
import threading
from collections.abc import Coroutine
from datetime import timedelta
from typing import Any, NamedTuple

from msgspec.structs import replace

from timeball.client.api.base import log_warnings, wall_ms
from timeball.client.api.client import Client
from timeball.client.api.proxy import Handover
from timeball.client.api.queues import subject_of
from timeball.client.api.stored_values import holds_values
from timeball.client.definitions.times import normalized
from timeball.client.errors import InvalidRequest, NotFound
from timeball.client.messages import (
    MAX_INSTANT_MS,
    CheckpointResult,
    CheckpointWrite,
    Delivery,
    Every,
    Failure,
    Hold,
    Interval,
    JobView,
    Report,
    Success,
    Suspension,
    TaskDeclarations,
    Timetable,
)
from timeball.client.tasks.declarations import task_declarations
from timeball.client.testing.catalog import Catalog
from timeball.client.testing.cluster import VirtualCluster, instant_ms
from timeball.client.testing.loops import SteppedLoop
from timeball.client.transport.flow import NoReply, Reply, Send
from timeball.client.worker.transfers import loaded
from timeball.cluster.dev.embedded import AT_INSTANT, Execution, ExecutionState

WORKER = "inline"
# An inline worker sends no heartbeats, so a lease must outlast the waits of its task.
_LEASE_MS = 3_600_000
_BACKLOG = 50
"""With this many executions due, a claim is repeated without listing them again."""


JobKey = tuple[int, int]
"""A job's id, and for a run of a schedule its nominal time."""


class InlineJob(NamedTuple):
    """A one-time job or a run of a schedule: when it is first due, and how far off that was."""

    job: JobView
    due_ms: int
    delay_ms: int


class InlineCluster(VirtualCluster):
    """It starts at the real time, and a batch is whatever is due, because no time passes."""

    _GATHERS_BATCHES = False
    _STARTS_NOW = True


class InlineNode:
    """A started virtual cluster without workers.

    Args:
        cluster: The cluster to start.
        catalog: The tasks that can run.
        follows_real_time: Move the clock up to a job's timestamp if that has really passed.
        skips_delays: Make each new one-time job due at once.
    """

    def __init__(
        self, cluster: VirtualCluster, catalog: Catalog, follows_real_time: bool, skips_delays: bool
    ) -> None:
        self.cluster = cluster
        self.recorded: dict[JobKey, InlineJob] = {}
        """In the order of creation. A run of a schedule counts from when it is due."""
        self.batches: dict[int, list[Delivery]] = {}
        """By the token of a claimed delivery, the others of its batch."""
        self._catalog = catalog
        self._follows_real_time = follows_real_time
        self._skips_delays = skips_delays
        self._loop = SteppedLoop()
        self._lock = threading.Lock()
        self._changed: dict[Execution, None] = {}
        self._planned: dict[Execution, None] = {}
        """The runs of schedules that were not due yet at the latest step."""
        self._backlog: dict[str, Any] | None = None
        try:
            self._client: Client = self._loop.run(self._start())
        except BaseException:
            self._loop.close()
            raise

    async def _start(self) -> Client:
        await self.cluster.__aenter__()
        self._node = self.cluster._parts()[1]
        self.started_ms = self.cluster.now_ms
        # The callback runs while an entry is applied, so it only notes the execution for `_record`.
        self._node.on_scheduled(self._changed.setdefault)
        return self.cluster.client()

    def stop(self) -> None:
        try:
            self.step(self.cluster.__aexit__(None, None, None))
        finally:
            self._loop.close()

    def step[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine in the node's event loop, from any thread."""
        with self._lock:
            return self._loop.run(work)

    async def send(self, send: Send, claim: bool) -> tuple[Reply | NoReply, Delivery | None]:
        """Send a request, and with `claim` then claim a due execution."""
        # A worker would have declared the limits, and they must apply to this request already.
        await self._declare_queues()
        if send.path.startswith("/v1/tasks"):  # other tests need not pay for schemas
            tasks = tuple(task_declarations(self._catalog.known()))
            await self._client.declare_tasks(TaskDeclarations(tasks, force=True))
        reply = await self.cluster.way.send(send)
        await self._record()
        return reply, await self.claim() if claim else None

    async def report(
        self, outcome: Success | Failure | Suspension, claim: bool
    ) -> tuple[Report, Delivery | None]:
        """Report an attempt, and with `claim` then claim a due execution."""
        if holds_values(outcome):
            outcome = await self._client._with_stored(outcome)
        if isinstance(outcome, Success):
            (report,) = await self._client.complete([outcome])
        elif isinstance(outcome, Suspension):
            (report,) = await self._client.suspend([outcome])
        else:
            (report,) = await self._client.fail([outcome])
        await self._record()
        return report, await self.claim() if claim else None

    async def write_checkpoint(self, item: CheckpointWrite) -> CheckpointResult:
        (result,) = await self._client.write_checkpoints([await self._client._with_stored(item)])
        await self._record()
        return await self._client._load_checkpoint(result)

    def handover_of(self, token: int) -> Handover:
        """Say whether the execution of a lease is paused, as a worker does."""
        execution = self._node.group.state.leased.get(token)
        return "paused" if execution is not None and execution.is_paused else ""

    async def claim(self) -> Delivery | None:
        """Claim one due execution that there is a function for, and start its attempt."""
        await self.cluster._follow_frozen_time()
        self.cluster._settle_frozen_time()
        if self._backlog and (delivery := await self._claim(**self._backlog)):
            return delivery
        self._backlog = None
        if not self._node.due():
            return None
        await self.cluster.advance()  # the dispatcher makes them ready
        due = self._runnable(self._node.due())
        # `_runnable` may have found tasks that were not in use before.
        await self._declare_queues()
        for queue in dict.fromkeys(each.job.queue for each in due):
            options = [each.job.options for each in due if each.job.queue == queue]
            claim = {
                "queue": queue,
                "tasks": sorted({each.task for each in options}),
                # The test stands for every kind of worker, so it offers all required tags.
                "tags": sorted({tag for each in options for tag in each.requires}),
            }
            if delivery := await self._claim(**claim):
                # Listing all due executions before each claim would take quadratic time.
                self._backlog = claim if len(options) > _BACKLOG else None
                return delivery
        return None

    async def next_due_ms(self) -> int | None:
        """Return when a job that could run is due next, also a recurring one, or a deadline."""
        scheduled = self._node.scheduled()
        workflows = [each for each in scheduled if each.job.options.workflow is not None]
        times = list(map(self._node.free_at_ms, [*self._runnable(scheduled), *workflows]))
        times.append(await self.next_deadline_ms())
        due_ms = min((ms for ms in times if ms > self.cluster.now_ms), default=MAX_INSTANT_MS)
        due_ms = self._node.next_break_end_ms(due_ms)
        return due_ms if due_ms < MAX_INSTANT_MS else None

    async def next_deadline_ms(self) -> int:
        """Return when the next deadline cancels an execution; `MAX_INSTANT_MS` if none does."""
        return self._node.next_deadline_ms()

    async def unfinished(self) -> list[Execution]:
        """Return the executions that wait, except for future occurrences of recurring jobs."""
        return [e for e in self._node.open() if e.state is ExecutionState.SCHEDULED]

    async def has_come_due(self, schedule: Timetable) -> bool:
        """Return whether a schedule would have had a run, had it been created at the start."""
        schedule = normalized(schedule)
        if isinstance(schedule, Interval) and (schedule.immediately or schedule.after_end):
            passed_ms = self.cluster.now_ms - self.started_ms
            return bool(schedule.immediately or passed_ms >= schedule.interval_ms)
        if isinstance(schedule, Every) and schedule.anchor is None and schedule.start is None:
            schedule = replace(schedule, anchor=self.started_ms)
        with contextlib.suppress(InvalidRequest):
            found = await self._client.preview_schedule(schedule, after=self.started_ms, count=1)
            return any(instant_ms(x.nominal_at, "") <= self.cluster.now_ms for x in found.fires)
        return False

    async def has_had_jobs(self) -> bool:
        """Return whether any job or schedule has been created."""
        return self._node.group.state.counters.created > 0

    async def end_of_advance(self, by: timedelta) -> int:
        """Return the time at which an advance by this much ends."""
        return await self.cluster._end_of_advance(by)

    async def move_to(self, to_ms: int) -> None:
        """Advance the clock, unless it is past this time."""
        await self.cluster.advance_to(max(to_ms, self.cluster.now_ms))
        await self._record()

    async def _declare_queues(self) -> None:
        if (request := self._catalog.take_declarations()) and (request.queues or request.limits):
            results = await self._client.declare_queues(request)
            log_warnings([f"{subject_of(r)}: {r.detail}" for r in results if r.status == "refused"])

    def _runnable(self, executions: list[Execution]) -> list[Execution]:
        return sorted(
            (
                each
                for each in executions
                if each.state is ExecutionState.SCHEDULED
                and each.job.options.task
                and self._catalog.can_run(each.job.queue, each.job.options.task)
            ),
            key=lambda each: (each.due_ms, each.sequence),
        )

    async def _claim(self, **claim: Any) -> Delivery | None:
        """Jobs without a task reach every worker. They are held aside, and then released."""
        aside: list[Hold] = []
        found = None
        while found is None:
            claimed = await self._client.claim(
                worker=WORKER, lease_ms=_LEASE_MS, batches=True, **claim
            )
            if not claimed.executions:
                break
            if (delivery := claimed.executions[0]).task:
                found = delivery
                if others := claimed.executions[1:]:
                    self.batches[found.token] = [await loaded(self._client, x) for x in others]
            else:
                aside.append(Hold(delivery.execution_id, delivery.token))
        await self._client.release(aside)
        return found and await loaded(self._client, found)

    async def _record(self) -> None:
        while self._changed:
            changed = list(self._changed)
            self._changed.clear()
            for execution in changed:
                job = execution.job
                due_ms = execution.due_ms
                # An execution with a token has been claimed before,
                # so this is a retry and no new job.
                if execution.token or job.options.workflow is not None:
                    continue
                if job.recurrence is not None:
                    self._planned[execution] = None
                    continue
                if self._follows_real_time and job.delay_ms == AT_INSTANT and due_ms <= wall_ms():
                    # The cluster's clock stands still,
                    # so a job for `datetime.now()` would never be due.
                    await self.cluster.advance_to(max(due_ms, self.cluster.now_ms))
                await self._add((job.id, 0), due_ms)
                if self._skips_delays:
                    await self._skip_delay(execution)
        now_ms = self.cluster.now_ms if self._planned else 0
        for run in [each for each in self._planned if each.due_ms <= now_ms or each.token]:
            del self._planned[run]
            if run.token or run.state is ExecutionState.SCHEDULED:  # not skipped or withdrawn
                await self._add((run.job.id, run.nominal_ms), min(run.due_ms, now_ms))

    async def _skip_delay(self, execution: Execution) -> None:
        if self.cluster.now_ms < execution.due_ms and not execution.is_paused:
            await self._client.run_now(str(execution.job.id))
            # The record keeps the time that the caller has asked for.
            for moved in [x for x in self._changed if x.job.id == execution.job.id]:
                del self._changed[moved]

    async def _add(self, key: JobKey, due_ms: int) -> None:
        with contextlib.suppress(NotFound):
            view = await self._client.job(str(key[0]), show_sensitive=True)
            view = replace(view, payload=await self._client._load_payload(view.payload))
            self.recorded[key] = InlineJob(view, due_ms, max(due_ms - self.cluster.now_ms, 0))


def awaits_later_time(execution: Execution, now_ms: int) -> bool:
    """Return whether an execution waits for a schedule's run that is yet to come."""
    table = execution.table
    times = [table.checkpoints[name].awaited_time for name in table.awaited] if table else []
    return any(time is not None and time.time_ms > now_ms for time in times)
