"""Random durable programs, and an interpreter that runs them in a worker or as plain asyncio.

A program has one outcome however it is interrupted, because its times are far apart: a step takes
seconds or never ends, and each limit is ten times as long as the next shorter one.
"""

import asyncio
import random
from collections import Counter
from contextlib import asynccontextmanager, nullcontext, suppress
from datetime import timedelta
from functools import partial
from itertools import count, dropwhile
from types import SimpleNamespace
from typing import NamedTuple

import anyio

from support.tasks.time_limits import LIMITS, expires
from timeball.client import ChildFailed, NonRetryable, ReceiveTimeout, current_execution, task

SHAPES = {(1, 0.4): 33, (2, 0.04): 60, (3, 0.02): 4, (3, 0.35): 1, (4, 0.35): 1, (6, 0.2): 1}
"""The percentage of programs, by their number of steps and the chance of a limit around a node.

A large program has more points, more runs for each and longer runs: it costs ten small ones.
"""
LIMITS_S = (60, 600)
NEVER = timedelta(days=30)
ITEMS = ("ann", "bob", "eve")
STREAM = "items"

_QUICK = ["checkpoint"] * 3 + ["enqueue", "send"] * 2
_QUICK += ["stay", "sleep", "receive", "timed receive", "call", "failing call", "first", "error"]
_QUICK += ["request", "first request", "ask", "first message", "first child"]
_ENDLESS = ["endless sleep", "endless receive", "endless call", "endless first"]
_JOINS = ["sequence"] * 6 + ["finally", "gather"] * 2
_JOINS += ["group", "anyio group", "wrapped group", "wrapped anyio group"]
_JOINS += ["library", "event", "race", "race", "twins"]
_WRAPPERS = ["shield", "anyio shield", "task", "scope", "passive scope"]
_RACES = ["wait race", "as_completed race", "decided race"]
_RACERS = [kind for kind in _QUICK if kind not in ("enqueue", "send")]
_LIMITS = {each.__name__: each for each in LIMITS}
STORED_LIMIT = "stored limit"
_LIMIT_KINDS = [*_LIMITS, *[STORED_LIMIT] * 4]
_LATE = "late in "
"""Starts the kind of a receive whose message comes just after its limit has expired."""
_ANYIO = ["anyio group", "wrapped anyio group", "cancelling sibling"]
_ANYIO += ["move_on_after", "wrapped_fail_after"]
_ASYNCIO = [
    "library",
    "event",
    "raising gather",
    "group",
    "wrapped group",
    "wait_for",
    "failing sibling",
]
_RIVALS = ["failing sibling", "cancelling sibling"]


class Node(NamedTuple):
    """A step or a construct. `name` is unique in its program."""

    kind: str
    name: str
    parts: tuple[Node, ...] = ()
    seconds: int = 0
    is_eager: bool = False
    """Whether its asyncio task, if it gets one, starts inside `create_task`."""

    def __repr__(self):
        kind = f"eager {self.kind}" if self.is_eager else self.kind
        parts = list(self.parts) or ""
        return f"<{kind} {self.name}{f' {self.seconds} s' if self.seconds else ''}{parts}>"

    def walk(self):
        yield self
        for part in self.parts:
            yield from part.walk()


