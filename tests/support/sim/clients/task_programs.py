"""Real durable tasks that interpret random programs."""

import asyncio
import random
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from datetime import timedelta
from typing import NamedTuple

from support.sim.checks.named_limits import NamedLimitsChecker
from support.sim.checks.streams import ITEMS, STREAM, is_streaming
from support.sim.checks.tasks import (
    CHILD_PROGRAMS,
    FAILED,
    FAN_OUT,
    HELPERS,
    MAIN,
    PLAIN,
    TIMED_OUT,
    Step,
    TasksChecker,
    child_program,
    message_of,
    result_of,
    value_of,
)
from support.sim.clients.limited_steps import LIMITED_STEPS, perform_limited
from support.sim.clients.related_runs import RELATED_STEPS, RelatedRuns
from timeball.client import (
    App,
    BlockTimeout,
    ChildFailed,
    NonRetryable,
    ReceiveTimeout,
    Retry,
    current_execution,
)
from timeball.client.errors import OutcomeUnknown, Overloaded, StorageFull, Unavailable

SUSPENDING_MS = 3_500
"""A sleep this long never stays in its worker."""


class World(NamedTuple):
    """What the tasks of one run can reach outside their worker."""

    checker: TasksChecker
    named_limits: NamedLimitsChecker
    related: RelatedRuns
    request_message: Callable[[str, str, int], None]
    """Has a message of this name sent to an execution, after this many milliseconds."""


WORLD: ContextVar[World] = ContextVar("world")

app = App("simulated", retry=Retry(max_attempts=100, initial_ms=50, max_ms=1_000))


@app.task(name="main", queue=MAIN)
async def main(program: list[tuple[str, int]]) -> str:
    return await _interpret(program)


@app.task(name="helper", queue=HELPERS)
async def helper(program: list[tuple[str, int]]) -> str:
    return await _interpret(program)


@app.task(name="plain", queue=PLAIN)
async def plain(program: list[tuple[str, int]]) -> str:
    return result_of([None for _ in program])


async def _interpret(program: list[tuple[str, int]]) -> str:
    run, outcomes = current_execution(), []
    start, earlier, message = run.restart_value(tuple[int, str, str | None], (0, "", None))
    if start:  # a message that was too late for the last generation is still unread
        outcomes = [earlier, message or await run.receive(f"restart {start - 1}", str)]
    for position, (kind, amount) in list(enumerate(program))[start:]:
        WORLD.get().checker.reached(run.execution_id, position)
        _write(name := f"{kind} {position}")
        if kind == "restart":
            run.restart((position + 1, result_of(outcomes), await _receive_in_time(name, amount)))
        outcomes.append(await _perform(name, kind, amount))
    return result_of(outcomes)


async def _receive_in_time(name: str, limit_ms: int) -> str | None:
    """The message is sent just as the limit expires."""
    run = current_execution()
    with suppress(BlockTimeout):
        async with run.timeout(name, timedelta(milliseconds=limit_ms)):
            WORLD.get().request_message(run.execution_id, name, limit_ms)
            return await run.receive(name, str)
    return None


async def _outlast_limit(name: str, limit_ms: int) -> str:
    """Two sleeps take longer than the limit, unless it starts over."""
    run = current_execution()
    try:
        async with run.timeout(name, timedelta(milliseconds=limit_ms)):
            await run.sleep(name, timedelta(milliseconds=SUSPENDING_MS))
            await run.sleep(name, timedelta(milliseconds=SUSPENDING_MS))
    except BlockTimeout:
        return TIMED_OUT
    return "extended"


async def _send_to_itself(name: str) -> str:
    """The id covers a crash before the send is stored, so no second message may come."""
    run = current_execution()
    try:
        async with asyncio.timeout(2):
            await run.client.send_message(run.execution_id, name, message_of(name), message_id=name)
    except TimeoutError, Overloaded, OutcomeUnknown, StorageFull, Unavailable:
        # A full queue takes only a message that is waited for.
        WORLD.get().request_message(run.execution_id, name, 0)
    message = await run.receive(name, str)
    with suppress(ReceiveTimeout):
        message += await run.receive(name, str, timeout_ms=1)
    return message


def _write(item: object) -> None:
    if is_streaming((run := current_execution()).execution_id):
        run.write(STREAM, [run.execution_id, item])


