"""An outbox table with two relays that freeze and die, and a worker that checks the jobs.

The relays follow the protocol of decision 0038 and take no lease, so they race all the time.
"""

from __future__ import annotations

import asyncio
import random
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from support.sim.clients.base import RELAYED, Client, Environment
from timeball.client import messages

RELEASED_KEPT = 4
"""Replaces the real limit, so that the cluster forgets rows that a frozen relay still has."""
_RETRY = messages.Retry(max_attempts=100, initial_ms=300, max_ms=500)


class Relays(Client):
    """Commits rows until the run's end, and relays them until none is left."""

    def __init__(self, around: Environment, name: str, rng: random.Random) -> None:
        super().__init__(around, name, rng)
        self._states: list[str] = []
        """Of each row. Its position is its job's payload."""
        self._delivered: dict[int, set[str]] = defaultdict(set)
        """By row: the executions that had its payload."""
        self._given_up: set[int] = set()
        """The rows for which the cluster had no room in the end."""
        self.ended = asyncio.Event()
        for work in (self._commit(), self._relay(), self._relay(), self._work()):
            self.process.start(work)

    def judge(self) -> Iterator[str]:
        """Return the violations, once the cluster is at rest."""
        for row in range(len(self._states)):
            executions = self._delivered[row]
            if len(executions) > 1 or not (executions or row in self._given_up):
                rule = "outbox_twice" if executions else "outbox_lost"
                yield f"{rule}: row {row} ran as {sorted(executions)}"

    async def _commit(self) -> None:
        while self.around.true_ms() < self.around.ends_ms:
            self._states += ["pending"] * self.rng.randint(1, 3)
            await asyncio.sleep(self.rng.choice([0.3, 1.0, 2.0]))
        while set(self._states) != {"done"}:  # noqa: ASYNC110
            await asyncio.sleep(0.5)
        self.ended.set()

    async def _relay(self) -> None:
        seen_index = 0
        while not self.ended.is_set():
            await asyncio.sleep(self.rng.uniform(0.2, 1.0))
            if rows := self._rows("pending"):
                if self._has_bad_luck():
                    await asyncio.sleep(self.rng.choice([1.0, 6.0]))
                seen_index = await self._send(rows, seen_index)
            if rows := self._rows("sent"):
                keys = messages.RowKeys([_key(row) for row in rows])
                released = await self._post("release", keys, messages.RowsReleased)
                if released is not None:
                    self._move(rows, "sent", "done")

    async def _send(self, rows: list[int], seen_index: int) -> int:
        """Return the index for the next read."""
        jobs = [messages.NewJob(queue=RELAYED, payload=row, retry=_RETRY) for row in rows]
        body = [messages.OutboxRow(_key(row), job) for row, job in zip(rows, jobs, strict=True)]
        sent = await self._post("send", messages.OutboxRows(body, seen_index), messages.RowsSent)
        if sent is None:
            return seen_index
        for row, result in zip(rows, sent.results, strict=True):
            if result.status == "accepted":
                self._move([row], "pending", "sent")
            elif self.is_full(result.problem):
                self._give_up_if_calm(row)
            elif result.status == "refused" and self._states[row] == "pending":
                self.around.broken(f"outbox row {row} was refused: {result.problem}")
        return sent.applied_index

    async def _post(self, route: str, body: object, kind: type) -> Any:
        """Return None if there is no response, or if the relay dies before it can act on it."""
        answer = await self.ask("POST", f"/v1/outbox/{route}", body, kind=kind)
        if isinstance(answer, messages.Problem) and "feature level" not in answer.detail:
            self.expect_full(answer, f"an outbox {route}")
        return answer if isinstance(answer, kind) and not self._has_bad_luck() else None

    def _give_up_if_calm(self, row: int) -> None:
        if self.around.is_calm:
            self._given_up.add(row)
            self._move([row], "pending", "sent")

    def _has_bad_luck(self) -> bool:
        return not self.around.honest and self.rng.random() < 0.2

    def _rows(self, state: str) -> list[int]:
        return [row for row, current in enumerate(self._states) if current == state]

    def _move(self, rows: list[int], before: str, after: str) -> None:
        for row in rows:
            if self._states[row] == before:
                self._states[row] = after

    async def _work(self) -> None:
        while True:
            claim = messages.Claim(
                queue=RELAYED,
                worker=self.name,
                max_executions=20,
                wait_ms=8_000,
                lease_ms=1_500,
                request_id=self.new_id(),
            )
            answer = await self.ask("POST", "/v1/claims", claim, kind=messages.Claimed, timeout_s=9)
            if isinstance(answer, messages.Claimed) and answer.executions:
                for one in answer.executions:
                    self._delivered[one.payload].add(one.execution_id)
                done = [messages.Success(one.execution_id, one.token) for one in answer.executions]
                body = messages.Successes(done)
                await self.ask("POST", "/v1/executions/complete", body, kind=messages.Reports)


def _key(row: int) -> str:
    return f"{row:016}"