def random_program(seed: int) -> Node:
    rng, numbers = random.Random(seed), count()
    ((steps, limit_chance),) = rng.choices(list(SHAPES), SHAPES.values())
    starts = random.Random(f"starts {seed}")
    eager_chance = starts.choice([0, 0, 0.5, 1])

    def node(kind, *parts, seconds=0):
        return Node(kind, f"n{next(numbers)}", parts, seconds, starts.random() < eager_chance)

    def leaf(limits):
        if not limits and rng.random() < 0.08:
            return node(rng.choice(["changing loop", "named loop", "fixed loop"]))
        if not limits or rng.random() < 0.5:
            chosen = node(rng.choice(_QUICK))
            if limits and chosen.kind == "error":  # only a later call stores it before a crash
                chosen = node("sequence", chosen, node("checkpoint"))
            return node(rng.choice(_WRAPPERS), chosen) if rng.random() < 0.4 else chosen
        if min(limits) == LIMITS_S[0] and rng.random() < 0.3:
            return node("endless checkpoint")
        chosen = node(rng.choice(_ENDLESS))
        return node(rng.choice(["shield", "task"]), chosen) if rng.random() < 0.3 else chosen

    def racer():
        """Only durable calls may race."""
        steps = [node(rng.choice(_RACERS)) for _ in range(rng.choice([1, 1, 2]))]
        return node("sequence", *steps) if steps[1:] else steps[0]

    def race(size):
        kind = rng.choice(_RACES)
        if kind == "decided race":
            return node(kind, *rng.sample([racer(), node(rng.choice(_ENDLESS))], 2))
        return node(kind, *(racer() for _ in range(min(size, 3))))

    def build(size, around):
        limits = [seconds for _, seconds in around if seconds]
        if (
            free := [each for each in LIMITS_S if each not in limits]
        ) and rng.random() < limit_chance:
            kind, seconds = rng.choice([*_LIMIT_KINDS, *_RIVALS]), rng.choice(free)
            return node(kind, build(size, [*around, (kind, seconds)]), seconds=seconds)
        if size == 1:
            return leaf(limits)
        kind, left = rng.choice(_JOINS), rng.randint(1, size - 1)
        if kind == "race":
            return race(size)
        if kind == "twins":  # one function with a constant name runs twice at once
            return node(kind, node("checkpoint"), node("checkpoint"))
        if kind == "gather" and any(each in _ANYIO for each, _ in around):
            kind = "raising gather"  # the other loses the message by which anyio knows its cancel
        inner = [*around, (kind, 0)]
        if kind == "finally" and not _is_cancelled_repeatedly([each for each, _ in around]):
            return node(kind, build(size - 1, inner), node("checkpoint"))
        kind = "sequence" if kind == "finally" else kind
        return node(kind, build(left, inner), build(size - left, inner))

    def approvals():
        """Groups of a draft, a receive and an effect. The last effect may be the result."""
        name, drafts = f"n{next(numbers)}", ["checkpoint"] * (rng.random() < 0.5)
        size = rng.choice([2, 2, 3])

        def group(number):
            kinds = [["checkpoint"], ["enqueue"], ["send"], *[[]] * (number == size - 1)]
            effect = map(node, rng.choice(kinds))
            approval = Node("approval", f"{name}.{number}")
            return node("sequence", *map(node, drafts), approval, *effect)

        return Node("approvals", name, tuple(map(group, range(size))))

    program = build(steps, [])
    if (chance := rng.random()) > 0.94:
        parts = rng.sample([program, approvals()], 2)
        return node(rng.choice(["sequence", "gather", "group", "library"]), *parts)
    if chance > 0.2:
        return program
    late = node(_LATE + rng.choice(_LIMIT_KINDS), seconds=LIMITS_S[0])
    if rng.random() < 0.3 or any(each.kind == "shield" for each in program.walk()):
        return node("sequence", late, program, node("collect"))  # a shield may outlive its limit
    if rng.random() < 0.5:
        return node("restart", node("sequence", program, late), node("collect"))
    return node("restart", program, build(1, []))


def _is_cancelled_repeatedly(around: list[str]) -> bool:
    """anyio spins while an asyncio task within its scope cleans up, so virtual time would stand."""
    inside = dropwhile(lambda kind: kind not in _ANYIO, around)
    return any(kind in _ASYNCIO for kind in inside)


def message_of(step: str) -> str:
    """Return the name of the message for a step. Its value is `f"sent {step}"`."""
    return f"sent {step.partition('.')[0]}"


class Declined(Exception):
    """The error of a checkpoint."""


@task
async def child(outcome: str, item: str = "") -> str:
    if item:
        current_execution().write(STREAM, item)
    if outcome == "failing call":
        raise NonRetryable("declined")
    if outcome != "call":
        await current_execution().sleep("nap", NEVER)
    return outcome


