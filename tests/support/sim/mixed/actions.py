"""Every way to submit a job, and every action of an operator.

An action usually picks a job that it can change, and otherwise any job. Some actions are aimed at
a job just as it begins a step.
"""

import asyncio
import contextlib
from contextlib import suppress
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from support.sim.checks.mixed import Tracked
from support.sim.clients.base import MIXED_QUEUES
from support.sim.clients.real_client import TEMPORARY
from support.sim.mixed.draws import (
    APP,
    DAY_MS,
    ENTITIES,
    KEYS,
    METERED,
    OPTIONS,
    RATE,
    SEATS,
    VERSIONS,
)
from support.sim.mixed.programs import OF_ONE_SUBMIT, REQUEST, SIGNAL
from timeball.client import Workflow, messages
from timeball.client.api.refused_jobs import with_refusals
from timeball.client.errors import InvalidRequest, NotFound
from timeball.cluster.state.model.records import ExecutionState
from timeball.cluster.state.schema.definitions import OVERLAPS

if TYPE_CHECKING:
    from support.sim.mixed.workload import MixedWorkload

AFTER_END_SHARE = 0.3
_LOWER_RATE = replace(RATE, executions=2)
_EDITABLE = [name for name in messages.JobUpdate.__struct_fields__ if name in OPTIONS]


