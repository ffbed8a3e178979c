"""Real workers whose tasks have values in an object store, which they also clean up.

No value that a record refers to may ever be missing. Once the faults have ended, the store must
come to hold nothing else, so it is empty if the cluster has forgotten all of these jobs.
"""

import asyncio
import contextlib
import random
import re
from collections.abc import Iterable
from compression import zstd
from datetime import timedelta

from support.sim import store
from support.sim.clients.base import STORED, Environment
from support.sim.clients.real_client import TEMPORARY, real_client, urls_of
from support.sim.clients.tasks import WorkerHost
from support.sim.loop import Process
from support.sim.node import Place
from timeball.client import App, Retry, StoredValueLost, TaskFailed, Worker, current_execution
from timeball.client.errors import Conflict, NotFound
from timeball.client.messages import STORED_MARK
from timeball.client.store.copies import entry_of
from timeball.cluster.archive.commands import Export
from timeball.cluster.archive.interface import ArchiveUnavailable
from timeball.cluster.archive.rows import end_of
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema.feature_levels import SERVED_LEVEL

MEAN_PAUSE_S = 2.0
"""Between two jobs, and between two conditions of the store."""
TIMEOUTS_MS = (1_000, 4_000, 8_000)
RESTS_S = (0.0, 0.0, 28.0)
"""Some runs wait until a clean-up could have deleted even their last value."""
CLEAN_S = 70.0
"""Once faults have ended, the jobs must end and the store be clean within this time."""
_REFERENCE = re.compile(re.escape(STORED_MARK) + b"(.{32})", re.DOTALL)

app = App("stored")


def large(number: int) -> str:
    return f"{number:07}" * 10_000


async def reverse(text: str) -> str:
    return text[::-1]


@app.task(queue=STORED, retry=Retry(max_attempts=100, backoff="fixed", initial_ms=500))
async def convert(text: str, sleep_ms: int) -> str:
    """Each large value differs from the last, so that each has a reference of its own."""
    if sleep_ms:
        text = await current_execution().checkpoint("reverse", reverse, text)
        await current_execution().sleep("sleep", timedelta(milliseconds=sleep_ms))
    return text + "!"


def references_in(data: bytes) -> set[str]:
    return {digest.hex() for digest in _REFERENCE.findall(data)}


def references_of(state: StateMachine) -> set[str]:
    return references_in(b"".join(state.records()))


