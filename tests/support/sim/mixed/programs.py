"""The tasks of the mixed workload: a durable one that interprets a program, and a batch task.

Every program is finite. It may wait for any other job, so the cluster must break the cycles.
"""

import asyncio
import random
from collections.abc import Coroutine
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any

from support.sim.clients.base import MIXED_QUEUES, REACTIONS
from support.sim.clients.task_programs import SUSPENDING_MS
from support.sim.mixed.draws import APP, BATCH_SIZE, DAY_MS, MAX_DEPTH, Program, draw_uses
from timeball.client import (
    App,
    BlockTimeout,
    ChildFailed,
    Ending,
    NonRetryable,
    ReceiveTimeout,
    RequestFailed,
    Snooze,
    TimeballError,
    Workflow,
    current_execution,
)
from timeball.client.errors import Conflict, InvalidRequest, NotFound

if TYPE_CHECKING:
    from support.sim.mixed.workload import MixedWorkload

SIGNAL, REQUEST = "signal", "request"
"""The names of the messages. The client sends a signal to each job that waits for one."""
UNDO = "undo"
IDLE = timedelta(milliseconds=400)
LARGE_BYTES = 5_000
OF_ONE_SUBMIT = ("idempotency_key", "debounce")
"""The options that a child, a workflow's step and a schedule cannot have."""


class PlannedFailure(Exception):
    """The program says that the attempt fails."""


def make_app(version: str, workload: MixedWorkload) -> App:
    app = App(APP, queue=MIXED_QUEUES[0], version=version)

    @app.task(name="single")
    async def single(program: Program) -> int:
        workload.starts.started(current_execution())
        await Interpreter(workload, program).run_program()
        return program.number

    @app.batch(size=BATCH_SIZE, per="key", name="batched")
    async def batched(program: list[Program]) -> list[int | Exception]:
        jobs = current_execution().batch
        workload.checker.batch_called(jobs, program)
        for job in jobs:
            workload.starts.started(job)
        kinds = [item.steps[-1][0] for item in program]
        hangs = "work" in kinds and not workload.around.is_calm
        await asyncio.sleep(1.5 if hangs else 0.05)
        if "die" in kinds:
            raise NonRetryable("the whole call fails")
        failed = NonRetryable("the item fails")
        return [failed if item.steps[-1][0] == "fail" else item.number for item in program]

    @app.task(name="ended", queue=REACTIONS)
    async def ended(ending: Ending) -> None:
        workload.checker.reactions.called(ending)

    return app