class World:
    """What one execution of a program does to the outside. It outlives the runs."""

    def __init__(self) -> None:
        self.effects: Counter[str] = Counter()
        self.wrong_values: list[str] = []
        self.hanging = 0
        """The functions of endless checkpoints that are running."""
        self.has_stream = False
        """Whether its steps, functions and children write items."""

    def point(self, place: str) -> None:
        """A place at which the run can be interrupted."""

    async def pass_patch(self, place: str) -> None:
        """A place at which a deploy may add a call of `patched`."""

    async def checkpoint(self, run, name: str, function, *args) -> str:
        """Make a call that a deploy may change."""
        return await run.checkpoint(name, function, *args)

    def groups(self, approvals: Node) -> tuple[Node, ...]:
        """Return the parts of a node, which a deploy may change."""
        return approvals.parts

    async def approval(self, run, name: str) -> str:
        """Make a receive whose name repeats."""
        await run.receive(message_of(name))
        return f"sent {name}"

    def began(self, effect: str) -> None:
        """The task makes the call that has this effect."""

    def ended(self, effect: str, is_durable: bool) -> None:
        """That call has returned."""

    def entered(self, limit: Node) -> None:
        """The block of a time limit begins."""

    def expired(self, limit: Node) -> None:
        """That block has ended with a timeout."""

    async def enqueue(self, effect: str) -> None:
        self.effects[effect] += 1

    async def send(self, effect: str) -> None:
        """The task sends a message."""
        self.effects[effect] += 1

    async def ask(self, _run, name: str) -> str:
        """The task asks another, which echoes the request."""
        await asyncio.sleep(0)
        self.effects[f"{name} asked"] += 1
        return name

    async def send_late(self, run) -> None:
        """Somebody else sends the message "late"."""
        run.has_late = True


class PlainRun:
    """What the durable calls mean, for a run that nothing interrupts."""

    has_late = False

    def timeout(self, _name, duration):
        return asyncio.timeout(duration.total_seconds())

    def scope(self, _name, passive=False):
        return nullcontext()

    def restart(self, _value):
        """The interpreter simply goes on."""

    def restart_value(self, _type, default):
        return default

    async def checkpoint(self, _name, function, *args):
        await asyncio.sleep(0)
        return await function(*args)

    async def sleep(self, _name, duration):
        await asyncio.sleep(duration.total_seconds())

    async def receive(self, name, timeout_ms=NEVER):
        if name.startswith("sent") or (name == "late" and self.has_late):
            await asyncio.sleep(0)
            return name
        await self.sleep(name, timeout_ms)
        raise ReceiveTimeout

    async def receive_request(self, name, _type):
        return SimpleNamespace(value=await self.receive(name), reply=partial(asyncio.sleep, 0))

    def write(self, _stream, _item):
        """`Interpreter.items` says what a reader must get."""

    async def call(self, name, step, streams=()):
        outcome = step._call.arguments["outcome"]
        await self.sleep(name, NEVER if "endless" in outcome else timedelta())
        if outcome == "failing call":
            raise Declined
        return outcome

    async def first(self, *waits):
        tasks = [asyncio.create_task(each) for each in waits]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            return "", done.pop().result()
        finally:
            for each in tasks:
                each.cancel()


