"""Clients that change queue settings, and a checker of the leases granted under them.

The checker uses the leases in a node's state after each entry, not the node's counters.
"""

import asyncio
import math
import random
from collections import Counter, defaultdict
from collections.abc import Iterator

from msgspec.structs import asdict, replace

from support.sim.checks.named_limits import counts_alike, unstarted_tokens
from support.sim.clients.base import Client, Environment
from support.sim.limits import Quota
from timeball.client import messages
from timeball.cluster.state.machine import ApplyResult, StateMachine
from timeball.cluster.state.model.attempts import Outcome
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.schema.feature_levels import ONE_PER_KEY
from timeball.cluster.state.schema.operations import NUMBERED_PER_ENTRY, decode_entry
from timeball.cluster.state.schema.settings import DEFAULT_QUEUE_SETTINGS, RateLimit

QUEUES = ("even", "odd")
MEAN_PAUSE_S = 1.2


class Operator(Client):
    """Pauses and limits queues until the end of the run, then lifts all but the quotas."""

    def __init__(self, around: Environment, name: str, rng: random.Random) -> None:
        super().__init__(around, name, rng)
        self.ended = asyncio.Event()
        """Whether all limits have been lifted."""
        self.process.start(self._operate())

    async def _operate(self) -> None:
        around, rng = self.around, self.rng
        while True:
            await asyncio.sleep(rng.expovariate(1 / MEAN_PAUSE_S))
            if around.true_ms() >= around.ends_ms:
                break
            queue = rng.choice(QUEUES)
            await self._put(queue, self._settings())
            await self._check_slots(queue)
        for queue in QUEUES:
            while not await self._put(queue, messages.QueueSettings()):
                pass
        self.ended.set()

    async def _check_slots(self, queue: str) -> None:
        view = await self.ask("GET", f"/v1/queues/{queue}", kind=messages.QueueDetails)
        if not isinstance(view, messages.QueueDetails) or view.usable_slots is None:
            return
        most = view.leased + (0 if view.state == "paused" else view.ready or 0)
        most = min(most, max(view.leased, view.max_concurrency or most))
        if not 0 <= view.usable_slots <= most:
            self.around.violated(f"usable slots: {view.usable_slots} is not within 0..{most}")

    def _settings(self) -> messages.QueueSettings:
        rng = self.rng
        burst = rng.choice([None, None, 3])
        rate = messages.RateLimit(executions=rng.choice([5, 20]), per_ms=1_000, burst=burst)
        return messages.QueueSettings(
            state=rng.choice(["active", "active", "active", "paused"]),
            max_concurrency=rng.choice([None, None, 1, 2, 4]),
            max_concurrency_per_key=rng.choice([None, 1, 1, 2]),
            rate_limit=rng.choice([None, rate]),
        )

    async def _put(self, queue: str, settings: messages.QueueSettings) -> bool:
        settings = replace(settings, **asdict(self.around.limits.quotas.get(queue, Quota())))
        answer = await self.ask(
            "PUT", f"/v1/queues/{queue}", settings, kind=messages.QueueDetails, retry_for_s=3.0
        )
        if not isinstance(answer, messages.QueueDetails):
            return False
        self.around.log("configured", queue, settings.state, answer.version)
        return True


async def set_quotas(client: Client) -> None:
    """Give the queues their quotas, which stay. Some work may have been accepted before."""
    for queue, quota in client.around.limits.quotas.items():
        await asyncio.sleep(client.rng.choice([0, 0, 2]))
        update = messages.QueueUpdate(**asdict(quota))
        answer = await client.insist("PATCH", f"/v1/queues/{queue}", messages.QueueDetails, update)
        if isinstance(answer, messages.Problem):
            client.expect_full(answer, f"the quota of {queue}")


