"""The real outbox relay, in two processes that share a SQLite table, and freeze, stop and die.

The database fails now and then, also after a statement has taken effect. Each committed row must
become exactly one job.
"""

import asyncio
import contextlib
import random
import sqlite3
from collections.abc import Iterator, Sequence
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest import mock

import msgspec

from support.sim import threads
from support.sim.clients.base import RELAYED, Environment
from support.sim.clients.real_client import drain, real_client, real_sync_client
from support.sim.loop import Process, SimLoop
from support.sim.node import EPOCH_MS
from timeball.client import messages
from timeball.client.outbox import relay, sender, table
from timeball.client.outbox.adapters.base import Database, Link
from timeball.client.outbox.table import OutboxTable
from timeball.client.outbox.validation import job_row
from timeball.client.transport.encoding import encode
from timeball.cluster.state.indexes import registries

RELEASED_KEPT = 4
"""Replaces the real limit, so that the cluster forgets rows that a frozen relay still has."""
STALL_S = 30.0
"""Once faults have ended, every row must be relayed and released within this time."""
FULL_S = 10.0
"""How long pending rows are waited for in a run whose limits may never leave room for them."""
_POLL_S = 0.25
"""Replaces the real pause between two reads of the table, which would cost most of a run's time."""
_RETRY = messages.Retry(max_attempts=100, initial_ms=300, max_ms=500)


@contextlib.contextmanager
def simulated_relays(loop: SimLoop) -> Iterator[None]:
    """Give relays the simulated threads, clocks and network."""
    clocks = SimpleNamespace(
        monotonic=loop.time, time_ns=lambda: EPOCH_MS * 10**6 + int(loop.time() * 1e9)
    )
    with (
        mock.patch.multiple(
            relay,
            threading=threads,
            time=clocks,
            SyncClient=lambda cluster, **options: cluster.connect(**options),
            _POLL_S={"sqlite": (_POLL_S, _POLL_S)},
        ),
        mock.patch.object(sender, "time", clocks),
        mock.patch.object(table, "time", clocks),
        mock.patch.object(registries, "RELEASED_KEPT", RELEASED_KEPT),
    ):
        yield


class Relays:
    """Commits rows until the run's end, and keeps two relays running until none is left."""

    def __init__(
        self, around: Environment, name: str, rng: random.Random, urls: Sequence[str]
    ) -> None:
        self.name = name
        self.ended = asyncio.Event()
        self._around = around
        self._rng = rng
        self._urls = urls
        self._counts = around.history.counts
        self._db = sqlite3.connect(":memory:", isolation_level=None)
        self._table = OutboxTable(Link("sqlite", self._execute, lambda: None))
        self._table.create()
        self.rows = 0
        """How many were committed. The number of a row is its job's payload."""
        self.started = 0
        """How many relays have started."""
        self._keep_ms = rng.choice([2_000, 3_600_000])
        self._pending: set[int] = set()
        """The rows that were still pending in the end."""
        self._hosts: dict[int, Process] = {}
        process = Process(around.loop, name)
        process.start(self._run())
        process.start(drain(real_client(around, urls, name, process, rng), RELAYED))
        for place in range(2):
            self._start(place)

    def judge(self) -> Iterator[str]:
        """Return the violations, once the cluster is at rest."""
        created = self._around.history.executions_by_payload(RELAYED)
        for row in range(self.rows):
            executions = created[row]
            if len(executions) > 1 or not (executions or row in self._pending):
                rule = "outbox_twice" if executions else "outbox_lost"
                yield f"{rule}: row {row} became {executions}"

    # --- the application -----------------------------------------------------------------------

    async def _run(self) -> None:
        try:
            await self._commit()
        finally:  # also in a run that is cut short
            self._db.close()

    async def _commit(self) -> None:
        around, rng = self._around, self._rng
        while around.true_ms() < around.ends_ms:
            for _ in range(rng.randint(1, 3)):
                uses = around.limit_uses()
                job = messages.NewJob(queue=RELAYED, payload=self.rows, retry=_RETRY, limits=uses)
                job = msgspec.structs.replace(job, batch=around.batch())
                row = job_row(encode(job))._replace(key=f"{self.rows:016}")
                self._execute(*next(table.inserts("sqlite", [row])))
                self.rows += 1
            await asyncio.sleep(rng.choice([0.3, 1.0, 2.0]))
        self._counts["outbox rows"] += self.rows
        await self._wait_for_the_relays()
        for process in self._hosts.values():
            self._kill(process)
        self._pending = {int(key) for key in self._table.keys("pending")}
        self.ended.set()

    async def _wait_for_the_relays(self) -> None:
        around, waited_s = self._around, 0.0
        while True:
            gives_up = around.limits.refuses and waited_s >= FULL_S
            states = ("sent", "refused") if gives_up else ("pending", "sent", "refused")
            left = {state: count for state in states if (count := self._table.count(state))}
            if around.honest and not left:
                return
            if waited_s >= STALL_S:
                around.violated(f"outbox_stuck: these rows are left: {left}")
                return
            await asyncio.sleep(0.5)
            waited_s += 0.5 * around.honest

    def _execute(self, sql: str, parameters: Sequence[Any]) -> list[Any]:
        return self._db.execute(sql, parameters).fetchall()

    # --- the relays ----------------------------------------------------------------------------

    def _start(self, place: int) -> None:
        if not self.ended.is_set():
            self.started += 1
            self._hosts[place] = process = Process(self._around.loop, f"{self.name}-{place}")
            process.start(self._host(place, process))

    async def _host(self, place: int, process: Process) -> None:
        around, rng = self._around, self._rng
        connect = partial(real_sync_client, around, self._urls, self.name, process, rng)
        cluster: Any = SimpleNamespace(urls=tuple(self._urls), connect=connect)
        link = Link("sqlite", self._execute_with_faults, lambda: None)
        running = relay.Relay(Database("simulated", lambda: link), cluster, self._keep_ms)
        await asyncio.sleep(rng.expovariate(1 / rng.choice([10.0, 60.0])))
        if around.honest:
            return
        fault = rng.choice(["killed", "stopped"])
        around.log("relay", fault, process.name)
        self._counts[f"relays {fault}"] += 1
        if fault == "stopped":
            await threads.in_thread(running.stop)
        self._kill(process)
        around.loop.call_at_for(None, around.loop.time() + 0.5, self._start, place)

    def _kill(self, process: Process) -> None:
        process.kill()
        self._around.web.client_died(process)

    def _execute_with_faults(self, sql: str, parameters: Sequence[Any]) -> list[Any]:
        """A relay may freeze with rows in hand for long enough to lose its lease."""
        rng, is_write = self._rng, not sql.startswith("SELECT")
        if is_write:
            self._fail_sometimes()
        found = self._execute(sql, parameters)
        if is_write:
            self._fail_sometimes()
        share = 0.15 if found and "state = 'pending'" in sql else 0.01 * is_write
        if not self._around.honest and rng.random() < share:
            self._counts["relays frozen"] += 1
            threads.sleep(rng.choice([1.0, 8.0, 8.0]))
        return found

    def _fail_sometimes(self) -> None:
        if not self._around.honest and self._rng.random() < 0.03:
            raise sqlite3.OperationalError("the simulated database failed")