class Interpreter:
    """One run of a program. `seen` has the outcome of each step, and is the task's result."""

    def __init__(self, run, world: World) -> None:
        self._run, self._world = run, world
        self.seen: dict[str, object] = run.restart_value(dict, {})
        self.items: list[str] = []
        """What the task has written, and the calls that have returned."""

    async def perform(self, node: Node) -> None:
        if node.kind == "restart":
            if node.name not in self.seen:
                await self.perform(node.parts[0])
                self.seen[node.name] = True
                self._world.point(node.name)
                self._run.restart(self.seen)
            await self.perform(node.parts[1])
        elif node.kind.startswith(_LATE):
            limit = node._replace(kind=node.kind.removeprefix(_LATE))
            self.seen[node.name] = await self._expires(limit, lambda: self._run.receive("late"))
            await self._world.send_late(self._run)
            self._world.point(f"after {node.name}")
        elif node.kind in _LIMIT_KINDS or node.kind in _RIVALS:
            self.seen[node.name] = is_over = await self._limited(node)
            self._world.point(f"after {node.name}")
            await self._checkpoint(f"{node.name} {'undo' if is_over else 'confirm'}")
        elif node.kind in _RACES:
            self.seen[node.name] = str(await self._race(node))
        elif node.kind.endswith("scope"):
            # A passive scope may not do work of its own, such as an enqueue.
            with self._run.scope(node.name, passive=node.kind != "scope"), self._run.scope("in"):
                await self.perform(node.parts[0])
        elif node.kind == "approvals":
            for group in self._world.groups(node):
                await self.perform(group)
        elif node.kind == "twins":
            twins = (self._twin(part.name) for part in node.parts)
            self.seen[node.name] = str(await asyncio.gather(*twins))
        elif node.kind in ("library", "event"):
            await self._join_unseen(node)
        elif node.parts:
            parts = [partial(self.perform, part) for part in node.parts]
            eager = [each for each, part in zip(parts, node.parts, strict=True) if part.is_eager]
            await self._join(node.kind, parts, eager)
        else:
            self._world.point(node.name)
            await self._world.pass_patch(node.name)
            self._write(f"{node.name} begins")
            self.items.append(f"{node.name} begins")
            self._world.began(node.name)
            self.seen[node.name] = await self._step(node.kind, node.name)
            self._world.ended(node.name, is_durable=node.kind not in ("enqueue", "send"))
            self._write(f"{node.name} ends")
            self.items.append(f"{node.name} ends")

    def _write(self, item: str) -> None:
        if self._world.has_stream:
            self._run.write(STREAM, item)

    async def _call(self, kind: str, name: str) -> str:
        """The item of a child that never ends stays if its call is shielded, so it has none."""
        item = f"{name} child" if self._world.has_stream and "endless" not in kind else ""
        outcome = await self._run.call(name, child.step(kind, item), streams=[STREAM] * bool(item))
        self.items.append(item)
        return outcome

    async def _join(self, kind, parts, eager=()) -> None:
        def start(part, create=asyncio.create_task):
            return create(part(), eager_start=part in eager)

        if kind == "sequence":
            for part in parts:
                await part()
        elif kind.endswith("gather"):
            await asyncio.gather(*map(start, parts), return_exceptions=kind == "gather")
        elif kind == "shield":
            await asyncio.shield(start(parts[0]))
        elif kind == "anyio shield":
            with anyio.CancelScope(shield=True):
                await parts[0]()
        elif kind == "task":
            await start(parts[0])
        elif kind.endswith("anyio group"):
            async with _wrapped_if(kind, anyio.create_task_group()) as group:
                for part in parts:
                    group.start_soon(part)
        elif kind.endswith("group"):
            async with _wrapped_if(kind, asyncio.TaskGroup()) as group:
                for part in parts:
                    start(part, group.create_task)
        else:
            try:
                await parts[0]()
            finally:
                await parts[1]()

    async def _race(self, node: Node) -> list[object]:
        """Any order is right, but each replay must see the one that its checkpoints have stored."""

        async def racer(part: Node) -> str:
            await self.perform(part)
            return part.name

        async def is_as_stored(place: int, name: str) -> bool:
            return await self._run.checkpoint(f"{node.name} place {place}", _echo, name) == name

        tasks = [asyncio.create_task(racer(x), eager_start=x.is_eager) for x in node.parts]
        pending, found = set(tasks), []
        try:
            if node.kind == "as_completed race":
                for place, each in enumerate(asyncio.as_completed(tasks)):
                    found.append(await is_as_stored(place, await each))
                return found
            done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            winner = " ".join(sorted(each.result() for each in done))
            if node.kind == "decided race":
                pending.pop().cancel()
            found.append(await is_as_stored(0, winner))
            await asyncio.gather(*pending)
            return [*found, winner] if node.kind == "decided race" else found
        finally:
            for each in tasks:
                each.cancel()

    async def _join_unseen(self, node: Node) -> None:
        """Wait for helper tasks through a queue, as a library does. Only its scope says so."""
        ended: asyncio.Queue[None] = asyncio.Queue()

        async def helper(part: Node) -> None:
            with self._run.scope(part.name):
                await self.perform(part)
            ended.put_nowait(None)

        with self._run.scope(node.name, passive=node.kind == "library"):
            async with asyncio.TaskGroup() as group:
                for part in node.parts:
                    group.create_task(helper(part), eager_start=part.is_eager)
                for _ in node.parts:
                    await ended.get()

    async def _twin(self, name: str) -> str:
        with self._run.scope(name):
            return await self._checkpoint(name, "constant")

    async def _expires(self, node: Node, body) -> bool:
        async def stored_limit(seconds, body):
            async with self._run.timeout(node.name, timedelta(seconds=seconds)):
                await body()

        async def block():
            self._world.entered(node)
            await body()

        if is_over := await expires(_LIMITS.get(node.kind, stored_limit), node.seconds, block):
            self._world.expired(node)
        return is_over

    async def _limited(self, node: Node) -> bool:
        body, has_ended = partial(self.perform, node.parts[0]), False
        if node.kind in _LIMIT_KINDS:
            return await self._expires(node, body)

        async def watched():
            nonlocal has_ended
            await body()
            has_ended = True

        async def rival(scope=None):
            await self._run.sleep(f"{node.name} limit", timedelta(seconds=node.seconds))
            if scope is None:
                await self._run.checkpoint(f"{node.name} error", _decline)
            scope.cancel()

        if node.kind == "cancelling sibling":
            async with anyio.create_task_group() as group:
                group.start_soon(rival, group.cancel_scope)
                group.start_soon(watched)
        else:
            with suppress(Declined):
                await asyncio.create_task(self._join("group", [rival, watched]))
        return not has_ended

    async def _step(self, kind: str, name: str) -> object:
        run, second = self._run, timedelta(seconds=1)
        match kind:
            case "checkpoint" | "endless checkpoint":
                return await self._checkpoint(name, is_endless=kind != "checkpoint")
            case "enqueue":
                return await self._world.enqueue(name)
            case "send":
                return await self._world.send(name)
            case "approval":
                return await self._world.approval(run, name)
            case "collect":
                return await run.receive("late")
            case "stay" | "sleep" | "endless sleep":
                return await run.sleep(name, {"stay": second, "sleep": 4 * second}.get(kind, NEVER))
            case "receive" | "endless receive":
                return await run.receive(f"sent {name}" if kind == "receive" else name)
            case "first" | "endless first":
                last = run.sleep(f"{name} limit", 2 * second if kind == "first" else NEVER)
                slow = run.call(f"{name} child", child.step("endless"))
                return (await run.first(run.receive(name), slow, last))[1]
            case "first message":
                waits = run.sleep(f"{name} limit", NEVER), run.receive(f"sent {name}")
                return (await run.first(*waits))[1]
            case "request" | "first request":
                asked = run.receive_request(f"sent {name}", str)
                if kind == "request":
                    request = await asked
                else:
                    _, request = await run.first(run.sleep(f"{name} limit", NEVER), asked)
                self._world.point(f"before the reply of {name}")
                await request.reply(name)
                return request.value
            case "ask":
                return await self._world.ask(run, name)
            case "first child":
                waits = run.receive(name), run.call(f"{name} child", child.step("call"))
                return (await run.first(*waits))[1]
            case "changing loop" | "named loop" | "fixed loop":
                return await self._loop(kind, name)
        try:
            if kind == "timed receive":
                return await run.receive(name, timeout_ms=2 * second)
            if kind == "error":
                return await run.checkpoint(name, self._write_and_decline, name)
            return await self._call(kind, name)
        except ReceiveTimeout, ChildFailed, Declined:
            return "failed"

    async def _loop(self, kind: str, name: str) -> None:
        """Pay those who are unpaid at the time of this run."""
        for effect in [f"{name} {item}" for item in ITEMS]:
            if kind == "fixed loop" or not self._world.effects[effect]:
                receipt = await self._checkpoint(effect, effect if kind == "named loop" else name)
                if receipt != effect:
                    self._world.wrong_values.append(name)

    async def _checkpoint(self, effect: str, name: str = "", is_endless: bool = False) -> str:
        self._world.began(effect)
        value = await self._world.checkpoint(
            self._run, name or effect, self._act, effect, is_endless
        )
        self._world.ended(effect, is_durable=True)
        self.items += [f"{effect} first", f"{effect} last"]
        return value

    async def _write_and_decline(self, name: str) -> None:
        self._write(f"{name} fails")
        await _decline()

    async def _act(self, effect: str, is_endless: bool) -> str:
        self._world.effects[effect] += 1
        self._world.hanging += is_endless
        try:
            self._write(f"{effect} first")
            self._world.point(f"within {effect}")
            await asyncio.sleep(NEVER.total_seconds() * is_endless)
            self._write(f"{effect} last")
        finally:
            self._world.hanging -= is_endless
        return effect


def _wrapped_if(kind: str, manager):
    @asynccontextmanager
    async def wrapped():
        async with manager as entered:
            yield entered

    return wrapped() if kind.startswith("wrapped") else manager


async def _echo(value: str) -> str:
    return value


async def _decline() -> None:
    raise Declined