class Operator:
    """Each method `submit_…` is a way to submit, and each `act_…` an action."""

    def __init__(self, workload: MixedWorkload, target: Tracked | None = None) -> None:
        self._workload, self._checker = workload, workload.checker
        self._client, self._rng = workload.client, workload.rng
        self._workflows = workload.workflows
        self._choose = workload.choose if target is None else lambda _: target

    # --- submits -------------------------------------------------------------------------------

    def _job(self, *without: str) -> messages.NewJob:
        task, program = self._workload.draw(self._rng, without)
        return task._job_of_call((program,), task.options)

    def _steps(self, *without: str) -> Any:
        drawn = [self._workload.draw(self._rng, (*OF_ONE_SUBMIT, *without), x) for x in (1, 0)]
        first, second = (task.step(program) for task, program in drawn)
        when = self._rng.choice(["success", "failure", "always"])
        return Workflow(second.labelled("next").after(first.labelled("root"), when=when)).steps

    async def submit_one(self) -> None:
        task, program = self._workload.draw(self._rng)
        self._checker.acknowledged(await task.submit(self._client, program))

    async def submit_many(self) -> None:
        """Real applications submit many jobs of one kind, which then all wait at the same step."""
        jobs = [self._job("idempotency_key") for _ in range(self._rng.choice([1, 4]))]
        for created in await with_refusals(self._client.create_many((jobs * 4)[:4])):
            self._checker.acknowledged(created)

    async def submit_prepared(self) -> None:
        task, program = self._workload.draw(self._rng)
        with suppress(TimeoutError):  # a run is shorter than the longest wait
            async with asyncio.timeout(5):
                calls = [task.prepare(program)] * 2
                sending = task.submit_many(self._client, calls, when_full="wait")
                for created in await with_refusals(sending):
                    self._checker.acknowledged(created)

    async def submit_workflow(self) -> None:
        self._workflows.append((await self._client.create_workflow(self._steps())).workflow_id)

    async def submit_schedule(self) -> None:
        rng = self._rng
        task, program = self._workload.draw(rng, (*OF_ONE_SUBMIT, "schedule", "expires_at"))
        rules = {"overlap": rng.choice(OVERLAPS), "pause_on_failure": rng.random() < 0.2}
        job = {"payload": task.envelope(program), **task.options}
        if rng.random() < 0.2:
            job = {"steps": self._steps("expires_at"), "queue": task.queue}
        schedule = messages.Every(
            interval_ms=2_001, anchor=self._workload.around.true_ms() - 9_900, **rules
        )
        if rng.random() < AFTER_END_SHARE:
            rules |= {"overlap": "skip", "immediately": rng.random() < 0.5}
            schedule = messages.Every(interval_ms=1_001, after_end=True, **rules)
        name, definition = f"mixed-{rng.choice(KEYS)}", messages.JobPut(schedule=schedule, **job)
        if name == "mixed-a" or "steps" in job:
            await self._client.put_job(name, schedule=schedule, **job)
        else:
            declared = messages.DeclaredJob(name, APP, str(program.number), definition)
            await self._client.declare_schedules(messages.ScheduleDeclaration((declared,), (APP,)))
            if program.number % 2:  # it leaves the code, and stops until it is declared again
                await asyncio.sleep(program.number % 3)
                await self._client.declare_schedules(
                    messages.ScheduleDeclaration((), (APP,), force=True, queues=(task.queue,))
                )

    def _keyed_job(self) -> messages.NewJob:
        key, rule = self._rng.choice(ENTITIES), messages.Idempotency(until="job_ends")
        job = self._job(*OF_ONE_SUBMIT)
        if job.expires_at:  # send-or-start refuses a job that has already expired
            job = replace(
                job,
                expires_at=self._workload.around.true_ms() + 20_000 + DAY_MS * bool(job.schedule),
            )
        return replace(job, idempotency_key=key, idempotency=rule)

    async def submit_replacement(self) -> None:
        """Enqueue a job with a key, cancel it, and start the key's next job."""
        (created,) = await with_refusals(self._client.create_many([job := self._keyed_job()]))
        await asyncio.sleep(self._rng.choice([0, 0.05, 0.2]))
        if created.job_id:
            await self._client.cancel(created.job_id)
        await self.submit_send_or_start(job)

    async def submit_send_or_start(self, job: messages.NewJob | None = None) -> None:
        """Send a request and read its reply, and sometimes repeat both."""
        rng, value, job = self._rng, self._workload.new_request(), job or self._keyed_job()
        for _ in range(rng.choice([1, 1, 2])):
            sent = await self._client.send_or_start(job, REQUEST, value, message_id=value)
            self._checker.acknowledged(sent)
            await self._read_reply(sent.execution_id, value)
            await asyncio.sleep(rng.uniform(0, 3))

    async def _read_reply(self, execution_id: str, value: str) -> None:
        requests, around = self._checker.requests, self._workload.around
        requests.acknowledged(value)
        had_reply = requests.has_reply(execution_id, value)
        try:
            request = await self._client.wait_for_reply(
                execution_id, value, wait_ms=3_000, consistency="strong"
            )
        except NotFound as error:
            if not around.history.may_be_gone(execution_id):
                around.violated(f"request_reply: {execution_id} is missing: {error}")
            return
        if request.status == "replied":
            requests.got_reply(value, request.result)
        elif had_reply or request.status != "pending":
            requests.got_no_reply(execution_id, value, request.status)

    # --- actions on one job --------------------------------------------------------------------

    def _unfinished(self) -> Tracked:
        return self._choose(lambda one: not one.finished_ms)

    def _ended(self) -> Tracked:
        return self._choose(lambda one: one.finished_ms > 0)

    def _dead(self) -> Tracked:
        return self._choose(lambda one: one.state is ExecutionState.DEAD)

    def _schedule_id(self) -> str:
        return self._choose(lambda one: one.job.recurrence is not None).job_id

    def _sometimes(self) -> bool:
        return self._rng.random() < 0.25

    def _checkpoint_of(self, run: Tracked) -> str | None:
        names = run.execution.table.checkpoints if run.execution.table else ()
        return self._rng.choice([name for name in names if name[0] != "$"] or [None])

    async def _later(self) -> None:
        await asyncio.sleep(self._rng.uniform(0, 2))

    async def act_cancel(self) -> None:
        job_id = self._unfinished().job_id
        await self._client.cancel(job_id, force=self._sometimes(), children=self._sometimes())

    async def act_cancel_execution(self) -> None:
        await self._client.cancel_execution(self._unfinished().id, force=self._sometimes())

    async def act_cancel_run(self) -> None:
        run = self._choose(lambda one: one.job.recurrence is not None and not one.finished_ms)
        await self._client.cancel_execution(run.id)

    async def act_cancel_in_cluster_pause(self) -> None:
        """Wait a little for a pause, and cancel a job that will clean up."""
        with suppress(TimeoutError):
            await asyncio.wait_for(self._workload.around.cluster_paused.wait(), 3)
        run = self._choose(lambda one: one.job.options.cleanup_timeout_ms and not one.finished_ms)
        await self._client.cancel_execution(run.id)

    async def act_run_now(self) -> None:
        run = self._choose(lambda one: one.state is ExecutionState.SCHEDULED)
        await self._client.run_now(run.id)

    async def act_retry(self) -> None:
        await self._client.retry_execution(self._dead().id)

    async def act_pause(self) -> None:
        await self._client.pause_execution(execution_id := self._unfinished().id)
        await self._later()
        await self._client.resume_execution(execution_id)

    async def act_edit(self) -> None:
        run, name = self._unfinished(), self._rng.choice(_EDITABLE)
        await self._client.update_job(run.job_id, **{name: OPTIONS[name](self._rng)})

    async def act_edit_arguments(self) -> None:
        run = self._unfinished()
        if payload := run.payload:
            payload["args"]["program"]["key"] = self._rng.choice(KEYS)
            await self._client.update_job(run.job_id, payload=payload)

    async def act_end_sleep(self) -> None:
        await self._client.end_sleep(self._choose(lambda one: one.suspended).id)

    async def act_signal(self) -> None:
        await self._client.send_message(self._unfinished().id, SIGNAL)

    async def act_ask(self) -> None:
        run, value = self._unfinished(), self._workload.new_request()
        await self._client.send_request(run.id, REQUEST, value, message_id=value)
        await self._read_reply(run.id, value)

    async def act_replay(self) -> None:
        await self._client.replay([self._dead().id])

    async def act_replay_from(self) -> None:
        run = self._dead()
        self._checker.runs[run.current_id].is_rewound = True
        name = self._checkpoint_of(run)
        drops = name is not None and self._sometimes()
        keeps = name is not None and not drops
        await self._client.replay(
            [run.id], from_checkpoint=name, drop_messages=drops, keep_messages=keeps
        )

    async def act_purge(self) -> None:
        await self._client.purge([self._dead().id])

    async def act_rerun(self) -> None:
        run, times = self._ended(), self._checker.times
        is_known = run.id in times.periods
        created = await self._client.rerun(run.id)
        self._checker.acknowledged(created)
        if is_known:
            times.copied(created.execution_id, times.periods[run.id])

    async def act_continue(self) -> None:
        run = self._ended()
        name = self._checkpoint_of(run) if self._sometimes() else None
        drops = name is not None and self._sometimes()
        keeps = name is not None and not drops
        created = await self._client.continue_execution(
            run.id, from_checkpoint=name, drop_messages=drops, keep_messages=keeps
        )
        self._checker.acknowledged(created)

    async def act_move_run(self) -> None:
        run = self._choose(lambda one: one.version and not one.finished_ms)
        await self._client.move_runs(to=f"{APP}@{self._rng.choice(VERSIONS)}", execution_id=run.id)

    async def act_trigger(self) -> None:
        await self._client.trigger_job(self._schedule_id())

    async def act_backfill(self) -> None:
        now_ms = self._workload.around.true_ms()
        await self._client.backfill_job(
            self._schedule_id(),
            start=now_ms - 9_000,
            until=now_ms - 4_000,
            again=self._rng.random() < 0.5,
            at_once=self._rng.choice([None, 2]),
        )

    async def act_pause_schedule(self) -> None:
        await self._client.pause_job(job_id := self._schedule_id())
        await self._later()
        await self._client.resume_job(job_id)

    async def act_pause_schedule_briefly(self) -> None:
        until_ms = self._workload.around.true_ms() + 5_000
        with contextlib.suppress(InvalidRequest):  # an outage may outlast it
            await self._client.pause_job(self._schedule_id(), until=until_ms)

    async def act_skip_next(self) -> None:
        await self._client.skip_next(self._schedule_id())

    async def act_skip_and_undo(self) -> None:
        job = await self._client.job(self._schedule_id())
        for at in job.next_fires[:1]:
            await self._client.skip(job.job_id, at)
        await self._later()
        await self._client.unskip(job.job_id)

    async def act_park_schedule(self) -> None:
        self._workload.unplannable.add(job_id := self._schedule_id())
        await asyncio.sleep(2)
        self._workload.unplannable.discard(job_id)
        await self._client.resume_job(job_id)

    async def act_cancel_workflow(self) -> None:
        for workflow_id in self._workflows[-1:]:
            await self._client.cancel_workflow(workflow_id, force=self._sometimes())

    async def act_retry_workflow(self) -> None:
        if self._workflows:
            await self._client.retry_workflow(self._rng.choice(self._workflows[-6:]))

    # --- actions on many jobs ------------------------------------------------------------------

    async def act_bulk(self) -> None:
        kind = self._rng.choice(["cancel", "empty", *["run_now", "move", "retry"] * 2])
        queue, other = self._rng.sample(MIXED_QUEUES, 2)
        target = other if kind == "move" else None
        action = await self._client.start_bulk(kind, queue=queue, to_queue=target)
        if self._sometimes():
            await self._client.stop_bulk(action.bulk_id)

    async def act_stop_queue(self) -> None:
        client, queue = self._client, self._rng.choice(MIXED_QUEUES)
        with suppress(*TEMPORARY):
            await self._rng.choice([client.pause_queue, client.drain_queue])(queue)
        await self._later()
        await client.resume_queue(queue)

    async def act_limit_queue(self) -> None:
        name, values = self._rng.choice(
            [
                ("max_concurrency", [None, 1, 3]),
                ("max_concurrency_per_key", [None, 1, 2]),
                ("rate_limit", [RATE, _LOWER_RATE]),
                ("max_bytes", [None, 20_000]),
            ]
        )
        await self._client.update_queue(MIXED_QUEUES[1], **{name: self._rng.choice(values)})

    async def act_change_limit(self) -> None:
        client, rng = self._client, self._rng
        name, key = rng.choice([METERED, SEATS]), rng.choice([{}, {"key": rng.choice(KEYS)}])
        lower = {"rate_limit": _LOWER_RATE} if name == METERED else {"max_concurrency": 1}
        pauses = rng.random() < 0.5
        await (
            client.pause_limit(name, **key) if pauses else client.set_limit(name, **key, **lower)
        )
        await self._later()
        await (client.resume_limit if pauses else client.clear_limit)(name, **key)

    async def act_hold_limit(self) -> None:
        await self._client.hold_limit(self._rng.choice([METERED, SEATS]), timedelta(seconds=1.5))

    async def act_drain_version(self) -> None:
        await self._client.drain_version(version := f"{APP}@{self._rng.choice(VERSIONS)}")
        await self._later()
        await self._client.resume_version(version)

    async def act_raise_barrier(self) -> None:
        """As an erase does, so that the requests with references that are in flight are refused."""
        await self._client._unused(sorted(self._workload.stored()) or ["0" * 64], "barrier")

    async def act_terminate_worker(self) -> None:
        await self._client.terminate_worker(self._rng.choice(self._workload.hosts).worker_name)


def _methods(prefix: str) -> dict[str, Any]:
    return {k.removeprefix(prefix): v for k, v in vars(Operator).items() if k.startswith(prefix)}


SUBMITS, ACTIONS = _methods("submit_"), _methods("act_")