class LimitsChecker:
    """Checks the leases in one node's state after each entry that it applies."""

    def __init__(self) -> None:
        self.examined = 0
        """Leases granted in queues with settings."""
        self._granted: defaultdict[str, dict[int, int]] = defaultdict(dict)
        """By token, log times of a queue's starts since its count began."""
        self._rates: dict[str, RateLimit | None] = {}
        self._changes = 0
        self._were_idle: set[Execution] = set()
        self._level = 0

    def find_violations(
        self, state: StateMachine, index: int, entry: bytes, applied: ApplyResult
    ) -> Iterator[str]:
        """Return the violations after the entry at `index`.

        A queue that this entry changed is skipped, because running jobs go on (guides/queues.md).
        """
        self._follow_changes(state, list(applied.queues))
        if any(self._granted.values()):
            pairs = list(zip(decode_entry(entry).operations, applied.results, strict=True))
            for token in unstarted_tokens(pairs):
                for starts in self._granted.values():
                    starts.pop(token, None)
        granted: defaultdict[str, list[Execution]] = defaultdict(list)
        for token, execution in state.leased.items():
            if token // NUMBERED_PER_ENTRY == index and not execution.job.options.workflow:
                granted[execution.job.queue].append(execution)
        for queue, new in granted.items():
            if queue not in applied.queues:
                self.examined += len(new)
                for complaint in self._judge(state, queue, new):
                    yield f"limits: {queue}: {complaint}"
        self._were_idle = {one for one in state.leased.values() if one.is_idle}
        self._level = state.level

    def _follow_changes(self, state: StateMachine, queues: list[str]) -> None:
        """Forget the starts of the queues whose counts may start again."""
        if state.counters.configured - self._changes != len(set(queues)):
            self._granted.clear()  # a snapshot, or several changes of one queue, may hide a gap
        self._changes = state.counters.configured
        before = self._rates
        self._rates = {name: one.settings.rate_limit for name, one in state.configured.items()}
        for queue in queues:
            if not counts_alike(before.get(queue), self._rates.get(queue)):
                self._granted.pop(queue, None)

    def _judge(self, state: StateMachine, queue: str, new: list[Execution]) -> Iterator[str]:
        configured = state.configured.get(queue)
        settings = DEFAULT_QUEUE_SETTINGS if configured is None else configured.settings
        of_queue = (one for one in state.leased.values() if one.job.queue == queue)
        # Only the steps of a scheduled workflow count (reference/protocol/workflows.md).
        of_queue = (one for one in of_queue if not one.job.options.workflow)
        # An idle lease does not count (reference/protocol/durable-tasks.md). It may have returned,
        # or been made active, later in the same entry.
        held = [one for one in of_queue if not (one.is_idle or one in self._were_idle)]
        keys = Counter(one.job.options.concurrency_key for one in held)
        if settings.state == "paused":
            yield f"{len(new)} are handed out while it is paused"
        if 0 < settings.max_concurrency < len(held):
            yield f"{len(held)} are leased, and {settings.max_concurrency} may be"
        # The entry that raises the level may have granted its leases before that.
        most = settings.max_concurrency_per_key or int(self._level >= ONE_PER_KEY)
        for key in {one.job.options.concurrency_key for one in new} - {""}:
            if 0 < most < keys[key]:
                yield f"{keys[key]} of key {key} are leased, and {most} may be"
        rate = settings.rate_limit
        if rate is not None and (tokens := [one.token for one in new if _is_start(one)]):
            self._granted[queue] |= dict.fromkeys(tokens, state.log_time_ms)
            times = self._granted[queue].values()
            for at, since_ms in enumerate(times):
                passed_ms = max(state.log_time_ms - since_ms, 0)
                if len(times) - at > _most_starts(rate, passed_ms):
                    yield f"{len(times) - at} start in {passed_ms} ms"
                    break


def _is_start(execution: Execution) -> bool:
    """Judge by the attempts, not by the flag that the limit itself uses.

    A rate counts no resumption (reference/edge-cases/queues.md), and no clean-up
    (reference/edge-cases/durable-tasks.md).
    """
    earlier = [one for one in execution.attempts[:-1] if one.outcome is not Outcome.RELEASED]
    return not (execution.cleans_up or (earlier and earlier[-1].outcome is Outcome.SUSPENDED))


def _most_starts(rate: RateLimit, passed_ms: int) -> float:
    if rate.burst:
        return rate.burst + passed_ms * rate.executions / rate.per_ms
    return rate.executions if passed_ms < rate.per_ms else math.inf
