"""The steps of real durable tasks that acquire, settle and hold named limits."""

import asyncio
import random
from contextlib import suppress
from datetime import timedelta

from msgspec.structs import replace

from support.sim.checks.named_limits import QUOTA, NamedLimitsChecker
from support.sim.checks.tasks import Step
from support.sim.limit_uses import MAX_COST, draw_uses
from timeball.client import BlockTimeout, TimeballError, current_execution
from timeball.client.messages import LimitUse

LIMITED_STEPS = ("acquire", "acquires", "idle acquires", "acquire in time")
"""The amount of such a step is the seed of its limits, its costs and its errors."""


def with_limited_steps(program: list[Step], rng: random.Random) -> list[Step]:
    """Return the program with up to two more steps, none of them after its last."""
    program = list(program)
    for kind in rng.choices(LIMITED_STEPS, [3, 1, 1, 1], k=rng.choice([0, 1, 1, 2])):
        program.insert(rng.randrange(len(program)), Step(kind, rng.randrange(1_000)))
    return program


async def perform_limited(checker: NamedLimitsChecker, name: str, kind: str, seed: int) -> None:
    """Run one of `LIMITED_STEPS`."""
    if kind == "acquire":
        await _limited_step(checker, name, seed)
    elif kind == "acquire in time":
        with suppress(BlockTimeout):
            async with current_execution().timeout(name, timedelta(milliseconds=100 + seed)):
                await _limited_step(checker, name, seed)
    else:
        steps = [_limited_step(checker, f"{name} {n}", seed + n // 2) for n in range(3)]
        branches = [asyncio.create_task(step) for step in steps]
        try:  # the worker cannot see through `as_completed`, so that run does not suspend
            is_idle = kind == "idle acquires"
            for each in asyncio.as_completed(branches) if is_idle else [asyncio.gather(*branches)]:
                await each
        finally:
            for task in branches:
                task.cancel()


async def _limited_step(checker: NamedLimitsChecker, name: str, seed: int) -> None:
    run, rng = current_execution(), random.Random(seed)
    uses, is_refused, settles = draw_uses(rng), rng.random() < 0.3, rng.random() < 0.6

    async def call() -> None:
        runs = checker.step_runs(run.execution_id, run.token, name)
        await asyncio.sleep(seed % 3 * 0.1)
        if is_refused and runs == 1:
            with suppress(TimeballError):  # the limit may have been deleted
                await run.hold_limit(uses[0], timedelta(milliseconds=seed))
            raise RuntimeError("429")

    real: list[LimitUse] = [replace(use, cost=rng.randint(1, 2 * MAX_COST)) for use in uses]
    async with await run.acquire(name + QUOTA, *uses) as acquired:
        await run.checkpoint(name, call)
        if settles:
            await acquired.settle(*real)
