"""Sends requests to keys whose tasks end when idle, with the real client and real workers.

The checker follows the log. A key's jobs never overlap, each accepted message is received once and
gets a reply, and every asker gets that reply, however often it repeats its request.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections import Counter
from collections.abc import Iterable
from datetime import timedelta

import msgspec

from support.sim.clients.base import TELLERS, Environment
from support.sim.clients.real_client import real_client, urls_of
from support.sim.clients.tasks import WorkerHost
from support.sim.loop import Process
from support.sim.node import Place
from timeball.client import App, ReceiveTimeout, RequestFailed, Retry, current_execution
from timeball.client.errors import (
    Conflict,
    NotCaughtUp,
    NotFound,
    OutcomeUnknown,
    Overloaded,
    StorageFull,
    Unavailable,
)
from timeball.cluster.state.machine import ApplyResult, StateMachine
from timeball.cluster.state.model.records import Execution, ExecutionState
from timeball.cluster.state.schema import bounds
from timeball.cluster.state.schema.feature_levels import SEND_OR_START

KEYS = ("ann", "bob")
IDLE = timedelta(milliseconds=400)
BEFORE_CLOSE = timedelta(milliseconds=100)
PAUSE_S = 1.2
"""The mean time between two messages of a key. Many come just as its job ends."""
STALL_S = 40.0
PER_GENERATION = 2
_TEMPORARY = (NotCaughtUp, OutcomeUnknown, Overloaded, StorageFull, Unavailable)

app = App("tellers", retry=Retry(max_attempts=100, initial_ms=50, max_ms=1_000))


@app.task(name="teller", queue=TELLERS)
async def teller(linger_ms: int) -> None:
    run, served = current_execution(), 0
    while served < PER_GENERATION:
        try:
            request = await run.receive_request("serve", str, timeout=IDLE)
        except ReceiveTimeout:
            await run.sleep("tidy up", BEFORE_CLOSE)
            if await run.close_inbox():
                await run.sleep("linger", timedelta(milliseconds=linger_ms))
                return
        else:
            await request.reply(f"{request.value} under {run.token}")
            served += 1
    run.restart()


@app.task(name="customer", queue=TELLERS)
async def customer(teller_id: str, value: str) -> list[str]:
    """Return the request's value and its reply; nothing if the teller had ended or is gone."""
    try:
        return [value, await current_execution().ask("visit", teller_id, "serve", value, str)]
    except (Conflict, NotFound):
        return []
    except RequestFailed as error:
        return [value, error.status]


class TellerChecker:
    """A message's value is unique, so it stands for the message."""

    def __init__(self, around: Environment) -> None:
        self.counts: Counter[str] = Counter()
        self.level = 0
        self.unfinished: set[tuple[int, int]] = set()
        self.replies: dict[str, set[str]] = {}
        self._around = around
        self._index = 0
        self._recipients: dict[str, tuple[int, str]] = {}

    def applied(self, index: int, state: StateMachine, applied: ApplyResult) -> None:
        """Process an entry when the first node has applied it."""
        if index <= self._index:
            return
        self._index, self.level = index, state.level
        touched = [
            x for x in applied.touched if isinstance(x, Execution) and x.job.queue == TELLERS
        ]
        runs = [state.execution(*one) for one in sorted(self.unfinished)]
        runs = list(dict.fromkeys([*touched, *filter(None, runs)]))
        for run in runs:
            self._note_messages(run)
            if run.finished_ms and (run.job.id, run.nominal_ms) in self.unfinished:
                self._check_end(run)
        self.unfinished = {(run.job.id, run.nominal_ms) for run in runs if not run.finished_ms}
        begun = Counter(
            run.job.idempotency_key for run in runs if run.token and not run.finished_ms
        )
        if any(begun[key] > 1 for key in KEYS):
            self._around.violated(f"teller_overlap: two jobs of one key have begun at {index}")
        self.counts["entries with a successor"] += any(x.suspended and not x.token for x in runs)

    def _note_messages(self, run: Execution) -> None:
        if (table := run.table) is None:
            return
        held = [(one.id, one.value) for one in table.messages]
        held += [(x.message_id, x.value) for x in table.checkpoints.values() if x.message_id]
        for message_id, packed in held:
            value, recipient = msgspec.msgpack.decode(packed), (run.job.id, message_id)
            if self._recipients.setdefault(value, recipient) != recipient and not self._forgets():
                self._around.violated(f"teller_twice: {value} has also reached {recipient}")
        for _, stored in table.replies():
            reply = msgspec.msgpack.decode(stored.value)
            replies = self.replies.setdefault(reply.split()[0], set())
            replies.add(reply)
            if len(replies) > 1 and not self._forgets():
                self._around.violated(f"teller_twice: one request has the replies {replies}")

    def _forgets(self) -> bool:
        """Whether a repeat may have come after both its receipt and its job were gone."""
        return self._around.history.repeats_a_forgotten_id

    def _check_end(self, run: Execution) -> None:
        self.counts[f"{run.job.options.task}s"] += 1
        if run.state is not ExecutionState.SUCCEEDED:
            self._around.violated(f"teller_result: {run.job.id} has failed: {run.latest.error}")
        elif run.table is not None and run.table.unread:
            self._around.violated(f"teller_lost: {run.job.id} leaves {run.table.messages} unread")
        elif run.result and (result := msgspec.msgpack.decode(run.result)):
            self.check_reply(*result)

    def check_reply(self, value: str, reply: str) -> None:
        self.counts["replies"] += 1
        if reply not in self.replies.get(value, ()):
            self._around.violated(f"teller_reply: the asker of {value} got {reply!r}")


