"""Tries the parked runs of a queue again when its workers' code changes, as in a rollback.

Only the leader knows the workers. It keeps nothing in the state: a new leader hears of all workers
as new ones, and so tries every parked run once. The runs' own backoff covers whatever this misses.
"""

import asyncio
from contextlib import suppress
from typing import Final

from timeball.cluster.dispatch.worker_registry import Presence
from timeball.cluster.raft.errors import ConsensusError
from timeball.cluster.services.node import Services, all_results
from timeball.cluster.state.model.records import Execution, ExecutionState
from timeball.cluster.state.schema.bulk import WAKE_PARKED
from timeball.cluster.state.schema.operations import ActOnExecution

CHECK_INTERVAL_S: Final = 2.0
BATCH: Final = 100
"""The next runs are woken once these are claimed, so no other job waits behind more of them."""
MAX_BATCH_S: Final = 5.0
"""The runs of a batch may never be claimed, as when they wait for a limit."""
_POLL_S: Final = 0.01
_MAX_CODES: Final = 10_000


class _Codes:
    """The code that a queue's workers have run since it has got its parked runs.

    A worker that replaces its processes after some jobs is absent for a moment each time. If that
    woke the runs, their tries would cause the next replacement.
    """

    def __init__(self, workers: list[Presence]) -> None:
        self._listed = set(workers)
        self._known = set(map(_code_of, workers))
        self._awaited = set(self._known)
        """The code whose departure has yet to wake the runs."""

    def have_changed(self, workers: list[Presence]) -> bool:
        """Whether the runs should be tried with these workers."""
        # A new process may claim just before it describes itself.
        present = {
            _code_of(one) for one in workers if one.source is not None or one in self._listed
        }
        self._listed = set(workers)
        if not present:
            return False
        # A departure counts too: in a rolling deploy, an old worker may get a run again.
        has_departed = not self._awaited <= present
        self._awaited &= present
        if present <= self._known:
            return has_departed
        self._known = present | self._known if len(self._known) < _MAX_CODES else present
        self._awaited = set(present)
        return True


def _code_of(worker: Presence) -> object:
    # Without a hash, each process counts as other code. A name may be reused: a worker that has
    # signed off gets a new entry, and one that was killed has its starts counted.
    return worker.source or (worker, worker.starts)


class ParkedRuns:
    """Watches the queues that have parked runs. Call `check` only on the active leader."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._watchers: dict[str, asyncio.Task[None]] = {}

    def check(self) -> None:
        """Begin to watch each queue that has got its first parked run."""
        for queue in self._services.state.durable.parked:
            if queue not in self._watchers:
                watching = self._watch(queue, _Codes(self._workers(queue)))
                self._watchers[queue] = asyncio.get_running_loop().create_task(watching)

    def stop(self) -> None:
        """Stop at the end of the term."""
        for watcher in self._watchers.values():
            watcher.cancel()
        self._watchers = {}

    def _workers(self, queue: str) -> list[Presence]:
        return self._services.dispatcher.workers().of_queue(queue)

    async def _watch(self, queue: str, codes: _Codes) -> None:
        clock = asyncio.get_running_loop().time
        is_due = False
        while queue in self._services.state.durable.parked:
            began_s = clock()
            is_due |= codes.have_changed(self._workers(queue))
            if is_due:
                with suppress(ConsensusError):  # the next check begins again
                    await self._wake_all(queue)
                    is_due = False
            # Workers that come and go all day must not spend all their time on parked runs.
            await asyncio.sleep(max(CHECK_INTERVAL_S, clock() - began_s))
        del self._watchers[queue]

    async def _wake_all(self, queue: str) -> None:
        services = self._services
        clock = asyncio.get_running_loop().time
        parked = list(services.state.durable.parked[queue])
        for start in range(0, len(parked), BATCH):
            batch = [one for one in parked[start : start + BATCH] if one.parked is not None]
            wakes = [ActOnExecution(one.job.id, one.nominal_ms, WAKE_PARKED) for one in batch]
            await all_results([services.propose(wake) for wake in wakes])
            until_s = clock() + MAX_BATCH_S
            await asyncio.sleep(0)
            while any(map(_is_woken, batch)) and clock() < until_s:  # noqa: ASYNC110
                await asyncio.sleep(_POLL_S)


def _is_woken(execution: Execution) -> bool:
    is_waiting = execution.state is ExecutionState.SCHEDULED and execution.parked is not None
    return is_waiting and not execution.suspended
