"""A durable task does the same however it is suspended or crashed.

Each program runs as plain asyncio, then in a worker, and then once more for each fault that this
run has shown to be possible:

    crash       before each step, after each time limit, within each checkpoint, and at the end;
                also at a tenth of the points that the run has passed again in a replay
    handover    wherever the run asks whether it may go on or stay for a sleep; in half of the
                programs as a pause, which also stops waits and calls
    pause       for two seconds, through the cluster, at a tenth of the places of a crash
    late        each message arrives only after its `receive`, which therefore suspends
    sleep       after the last step, so that all of the program is replayed
    deploy      once a checkpoint is stored, its type or kind changes, or its item in a loop; the
                new code catches the error and falls back, and is rolled back after one attempt
    shift       while one of several receives of one name waits, a deploy removes, swaps or adds one

A changed call gets no value. Its attempt fails with its line, and begins no effect after it.
A message that goes to another receive leads to no effect and no result.
A race may have any winner, but the same one in every replay.
No message may be lost or repeated, and no time limit may end late.
A third of the worlds call `patched` before each step, and another third from their second run on.
Half of the programs write to a stream, which must end with each item of the plain run once.
Most programs with a failing step take its classes from modules that each run imports again, lazily.

Hundreds of executions run at once in one cluster, so that its requests are large batches.
`make fuzz` runs 5,000 different programs, and other runs a few. TIMEBALL_REPLAY_SEED sets the first
seed; a failure is repeated by `problems_of_programs([seed])`.
"""

import asyncio
import gc
import logging
import math
import os
import random
import re
import zlib
from collections import Counter
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from contextvars import Context
from datetime import timedelta
from functools import partial
from itertools import count
from typing import NamedTuple

import pytest
from hypothesis import settings

from support.tasks.lazy_classes import LazyInterpreter, lazy_modules
from support.tasks.replay_programs import (
    STORED_LIMIT,
    STREAM,
    Interpreter,
    Node,
    PlainRun,
    World,
    child,
    message_of,
    random_program,
)
from timeball.client import NonRetryable, Retry, Worker, current_execution, task
from timeball.client.messages import ENDED
from timeball.client.testing import VirtualCluster

IS_FUZZING = not settings.default.derandomize
PROGRAMS_PER_TEST = 250 if IS_FUZZING else 100
TESTS = 5_000 // PROGRAMS_PER_TEST if IS_FUZZING else 1

WORLDS_AT_ONCE = 400
LEASE_S = 10
UNSEEN_WAIT_S = 60
"""The manual lets a replay fire a library's limit this late, if it cannot see the block wait."""
PAUSE_S = 2
SHIFT_S = 30
"""How long the receive waits during which a deploy shifts them."""
GIVE_UP_S = 60
"""How long each replay waits for a recorded call while a branch may be working."""
ASKED = ("request", "first request")
RECEIVING = (*ASKED, "receive", "first message", "approval")
CHANGING = ("changing loop", "named loop")
USER_LINE = r".*test_replay\.py:\d+: "
WORLDS: list[InterruptedWorld] = []


class Fault(NamedTuple):
    kind: str
    place: str = ""
    visit: int = 1


class Case(NamedTuple):
    seed: int
    program: Node
    expected: Interpreter