class TellerWorkload:
    """The senders of one simulation, and the workers of their tasks."""

    app = app
    world = None

    def __init__(self, around: Environment, seed: int, places: Iterable[Place]) -> None:
        self.name = "tellers"
        self.around = around
        self.urls = urls_of(places)
        self.rng = random.Random(f"{seed}/tellers")
        self.ended = asyncio.Event()
        self.checker = TellerChecker(around)
        self._process = Process(around.loop, self.name)
        self._acknowledged: list[str] = []

    def start(self) -> list[TellerWorkload | WorkerHost]:
        """Return the clients that must end before the final checks."""
        place = self.urls, self.name, self._process, self.rng
        self._client = real_client(self.around, *place, timeout_ms=8_000)
        hosts = [WorkerHost(self, f"teller-worker{n}") for n in range(self.rng.randint(1, 2))]
        self._process.start(self._run())
        return [self, *hosts]

    async def _run(self) -> None:
        around, rng, checker = self.around, self.rng, self.checker
        visits = []
        while around.true_ms() < around.ends_ms:
            await asyncio.sleep(rng.expovariate(len(KEYS) / PAUSE_S))
            if checker.level >= SEND_OR_START:
                visits.append(asyncio.create_task(self._visit(rng.choice(KEYS), f"m{len(visits)}")))
        waited_s = 0.0
        while (checker.unfinished or not all(x.done() for x in visits)) and waited_s < STALL_S:
            await asyncio.sleep(0.5)
            waited_s += 0.5 * around.honest
        if waiting := sum(visit.cancel() for visit in visits) + len(checker.unfinished):
            around.violated(f"teller_stuck: {waiting} askers and jobs do not end")
        elif lost := [value for value in self._acknowledged if value not in checker.replies]:
            around.violated(f"teller_lost: {lost} were acknowledged, and never served")
        for visit in visits:
            if visit.done():
                visit.result()
        self.ended.set()

    async def _visit(self, key: str, value: str) -> None:
        """Send one message, ask for its reply, and sometimes do all of that again."""
        for _ in range(self.rng.choice([1, 1, 2])):
            if (teller_id := await self._send(key, value)) is None:
                return
            if self.rng.random() < 0.2:
                with contextlib.suppress(*_TEMPORARY):
                    await customer.submit(self._client, teller_id, f"c{self.rng.getrandbits(48)}")
            await self._read_reply(teller_id, value)
            await asyncio.sleep(self.rng.uniform(0, 3))

    async def _send(self, key: str, value: str) -> str | None:
        """Repeat the send until it has an answer. A full cluster may refuse it for good."""
        job = teller._job_of_call((self.rng.choice([0, 300, 1_500]),), teller.options)
        job = msgspec.structs.replace(job, idempotency_key=key, limits=self.around.limit_uses())
        job = msgspec.structs.replace(job, deadline_ms=bounds.MAX_DURATION_MS)
        while True:
            try:
                sent = await self._client.send_or_start(job, "serve", value, message_id=value)
            except _TEMPORARY as error:
                if isinstance(error, Overloaded) and self.around.limits.refuses:
                    return None
            else:
                self._acknowledged.append(value)
                self.checker.counts["repeats" if sent.status == "duplicate" else "messages"] += 1
                return sent.execution_id

    async def _read_reply(self, teller_id: str, value: str) -> None:
        while True:
            try:
                request = await self._client.wait_for_reply(teller_id, value, wait_ms=5_000)
            except _TEMPORARY:
                continue
            except NotFound as error:
                if not self.around.history.may_be_gone(teller_id):
                    self.around.violated(f"teller_reply: {teller_id} is missing: {error}")
                return None
            if request.status != "pending":
                return self.checker.check_reply(value, request.result or request.status)