class StoreWorkload:
    """The store of one simulation, its workers, and a client that submits and reads."""

    name = "stored"

    def __init__(self, around: Environment, seed: int, places: Iterable[Place]) -> None:
        self.around, self.app, self.world, self.checker = around, app, None, self
        self.counts = around.history.counts
        self.rng = rng = random.Random(f"{seed}/stored")
        self.ended = asyncio.Event()
        self.store = store.SimStore(random.Random(rng.random()), self.counts, self._deleted)
        self._places = list(places)
        self.urls = urls_of(self._places)
        self._results: dict[str, str] = {}
        self._index = 0

    def start(self) -> list[StoreWorkload | WorkerHost]:
        """Return the clients that must end before the final checks."""
        self._process = Process(self.around.loop, self.name)
        parts = self.around, self.urls, self.name, self._process, self.rng
        self._client = real_client(*parts, timeout_ms=self.rng.choice(TIMEOUTS_MS))
        self._process.start(self._run())
        return [self, *(_Host(self, f"store-worker{n}") for n in range(self.rng.randint(1, 2)))]

    # --- checks ----------------------------------------------------------------------------------

    def applied(self, index: int, entry: bytes) -> None:
        """Check an entry when the first node applies it."""
        if index > self._index:
            self._index = index
            for digest in sorted(references_in(entry) - self.store.hashes()):
                self.around.violated(f"store_missing: entry {index} refers to {digest}")

    def _deleted(self, key: str) -> None:
        entry = entry_of(key)
        if entry is None or entry.key != entry.copy or entry.hash in self.store.hashes():
            return
        self.counts["stored values deleted"] += entry.until_ms > 0
        states = [place.joined.group.state for place in self._places if place.joined]
        latest = max(states, key=lambda state: state.applied_index, default=None)
        if latest and latest.applied_index == self._index and entry.hash in references_of(latest):
            self.around.violated(f"store_missing: the state refers to {entry.hash}")

    async def _read(self, execution_id: str) -> None:
        """A result that a node still has must load."""
        try:
            result = await convert.result(self._client, execution_id, wait_ms=0)
            if result != self._results[execution_id]:
                self.around.violated(f"store_value: {execution_id} has another result")
            self.counts["stored results read"] += 1
        except (*TEMPORARY, NotFound, TimeoutError):
            return
        except (StoredValueLost, TaskFailed) as error:
            self.around.violated(f"store_missing: {execution_id}: {error}")

    async def _referenced(self) -> set[str] | None:
        """Return what the members refer to; None while an archive lacks anything."""
        found: set[str] = set()
        for place in [place for place in self._places if place.name in self.around.nodes]:
            if (node := place.joined) is None:
                return None
            state, archive = node.group.state, node.group.services.archive
            found |= references_of(state)
            after, through = 0, end_of(state.applied_index)
            while archive.is_on and after < through:
                try:
                    piece = await archive.export(Export(after, through))
                except ArchiveUnavailable:
                    return None
                if archive.status().state != "complete" or piece.through == after:
                    return None
                found |= references_in(piece.rows and zstd.decompress(piece.rows))
                after = piece.through
        return found

    async def _check_clean_up(self) -> None:
        await asyncio.sleep(self.rng.choice(RESTS_S))
        ends_s, left = self.around.loop.time() + CLEAN_S, None
        while self.around.loop.time() < ends_s:
            await asyncio.sleep(2.5)
            stored = self.store.hashes()
            if (referenced := await self._referenced()) is None:
                continue
            for digest in sorted(referenced - stored - self.store.hashes()):
                self.around.violated(f"store_missing: a node refers to {digest}")
            entries = filter(None, map(entry_of, self.store.objects))
            if not (left := {x.key for x in entries if x.hash not in referenced}):
                self.counts["stores that end empty"] += bool(self._results) and not referenced
                return
        if left:
            self.around.violated(f"store_left: nothing refers to {sorted(left)[:3]}")

    # --- acting ----------------------------------------------------------------------------------

    async def _run(self) -> None:
        store.CURRENT.set(self.store)
        around = self.around
        while not around.honest and not self._has_started():  # noqa: ASYNC110
            await asyncio.sleep(0.5)
        async with asyncio.TaskGroup() as group:
            group.create_task(self._disturb())
            while around.true_ms() < around.ends_ms:
                group.create_task(self._submit())
                if self._results:
                    group.create_task(self._read(self.rng.choice([*self._results])))
                await self._pause()
        if self._results or self.store.hashes():
            await self._check_clean_up()
        for execution_id in self._results:
            await self._read(execution_id)
        if self._has_started():
            with contextlib.suppress(*TEMPORARY):
                await self._client.reset_stores()
        self.ended.set()

    def _has_started(self) -> bool:
        nodes = [place.joined for place in self._places if place.joined]
        return any(node.group.state.level >= SERVED_LEVEL for node in nodes)

    async def _pause(self) -> None:
        await asyncio.sleep(min(self.rng.expovariate(1 / MEAN_PAUSE_S), 2 * MEAN_PAUSE_S))

    async def _disturb(self) -> None:
        while self.around.true_ms() < self.around.ends_ms:
            self.store.condition = self.rng.choice([*store.CONDITIONS, "", "", "", ""])
            self.around.log("store", self.store.condition)
            for _ in range(self.rng.choice([1, 1, 4])):
                await self._pause()
        self.store.condition = ""

    async def _submit(self) -> None:
        """Some values recur, so that an upload meets the clean-up of an equal one."""
        rng = self.rng
        text, sleep_ms = large(rng.randrange(rng.choice([3, 10**6]))), rng.choice([0, 0, 50, 9_000])
        with contextlib.suppress(*TEMPORARY, Conflict):
            job = await convert.submit(self._client, text, sleep_ms)
            self._results[job.execution_id] = (text[::-1] if sleep_ms else text) + "!"


class _Host(WorkerHost):
    async def _work(self, worker: Worker) -> None:
        store.CURRENT.set(self._workload.store)
        await super()._work(worker)