class InterruptedWorld(World):
    """Suspends or crashes its execution at one point, and knows what that may repeat."""

    def __init__(self, case: Case, fault: Fault | None = None) -> None:
        super().__init__()
        self.case, self.fault = case, fault
        self.seed, self.program, self.expected = case
        self.has_stream = self.expected._world.has_stream
        self.messages = [x.name for x in self.program.walk() if x.kind in RECEIVING]
        self.requests = [x.name for x in self.program.walk() if x.kind in ASKED]
        self.echo_id = ""
        self.visits: Counter[tuple[str, str]] = Counter()
        self.repeatable: set[str] = set()
        self.is_message_due = asyncio.Event()
        self.sent: set[str] = set()
        """The messages of others that the cluster has acknowledged."""
        self.extended: list[Node] = []
        self._entered_s: dict[str, float] = {}
        self._expired: set[str] = set()
        self._crashed_s: float | None = None
        self._begun: dict[str, set[str]] = {}
        """The calls that have begun, each with the enqueues that had ended by then."""
        self._enqueued: set[str] = set()
        self._stored: set[str] = set()
        self._root: asyncio.Task | None = None
        self._is_stopping = False
        self._pausing: asyncio.Task | None = None
        self.client = None
        self._runs = 0
        self._began_s: list[float] = []
        self._runs_to_deploy = (0, 1, math.inf)[zlib.crc32(repr((case.seed, fault)).encode()) % 3]
        self._reached_unpatched: set[str] = set()
        self._answers: dict[str, bool] = {}
        self._final_answers: dict[str, bool] = {}
        """Those before the steps that are stored. A step of the old code counts as False."""
        self.wrong_answers: list[str] = []
        self._changed_in: int | None = None
        """The token of the lease that has made the changed call."""
        self.broken_rules: list[str] = []
        self._shifted_after = math.inf
        """The last run of the old code, if this world's fault is a shift."""
        self._old_steps: set[str] = set()
        self._groups: list[Node] = []
        self._misled: set[str] = set()
        """The new steps after a receive that got another's message, or else that receive."""
        self.number = len(WORLDS)
        WORLDS.append(self)

    def strikes(self, kind: str, place: str = "") -> bool:
        """Note that a fault is possible here. Return whether it is this world's."""
        self.visits[kind, place] += 1
        return self.fault == (kind, place, self.visits[kind, place])

    def possible_faults(self) -> list[Fault]:
        rng = random.Random(self.seed)
        return [Fault("sleep")] + [
            Fault(kind, place, visit)
            for (kind, place), visits in self.visits.items()
            if kind != "pause" or rng.random() < 0.1
            for visit in range(1, visits + 1)
            if visit == 1 or kind == "handover" or (kind == "crash" and rng.random() < 0.1)
        ]

    def begin_run(self, run) -> None:
        self._root, self._is_stopping = asyncio.current_task(), False
        self._stored |= self._enqueued  # by the suspension
        self._runs += 1
        self._began_s.append(asyncio.get_running_loop().time())
        create = run.worker_access.durable
        handover_of, why = create.args[0].handover_of, ("stopping", "paused")[self.seed // 2 % 2]
        writer = create.args[0]._replace(
            handover_of=lambda token: why if self._hands_over() else handover_of(token),
            may_stay=lambda _: not self.strikes("handover"),
        )
        run.worker_access = run.worker_access._replace(durable=partial(create.func, writer))

    def _hands_over(self) -> bool:
        """A stopping worker would wait for an endless checkpoint, and then abandon the run."""
        self._is_stopping |= self.strikes("handover")
        return self._is_stopping and not self.hanging

    def point(self, place: str) -> None:
        if place in self.messages and self.strikes("late", place):
            self.is_message_due.set()
        if "." in place and place in self.messages and self.strikes("shift", place):
            self._shifted_after = self._runs
            self.is_message_due.set()
        if self.strikes("pause", place):
            self._pausing = asyncio.Task(self._pause(current_execution()), context=Context())
        if self.strikes("crash", place):
            self.repeatable = self._begun.keys() - self._stored
            self._crashed_s = asyncio.get_running_loop().time()
            current_execution().lose("its worker has died")
            self._root.cancel()

    async def _pause(self, run) -> None:
        await self.client.pause_execution(run.execution_id)
        await asyncio.sleep(PAUSE_S)
        await self.client.resume_execution(run.execution_id)

    async def pass_patch(self, place: str) -> None:
        run, is_deployed = current_execution(), self._runs > self._runs_to_deploy
        if not is_deployed:
            self._reached_unpatched.add(place)
        answer = is_deployed and await run.patched(place)
        if run.suspending or run.is_interrupted:
            return
        self._answers[place] = answer
        is_open = place in self._reached_unpatched
        if answer != self._final_answers.get(place, answer if is_open else True):
            self.wrong_answers.append(f"patched({place!r}) was {answer} in run {self._runs}")

    async def checkpoint(self, run, name: str, function, *args) -> str:
        effect = args[0]
        self.visits["deploy", effect] = 1
        is_due = self.fault == Fault("deploy", effect) and effect in self._stored
        if not is_due or self._changed_in or run.suspending:
            return await run.checkpoint(name, function, *args)
        changes = [
            lambda: _with_another_type(run, name),
            lambda: run.receive(name),
        ]
        if any(x[:2] == ("fixed loop", name) for x in self.program.walk()) and "ann" not in effect:
            changes += [lambda: run.checkpoint(name, function, "other item", False)] * 2
        rng = random.Random(f"{self.seed} {effect}")
        with suppress(Exception):
            self.broken_rules.append(f"the changed {name} got {await rng.choice(changes)()!r}")
        self._changed_in = run.token
        for fallback in rng.sample(FALLBACKS, len(FALLBACKS)):
            with suppress(Exception):
                await fallback(self, run)
        if rng.random() < 0.5:
            raise NonRetryable("it gives up")
        return effect

    def groups(self, approvals: Node) -> tuple[Node, ...]:
        """Without drafts, only the removal of a group that has its answer leaves a trace."""
        groups, rng = list(approvals.parts), random.Random(f"{self.seed} {self.fault}")
        if self._runs <= self._shifted_after:
            return approvals.parts
        waiting, has_drafts = int(self.fault.place[-1]), groups[0].parts[0].kind == "checkpoint"
        change = rng.choice(["remove", "swap", "add"]) if has_drafts else "remove"
        at = rng.randint(0, waiting if has_drafts else max(waiting - 1, 0))
        if change == "add":
            parts = [x._replace(name=f"{x.name}+") for x in groups[at].parts]
            groups.insert(at, Node("sequence", "added", tuple(parts)))
        elif change == "swap":
            groups[at], groups[at - 1] = groups[at - 1], groups[at]
        elif has_drafts or waiting:
            del groups[at]
        self._groups = groups
        return tuple(groups)

    async def approval(self, run, name: str) -> str:
        if (value := await run.receive(message_of(name))) != f"sent {name}":
            (group,) = (x for x in self._groups if name in (part.name for part in x.parts))
            last = group.parts[-1].name
            self._misled.add(name if last in self._old_steps else last)
        return value

    def problems_of_shift(self, execution, unread: list) -> list[str]:
        effects = self.effects + Counter(each.value for each in unread if each.name == "echo")
        problems = [f"{x} used another approval" for x in self._misled if effects[x]]
        if execution.state == "succeeded":
            return problems + ["its result used another approval"] * bool(self._misled)
        last = execution.attempts[-1]
        is_refusal = last.error_type == "CheckpointMismatch"
        return problems + [f"it ended with {last.error_type}: {last.message}"] * (not is_refusal)

    def problems_of_deploy(self, execution) -> list[str]:
        failures = [x for x in execution.attempts if x.token == self._changed_in]
        return self.broken_rules + [
            f"the changed attempt ended with {each.outcome} {each.error_type}: {each.message}"
            for each in failures
            if each.error_type != "CheckpointMismatch" or not re.match(USER_LINE, each.message)
        ]

    def began(self, effect: str) -> None:
        self._begun.setdefault(effect, set(self._enqueued))
        if self._runs <= self._shifted_after:
            self._old_steps.add(effect)

    def ended(self, effect: str, is_durable: bool) -> None:
        if is_durable:
            self._stored |= {effect, *self._begun[effect]}
            is_error = any(
                x[:2] == ("error", effect) for x in self.program.walk()
            )  # not stored yet
            if effect in self._answers and not is_error and not current_execution().is_interrupted:
                self._final_answers[effect] = self._answers[effect]
        else:
            self._enqueued.add(effect)

    async def enqueue(self, effect: str) -> None:
        current_execution().raise_if_lost()
        await mail.aenqueue(self.number, effect)

    async def send(self, effect: str) -> None:
        (run := current_execution()).raise_if_lost()
        await run.client.send_message(run.execution_id, "echo", effect)

    async def ask(self, run, name: str) -> str:
        return await run.ask(name, self.echo_id, "echo", name, str)

    async def send_late(self, run) -> None:
        if "late" not in self.sent:
            await asyncio.sleep(0.01)
            sending = run.client.send_message(run.execution_id, "late", "late", message_id="late")
            await asyncio.create_task(sending, context=Context())
            self.sent.add("late")

    def entered(self, limit: Node) -> None:
        """After a mismatch, `gather` may let the failed attempt go on, but it stores no limit."""
        if current_execution().token != self._changed_in:
            self._entered_s.setdefault(limit.name, asyncio.get_running_loop().time())

    def expired(self, limit: Node) -> None:
        if limit.name in self._expired:
            return
        self._expired.add(limit.name)
        ends_s = self._entered_s[limit.name] + limit.seconds
        has_crashed_in_exit = self._crashed_s is not None and self._crashed_s >= ends_s
        if self._crashed_s is not None:  # the limits of libraries are stored only with a wait
            stopped_s = self._crashed_s if limit.kind == STORED_LIMIT else ends_s
            ends_s = max(ends_s, max(stopped_s, self._crashed_s) + LEASE_S + 1)
        kinds = {node.kind for node in self.program.walk()}
        if "event" in kinds and kinds & {*CHANGING} and self._runs > 1:
            # The loop has lost its calls, and a branch that waits on a queue might yet make them.
            ends_s += GIVE_UP_S * max(sum(x > ends_s - GIVE_UP_S for x in self._began_s), 1)
        elif has_crashed_in_exit and limit.kind != STORED_LIMIT and _waits_unseen(limit):
            ends_s += UNSEEN_WAIT_S
        if asyncio.get_running_loop().time() > ends_s + 1 + PAUSE_S * bool(self._pausing):
            self.extended.append(limit)


def _waits_unseen(limit: Node) -> bool:
    return any(node.kind == "event" for node in limit.walk())


@task
async def mail(world: int, effect: str) -> None:
    WORLDS[world].effects[effect] += 1


async def _count(world: int, effect: str) -> None:
    WORLDS[world].effects[effect] += 1


async def _with_another_type(run, name: str) -> int:
    with run.unchecked():  # or the other function would cause a warning too
        return await run.checkpoint(name, int)


async def _write_fallback(_world: InterruptedWorld, run) -> None:
    run.write(STREAM, "fallback")


FALLBACKS = [
    lambda world, run: run.checkpoint("fallback", _count, world.number, "fallback"),
    lambda world, _: world.enqueue("fallback"),
    lambda world, _: world.send("fallback"),
    _write_fallback,
]


@task
async def echo(world: int) -> None:
    run = current_execution()
    while request := await run.receive_request("echo", str):
        await run.checkpoint("count", _count, world, f"{request.value} asked")
        await request.reply(request.value)


@task(retry=Retry(max_attempts=3, initial_ms=10, max_ms=10))
async def interpret(number: int) -> dict[str, object]:
    world, run = WORLDS[number], current_execution()
    world.begin_run(run)
    is_lazy = world.seed % 5 < 3 and any(x.kind == "error" for x in world.program.walk())
    interpreter = LazyInterpreter(run, world, number) if is_lazy else Interpreter(run, world)
    await interpreter.perform(world.program)
    world.point("end")
    await asyncio.sleep(0)  # a crash takes effect here
    if world.fault and world.fault.kind in ("sleep", "deploy"):
        await run.sleep("end", timedelta(seconds=4))
    return interpreter.seen


def problems_of_items(world: InterruptedWorld, items: list[str]) -> list[str]:
    """Concurrent branches may write in any order. A loop that changes takes another path."""
    nodes, expected = list(world.program.walk()), world.expected.items
    if not world.has_stream or any(node.kind in CHANGING for node in nodes):
        return []
    order = sorted if any(len(x.parts) > 1 and x.kind != "sequence" for x in nodes) else list
    return [] if order(items) == order(expected) else [f"its reader got {items}, not {expected}"]


def problems_of_limits(world: InterruptedWorld, warnings: str) -> list[str]:
    """Only a library's limit may start over, after an interruption, and with a warning."""
    is_warned = "starts over" in warnings
    late = [each for each in world.extended if each.kind == STORED_LIMIT or not is_warned]
    problems = [f"{each.name} has ended late" for each in late]
    may_warn = world.fault is not None and world.fault.kind in ("crash", "handover", "pause")
    if "did not find" in warnings or (is_warned and not may_warn):
        problems.append(f"it warns without a reason: {warnings}")
    return problems


def problems_of_messages(world: InterruptedWorld, seen: dict, unread: list) -> list[str]:
    """Each message was either received once or is unread."""
    received = [each for each in seen.values() if each in world.sent]
    found = sorted(received + [each.value for each in unread if each.name != "echo" and each.value])
    return [] if found == sorted(world.sent) else [f"of {world.sent}, it accounts for {found}"]


async def problems_of_replies(world: InterruptedWorld, execution) -> list[str]:
    """A request that the task has seen has its reply, and the one before it its rejection."""
    problems = []
    for name in {*world.requests} & {*(execution.result or ())}:
        read = partial(world.client.wait_for_reply, execution.execution_id, wait_ms=0)
        if (request := await read(name)).result != name:
            problems.append(f"its asker got {request}")
        if world.seed % 2 and (request := await read(f"wrong {name}")).status != "rejected":
            problems.append(f"a request of the wrong type got {request}")
    return problems


def problems_of(world: InterruptedWorld, execution, items: list[str], unread: list) -> list[str]:
    nodes, expected = list(world.program.walk()), world.expected
    if execution.state not in ENDED:
        return ["it hangs"]
    if execution.state != "succeeded":
        failure = execution.attempts[-1]
        if failure.outcome == "lease_expired" and world.fault and world.fault.kind == "crash":
            failure = execution.attempts[-2]  # the crash has hit the last attempt of a refused run
        changing = [node.name for node in nodes if node.kind in CHANGING]
        is_refused = changing and failure.error_type == "CheckpointMismatch"
        return [] if is_refused else [f"{failure.error_type}: {failure.message}"]
    warnings, seen = " ".join(execution.warnings), execution.result
    if world.wrong_values:
        return [f"{world.wrong_values} got wrong values"]
    problems = [] if seen == expected.seen else [f"it saw {seen}, not {expected.seen}"]
    problems += problems_of_items(world, items)
    problems += world.wrong_answers
    problems += problems_of_limits(world, warnings) + problems_of_messages(world, seen, unread)
    effects = world.effects + Counter(each.value for each in unread if each.name == "echo")
    for effect in world.repeatable:
        effects[effect] -= effects[effect] == 2
    if +effects != +expected._world.effects:
        problems.append(f"it did {dict(+effects)}, not {dict(+expected._world.effects)}")
    if "checkpoint" in warnings and not any(node.kind.endswith("loop") for node in nodes):
        problems.append(f"it warns without a reason: {warnings}")
    return problems


async def problems_of_worlds(cluster, worlds: Sequence[InterruptedWorld]) -> dict[int, str]:
    """Run an execution in each world. Return the first problem of each seed."""
    client, late = cluster.client(), []

    async def send_late(job, names: list[str], world: InterruptedWorld) -> None:
        await world.is_message_due.wait()
        await asyncio.sleep(SHIFT_S if world.fault.kind == "shift" else 1)
        for name in names:
            await send(job, name, world)

    async def send(job, name: str, world: InterruptedWorld) -> None:
        if name in world.requests and world.seed % 2:
            await job.send_message(f"sent {name}", 0, message_id=f"wrong {name}")
        await job.send_message(message_of(name), f"sent {name}", message_id=name)
        world.sent.add(f"sent {name}")

    for world in worlds:
        world.client = client
        if any(node.kind == "ask" for node in world.program.walk()):
            world.echo_id = (await echo.submit(client, world.number)).id
    jobs = await asyncio.gather(*(interpret.submit(client, world.number) for world in worlds))
    for world, job in zip(worlds, jobs, strict=True):
        kind, place, _ = world.fault or Fault("")
        same = [x for x in world.messages if message_of(x) == message_of(place) and x >= place]
        held = same if kind in ("late", "shift") else []
        for name in world.messages:
            if name not in held:
                await send(job, name, world)
        if held:
            late.append(asyncio.create_task(send_late(job, held, world)))
    async with Worker(
        client, tasks=[interpret, mail, echo, child], concurrency=1_000, lease_ms=1_000 * LEASE_S
    ):
        await cluster.advance(hours=2)
    for each in late:
        each.cancel()
    found: dict[int, str] = {}
    for world, job in zip(worlds, jobs, strict=True):
        execution = await client.execution(job.execution_id)
        items = [x async for x in job.stream(STREAM, follow=False)] if execution.streams else []
        unread = [each async for each in client.unread_messages(job.execution_id)]
        if world.fault and world.fault.kind == "shift":
            problems = world.problems_of_shift(execution, unread)
        else:
            problems = world.problems_of_deploy(execution)
            problems += problems_of(world, execution, items, unread)
            problems = problems or await problems_of_replies(world, execution)
        if problems:
            text = f"seed {world.seed}, {world.fault}: {'; '.join(problems)}: {world.program}"
            found.setdefault(world.seed, text)
    return found


async def problems_of_programs(seeds: Sequence[int]) -> list[str]:
    async def straight_world(seed: int) -> InterruptedWorld:
        program, expected = random_program(seed), Interpreter(PlainRun(), World())
        expected._world.has_stream = seed % 2 == 1
        await expected.perform(program)
        return InterruptedWorld(Case(seed, program, expected))

    WORLDS.clear()
    async with AsyncExitStack() as stack:
        stack.enter_context(lazy_modules())
        cluster = await stack.enter_async_context(VirtualCluster(patience_s=300))
        straight = await asyncio.gather(*map(straight_world, seeds))
        found = await problems_of_worlds(cluster, straight)
        interrupted = [
            InterruptedWorld(world.case, fault)
            for world in straight
            if world.seed not in found
            for fault in world.possible_faults()
        ]
        for start in range(0, len(interrupted), WORLDS_AT_ONCE):
            found |= await problems_of_worlds(cluster, interrupted[start : start + WORLDS_AT_ONCE])
    return list(found.values())


def seeds_of_batch(batch: int) -> list[int]:
    """A program's hash assigns it to one batch, so no program runs twice, even in two processes."""
    default = random.SystemRandom().getrandbits(32) if IS_FUZZING else 0
    seeds, chosen = count(int(os.environ.get("TIMEBALL_REPLAY_SEED", default))), {}
    while len(chosen) < PROGRAMS_PER_TEST:
        text = repr(random_program(seed := next(seeds)))
        if zlib.crc32(text.encode()) % TESTS == batch:
            chosen.setdefault(text, seed)
    return list(chosen.values())


@pytest.fixture
def rare_collections(caplog):
    """Hundreds of runs are alive at once, and each collection would walk through them."""
    thresholds = gc.get_threshold()
    gc.set_threshold(50_000)
    yield
    gc.set_threshold(*thresholds)
    gc.collect()  # asyncio logs the errors of crashed runs' tasks here, not in a later test


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("rare_collections")
@pytest.mark.hypothesis
@pytest.mark.parametrize("batch", range(TESTS))
async def test_a_program_does_the_same_however_it_is_interrupted(batch, caplog):
    caplog.set_level(logging.CRITICAL)
    problems = await problems_of_programs(seeds_of_batch(batch))
    assert not problems, "\n".join(problems)
