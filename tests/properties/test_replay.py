"""A durable task does the same however it is suspended or crashed.

Each program runs as plain asyncio, then in a worker, and then once more for each of its points with
a suspension there, and with a crash. `make fuzz` runs 5,000 programs, and other runs a few.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections import Counter

import pytest
from hypothesis import settings

from support.tasks.replay_programs import Interpreter, PlainRun, World, child, random_program
from timeball.client import Retry, TaskFailed, Worker, current_execution, task
from timeball.client.testing import VirtualCluster

IS_FUZZING = not settings.default.derandomize
PROGRAMS_PER_TEST = 10
TESTS = 5_000 // PROGRAMS_PER_TEST if IS_FUZZING else 1

WORLDS: list[InterruptedWorld] = []


class InterruptedWorld(World):
    """Suspends or crashes its execution at one point, and knows what that may repeat."""

    def __init__(self, seed: int, fault: str = "", at: int = 0) -> None:
        super().__init__()
        self.seed, self.fault, self.at = seed, fault, at
        self.program = random_program(seed)
        self.points = 0
        self.repeatable: set[str] = set()
        self.root: asyncio.Task | None = None
        self._unsafe: dict[str, set[str] | None] = {}
        """The calls of this run that are in flight, with the enqueues that had ended by then."""
        self._enqueued: set[str] = set()
        self.number = len(WORLDS)
        WORLDS.append(self)

    def point(self) -> None:
        self.points += 1
        if self.points == self.at:
            run = current_execution()
            if self.fault == "suspension":  # as a stopping worker does, if it need not wait
                durable = run.start_durable()
                durable._writer = durable._writer._replace(is_handing_over=lambda: not self.hanging)
            else:
                self.repeatable = set(self._unsafe)
                run.lose("its worker has died")
                self.root.cancel()

    def begin_run(self) -> None:
        self.root, self._unsafe, self._enqueued = asyncio.current_task(), {}, set()

    def began(self, effect: str) -> None:
        self._unsafe[effect] = set(self._enqueued)

    def ended(self, effect: str, is_durable: bool) -> None:
        if not is_durable:
            self._enqueued.add(effect)
        elif effect in self._unsafe:
            for stored in [effect, *self._unsafe[effect]]:
                self._unsafe.pop(stored, None)

    async def enqueue(self, effect: str) -> None:
        current_execution().raise_if_lost()
        await mail.aenqueue(self.number, effect)


@task
async def mail(world: int, effect: str) -> None:
    WORLDS[world].effects[effect] += 1


@task(retry=Retry(max_attempts=3, initial_ms=10, max_ms=10))
async def interpret(number: int) -> dict[str, object]:
    world = WORLDS[number]
    world.begin_run()
    interpreter = Interpreter(current_execution(), world)
    await interpreter.perform(world.program)
    return interpreter.seen


async def problems_of(client, world: InterruptedWorld, expected: Interpreter) -> list[str]:
    job = await interpret.submit(client, world.number)
    nodes = list(world.program.walk())
    for message in (f"sent {node.name}" for node in nodes if node.kind == "receive"):
        await job.send_message(message, message)
    changing = [node.name for node in nodes if node.kind == "changing loop"]
    try:
        seen = await job.result(wait_ms=7_200_000)
    except TimeoutError:
        return ["it hangs"]
    except TaskFailed as failure:
        names_loop = any(f"checkpoint '{name}" in failure.message for name in changing)
        return [] if names_loop else [f"{failure.error_type}: {failure.message}"]
    warnings = " ".join((await client.execution(job.execution_id)).warnings)
    if world.wrong_values:  # a loop has only one item left, so its name seems to be used once
        is_named = all(f"checkpoint '{name}' was stored" in warnings for name in world.wrong_values)
        return [] if is_named else [f"{world.wrong_values} got wrong values silently"]
    problems = [] if seen == expected.seen else [f"it saw {seen}, not {expected.seen}"]
    effects = Counter(world.effects)
    for effect in world.repeatable:
        effects[effect] -= effects[effect] == 2
    if +effects != +expected._world.effects:
        problems.append(f"it did {dict(+effects)}, not {dict(+expected._world.effects)}")
    if "checkpoint" in warnings and not any(node.kind.endswith("loop") for node in nodes):
        problems.append(f"it warns without a reason: {warnings}")
    return problems


async def check_program(client, seed: int) -> list[str]:
    expected = Interpreter(PlainRun(), World())
    await expected.perform(random_program(seed))

    async def check(world: InterruptedWorld) -> list[str]:
        problems = await problems_of(client, world, expected)
        return [f"seed {seed} {world.fault} {world.at}: {x}: {world.program}" for x in problems]

    if problems := await check(straight := InterruptedWorld(seed)):
        return problems
    worlds = [
        InterruptedWorld(seed, fault, at)
        for at in range(1, straight.points + 1)
        for fault in ("suspension", "crash")
    ]
    return next(filter(None, await asyncio.gather(*map(check, worlds))), [])


@pytest.mark.slow
@pytest.mark.hypothesis
@pytest.mark.parametrize("batch", range(TESTS))
async def test_a_program_does_the_same_however_it_is_interrupted(batch, caplog):
    caplog.set_level(logging.CRITICAL)
    first = random.SystemRandom().getrandbits(32) if IS_FUZZING else batch * PROGRAMS_PER_TEST
    WORLDS.clear()
    async with VirtualCluster(patience_s=300) as cluster:
        client, tasks = cluster.client(), [interpret, mail, child]
        async with Worker(client, tasks=tasks, concurrency=1_000, lease_ms=10_000):
            seeds = range(first, first + PROGRAMS_PER_TEST)
            found = await asyncio.gather(*(check_program(client, seed) for seed in seeds))
    problems = [problem for of_program in found for problem in of_program]
    assert not problems, "\n".join(problems)
