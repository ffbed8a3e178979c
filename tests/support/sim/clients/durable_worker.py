"""Random durable tasks, and a worker that runs them by the protocol and sometimes misbehaves."""

import asyncio
import random
from typing import Any

import msgspec

from support.sim.checks.durable import ACKNOWLEDGED, CLEANUP, DONE, DurableChecker, hash_of
from support.sim.clients.base import DURABLE, FULL, Client
from timeball.client import messages
from timeball.client.messages.internal_records import ACCEPTED

LONG_MS = 3_600_000
"""A sleep or snooze that only an operator ends within a run."""
MESSAGE_NAMES = ("a", "b")
_DELAYS_MS = (0, 30, 300, 1_200)
_CLEANUP_MS = 3_000
_RETRY = messages.Retry(max_attempts=200, initial_ms=50, max_ms=300)


class Step(msgspec.Struct, omit_defaults=True):
    """A checkpoint of some kind, or a snooze."""

    kind: str
    delay_ms: int | None = None
    message: str | None = None
    child: Program | None = None
    inherit: bool = False
    drop: list[str] | None = None


class Program(msgspec.Struct, omit_defaults=True):
    """The payload of a durable job. The steps of one stage are concurrent."""

    run: str
    stages: list[list[Step]]
    restarts: int = 0
    may_die: bool = True
    cleanup: list[Step] = []
    """What it does after a cancellation. Without steps, it has no clean-up."""
    races: list[int] = []
    """The stages that end with their first wait, and drop the others."""


def random_program(rng: random.Random, run: str, depth: int = 0) -> Program:
    """Only a top-level program gets messages, or waits for an operator."""

    def step() -> Step:
        kinds = ["value", "value", "sleep", "snooze", "receive"]
        kind = rng.choice(kinds + (["receive"] * 3 + ["call"] * 2, ["call"], [])[depth])
        if kind == "call":
            return Step(kind, child=random_program(rng, run, depth + 1), inherit=rng.random() < 0.5)
        if kind == "value":
            return Step(kind)
        delay_ms = rng.choice(_DELAYS_MS)
        is_long = depth == 0 and rng.random() < (0.4 if kind == "receive" else 0.15)
        if kind == "receive":
            return Step(kind, None if is_long else delay_ms, rng.choice(MESSAGE_NAMES))
        return Step(kind, LONG_MS if is_long else delay_ms)

    count = rng.randint(2, 4) if depth == 0 else rng.randint(1, 3 - depth)
    stages = [[step() for _ in range(rng.choice([1, 1, 2, 3 - depth]))] for _ in range(count)]
    cleanup = rng.choice([[], [], [Step("value")], [Step("sleep", rng.choice([300, LONG_MS]))]])
    restarts = int(depth == 0 and rng.random() < 0.3)
    races = [number for number, stage in enumerate(stages) if _can_race(stage)]
    return Program(run, stages, restarts, cleanup=cleanup, races=races)


def _can_race(stage: list[Step]) -> bool:
    return len(stage) > 1 and all(step.kind in ("sleep", "receive") for step in stage)


def job_of(program: Program, **fields: Any) -> messages.NewJob:
    payload = msgspec.to_builtins(program)
    fields["cleanup_timeout_ms"] = _CLEANUP_MS if program.cleanup else None
    return messages.NewJob(queue=DURABLE, payload=payload, retry=_RETRY, **fields)


class DurableWorker(Client):
    """Claims durable executions, and runs each from the top."""

    def __init__(
        self, checker: DurableChecker, name: str, rng: random.Random, *, absolute_times: bool
    ) -> None:
        super().__init__(checker.around, name, rng)
        self.checker = checker
        self.absolute_times = absolute_times
        self.process.start(self._claim())

    def misbehaves(self, rate: float) -> bool:
        return not self.around.honest and self.rng.random() < rate

    async def _claim(self) -> None:
        while True:
            claim = messages.Claim(
                queue=DURABLE,
                worker=self.name,
                max_executions=self.rng.choice([1, 4]),
                wait_ms=8_000,
                lease_ms=self.rng.choice([600, 1_500]),
                request_id=self.new_id(),
            )
            sent_ms = self.around.true_ms()
            answer = await self.ask("POST", "/v1/claims", claim, kind=messages.Claimed, timeout_s=9)
            for delivery in answer.executions if isinstance(answer, messages.Claimed) else ():
                attempt = _Attempt(self, delivery)
                self.checker.delivered(attempt.run, delivery, self.checker.since(sent_ms))
                self.process.start(attempt.work())


