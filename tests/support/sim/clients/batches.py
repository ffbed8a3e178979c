"""Real workers of a batch task, whose items succeed, fail, fail their whole call, or hang.

Each job has one attempt, and they are enqueued directly and as children. A good
item may die only of attempts that it lost while it had a call to itself. While this workload runs,
the other clients give some of their jobs a `batch` too.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Iterable
from datetime import timedelta

import msgspec

from support.sim.clients.base import BATCHED, Environment
from support.sim.clients.real_client import real_client, urls_of
from support.sim.clients.tasks import WorkerHost
from support.sim.loop import Process
from support.sim.node import Place
from timeball.client import App, Retry, TaskFailed, current_execution
from timeball.client.errors import InvalidRequest, TimeballError
from timeball.cluster.state.machine import ApplyResult, StateMachine
from timeball.cluster.state.model.records import Execution, ExecutionState, Outcome
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.schema.feature_levels import SUPPORTED_LEVEL

SIZE = 6
KINDS = ("good",) * 12 + ("fails", "raises", "hangs")
MEAN_PAUSE_S = 1.0
END_S = 60.0
"""Once faults have ended, the jobs must end within this time."""
_LOST = (Outcome.LEASE_EXPIRED, Outcome.TIMED_OUT)


class Item(msgspec.Struct):
    number: int
    key: str
    kind: str


def make_app(workload: BatchWorkload) -> App:
    app = App("batched", queue=BATCHED)
    once, wait = Retry(max_attempts=1), timedelta(milliseconds=300)

    @app.batch(size=SIZE, wait=wait, per="key", name="index", retry=once, timeout=3 * wait)
    async def index(items: list[Item]) -> list[int | Exception]:
        workload.called(items)
        kinds = {item.kind for item in items}
        await asyncio.sleep(1_000 if "hangs" in kinds else 0.05)
        if "raises" in kinds:
            raise ValueError("the whole call fails")
        return [KeyError() if item.kind == "fails" else item.number for item in items]

    @app.task(name="parent", retry=Retry(max_attempts=100, backoff="fixed", initial_ms=300))
    async def parent(items: list[Item]) -> None:
        run = current_execution()

        async def call(item: Item) -> None:
            with contextlib.suppress(TaskFailed):
                await run.call(f"child {item.number}", index.step(item))

        await asyncio.gather(*map(call, items[:3]))

    return app


class BatchWorkload:
    """The workers of one simulation, a client, and the checks."""

    name = "batches"

    def __init__(self, around: Environment, seed: int, places: Iterable[Place]) -> None:
        self.around, self.world, self.checker = around, None, self
        self.counts = around.history.counts
        self.rng = random.Random(f"{seed}/batches")
        self.ended = asyncio.Event()
        self.urls = urls_of(places)
        self.app = make_app(self)
        self._state, self._index = StateMachine(), 0
        self._unfinished: set[int] = set()
        self._number = 0

    def start(self) -> list[BatchWorkload | WorkerHost]:
        """Return the clients that must end before the final checks."""
        self._process = Process(self.around.loop, self.name)
        self._client = real_client(self.around, self.urls, self.name, self._process, self.rng)
        self._process.start(self._run())
        return [self, *(WorkerHost(self, f"batch-worker{n}") for n in range(2))]

    def called(self, items: list[Item]) -> None:
        self.counts["batch calls of several jobs"] += len(items) > 1
        if len(items) > SIZE or len({item.key for item in items}) > 1:
            self.around.violated(f"batch_call: one call has {items}")

    def applied(self, index: int, state: StateMachine, applied: ApplyResult) -> None:
        """Check an entry when the first node applies it."""
        if index <= self._index:
            return
        self._index, self._state = index, state
        for one in applied.touched:
            if isinstance(one, Execution) and one.job.queue == BATCHED:
                has_ended = one.state in TERMINAL
                (self._unfinished.discard if has_ended else self._unfinished.add)(one.job.id)
                if has_ended and one.job.options.task == "index":
                    self._check_end(one)

    def _check_end(self, execution: Execution) -> None:
        item = msgspec.msgpack.decode(execution.job.payload)["args"]["items"]
        outcomes = [attempt.outcome for attempt in execution.attempts]
        problem = f"{item} is {execution.state.name} after {[each.name for each in outcomes]}"
        if execution.state is ExecutionState.SUCCEEDED:
            if item["kind"] != "good" or msgspec.msgpack.decode(execution.result) != item["number"]:
                self.around.violated(f"batch_result: {problem}")
        elif execution.state is ExecutionState.DEAD:
            self.counts["batch jobs dead"] += 1
            was_alone = outcomes[-1] in _LOST and sum(each in _LOST for each in outcomes) >= 3
            is_cut = len(outcomes) < execution.latest.number and outcomes[-1] in _LOST
            if item["kind"] == "good" and not (was_alone or is_cut):
                self.around.violated(f"batch_blame: {problem}")

    async def _run(self) -> None:
        around = self.around
        while not around.honest and self._state.level < SUPPORTED_LEVEL:  # noqa: ASYNC110
            await asyncio.sleep(0.5)
        if self._state.level == SUPPORTED_LEVEL:
            around.batch_rng = random.Random(self.rng.random())
        while around.true_ms() < around.ends_ms:
            try:
                await self._submit()
            except InvalidRequest:
                raise
            except TimeballError:
                pass  # the faults cause these
            await asyncio.sleep(min(self.rng.expovariate(1 / MEAN_PAUSE_S), 2 * MEAN_PAUSE_S))
        while not around.honest:  # noqa: ASYNC110
            await asyncio.sleep(0.5)
        ends_s = around.loop.time() + END_S
        while self._unfinished and around.loop.time() < ends_s:  # noqa: ASYNC110
            await asyncio.sleep(0.5)
        for job in filter(None, map(self._state.job, sorted(self._unfinished)[:5])):
            one = job.executions
            outcomes = [attempt.outcome.name for attempt in one.attempts]
            around.violated(f"batch_stuck: {job.payload!r} is {one.state.name} after {outcomes}")
        self.ended.set()

    async def _submit(self) -> None:
        rng, first = self.rng, self._number
        self._number += rng.choice([1, 3, 9])
        items = [Item(n, rng.choice("aab"), rng.choice(KINDS)) for n in range(first, self._number)]
        if rng.random() < 0.2:
            await self.app.tasks["parent"].submit(self._client, items)
            return
        index = self.app.tasks["index"].with_options(
            limits=self.around.limit_uses(),
            priority=rng.choice([5, 5, 9]),
            delay=rng.choice([None, None, timedelta(milliseconds=200)]),
            deadline_ms=rng.choice([None] * 5 + [400]),
        )
        jobs = await index.submit_many(self._client, [(item,) for item in items])
        if rng.random() < 0.3 and jobs[0].status != "refused":
            await asyncio.sleep(rng.uniform(0, 0.4))
            await jobs[0].cancel()
