"""Bursts of concurrent creates on the real clients, which share requests.

Tasks call a `Client`, and threads call a `SyncClient`. Some jobs are invalid, and some callers are
interrupted. Whatever happens to the request that it shares, each caller must learn the truth.

A create makes the job that it returns. It makes none if it is refused, and at most one if its
outcome is unknown.
"""

import asyncio
import random
from collections.abc import Iterator, Sequence
from functools import partial

from support.sim import threads
from support.sim.clients.base import SHARED_QUEUES, Environment
from support.sim.clients.real_client import drain, real_client, real_sync_client
from support.sim.loop import Process
from timeball.client.errors import (
    InvalidRequest,
    OutcomeUnknown,
    Overloaded,
    StorageFull,
    Unavailable,
)

MEAN_PAUSE_S = 3.0
"""Between two bursts."""
TIMEOUTS_MS = (400, 2_000, 8_000)
_INVALID_PRIORITY = 99
_UNKNOWN, _REFUSED = "unknown", "refused"


class Enqueuers:
    """One process, whose callers each create a job with their number as its payload."""

    def __init__(
        self, around: Environment, name: str, rng: random.Random, urls: Sequence[str]
    ) -> None:
        self.name = name
        self.ended = asyncio.Event()
        self._around = around
        self._rng = rng
        self._outcomes: list[str] = []
        """Of each call: the id of its execution, `_REFUSED` or `_UNKNOWN`."""
        process = Process(around.loop, name)
        parts = around, urls, name, process, rng
        timeout_ms = rng.choice(TIMEOUTS_MS)
        gather_ms = rng.choice([None, None, 5])
        self._client = real_client(*parts, timeout_ms=timeout_ms, gather_creates_ms=gather_ms)
        self._sync_client = real_sync_client(*parts, timeout_ms=timeout_ms)
        process.start(self._run())
        for queue in SHARED_QUEUES:
            process.start(drain(real_client(*parts), queue))

    def judge(self) -> Iterator[str]:
        """Return the violations, once the cluster is at rest."""
        created = self._around.history.executions_by_payload(*SHARED_QUEUES)
        for number, outcome in enumerate(self._outcomes):
            executions = created[number]
            if len(executions) > 1:
                yield f"enqueue_twice: call {number} made {executions}"
            elif outcome != _UNKNOWN and executions != ([] if outcome == _REFUSED else [outcome]):
                yield f"enqueue_outcome: call {number} got {outcome}, but made {executions}"

    async def _run(self) -> None:
        around, rng = self._around, self._rng
        async with asyncio.TaskGroup() as calls:
            while around.true_ms() < around.ends_ms:
                is_blocking, spread_s = rng.random() < 0.5, rng.choice([0.0, 0.002, 0.05])
                for _ in range(rng.randint(7, 12)):
                    calls.create_task(self._call(is_blocking, rng.uniform(0, spread_s)))
                await asyncio.sleep(min(rng.expovariate(1 / MEAN_PAUSE_S), 2 * MEAN_PAUSE_S))
        self.ended.set()

    async def _call(self, is_blocking: bool, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        rng, number = self._rng, len(self._outcomes)
        self._outcomes.append(_UNKNOWN)
        priority = _INVALID_PRIORITY if rng.random() < 0.04 else 5
        job = {"queue": rng.choice(SHARED_QUEUES), "payload": number, "priority": priority}
        cancel_after_s = rng.choice([0.001, 0.02, 0.5]) if rng.random() < 0.1 else None
        try:
            async with asyncio.timeout(cancel_after_s):
                if is_blocking:
                    created = await threads.in_thread(partial(self._sync_client.create, **job))
                else:
                    created = await self._client.create(**job)
        except OutcomeUnknown, TimeoutError:
            self._around.history.counts["enqueues in doubt"] += 1
        except Overloaded, StorageFull, Unavailable:
            self._outcomes[number] = _REFUSED
        except InvalidRequest as error:
            self._outcomes[number] = _REFUSED
            if priority != _INVALID_PRIORITY:
                self._around.violated(f"enqueue_outcome: valid call {number} got {error!r}")
        else:
            self._outcomes[number] = created.execution_id
            self._around.history.counts["enqueues"] += 1
