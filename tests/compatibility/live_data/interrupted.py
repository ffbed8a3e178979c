"""Generates durable tasks, interrupts them at random points, and compares their effects.

A program has branches, races, loops, children, enqueues, retries and clean-ups. It also has polls
and guarded sleeps, which read the clock, and loops over sets, whose order differs in each lease.
Each runs in one of three ways, and between two of its leases the world changes once:

    stored    it reads its conditions and lists in checkpoints, and the data changes
    live      it reads them outside, and the data changes
    deploy    it reads them in checkpoints, and a step is renamed, added, removed or given another
              argument

A run that finishes must have the effects of an uninterrupted run that reads what it has read last.
A run that is parked must have done only what an uninterrupted run of the old world does.

A replay may leave out an enqueue, as `if not notified(): notify.enqueue()` does on purpose. So each
is followed by a step, which it may not leave out. One exception remains: if the worker dies between
the two, and live data then leads the replay elsewhere, the job of that enqueue stands.
"""

import asyncio
from collections import Counter
from contextlib import suppress
from datetime import timedelta
from itertools import count
from random import Random
from typing import NamedTuple

from support.tasks.salted import Salted, set_salt
from timeball.client import NonRetryable, Retry, Worker, current_execution, task
from timeball.client.testing import VirtualCluster

WAYS = "stored", "live", "deploy"
WORLDS = []
_ROWS = "ann", "bob", "eve", "joe"
_LEAVES = "step", "step", "step", "enqueue", "child", "flaky", "sleep", "pause", "race", "first"
_LEAVES += "poll", "reminders", "retries"
_BLOCKS = "sequence", "gather", "locked", "if", "loop", "undo", "finally", "set"
_MINUTE = timedelta(minutes=1)
_MAX_CRASHES = 3


class Node(NamedTuple):
    kind: str
    name: str
    parts: tuple["Node", ...] = ()
    variant: int = 0

    def walk(self):
        yield self
        for part in self.parts:
            yield from part.walk()


def program_of(seed):
    rng = Random(seed)
    numbers = count()

    def node(depth):
        name = f"n{next(numbers)}"
        if not depth or rng.random() < 0.3:
            return Node(rng.choice(_LEAVES), name)
        kind = rng.choice(_BLOCKS)
        width = {"loop": 1, "if": 2, "undo": 1, "finally": 1, "set": 1}.get(kind) or rng.randint(
            2, 3
        )
        return Node(kind, name, tuple(node(depth - 1) for _ in range(width)), rng.randrange(2))

    return Node("sequence", "main", (node(2), node(1), Node("sleep", "wait"), node(2)))


class World:
    """The data and the code of one run, and what it has done."""

    def __init__(self, seed, way, like=None):
        """With `like`, it is the uninterrupted run that reads and runs what that one has."""
        self.seed = seed
        self.way = way
        self.program = program_of(seed)
        self.rng = Random(f"{seed} {way}")
        self.is_interrupted = like is None
        self.effects = Counter()
        self.reads = {}
        """What the task has read last, by name."""
        self.fixed = like.reads if like else {}
        self.has_changed = bool(like and like.has_changed)
        self.leases = 0
        self.changes_at = self.rng.randint(2, 4)
        self.crashes = 0
        self.failed = set()
        self.tries = Counter()
        self.due_s = {}
        """By effect, the time before which it must not happen."""
        self.early = []
        self.sleeps = {}
        """By sleep, the effect for which it was first made."""
        self.took_over = {}
        """By effect, the one whose sleep it has got from a live list."""
        self.loose = set()
        """The effects of the enqueues whose steps are not stored."""
        steps = [x.name for x in self.program.walk() if x.kind == "step"] or [""]
        self.change = (
            self.rng.choice(steps),
            self.rng.choice(["rename", "add", "remove", "argument"]),
        )
        self.number = len(WORLDS)
        WORLDS.append(self)

    def begin(self):
        self.leases += 1
        self.root = asyncio.current_task()
        if durable := current_execution().delivery.durable:
            self.loose -= {x.value for x in durable.checkpoints if isinstance(x.value, str)}
        if self.is_interrupted and self.leases == self.changes_at:
            self.has_changed = True

    def may_crash(self):
        if self.is_interrupted and self.crashes < _MAX_CRASHES and self.rng.random() < 0.1:
            self.crashes += 1
            current_execution().lose("its worker has died")
            self.root.cancel()

    def left_s(self, effect, after_s):
        """Return the time until something that is due so long after the task has first asked."""
        now_s = asyncio.get_running_loop().time()
        return self.due_s.setdefault(effect, now_s + after_s) - now_s

    def note_sleep(self, sleep, effect):
        first = self.sleeps.setdefault(sleep, effect)
        if self.way == "live" and self.has_changed and first != effect:
            self.took_over[effect] = first

    def is_early(self, effect):
        """An item that takes another's place in a live list may end with that one's sleep.

        A replay that "has another value that no compared argument contains" goes unnoticed, and
        times are not compared (docs/guides/durable-tasks.md, "A replay that differs").
        """
        dues = effect, self.took_over.get(effect, effect)
        return effect in self.due_s and all(self.left_s(each, 0) > 0.1 for each in dues)

    def data(self, name, kind):
        if name in self.fixed:
            return self.fixed[name]
        is_other = self.has_changed and Random(f"{self.seed} {name} changes").random() < 0.5
        rng = Random(f"{self.seed} {name} {is_other}")
        return rng.sample(_ROWS, rng.randint(1, 3)) if kind == "loop" else rng.random() < 0.5


