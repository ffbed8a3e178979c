"""A client that pauses the whole cluster, and a checker of the leases meanwhile."""

import asyncio
import random
from collections import Counter
from collections.abc import Iterator

from support.sim.checks.entries import unwrapped
from support.sim.clients.base import Client, Environment
from timeball.client import messages
from timeball.cluster.state.machine import ApplyResult, StateMachine
from timeball.cluster.state.schema.operations import (
    NUMBERED_PER_ENTRY,
    ActOnExecution,
    CancelJobs,
    Claim,
    EarlyClaim,
    SetClusterPaused,
    SkipExpired,
    decode_entry,
)
from timeball.cluster.state.schema.results import ItemResult


class Maintainer(Client):
    """Pauses and resumes the cluster until the end of the run, and leaves it resumed."""

    def __init__(self, around: Environment, name: str, rng: random.Random) -> None:
        super().__init__(around, name, rng)
        self.ended = asyncio.Event()
        self.process.start(self._maintain())

    async def _maintain(self) -> None:
        around, rng = self.around, self.rng
        mean_s = rng.choice([1.5, 8])
        while True:
            await asyncio.sleep(min(rng.expovariate(1 / mean_s), 10))
            if around.true_ms() >= around.ends_ms:
                break
            is_paused = await self._switch("pause")
            around.cluster_paused.set()
            await asyncio.sleep(rng.choice([0, 0.02, 0.3, 1.5, 4]))
            around.cluster_paused.clear()
            view = await self.insist("GET", "/v1/cluster?consistency=strong", messages.ClusterView)
            # After a lost request, an old resume may take effect late.
            if is_paused and view.pause is None and not self.doubts:
                around.violated("cluster pause: it was acknowledged, and is lost")
            await self._switch("resume")
        if self.doubts:  # a lost request may yet pause it
            while not around.is_calm:  # noqa: ASYNC110
                await asyncio.sleep(0.5)
            await self._switch("resume")
        self.ended.set()

    async def _switch(self, verb: str) -> bool:
        answer = await self.insist("POST", f"/v1/cluster/{verb}", messages.ClusterPauseChanged)
        if isinstance(answer, messages.Problem):
            self.around.violated(f"cluster pause: {verb} was refused: {answer.detail}")
        self.around.log("cluster", verb)
        return isinstance(answer, messages.ClusterPauseChanged)


class PauseChecker:
    """Checks the leases in one node's state after each entry that it applies."""

    def __init__(self, counts: Counter[str]) -> None:
        self._counts = counts
        self._index = 0
        self._before: dict[int, bool] | None = None
        """If the cluster was paused after the previous entry: whether each lease was idle."""

    def find_violations(
        self, state: StateMachine, index: int, entry: bytes, applied: ApplyResult
    ) -> Iterator[str]:
        """Return the violations of the entry at `index`."""
        before = self._before if applied.previous == self._index else None  # or it was installed
        self._index, self._before = index, None
        if state.cluster_paused_ms:
            # Only the steps of a scheduled workflow wait (reference/protocol/workflows.md).
            leased = state.leased.items()
            self._before = {token: x.is_idle for token, x in leased if not x.job.options.workflow}
        if before is None and self._before is None:
            return
        self._counts["entries in a cluster pause"] += 1
        operations = [unwrapped(one) for one in decode_entry(entry).operations]
        switches = [at for at, one in enumerate(operations) if isinstance(one, SetClusterPaused)]
        for at, operation in enumerate(operations):
            precedes = before is not None and all(at < switch for switch in switches)
            follows = self._before is not None and all(at > switch for switch in switches)
            if isinstance(operation, Claim | EarlyClaim) and (precedes or follows):
                self._counts["claims in a cluster pause"] += 1
                result = applied.results[at]
                tokens = result if isinstance(result, list) else [result]
                if any(token // NUMBERED_PER_ENTRY == index for token in tokens):
                    yield "cluster pause: a claim is granted"
        if before is not None and not switches:
            yield from self._check_cleanups(state, operations, applied)
            yield from self._compare(before)

    def _check_cleanups(self, state: StateMachine, operations, applied) -> Iterator[str]:
        for operation, result in zip(operations, applied.results, strict=True):
            is_single = isinstance(operation, ActOnExecution) and operation.kind != "run_now"
            if is_single or isinstance(operation, CancelJobs):
                self._counts["cancellations in a cluster pause"] += 1
            elif isinstance(operation, SkipExpired):
                for name, verdict in zip(operation.executions, result, strict=True):
                    ended = state.execution(*name) if verdict is ItemResult.ACCEPTED else None
                    if ended is not None and ended.cancel_requested:
                        yield f"cluster pause: the clean-up of {name} has expired"

    def _compare(self, before: dict[int, bool]) -> Iterator[str]:
        """Find what any operation has started."""
        if self._before is None:
            yield "cluster pause: it has ended without a resume"
        for token, is_idle in (self._before or {}).items():
            if token not in before:
                yield f"cluster pause: lease {token} is granted"
            elif before[token] and not is_idle:
                yield f"cluster pause: the idle lease {token} goes on"
