"""Generates tasks that run agents with the date in their instructions, for days on end.

Each agent calls one tool, whose effect is about its prompt. The three ways are as in `interrupted`.
A run is interrupted by its waits, and by attempts that fail between its parts.
"""

import asyncio
from collections import Counter
from datetime import timedelta
from random import Random

from support.agents.frameworks import FRAMEWORKS
from support.agents.model_server import Call, ModelServer, Say
from timeball.client import Retry, current_execution, current_sync_client, task
from timeball.client.agents import uses_durable_calls
from timeball.client.testing import RecordingCluster

_DAY = timedelta(days=1)
_ROWS = "ann", "bob", "eve"
_PARTS = "agent", "waiting agent", "two agents", "loop", "if"


def _answer(request):
    """Call the tool with the prompt, and then end."""
    last = request["messages"][-1]
    if last["role"] == "tool":
        return Say("Done.")
    name = request["tools"][0]["function"]["name"]
    return Say(calls=[Call(name, {"subject": last["content"]})])


class Program:
    """One task, with its data and its code before and after they change."""

    def __init__(self, seed, way, url):
        rng = Random(seed)
        self.seed = seed
        self.way = way
        self.url = url
        self.framework = FRAMEWORKS[seed % len(FRAMEWORKS)]
        self.parts = [rng.choice(_PARTS) for _ in range(rng.randint(1, 2))]
        self.change = rng.randrange(len(self.parts)), rng.choice(["name", "prompt", "remove"])
        self.fails_after = {part for part in range(len(self.parts)) if rng.random() < 0.3}
        self.changes_on = rng.randint(1, 2)
        self.day = 0
        self.reads = {}
        self.effects = Counter()

    @property
    def has_changed(self):
        return self.day >= self.changes_on

    def data(self, number: int, has_changed: bool) -> list[str]:
        rng = Random(f"{self.seed} {number} {has_changed}")
        return rng.sample(_ROWS, rng.randint(1, 2))

    def read(self, number: int) -> list[str]:
        return self.data(number, self.has_changed)

    def agents_of(self, number, rows, has_changed):
        """Return the name and the prompt of each agent that a part runs."""
        kind = self.parts[number]
        name = f"clerk{number}"
        if kind == "loop":
            found = [(name, f"Bill {row} in part {number}.") for row in rows]
        elif kind == "if":
            found = [
                (name, f"Ship {number}.") if len(rows) == 1 else (f"{name}r", f"Undo {number}.")
            ]
        else:
            count = 2 if kind == "two agents" else 1
            found = [(name + "x" * each, f"Book {number} {each}.") for each in range(count)]
        changed, how = self.change
        if not (self.way == "deploy" and has_changed and changed == number):
            return found
        if how == "remove":
            return []
        return [(x + "new", y) if how == "name" else (x, f"Please: {y}") for x, y in found]

    def expected(self, has_changed):
        """Return the effects of an uninterrupted run."""
        effects = Counter()
        for number in range(len(self.parts)):
            rows = self.reads.get(number) or self.data(number, has_changed)
            effects.update(prompt for _, prompt in self.agents_of(number, rows, has_changed))
        return effects

    async def ask(self, name, prompt, waits):
        def act(subject: str) -> None:
            """Act."""
            self.effects[subject] += 1

        @uses_durable_calls
        async def act_later(subject: str) -> None:
            """Act tomorrow."""
            await current_execution().sleep("cool off", _DAY)
            await current_execution().checkpoint("act", act, subject)

        instructions = f"Today is January {1 + self.day}, or 2027-01-{1 + self.day:02}."
        await self.framework(self.url, instructions, [act_later if waits else act], name=name)(
            prompt
        )

    async def main(self):
        run = current_execution()
        for number, kind in enumerate(self.parts):
            rows = self.read(number)
            if self.way != "live":
                rows = await run.checkpoint(f"rows {number}", self.read, number)
                self.reads[number] = rows
            asked = self.agents_of(number, rows, self.has_changed)
            if kind == "two agents":
                await asyncio.gather(*(self.ask(*each, waits=False) for each in asked))
            else:
                for each in asked:
                    await self.ask(*each, waits=kind == "waiting agent")
            if number in self.fails_after:
                self.fails_after.remove(number)
                raise ConnectionError("its worker has died")
            await run.sleep(f"wait {number}", _DAY)


def outcome_of(seed, way):
    """Return "finished", "parked" or a problem."""
    with (
        ModelServer(*[_answer] * 50) as model,
        RecordingCluster(raise_errors=False, check_replays=False) as cluster,
    ):
        program = Program(seed, way, model.url)

        async def main():
            await program.main()

        job = task(main, retry=Retry(initial_ms=1_000, max_ms=1_000)).enqueue()
        for program.day in range(10):
            cluster.advance(minutes=1)
            view = current_sync_client().execution(job.execution_id)
            if view.parked or view.state in ("succeeded", "dead"):
                break
            program.day += 1
            cluster.advance(days=1)
    if view.parked:
        if way == "stored" or not program.has_changed:
            return f"it is parked without a reason: {view.parked}"
        surplus = program.effects - program.expected(has_changed=False)
        return f"it has done {surplus} before it was parked" if surplus else "parked"
    if view.state != "succeeded":
        return f"it is {view.state}: {cluster.errors}"
    expected = program.expected(program.has_changed)
    is_asked_once = len(model.requests) == 2 * expected.total()
    return (
        "finished" if program.effects == expected and is_asked_once else f"it did {program.effects}"
    )
