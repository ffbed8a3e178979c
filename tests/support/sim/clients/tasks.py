"""Runs durable tasks with the real client and real workers, which are killed, stopped and paused.

A trickle of mixed programs lasts for the whole run. One wave of large programs, more than there are
slots, fills the quota or the budget if the run has one. A plain queue is probed throughout.
If a worker can gather its claims, that queue also gets a short flow of jobs.

The values have up to 60 kB, and the overdraft is scaled down to twice the run's largest table.
"""

import asyncio
import contextlib
import random
from collections.abc import Callable, Iterable, Iterator
from unittest import mock

from support.sim.checks import timetable_events
from support.sim.checks.streams import STREAM, StreamChecker, is_streaming
from support.sim.checks.tasks import HELPERS, MAIN, PLAIN, Step, TasksChecker, message_of
from support.sim.clients import task_programs as programs
from support.sim.clients.base import Environment
from support.sim.clients.limited_steps import with_limited_steps
from support.sim.clients.real_client import real_client, urls_of
from support.sim.clients.related_runs import RelatedRuns
from support.sim.loop import Process
from support.sim.node import InOrder, Place
from support.sim.plans import Plan
from timeball.client import Client, Worker, Workflow
from timeball.client.api.refused_jobs import with_refusals
from timeball.client.errors import (
    Conflict,
    NotCaughtUp,
    NotFound,
    OutcomeUnknown,
    Overloaded,
    StorageFull,
    TooLarge,
    Unavailable,
)
from timeball.client.messages import SMALL_VALUE_BYTES
from timeball.client.worker.lease import Lease, Outcome
from timeball.cluster.state.apply.durable import overdraft
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.schema.feature_levels import SERVED_LEVEL

STALL_S = 30.0
"""Once faults have ended, some task must get further within this time."""
PROBE_S = 3.0
"""The time between two jobs of the plain queue."""
PLAIN_S = 20.0
"""Once faults have ended, a job of the plain queue must end within this time."""
FLOW_CALLERS = 8
FLOW_S = 0.3
WAVES = (programs.filling_program, programs.filling_program, programs.aligned_program)
LARGE_BYTES = (4_000, 8_000, 8_000, 20_000, 60_000)
"""Each run has one of these as the size of its large values."""
HUGE_BYTES = 600_000
"""Their size with `Plan.huge_values`. One gets an entry of its own, and two split a chunk."""
SMALL_BYTES = 20_000
"""More than a program stores beside its large values."""
_PLAIN_PROGRAM = [("nothing", 0)]
_TEMPORARY = (Overloaded, OutcomeUnknown, StorageFull, Unavailable)