class _Over(Exception):
    """The attempt has nothing more to do."""


class _Attempt:
    """One delivery of a program."""

    def __init__(self, worker: DurableWorker, delivery: messages.Delivery) -> None:
        self._worker, self._checker, self._rng = worker, worker.checker, worker.rng
        self._program = msgspec.convert(delivery.payload, Program)
        self.run = worker.checker.runs[self._program.run]
        self._hold = delivery.execution_id, delivery.token
        self._lease_s = delivery.lease_ms / 1000
        stored = delivery.durable.checkpoints if delivery.durable else []
        self._stored = {one.name: one for one in stored}
        self._writes = 0
        self._cleans_up = delivery.durable is not None and delivery.durable.cancelled
        self._is_retry = delivery.attempt > 1

    async def work(self) -> None:
        restart = self._stored.get(messages.RESTART_CHECKPOINT)
        lap = 0 if restart is None else restart.value
        try:
            await self._may_park()
            if self._cleans_up:
                await self._stage(
                    {f"{CLEANUP}{at}": one for at, one in enumerate(self._program.cleanup)}
                )
                await self._suspend(cleaned_up=True)
            for number, stage in enumerate(self._program.stages):
                steps = {f"{lap}.{number}.{at}": one for at, one in enumerate(stage)}
                if number not in self._program.races:
                    await self._stage(steps)
                elif (winner := f"{lap}.{number}.first") not in self._stored:
                    await self._race(winner, steps)
            await self._misbehave()
            if lap < self._program.restarts:
                await self._suspend(restart=True, value=lap + 1)
            success = messages.Success(
                *self._hold, self._hold[0], progress=self._hold[1], warnings=(DONE,)
            )
            await self._report("complete", messages.Successes([success]))
        except _Over:
            pass
        if self._checker.is_stale(*self._hold) and self._worker.misbehaves(0.1):
            child = Step("call", child=Program(self.run.label, []))
            late = self._rng.choice([Step("value"), Step("receive", message="a"), child])
            await self._send_writes({"late": late})

    async def _stage(self, steps: dict[str, Step]) -> None:
        if new := {name: step for name, step in steps.items() if name not in self._stored}:
            await self._misbehave()
            await self._write(new)
            for step in new.values():
                if step.kind == "snooze":  # its checkpoint makes it happen once
                    await self._suspend(delay_ms=step.delay_ms)
        elif self._worker.misbehaves(0.05):
            await self._write(steps)  # with other values, which must be ignored
        for _ in range(self._rng.choice([0, 0, 2])):
            if pending := self._pending(steps):
                remaining_ms = min(self._stored[name].remaining_ms or 100 for name in pending)
                await asyncio.sleep(min(remaining_ms, 300) * self._rng.choice([0.5, 1]) / 1000)
                await self._write({name: steps[name] for name in pending})
        if pending := self._pending(steps):
            await asyncio.sleep(self._rng.choice([0, 0, 0.2]))  # they may be settled meanwhile
            await self._misbehave()
            await self._suspend(waiting_for=pending)
        if any(self._stored[name].status != "done" for name in steps):
            await self._may_die(0.25)

    async def _race(self, winner: str, steps: dict[str, Step]) -> None:
        """Keep one wait that has ended. Another may get a message before it is dropped."""
        await self._write(steps)
        if len(pending := self._pending(steps)) == len(steps):
            await self._suspend(waiting_for=pending)
        ended = [name for name in steps if name not in pending]
        await asyncio.sleep(self._rng.choice([0, 0.3]))
        await self._misbehave()
        await self._write({winner: Step("value", drop=[x for x in steps if x != ended[0]])})

    def _pending(self, steps: dict[str, Step]) -> list[str]:
        return [name for name in steps if self._stored[name].status == "pending"]

    async def _misbehave(self) -> None:
        await self._may_die(0.04)
        if not self._worker.misbehaves(0.1):
            return
        roll = self._rng.random()
        if roll < 0.5:  # it stalls, and goes on as if it still had the lease
            await asyncio.sleep(self._lease_s * self._rng.uniform(0.9, 2.0))
        elif roll < 0.65:
            await self._report("fail", messages.Failures([messages.Failure(*self._hold)]))
        elif roll < 0.8:
            await self._report("release", messages.Holds([messages.Hold(*self._hold)]))
        else:
            raise _Over  # it crashes

    async def _may_park(self) -> None:
        """Run other code, whose replay differs unless an operator has accepted that."""
        if self._stored and self._worker.misbehaves(0.06):
            difference = self._rng.choice(["a", "b", None])
            if f"{ACCEPTED}{difference}" not in self._stored:
                self._checker.counts["parked runs"] += 1
                await self._suspend(parked=messages.Mismatch(message="x", difference=difference))

    async def _may_die(self, rate: float) -> None:
        if self._program.may_die and self._worker.misbehaves(rate):
            failure = messages.Failure(*self._hold, "Simulated", "it failed", None, True)
            await self._report("fail", messages.Failures([failure]))

    def _item(self, name: str, step: Step) -> messages.CheckpointWrite:
        self._writes += 1
        head = *self._hold, name
        if step.kind in ("value", "snooze"):
            value = f"{self._hold[1]}/{self._writes}"
            return messages.CheckpointWrite(
                *head, value=value, call_hash=hash_of(value), drop=step.drop
            )
        if step.kind == "call":
            return messages.CheckpointWrite(
                *head, "call", job=job_of(step.child), inherit=step.inherit
            )
        times = {"delay_ms" if step.kind == "sleep" else "timeout_ms": step.delay_ms}
        if step.delay_ms and self._worker.absolute_times and self._rng.random() < 0.4:
            times = {"until_ms": self._worker.around.true_ms() + step.delay_ms}
        return messages.CheckpointWrite(*head, step.kind, message=step.message, **times)

    async def _write(self, steps: dict[str, Step]) -> None:
        if not await self._send_writes(steps):
            raise _Over

    async def _send_writes(self, steps: dict[str, Step]) -> bool:
        """Return whether the attempt may go on."""
        checker, items = self._checker, [self._item(*pair) for pair in steps.items()]
        is_stale, sent_ms = checker.is_stale(*self._hold), checker.around.true_ms()
        for item in () if is_stale else items:
            checker.writing(self.run, item)
        body = messages.CheckpointWrites(items)
        results = await self._post("checkpoint", body, messages.CheckpointResults)
        if self._is_retry and results and results[0].verdict == "accepted":
            checker.check_renewal(items[0], results[0])
        self._is_retry = False
        for item, result in zip(items, results, strict=bool(results)):
            if is_stale:
                checker.stale_answered(item, result.verdict)
            elif result.verdict in ACKNOWLEDGED:
                checker.wrote(item, result, checker.since(sent_ms))
                self._stored[item.name] = result.checkpoint
            elif result.verdict == "refused":
                self._worker.expect_full(result.problem, str(item))
            elif result.verdict == "unknown" and not self._may_be_gone():
                checker.around.broken(f"{item} got {result}")
        return bool(results) and not is_stale and all(r.verdict in ACKNOWLEDGED for r in results)

    def _may_be_gone(self) -> bool:
        history = self._worker.around.history
        return history.may_have_left_memory(history.records[self._hold[0]])

    async def _suspend(self, **fields: Any) -> None:
        checker, item = self._checker, messages.Suspension(*self._hold, **fields)
        is_stale = checker.is_stale(*self._hold)
        suspending = None if is_stale else checker.suspending(item)
        for result in await self._post("suspend", messages.Suspensions([item]), messages.Reports):
            is_full = result.status == FULL and checker.around.limits.refuses
            is_too_new = item.parked is not None and "feature level" in (result.refusal or "")
            if result.refusal and not (is_full or is_too_new):
                checker.around.broken(f"{item} got {result}")
            if suspending is None:
                checker.stale_answered(item, result.verdict)
            elif result.verdict in ACKNOWLEDGED:
                suspending.acknowledged = True
                checker.lease_ended(*self._hold)
        raise _Over

    async def _report(self, action: str, body: Any) -> None:
        for result in await self._post(action, body, messages.Reports):
            if result.verdict in ACKNOWLEDGED:
                self._checker.lease_ended(*self._hold)
        raise _Over

    async def _post(self, action: str, body: Any, kind: Any) -> list[Any]:
        """Return the results; none if there was no response."""
        answer = await self._worker.ask("POST", f"/v1/executions/{action}", body, kind=kind)
        if isinstance(answer, kind):
            return answer.results
        if answer is not None:
            self._worker.expect_full(answer, action)
        return []