class Interpreter:
    """One run of a program. Each method `step_…` is a kind of step."""

    def __init__(self, workload: MixedWorkload, program: Program) -> None:
        self._workload, self._checker = workload, workload.checker
        self._program = program
        self._run = current_execution()
        self._position = 0
        self._follow_ups: list[tuple[Any, Any]] = []
        self._has_served = False

    async def run_program(self) -> None:
        run, steps = self._run, self._program.steps
        start = run.restart_value(int, 0) if "restart" in dict(steps) else 0
        try:
            for position, (kind, seed) in list(enumerate(steps))[start:]:
                self._position = position
                self._workload.reached(run.execution_id, position, kind)
                step = STEPS[kind](self, f"{kind} {seed}", random.Random(seed))
                await (_behind_event(step) if self._program.is_idle else step)
            if self._has_served:
                await self._close_inbox()
        except asyncio.CancelledError:
            if run.cleaning_up and self._program.number % 2:
                await run.checkpoint(UNDO, _undo)
            raise
        for add, step in self._follow_ups:
            add(step)

    def _is_first_time(self, name: str) -> bool:
        return self._checker.is_first_time(self._run.execution_id, name)

    # --- work ----------------------------------------------------------------------------------

    async def step_charge(self, name: str, rng: random.Random) -> None:
        async def charge() -> str:
            self._checker.charged(self._run.execution_id, name, self._run.checkpoint_key)
            fills_quota = self._workload.mix.max_bytes and not self._position
            return "." * (LARGE_BYTES if fills_quota else 10)

        await self._run.checkpoint(name, charge)

    async def step_work(self, name: str, rng: random.Random) -> None:
        self._run.progress(self._position)
        if self._is_first_time(name):
            await asyncio.sleep(rng.choice([0.3, 1.5]))

    async def step_stream(self, name: str, rng: random.Random) -> None:
        self._run.write("log", await self._run.patched(name))

    async def step_fail(self, name: str, rng: random.Random) -> None:
        if self._is_first_time(name):
            raise PlannedFailure

    async def step_die(self, name: str, rng: random.Random) -> None:
        if self._is_first_time(name):
            raise NonRetryable("the program says so")

    async def step_restart(self, name: str, rng: random.Random) -> None:
        self._run.restart(self._position + 1)

    async def step_acquire(self, name: str, rng: random.Random) -> None:
        async with await self._run.acquire(name, *draw_uses(rng)):
            await self.step_charge(f"{name} charge", rng)

    async def step_hold(self, name: str, rng: random.Random) -> None:
        with suppress(TimeballError):
            await self._run.hold_limit(draw_uses(rng)[0], 2 * IDLE)

    # --- waits for a time or a message ---------------------------------------------------------

    async def step_sleep(self, name: str, rng: random.Random) -> None:
        await self._run.sleep(
            name, timedelta(milliseconds=rng.choice([200, SUSPENDING_MS, DAY_MS]))
        )

    async def step_snooze(self, name: str, rng: random.Random) -> None:
        if self._is_first_time(name):
            raise Snooze(3 * IDLE)

    async def step_receive(self, name: str, rng: random.Random) -> None:
        await self._run.receive(SIGNAL)

    async def step_serve(self, name: str, rng: random.Random) -> None:
        self._has_served = True
        await self._serve()

    async def _serve(self) -> None:
        with suppress(ReceiveTimeout):
            while True:
                request = await self._run.receive_request(REQUEST, str, timeout=IDLE)
                await request.reply(f"{request.value} under {self._run.token}")

    async def _close_inbox(self) -> None:
        run = self._run
        await run.sleep("tidy up", IDLE)
        while not await run.close_inbox():
            with suppress(ReceiveTimeout):
                await run.receive(SIGNAL, timeout_ms=1)
            await self._serve()
        await run.sleep("linger", 2 * IDLE)
        if self._program.number % 4 == 0 and self._is_first_time("closed"):
            raise NonRetryable("the program dies with a closed inbox")

    # --- other jobs ----------------------------------------------------------------------------

    async def _other_job(self, name: str) -> str:
        async def choose() -> str:
            own = int(self._run.job_id)
            return self._workload.choose(lambda one: not one.finished_ms and one.job.id != own).id

        return await self._run.checkpoint(f"{name} job", choose)

    async def step_ask(self, name: str, rng: random.Random) -> None:
        async def new_value() -> str:
            return self._workload.new_request()

        other = await self._other_job(name)
        value = await self._run.checkpoint(f"{name} value", new_value)
        try:
            reply = await self._run.ask(name, other, REQUEST, value, str, message_id=value)
        except RequestFailed as error:
            self._checker.requests.got_no_reply(other, value, error.status)
        except Conflict, InvalidRequest, NotFound, TimeoutError:
            pass  # it has ended, runs a workflow, or waits for this job
        else:
            self._checker.requests.got_reply(value, reply)

    async def step_wait_for(self, name: str, rng: random.Random) -> None:
        async def choose_time() -> tuple[str, int]:
            return self._workload.choose_time()

        schedule, at_ms = "", 0
        if rng.random() < 0.4:
            schedule, at_ms = await self._run.checkpoint(f"{name} time", choose_time)
        with suppress(ChildFailed):
            if schedule:
                at = datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=at_ms)
                self._checker.counts["waits for times"] += 1
                await self._run.wait_for(name, schedule, at=at)
            else:
                await self._run.wait_for(name, await self._other_job(name))

    def _child(self, rng: random.Random, without: tuple[str, ...] = OF_ONE_SUBMIT) -> Any:
        task, program = self._workload.draw(rng, without, self._program.depth + 1)
        return task.step(program), program.number

    async def step_call(self, name: str, rng: random.Random) -> None:
        if self._program.depth >= MAX_DEPTH:
            return
        child, expected = self._child(rng)
        inherit, is_handled = rng.random() < 0.3, rng.random() < 0.3
        with suppress(*[ChildFailed] * is_handled):
            found = await self._run.call(name, child, inherit=inherit, streams=["log"] * inherit)
            self._checker.returned(self._run.execution_id, found, expected)

    async def step_calls(self, name: str, rng: random.Random) -> None:
        async def call(number: int, seed: float) -> None:
            with suppress(ChildFailed):
                await self.step_call(f"{name} {number}", random.Random(seed))

        await asyncio.gather(*(call(number, rng.random()) for number in range(2)))

    async def step_timeout(self, name: str, rng: random.Random) -> None:
        kind = rng.choice(["call", "ask", "wait_for", "receive", "acquire", "sleep"])
        with suppress(BlockTimeout):
            async with self._run.timeout(name, 3 * IDLE):
                await STEPS[kind](self, f"{name} {kind}", rng)

    async def step_first(self, name: str, rng: random.Random) -> None:
        run = self._run
        if self._program.depth < MAX_DEPTH:
            call = run.call(f"{name} call", self._child(rng)[0])
            with suppress(ChildFailed):
                await run.first(call, run.sleep(name, 3 * IDLE))

    async def step_follow_up(self, name: str, rng: random.Random) -> None:
        if not self._program.depth:
            self._follow_ups.append(
                (self._run.follow_up, self._child(rng, ("idempotency_key",))[0])
            )

    async def step_add_steps(self, name: str, rng: random.Random) -> None:
        if not (self._program.depth or self._follow_ups):
            self._follow_ups.append((self._run.add_steps, Workflow(self._child(rng)[0]).steps))


async def _behind_event(step: Coroutine[Any, Any, None]) -> None:
    done, branch = asyncio.Event(), asyncio.create_task(step)
    branch.add_done_callback(lambda _: (branch.cancelled() or branch.exception(), done.set()))
    try:
        await done.wait()
        await branch
    finally:
        branch.cancel()


async def _undo() -> None:
    await asyncio.sleep(0.05)


STEPS = {name[5:]: step for name, step in vars(Interpreter).items() if name.startswith("step_")}