class TaskWorkload:
    """The real tasks of one simulation, their workers, and the client that submits them."""

    name = "tasks"
    app = programs.app

    def __init__(self, around: Environment, plan: Plan, places: Iterable[Place]) -> None:
        self.around = around
        self.urls = urls = urls_of(places)
        self.rng = rng = random.Random(f"{plan.seed}/tasks")
        self._flow_rng = random.Random(f"{plan.seed}/flows")
        self.ended = asyncio.Event()
        self._large_bytes = rng.choice(LARGE_BYTES)
        if plan.huge_values:
            self._large_bytes = HUGE_BYTES
        self._table_bytes = programs.LARGE_VALUES * self._large_bytes + SMALL_BYTES
        self._settings_bytes = 80_000 + 30_000 * plan.mixed
        """An estimate of the limits, rules and declarations of all clients, which stay."""
        self._overdraft_bytes = 2 * self._table_bytes
        self.checker = TasksChecker(around.violated, self._overdraft_bytes)
        self._related = RelatedRuns(self, plan.seed)
        self.world = programs.World(
            self.checker, around.named_limits, self._related, self._request_message
        )
        self._process = Process(around.loop, self.name)
        self._client = real_client(around, urls, self.name, self._process, rng, timeout_ms=8_000)
        self._requested: set[tuple[str, str]] = set()
        self._acknowledged: list[str] = []
        self._flowing: list[str] = []
        self._hosts: list[WorkerHost] = []
        self._reading: list[str] = []

    @contextlib.contextmanager
    def patches(self) -> Iterator[None]:
        """As in the product, half of the overdraft holds the largest table."""
        with mock.patch.object(overdraft, "OVERDRAFT_BYTES", self._overdraft_bytes):
            yield

    def start(self) -> list[TaskWorkload | WorkerHost]:
        """Return the clients that must end before the final checks."""
        self._hosts = [WorkerHost(self, f"task-worker{n}") for n in range(self.rng.randint(1, 2))]
        self._process.start(self._run())
        return [self, *self._hosts]

    async def _run(self) -> None:
        while self._left_s() > 0:
            await asyncio.sleep(0.5)
            if self.checker.state.level >= SERVED_LEVEL:
                break
        if self.around.limits.refuses:
            await self._set_quota()
        probe = asyncio.create_task(self._probe())
        probe.add_done_callback(self.around.loop.report)
        pauses = asyncio.create_task(self._pause_and_resume())
        pauses.add_done_callback(self.around.loop.report)
        continuing = self._related.continue_runs(self._client, self._left_s)
        await asyncio.gather(self._trickle(), self._wave(), self._flow(), continuing)
        has_drained = await self._wait_for_the_end()
        probe.cancel()
        pauses.cancel()
        if has_drained:
            self._related.check()
            await self._check_recovery()
            await self._wait_for_readers()
            await self._wait_for_flow()
        self.ended.set()

    # --- submitting ----------------------------------------------------------------------------

    def _left_s(self) -> float:
        return (self.around.ends_ms - self.around.true_ms()) / 1000

    async def _set_quota(self) -> None:
        quota = self.rng.choice([0, 0, 0, 5_000, self._table_bytes, 3 * self._table_bytes])
        while quota and self._left_s() > 0:
            with contextlib.suppress(*_TEMPORARY):
                await self._client.update_queue(MAIN, max_bytes=quota)
                return

    async def _trickle(self) -> None:
        while (pause_s := self.rng.expovariate(1 / 4)) < self._left_s():
            await asyncio.sleep(pause_s)
            await self._submit([programs.mixed_program(self.rng, self._large_bytes)])

    async def _wave(self) -> None:
        rng = self.rng
        if self._left_s() <= 0:
            return
        await asyncio.sleep(rng.uniform(0, self._left_s()))
        shape = rng.choice(WAVES)
        count = rng.choice([6, 8] if self._large_bytes >= SMALL_BYTES else [8, 12, 16])
        count = 2 if self._large_bytes == HUGE_BYTES else count
        await self._submit([shape(rng, self._large_bytes) for _ in range(count)])
        if self._large_bytes == HUGE_BYTES:  # a graph that takes several entries
            steps = [programs.plain.step([("." * (HUGE_BYTES // 3), 0)]) for _ in range(2)]
            with contextlib.suppress(*_TEMPORARY, TooLarge):
                await Workflow(steps).submit(self._client)

    async def _flow(self) -> None:
        if self.around.limits.refuses:  # it would leave no room for the programs
            return
        if self._left_s() > 0 and any(host.can_gather for host in self._hosts):
            await asyncio.sleep(self._flow_rng.uniform(0, self._left_s()))
            ends_s = self.around.loop.time() + FLOW_S
            await asyncio.gather(*(self._enqueue_until(ends_s) for _ in range(FLOW_CALLERS)))

    async def _enqueue_until(self, ends_s: float) -> None:
        while self.around.loop.time() < ends_s:
            await asyncio.sleep(self._flow_rng.uniform(0, 0.004))
            with contextlib.suppress(*_TEMPORARY):
                job = await programs.plain.submit(self._client, _PLAIN_PROGRAM)
                self._flowing.append(job.execution_id)

    async def _submit(self, batch: list[list[Step]]) -> None:
        batch = [self._related.with_steps(program) for program in batch]
        if (limit_uses := self.around.limit_uses).is_on:
            batch = [with_limited_steps(program, limit_uses.rng) for program in batch]
        task = programs.main.with_options(limits=limit_uses())
        calls = [{"program": programs.as_arguments(program)} for program in batch]
        with contextlib.suppress(*_TEMPORARY):
            jobs = await with_refusals(task.submit_many(self._client, calls))
            self._acknowledged += [job.execution_id for job in jobs if job.status != "refused"]
            for job, program in zip(jobs, batch, strict=True):
                if job.status != "refused":
                    self._related.programs[job.execution_id] = program
                if job.status != "refused" and is_streaming(job.execution_id):
                    self._reading.append(job.execution_id)
                    self._process.start(self._read(job.execution_id, program))

    async def _read(self, execution_id: str, program: list[Step]) -> None:
        """Follow a stream to its end, through whatever happens to the nodes."""
        reader = StreamChecker(self.checker, execution_id, program)
        while execution_id in self._reading:
            try:
                async for entry in self._client.stream(execution_id, STREAM, after=reader.position):
                    if mistake := reader.received(entry):
                        self.around.violated(mistake)
                mistake = reader.mistake()
            except (*_TEMPORARY, NotCaughtUp):
                continue
            except TooLarge as error:
                self.checker.counts["streams cut short"] += 1
                was_full = execution_id in self.checker.may_lose_items
                mistake = "" if was_full else f"task_stream: {execution_id}: {error}"
            except NotFound as error:  # a stream lasts as long as its job (guides/streams.md)
                self.checker.counts["streams gone"] += 1
                history = self.around.history
                is_gone = history.may_be_gone(execution_id) and "position" not in error.detail
                mistake = "" if is_gone else f"task_stream: {execution_id}: {error}"
            if mistake:
                self.around.violated(mistake)
            self._reading.remove(execution_id)

    def _request_message(self, execution_id: str, name: str, delay_ms: int) -> None:
        if (execution_id, name) not in self._requested:
            self._requested.add((execution_id, name))
            self._process.start(self._send(execution_id, name, delay_ms))

    async def _send(self, execution_id: str, name: str, delay_ms: int) -> None:
        await asyncio.sleep(delay_ms / 1000)
        value = message_of(name)
        while not self.ended.is_set() and execution_id not in self.checker.ended:
            try:
                await self._client.send_message(execution_id, name, value, message_id=name)
                return
            except _TEMPORARY:
                continue
            except (NotFound, Conflict) as error:
                if execution_id not in self.checker.ended:
                    self.around.violated(f"task_message: {execution_id} refuses it: {error}")
                return

    async def _pause_and_resume(self) -> None:
        """A pause without a response may take effect late, so the state says what is paused."""
        rng = random.Random(self.rng.random())
        while True:
            await asyncio.sleep(rng.uniform(0.1, 2))
            durable = [name for name, queue in self.checker.unfinished.items() if queue != PLAIN]
            with contextlib.suppress(*_TEMPORARY, NotFound):
                for name in durable:
                    run = self.checker.state.execution(*map(int, name.split("-")))
                    if run is not None and run.is_paused:
                        await self._client.resume_execution(name)
                if durable and self._left_s() > 0:
                    changed = await self._client.pause_execution(rng.choice(durable))
                    self.checker.counts["runs paused"] += changed.status == "changed"

    # --- waiting -------------------------------------------------------------------------------

    async def _probe(self) -> None:
        """Whatever the durable tasks do, the plain queue ends the jobs that it accepts."""
        around, checker = self.around, self.checker
        while True:
            await asyncio.sleep(PROBE_S)
            try:
                job = await programs.plain.submit(self._client, _PLAIN_PROGRAM)
            except _TEMPORARY:
                checker.counts["plain jobs refused"] += 1
                continue
            waited_s = 0.0
            while job.execution_id not in checker.ended:
                await asyncio.sleep(0.5)
                waited_s += 0.5 * around.honest
                if waited_s > PLAIN_S:
                    around.violated(f"task_other_queue: {job.execution_id} in {PLAIN} does not end")
                    return

    async def _wait_for_the_end(self) -> bool:
        """Return whether all durable tasks have ended."""
        around, checker = self.around, self.checker
        progress, since_s = -1, 0.0
        while not around.honest or {MAIN, HELPERS} & {*checker.unfinished.values()}:
            if not around.honest or checker.progress != progress:
                progress, since_s = checker.progress, around.loop.time()
            if around.loop.time() - since_s > STALL_S:
                # An urgent schedule may use up a limit for ever. Without it, the tasks must end.
                if self._is_behind_a_schedule() and await around.close_timetables():
                    checker.counts["stalls behind a schedule"] += 1
                    since_s = around.loop.time()
                    continue
                memory = checker.state.memory
                around.violated(
                    f"task_stuck: {len(checker.unfinished)} executions get no further, with "
                    f"{memory.used} bytes in a budget of {memory.budget.max_bytes}: "
                    f"{list(checker.unfinished)[:5]}"
                )
                return False
            await asyncio.sleep(0.5)
        for execution_id in self._acknowledged:
            if execution_id not in checker.ended:
                around.violated(f"task_lost: {execution_id} was acknowledged, and never ended")
        return True

    def _is_behind_a_schedule(self) -> bool:
        state, limits = self.checker.state, self.around.named_limits
        runs = [state.execution(*map(int, name.split("-"))) for name in self.checker.unfinished]
        return any(run is not None and limits.is_behind_a_schedule(run) for run in runs)

    async def _wait_for_readers(self) -> None:
        ends_s = self.around.loop.time() + STALL_S
        while self._reading and self.around.loop.time() < ends_s:  # noqa: ASYNC110
            await asyncio.sleep(0.5)
        if self._reading:
            self.around.violated(f"task_stream: the readers of {self._reading[:5]} do not end")

    async def _wait_for_flow(self) -> None:
        ends_s = self.around.loop.time() + PLAIN_S
        while left := [one for one in self._flowing if one not in self.checker.ended]:
            if self.around.loop.time() > ends_s:
                self.around.violated(f"task_other_queue: {left[:5]} in {PLAIN} do not end")
                return
            await asyncio.sleep(0.5)

    async def _check_recovery(self) -> None:
        """The room of the ended tasks is free again, unless other clients can fill the limits."""
        limits, loop, state = self.around.limits, self.around.loop, self.checker.state
        is_small = state.memory.new_work_limit < self._settings_bytes
        if is_small or min(limits.max_pending, limits.queue_share_pct) < 30:
            return
        ends_s = loop.time() + STALL_S
        while True:
            try:
                await programs.plain.submit(self._client, _PLAIN_PROGRAM)
            except _TEMPORARY as error:
                if loop.time() < ends_s:
                    continue
                if not (self._is_full_of_settings() or self._is_full_of_scheduled_runs()):
                    self.around.violated(f"task_other_queue: {PLAIN} still takes no job: {error}")
            return

    def _is_full_of_scheduled_runs(self) -> bool:
        """Whether schedules that outpace their workers fill `max_pending` on their own.

        It counts the records, so that a counter that leaks is still found.
        """
        runs = self.checker.state.list_executions(queue=timetable_events.QUEUE, limit=10_000).items
        return sum(run.state not in TERMINAL for run in runs) >= self.around.limits.max_pending

    def _is_full_of_settings(self) -> bool:
        """Whether the settings exceed their estimate, and with retention's half fill the budget."""
        store, memory = self.checker.state._store, self.checker.state.memory
        remembered = (store.keys, store.requests, store.claims, store.receipts, store.outbox)
        settings_bytes = memory.other - sum(each.size for each in remembered)
        room_bytes = memory.new_work_limit - memory.retention_limit
        return settings_bytes > max(self._settings_bytes, room_bytes)


class WorkerHost:
    """Keeps one real worker running, and ends or pauses it at random while the faults last."""

    def __init__(self, workload: TaskWorkload, name: str) -> None:
        self.name = name
        self.ended = workload.ended
        self._workload = workload
        self._around = workload.around
        self._rng = rng = random.Random(workload.rng.random())
        self._life_s = rng.choice([4.0, 15.0, 1_000.0])
        self._options = {
            "concurrency": rng.choice([1, 2, 3, 10]),
            "prefetch": rng.choice([None, None, 0, 4]),
            "lease_ms": rng.choice([3_000, 10_000]),
        }
        self.can_gather = self._options["prefetch"] is None and self._options["concurrency"] > 1
        self._lives = 0
        self._process: Process
        self._worker: Worker
        self._start()

    def _later(self, delay_s: float, action: Callable[[], None]) -> None:
        loop = self._around.loop
        loop.call_at_for(None, loop.time() + delay_s, action)

    def _start(self) -> None:
        self._lives += 1
        name = f"{self.name}-{self._lives}"
        self._process = process = Process(self._around.loop, name)
        client = real_client(self._around, self._workload.urls, self.name, process, self._rng)
        self._worker = self._new_worker(client, name)
        process.start(self._work(self._worker))
        self._later(self._rng.expovariate(1 / self._life_s), self._disturb)

    def _new_worker(self, client: Client, name: str) -> Worker:
        return Worker(client, tasks=self._workload.app, name=name, **self._options)

    async def _work(self, worker: Worker) -> None:
        programs.WORLD.set(self._workload.world)
        worker._options = worker._options._replace(on_outcome=self._note_outcome)
        worker.start()
        session = worker._session
        session._checkpoints._unsettled = InOrder()
        await session.task
        if session.grace_left_ms() > 0:
            self._around.web.holders.retired(self._process.name)
        self._later(0.0, self._exit)

    def _note_outcome(self, lease: Lease, outcome: Outcome) -> None:
        """Record a success, unless it may have to wait for the object store."""
        if isinstance(outcome, BaseException) or lease.context.is_void():
            return
        if lease.context.follow_ups is None and len(outcome or b"") <= SMALL_VALUE_BYTES:
            self._around.web.holders.returned(self._process.name, lease.delivery.token)

    def _disturb(self) -> None:
        if self._around.honest:
            return
        rng, process = self._rng, self._process
        fault = rng.choice(["killed", "stopped", "paused"])
        self._around.log("worker", fault, process.name)
        self._workload.checker.counts[f"workers {fault}"] += 1
        if fault == "killed":
            self._exit()
        elif fault == "stopped":
            process.start(self._worker.stop(grace_ms=rng.choice([0, 500, 5_000, 20_000])))
        else:
            process.stop()
            pause_s = rng.uniform(0.2, 5.0)
            self._later(pause_s, process.resume)
            self._later(pause_s + rng.expovariate(1 / self._life_s), self._disturb)

    def _exit(self) -> None:
        if not self._process.alive:  # an operator has terminated it just before a fault
            return
        self._process.kill()
        self._process.keep(self._worker)
        self._around.web.client_died(self._process)
        self._later(self._rng.choice([0.01, 0.5, 2.0]), self._start)