async def do(number: int, effect: str, _version: int = 0) -> None:
    """The worker may die while a step runs, but not between its effect and its write."""
    world = WORLDS[number]
    if world.is_early(effect):
        world.early.append(effect)
    await asyncio.sleep(world.rng.choice([0.1, 0.5, 3]))
    world.may_crash()
    await asyncio.sleep(0.01)
    world.effects[effect, current_execution().checkpoint_key] = 1


async def do_at_second_try(number: int, effect: str) -> None:
    if effect not in WORLDS[number].failed:
        WORLDS[number].failed.add(effect)
        raise ConnectionError(effect)
    await do(number, effect)


async def do_at_third_try(number: int, effect: str) -> None:
    WORLDS[number].tries[effect] += 1
    if WORLDS[number].tries[effect] < 3:
        raise ConnectionError(effect)
    await do(number, effect)


async def rows_as_set() -> set[Salted]:
    return set(map(Salted, _ROWS[:3]))


async def decline() -> None:
    raise NonRetryable("declined")


async def read(number: int, name: str, kind: str) -> list[str] | bool:
    return WORLDS[number].data(name, kind)


@task
async def notify(number: int, effect: str) -> None:
    WORLDS[number].effects[effect, current_execution().execution_id] = 1


@task(retry=Retry(max_attempts=30, initial_ms=10, max_ms=10))
async def interpret(number: int) -> None:
    WORLDS[number].begin()
    await Interpreter(WORLDS[number]).perform(WORLDS[number].program, "", "")


class Interpreter:
    """`place` makes the names of a loop's calls unique, and `items` are what they are about."""

    def __init__(self, world):
        self.world = world
        self.run = current_execution()

    async def perform(self, node, place, items):
        self.world.may_crash()
        await asyncio.sleep(0)
        name = node.name + place
        await getattr(self, f"_{node.kind}")(node, name, node.name + items, place, items)

    def _do(self, name, effect, *more):
        return self.run.checkpoint(name, do, self.world.number, effect, *more)

    async def _read(self, node, name, effect):
        world = self.world
        if world.way == "live":
            value = world.data(effect, node.kind)
        else:
            value = await self.run.checkpoint(name, read, world.number, effect, node.kind)
        world.reads[effect] = value
        return value

    async def _step(self, node, name, effect, *_):
        step, change = self.world.change
        if not (self.world.way == "deploy" and self.world.has_changed and step == node.name):
            await self._do(name, effect)
        elif change == "rename":
            await self._do(f"{name} renamed", effect)
        elif change == "argument":
            await self._do(name, f"{effect} changed", 1)
        elif change == "add":
            await self._do(f"{name} added", f"{effect} added")
            await self._do(name, effect)

    async def _enqueue(self, _node, name, effect, *_):
        self.world.loose.add(effect)
        await notify.aenqueue(self.world.number, effect)
        await self.run.checkpoint(name, str, effect)
        self.world.loose.discard(effect)

    async def _child(self, _node, name, effect, *_):
        await self.run.call(name, notify.step(self.world.number, effect))

    async def _flaky(self, _node, name, effect, *_):
        """A retry inside the step's own branch. One that fails the attempt is like a crash."""
        try:
            await self.run.checkpoint(name, do_at_second_try, self.world.number, effect)
        except ConnectionError:
            await self.run.sleep(f"{name} backoff", _MINUTE)
            await self.run.checkpoint(name, do_at_second_try, self.world.number, effect)

    async def _retries(self, _node, name, effect, *_):
        while True:
            with suppress(ConnectionError):
                return await self.run.checkpoint(name, do_at_third_try, self.world.number, effect)

    async def _poll(self, _node, name, effect, *_):
        while self.world.left_s(effect, 150) > 0:
            await self.run.sleep(f"{name} poll", _MINUTE)
        await self._do(name, effect)

    async def _reminders(self, _node, name, effect, *_):
        """All its sleeps have one name, so one that is left out must keep its number."""
        for number in range(2):
            if (left_s := self.world.left_s(f"{effect} {number}", 100)) > 0:
                self.world.note_sleep((name, number), f"{effect} {number}")
                await self.run.sleep(f"{name} wait", timedelta(seconds=left_s))
            await self._do(name, f"{effect} {number}")

    async def _set(self, node, name, _effect, place, items):
        set_salt(self.world.leases)
        rows = [row.name for row in await self.run.checkpoint(name, rows_as_set)]
        for position, row in enumerate(rows):
            label = row if node.variant else position
            await self.perform(node.parts[0], f"{place} {label}", f"{items} {row}")

    async def _sleep(self, _node, name, *_):
        await self.run.sleep(name, _MINUTE)

    async def _pause(self, *_):
        """Work outside the steps, which takes another time in each replay."""
        await asyncio.sleep(self.world.rng.choice([0, 0.3, 2]))

    async def _first(self, _node, name, effect, *_):
        waits = self.run.sleep(f"{name} a", _MINUTE), self.run.sleep(f"{name} b", 600 * _MINUTE)
        winner, _ = await self.run.first(*waits)
        await self._do(name, f"{effect} {winner[-1]}")

    async def _race(self, _node, name, effect, *_):
        calls = self._do(f"{name} fast", effect), self.run.sleep(f"{name} slow", 600 * _MINUTE)
        fast, slow = racers = [*map(asyncio.ensure_future, calls)]
        try:
            await asyncio.wait(racers, return_when=asyncio.FIRST_COMPLETED)
            effect += " won" if fast.done() else " lost"
        finally:
            fast.cancel()
            slow.cancel()
        await self._do(name, effect)

    async def _sequence(self, node, _name, _effect, *where):
        for part in node.parts:
            await self.perform(part, *where)

    async def _gather(self, node, _name, _effect, *where):
        await asyncio.gather(*(self.perform(part, *where) for part in node.parts))

    async def _locked(self, node, _name, _effect, *where):
        """Timing decides which branch gets the semaphore first."""
        semaphore = asyncio.Semaphore(1 + node.variant)

        async def branch(part):
            await self._pause()
            async with semaphore:
                await self.perform(part, *where)

        async with asyncio.TaskGroup() as group:
            for part in node.parts:
                group.create_task(branch(part))

    async def _if(self, node, name, effect, *where):
        await self.perform(node.parts[await self._read(node, name, effect)], *where)

    async def _loop(self, node, name, effect, place, items):
        for position, row in enumerate(await self._read(node, name, effect)):
            label = row if node.variant else position
            await self.perform(node.parts[0], f"{place} {label}", f"{items} {row}")

    async def _undo(self, node, name, effect, *where):
        await self.perform(node.parts[0], *where)
        try:
            await self.run.checkpoint(f"{name} declined", decline)
        except NonRetryable:
            await self._do(name, f"{effect} undone")

    async def _finally(self, node, name, effect, *where):
        try:
            await self.perform(node.parts[0], *where)
        finally:
            await self._do(name, f"{effect} released")