async def _perform(name: str, kind: str, amount: int) -> object:
    run, world = current_execution(), WORLD.get()
    if kind in RELATED_STEPS:
        return await world.related.perform(name, kind)
    if kind in LIMITED_STEPS:
        return await perform_limited(world.named_limits, name, kind, amount)
    match kind:
        case "value" | "flaky":
            token, value = await run.checkpoint(name, _compute, name, amount, kind == "flaky")
            world.checker.returned(run.execution_id, name, token)
            return value
        case "sleep":
            return await run.sleep(name, timedelta(milliseconds=amount))
        case "receive":
            world.request_message(run.execution_id, name, amount)
            return await run.receive(name, str)
        case "timeout":
            try:
                return await run.receive(name, str, timeout_ms=amount)
            except ReceiveTimeout:
                return TIMED_OUT
        case "limit":
            return await _outlast_limit(name, amount)
        case "send":
            return await _send_to_itself(name)
        case "call":
            return await _call(name, amount)
        case "calls":
            return await asyncio.gather(*(_call(f"{name} {n}", amount + n) for n in range(FAN_OUT)))
        case "race":
            return await _race(name, amount, is_passive=True)
        case "idle race":
            return await _race(name, amount, is_passive=False)
        case "align":  # all that are here go on at the same instant, and so end in one report
            period_s = amount / 1000
            return await asyncio.sleep(period_s - asyncio.get_running_loop().time() % period_s)
    raise NonRetryable("the program says so")


async def _compute(name: str, size: int, fails_once: bool) -> tuple[int, str]:
    run = current_execution()
    runs = WORLD.get().checker.ran(run.execution_id, name, run.token)
    for number in range(ITEMS):
        await asyncio.sleep(0.02 if number == 1 else 0)
        _write([name, run.token, number])
    if fails_once and runs == 1:
        raise RuntimeError("the first run fails")
    return run.token, value_of(name, size)


async def _race(name: str, delay_ms: int, is_passive: bool) -> str | None:
    """Return what is wrong if a replay sees another order than its checkpoints have stored.

    The worker cannot see through `as_completed`, so only a passive scope lets the run suspend.
    """
    run = current_execution()

    async def racer(kind: str) -> str:
        with run.scope(kind):
            if kind == "sleep":
                await run.sleep("wait", timedelta(milliseconds=delay_ms))
            elif kind == "message":
                WORLD.get().request_message(run.execution_id, name, delay_ms)
                await run.receive(name, str)
            else:
                await run.checkpoint("step", _slowly, kind, min(delay_ms, 300))
        return kind

    with run.scope(name, passive=is_passive):
        racers = [asyncio.create_task(racer(x)) for x in ("one", "another", "sleep", "message")]
        try:
            for place, each in enumerate(asyncio.as_completed(racers)):
                seen = await each
                if (stored := await run.checkpoint(f"place {place}", _slowly, seen, 0)) != seen:
                    return f"{seen} has the place of {stored}"
        finally:
            for task in racers:
                task.cancel()
    return None


async def _slowly(value: str, delay_ms: int) -> str:
    await asyncio.sleep(delay_ms / 1_000)
    return value


async def _call(name: str, number: int) -> str:
    run, task = current_execution(), helper if number % 2 else main
    child = task.step(as_arguments(child_program(number)))
    try:
        return await run.call(name, child, streams=[STREAM] * is_streaming(run.execution_id))
    except ChildFailed:
        return FAILED


def as_arguments(program: list[Step]) -> list[tuple[str, int]]:
    return [(kind, amount) for kind, amount in program]


LARGE_VALUES = 4
"""No program stores more large values than this."""


def mixed_program(rng: random.Random, large_bytes: int) -> list[Step]:
    """Return up to five steps of any kind."""
    steps = [
        Step("value", rng.choice([10, 10, 1_000, large_bytes])),
        Step("value", 10),
        Step("flaky", rng.choice([10, large_bytes])),
        Step("sleep", rng.choice([1, 200, 1_500, SUSPENDING_MS])),
        Step("receive", rng.choice([0, 300, 2_000])),
        Step("timeout", rng.choice([1, 300, 1_500])),
        Step(rng.choice(["race", "idle race"]), rng.choice([1, 300, 2_000])),
        rng.choice([Step("limit", 200), Step("limit", SUSPENDING_MS + 500), Step("send")]),
        Step("restart", rng.choice([1, 200, 1_500])),
        Step("call", rng.randrange(CHILD_PROGRAMS)),
        Step("calls", rng.randrange(CHILD_PROGRAMS - FAN_OUT + 1)),
    ]
    return rng.sample(steps, rng.randint(1, 5)) + [Step("die")] * (rng.random() < 0.1)


def filling_program(rng: random.Random, large_bytes: int) -> list[Step]:
    """Return a program that takes much room, waits without a slot, and then needs some more."""
    waits = [Step("sleep", SUSPENDING_MS)] * 3 + [Step("receive", 2_000), Step("call", 4)]
    return [*[Step("value", large_bytes)] * LARGE_VALUES, rng.choice(waits), Step("value", 10)]


def aligned_program(rng: random.Random, large_bytes: int) -> list[Step]:
    """Return a program that is large when it ends, together with others."""
    steps = [*[Step("value", large_bytes)] * rng.randint(1, LARGE_VALUES), Step("align", 2_000)]
    return steps + [Step("die")] * (rng.random() < 0.3)
