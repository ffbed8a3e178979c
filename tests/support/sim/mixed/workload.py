"""Runs jobs with any options on real workers, while an operator does anything to any of them.

Once the faults stop, the client causes all that a job may rightly wait for: it resumes what is
paused, sends the awaited messages, and ends the delays of a day. It lifts no quota and no limit.
Every job must then end. The client cancels stalled jobs only if the whole cluster is full.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any
from unittest import mock

from support.sim.checks.mixed import MixedChecker, Tracked
from support.sim.checks.starts import StartsChecker
from support.sim.clients.base import MIXED_QUEUES, Environment
from support.sim.clients.real_client import TEMPORARY, real_client, urls_of
from support.sim.clients.tasks import WorkerHost
from support.sim.loop import Process
from support.sim.mixed.actions import ACTIONS, SUBMITS, Operator
from support.sim.mixed.draws import APP, DAY_MS, LIMITS, RATE, TAG, VERSIONS, Program, draw_mix
from support.sim.mixed.programs import SIGNAL, STEPS, make_app
from support.sim.node import Place
from timeball.client import Client, Worker, messages
from timeball.client.errors import Conflict, InvalidRequest, KeyReused, NotFound
from timeball.cluster.dispatch import last_resort
from timeball.cluster.dispatch.recurring import catchup
from timeball.cluster.schedule.timetable import next_fires
from timeball.cluster.state.apply.waits import wait_of
from timeball.cluster.state.model.records import Execution, ExecutionState, Job
from timeball.cluster.state.model.run_facts import time_of
from timeball.cluster.state.schema.durable import Checkpoint
from timeball.cluster.state.schema.feature_levels import AWAITED_TIMES, DEAD_HOLDS, SERVED_LEVEL

STALL_S = 30.0
"""Once faults have ended, some job must get further within this time."""
MAX_UNFINISHED = 16
"""Submits wait while there are more jobs, so that the run settles soon."""
_REFUSALS = (*TEMPORARY, Conflict, KeyReused, NotFound)


class MixedWorkload:
    """The mixed jobs of one simulation, their workers and their client."""

    name = "mixed"
    world = None

    _knows_until_dead = False
    """Set once, before the first job: a replay must draw what its run has drawn."""

    def __init__(self, around: Environment, seed: int, places: Iterable[Place]) -> None:
        self.around, self.urls = around, urls_of(places)
        self.rng = random.Random(f"{seed}/mixed")
        self.mix = draw_mix(self.rng, STEPS, SUBMITS, ACTIONS)
        self.ended = asyncio.Event()
        self.checker = MixedChecker(around)
        self.starts = StartsChecker(around, self.checker)
        self._calls: set[object] = set()
        self._requests = 0
        self.workflows: list[str] = []
        self.stored: Callable[[], set[str]] = set
        """Returns the hashes of the values in the run's object store."""
        self.is_stuck = False
        self.unplannable: set[str] = set()
        """The schedules whose times the leader cannot compute, as if it lacked their time zone."""

    @contextmanager
    def patches(self) -> Iterator[None]:
        """Let planning fail, and scale the intervals of a stalled queue down to a run's length."""

        def plan_or_fail(job: Job, *arguments: Any, **named: Any) -> Any:
            if str(job.id) in self.unplannable:
                raise LookupError("simulated: unknown time zone")
            return plan(job, *arguments, **named)

        plan = catchup.plan
        intervals = mock.patch.multiple(last_resort, _MIN_INTERVAL_MS=1_000, _WORKING_FACTOR=2)
        with mock.patch.object(catchup, "plan", plan_or_fail), intervals:
            yield

    def start(self) -> list[MixedWorkload | WorkerHost]:
        """Return the clients that must end before the final checks."""
        self._process = process = Process(self.around.loop, self.name)
        place = self.urls, self.name, process, self.rng
        self.client = real_client(self.around, *place, timeout_ms=3_000)
        self.hosts = [_Host(self, version) for version in VERSIONS]
        process.start(self._run())
        return [self, *self.hosts]

    # --- draws ---------------------------------------------------------------------------------

    def draw(
        self, rng: random.Random, without: Iterable[str] = (), depth: int = 0
    ) -> tuple[Any, Program]:
        """Return a task with options, and its argument."""
        options = self.mix.job_options(rng, without, depth)
        if options.get("hold_key") == "until_dead" and not self._knows_until_dead:
            options["hold_key"] = True  # which means the same before the upgrade
        task = self.hosts[0].app.tasks["batched" if "batch" in options else "single"]
        return task.with_options(**options), self.mix.program(rng, depth)

    def choose(self, suits: Callable[[Execution], object]) -> Tracked:
        """Return an execution: usually a recent one that suits the caller."""
        runs, rng = list(self.checker.runs.values()), self.rng
        suited = [run for run in runs if suits(run.execution)] if rng.random() < 0.9 else []
        return rng.choice(suited[-rng.choice([2, 20]) :] or runs)

    def choose_time(self) -> tuple[str, int]:
        """Return a schedule's name, and a time that has a run or may get one; "" for none."""
        run = self.choose(lambda one: one.job.recurrence is not None).execution
        if run.job.recurrence is None or self.checker.state.level < AWAITED_TIMES:
            return "", 0
        later = next_fires(run.job.timetable, time_of(run), 2)
        return run.job.recurrence.name, self.rng.choice([time_of(run), *later])

    def new_request(self) -> str:
        """Return the value of a request, which is also its id."""
        self._requests += 1
        return f"m{self._requests}"

    # --- while the faults last -----------------------------------------------------------------

    def reached(self, execution_id: str, position: int, kind: str) -> None:
        """A job begins a step, which sometimes makes the operator act on it."""
        is_new = self.checker.reached(execution_id, position, kind)
        if is_new and self.mix.actions and not self.around.honest and self.rng.random() < 0.1:
            self._act(Operator(self, self.checker.runs[execution_id]))

    async def _run(self) -> None:
        around, rng, mix = self.around, self.rng, self.mix
        if await self._configure():
            around.batch_rng = random.Random(rng.random())
            operator = Operator(self)
            while around.true_ms() < around.ends_ms:
                if rng.random() < 0.5 and len(self.checker.unfinished()) < MAX_UNFINISHED:
                    self._begin(object(), partial(SUBMITS[rng.choice(mix.submits)], operator))
                elif self.checker.runs and mix.actions:
                    self._act(operator)
                if rng.random() < 0.2:
                    self._begin_all(self._awaited_events())
                if rng.random() < 0.05:
                    self._retry_failures()
                await asyncio.sleep(rng.expovariate(2 / mix.pause_s))
            self._retry_failures()
            if await self._drain():
                self.checker.check_nothing_is_held()
            else:
                await self._report_stall()
                self.is_stuck = True
        self.ended.set()

    async def _configure(self) -> bool:
        """Return whether the queues and limits were set before the end of the faults."""
        # Before an upgrade, the limit has to be stated.
        update = partial(self.client.update_queue, max_concurrency_per_key=1)
        quotas = {"max_bytes": self.mix.max_bytes, "max_pending": self.mix.max_pending}
        while not self.around.honest:
            await asyncio.sleep(0.3)
            if self.checker.state.level < SERVED_LEVEL:
                continue
            with suppress(*TEMPORARY):
                await self.client.declare_queues(messages.QueueDeclarations(limits=LIMITS))
                await update(MIXED_QUEUES[0], **quotas)
                await update(MIXED_QUEUES[1], rate_limit=RATE)
                if all(limit.name in self.checker.state.limits.definitions for limit in LIMITS):
                    self._knows_until_dead = self.checker.state.level >= DEAD_HOLDS
                    return True
        return False

    def _act(self, operator: Operator) -> None:
        async def act() -> None:
            with suppress(InvalidRequest):  # it does not suit the job
                await ACTIONS[name](operator)
                self.checker.counts[f"action {name}"] += 1

        self.around.log("action", name := self.rng.choice(self.mix.actions))
        self._begin(object(), act)

    def _begin_all(self, calls: Iterable[partial[Any]]) -> None:
        for call in calls:
            self._begin((call.func, call.args, *call.keywords.values()), call)

    def _begin(self, key: object, call: Callable[[], Awaitable[object]]) -> None:
        """Make a call in the background, unless one with this key is in flight."""

        async def run() -> None:
            try:
                with suppress(*_REFUSALS):
                    await call()
            finally:
                self._calls.remove(key)

        if key not in self._calls:
            self._calls.add(key)
            self._process.start(run())

    # --- afterwards ----------------------------------------------------------------------------

    def _retry_failures(self) -> None:
        """Do what an operator does after an incident."""
        runs = [run for run in self.checker.runs.values() if run.parent is None]
        if dead := [run.id for run in runs if run.execution.state is ExecutionState.DEAD]:
            self._begin(object(), partial(self.client.replay, dead[-6:]))
        for workflow_id in self.workflows[-3:]:
            self._begin(object(), partial(self.client.retry_workflow, workflow_id))

    async def _report_stall(self) -> None:
        checker, violated = self.checker, self.around.violated
        stuck, is_below_quota = checker.describe_unfinished(), checker.is_below_quotas()
        if blocked := checker.blocked_keys():
            violated(f"blocked_key: {blocked} wait for a job that has ended")
            return
        progress = checker.progress
        for queue in MIXED_QUEUES:  # only to name the cause
            with suppress(*TEMPORARY):
                await self.client.update_queue(queue, max_bytes=None, max_pending=None)
        rule = "deadlock_below_quota" if is_below_quota else "deadlock_at_quota"
        await self._drain()
        violated(f"{rule if checker.progress > progress else 'job_stuck'}: {stuck}")

    async def _drain(self) -> bool:
        """Return whether all jobs end."""
        around, checker = self.around, self.checker
        progress, since_s = -1, around.loop.time()
        while around.loop.time() - since_s < STALL_S:
            self._begin_all([*self._resumptions(), *self._awaited_events()])
            if around.is_calm and not (self._calls or checker.has_work()):
                return True
            if checker.progress != progress:
                progress, since_s = checker.progress, around.loop.time()
            elif around.loop.time() - since_s > STALL_S / 3 and checker.cluster_is_full():
                checker.counts["stalls of a full cluster"] += 1
                cancel = partial(self.client.cancel, force=True)
                self._begin_all(partial(cancel, run.job_id) for run in checker.unfinished())
            await asyncio.sleep(0.4)
        return False

    def _resumptions(self) -> Iterator[partial[Any]]:
        """A request without a response may take effect late, so the state says what is paused."""
        client, state = self.client, self.checker.state
        for queue in MIXED_QUEUES:
            if queue in state.configured and state.configured[queue].settings.state != "active":
                yield partial(client.resume_queue, queue)
        for execution_id in self.checker.held_by_dead():
            yield partial(client.purge, (execution_id,))
        for version in state.draining_versions:
            if version.startswith(APP):
                yield partial(client.resume_version, version)
        for name in (limit.name for limit in LIMITS):
            if state.limits.definitions[name].override.paused:
                yield partial(client.resume_limit, name)
            for key, override in state.limits.overrides.get(name, {}).items():
                if override.paused:
                    yield partial(client.resume_limit, name, key=key)
        for job in self.checker.schedules():
            if not job.recurrence.live:
                yield partial(client.cancel, str(job.id))
            elif not job.recurrence.paused_ms:
                yield partial(client.pause_job, str(job.id))

    def _awaited_events(self) -> Iterator[partial[Any]]:
        client, far_ms = self.client, self.around.true_ms() + DAY_MS // 2
        for run in self.checker.unfinished():
            execution = run.execution
            if execution.is_paused:
                yield partial(client.resume_execution, run.id)
            if execution.due_ms > far_ms and not execution.suspended:
                yield partial(client.update_job, run.job_id, schedule=messages.After(0))
            if _backs_off_for_long(run, self.around.true_ms()):
                yield partial(client.start_bulk, "run_now", queue=execution.job.queue)
            for wait in run.pending_waits():
                if wait.message == SIGNAL and not wait.until_ms:
                    yield partial(client.send_message, run.id, SIGNAL)
                elif wait.until_ms > far_ms:
                    yield partial(client.end_sleep, run.id, wait.name)
                elif wait.awaited_time and wait_of(self.checker.state._store, wait).other is None:
                    self._check_undecided(run, wait)
                    if self.around.is_calm:  # a time that was paused or skipped ends no wait
                        yield partial(client.cancel, str(wait.awaited.job))
                elif wait.child is None:
                    for job_id in self._jobs_behind(wait):
                        if self._waits_for_key_until(job_id) > far_ms:
                            yield partial(client.cancel, str(job_id))

    def _check_undecided(self, waiter: Tracked, wait: Checkpoint) -> None:
        """A wait for a time without an unfinished run must have no outcome yet."""
        state = self.checker.state
        job = state.job(wait.awaited.job)
        runs = [] if job is None else state.executions_of(job)
        states = {run.state for run in runs if time_of(run) == wait.awaited_time.time_ms}
        if job is None or job.recurrence.ended or states - {ExecutionState.SKIPPED}:
            self.around.violated(f"awaited_time: {waiter} still waits for {wait.awaited_time}")

    def _jobs_behind(self, call: Checkpoint) -> list[int]:
        """Return the job whose end or reply a call awaits, and those that it needs in turn."""
        state = self.checker.state
        other = wait_of(state._store, call).other
        # A run of a schedule also needs the one that is ahead of it in its line.
        needed = [] if other is None else state.needed_by([other, *state.awaited_by(other)])
        return [one.job.id for one in needed if not one.is_idle]  # no expiry ends an idle lease

    def _waits_for_key_until(self, job_id: int) -> int:
        """A cycle through a job that expires is no deadlock, but it may outlast the run."""
        state = self.checker.state
        job = state.job(job_id)
        keys = state._store.durable.keys
        is_held = job is not None and keys.holders_of(job.queue, job.options.concurrency_key)
        return job.options.expires_ms if is_held else 0


def _backs_off_for_long(run: Tracked, now_ms: int) -> bool:
    """The waits of follow-ups for room double, until they outlast the run."""
    one = run.execution
    is_snoozing = one.suspended and not one.table.waiting_for
    return is_snoozing and one.latest.finished_ms + 5_000 < now_ms < one.due_ms


class _Host(WorkerHost):
    """Keeps a worker of one version running, for both queues."""

    def __init__(self, workload: MixedWorkload, version: str) -> None:
        self.app = make_app(version, workload)
        super().__init__(workload, f"mixed-worker{version}")

    @property
    def worker_name(self) -> str:
        return self._worker.name

    def _new_worker(self, client: Client, name: str) -> Worker:
        self._workload.starts.watch(client, self._process)
        *programs, ended = self.app.tasks.values()
        tasks = [ended, *(x.with_options(queue=y) for x in programs for y in MIXED_QUEUES)]
        if self._options["concurrency"] == 3:
            tasks[1].slots = 2  # only this copy, so that the other queue has no weights
        return Worker(client, tasks=tasks, name=name, tags=[TAG], **self._options)