def _effects(world):
    """A step that runs again under its key has no second effect, as with a payment provider."""
    return Counter(effect for effect, _ in world.effects)


async def _ends(cluster, worlds):
    """Return the execution of each world, once it has ended or is parked."""
    client = cluster.client()
    jobs = [await interpret.submit(client, world.number) for world in worlds]
    views = {}
    for _ in range(120):
        await asyncio.sleep(60)
        for job in jobs:
            if job.id not in views:
                view = await client.execution(job.execution_id)
                if view.state in ("succeeded", "dead") or view.parked:
                    views[job.id] = view
                if view.parked:
                    await client.pause_execution(job.execution_id)
        if len(views) == len(jobs):
            break
    return [views.get(job.id) for job in jobs]


async def outcomes_of(seeds, way):
    """Return "finished", "parked" or a problem for each seed."""
    WORLDS.clear()
    async with (
        VirtualCluster(check_replays=False) as cluster,
        Worker(cluster.client(), tasks=[interpret, notify], concurrency=1_000),
    ):
        worlds = [World(seed, way) for seed in seeds]
        views = await _ends(cluster, worlds)
        models = []
        for world, view in zip(worlds, views, strict=True):
            models.append(model := World(world.seed, way, like=world))
            if view and view.parked:
                model.has_changed = False
                model.fixed = {} if way == "live" else world.reads
        assert all(view.state == "succeeded" for view in await _ends(cluster, models))
    return {x.seed: _outcome(x, *rest) for x, *rest in zip(worlds, models, views, strict=True)}


def _outcome(world, model, view):
    if view is None:
        return "it hangs"
    if view.state == "dead":
        return f"it is dead: {view.attempts[-1].message}"
    if world.early:
        return f"it has done {world.early} early"
    surplus = _effects(world) - _effects(model)
    if world.way == "live" and world.has_changed and world.crashes:
        surplus -= Counter(world.loose - set(_effects(model)))
    missing = _effects(model) - _effects(world)
    if not view.parked:
        return (
            f"it has also done {surplus}, but not {missing}" if surplus or missing else "finished"
        )
    if world.way == "stored" or not world.has_changed:
        return f"it is parked without a reason: {view.parked}"
    return f"it has done {surplus} before it was parked" if surplus else "parked"
