"""Observes a run in progress by polling the workers' histories and each node's status."""

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from pathlib import Path
from typing import Any

from timeball.bench.harness.worker_process import WorkerProcess
from timeball.bench.verify.history import (
    Event,
    FinalState,
    HistoryReader,
    LeaderObserved,
    Recorder,
    WorkerReady,
    history_files,
)
from timeball.client import Client, TimeballError
from timeball.client.messages import ClusterView
from timeball.cluster.dev.local_cluster import LocalCluster
from timeball.cluster.dev.timeouts import waiting_for

POLL_S = 0.02
"""How often a condition is checked."""
IDLE_POLL_S = 0.1
ELECTION_S = 15.0
PAGE_SIZE = 500
"""Page size for listing the final state."""
ANSWER_MS = 600
"""A node that takes longer than this to return its status counts as silent."""


class Watch:
    """Follows the histories of a run as they grow."""

    def __init__(self, directory: Path, timeout_s: float) -> None:
        self._directory = directory
        self._timeout_s = timeout_s
        self._readers: dict[Path, HistoryReader] = {}
        self._events: list[Event] = []

    async def event[E: Event](self, what: str, kind: type[E], matches: Callable[[E], bool]) -> E:
        """Wait for an event (earlier ones count); raises WaitTimedOut."""
        checked = 0
        async with waiting_for(what, self._timeout_s):
            while True:
                for path in history_files(self._directory):
                    self._events += self._readers.setdefault(path, HistoryReader(path)).read()
                for event in self._events[checked:]:
                    if isinstance(event, kind) and matches(event):
                        return event
                checked = len(self._events)
                await asyncio.sleep(POLL_S)

    async def ready(self, *workers: WorkerProcess) -> None:
        """Wait until these workers are about to claim; raises WaitTimedOut."""
        for name in (worker.name for worker in workers):
            await self.event(f"{name} to start working", WorkerReady, _is_from(name))


def _is_from(source: str) -> Callable[[Event], bool]:
    return lambda event: event.source == source


class Nodes:
    """Queries each node directly, without failover."""

    def __init__(self, clients: dict[str, Client], recorder: Recorder) -> None:
        self._clients = clients
        self._recorder = recorder

    async def view(self, name: str, *, digest: bool = False) -> ClusterView | None:
        """Return a node's view of the cluster, or None if it does not respond."""
        try:
            return await self._clients[name].cluster(digest=digest)
        except TimeballError:
            return None

    async def snapshot(self, name: str) -> None:
        """Start a snapshot on a node, unless it is unreachable or already writing one."""
        with contextlib.suppress(TimeballError):
            await self._clients[name].take_snapshot()

    async def leader(self, *, above_term: int = 0) -> ClusterView:
        """Wait for a serving leader in a later term, and record it."""
        async with waiting_for("the nodes to elect a leader", ELECTION_S):
            while (view := await self._first_leader(above_term)) is None:  # noqa: ASYNC110
                await asyncio.sleep(POLL_S)
        self._recorder.record(LeaderObserved(leader=view.node, term=view.term))
        return view

    async def _first_leader(self, above_term: int) -> ClusterView | None:
        """Query all nodes at once and return the first leader, so a dead node causes no delay."""
        async with running(*map(self.view, self._clients)) as queries:
            for answer in asyncio.as_completed(queries):
                view: ClusterView | None = await answer
                # A new leader answers before it serves. `above_term` excludes one that was deposed,
                # and does not know it yet.
                if view and view.role == "leader" and view.serving and view.term > above_term:
                    return view
        return None

    async def agreed(self, timeout_s: float) -> list[ClusterView]:
        """Return views with digests once all nodes are at one index, or when time runs out."""
        # A timeout is no error here: the rule `replicas` reports the last views as they are.
        views: list[ClusterView] = []
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while True:
                    queries = (self.view(name, digest=True) for name in self._clients)
                    views = [view for view in await asyncio.gather(*queries) if view is not None]
                    # Digests can be compared only at the same log index.
                    indexes = {view.applied_index for view in views}
                    if len(views) == len(self._clients) and len(indexes) == 1:
                        break
                    await asyncio.sleep(POLL_S)
        return views

    async def idle(self, timeout_s: float) -> None:
        """Wait until no execution is scheduled, leased or running."""
        async with waiting_for("all executions to finish", timeout_s):
            while any(one.scheduled + one.leased for one in (await self.leader()).queues):  # noqa: ASYNC110
                await asyncio.sleep(IDLE_POLL_S)

    async def final_state(self, client: Client, agree_s: float) -> FinalState:
        """Read the cluster's final state. Nodes get `agree_s` to reach the same index."""
        return FinalState(
            # The time is taken before the listings: the rules expect only what was due before it.
            asked_us=self._recorder.clock_us(),
            nodes=await self.agreed(agree_s),
            expected_nodes=len(self._clients),
            jobs=[job async for job in client.jobs(page_size=PAGE_SIZE)],
            executions=[e async for e in client.executions(page_size=PAGE_SIZE)],
            workflows=[await client.workflow(one.workflow_id) async for one in client.workflows()],
        )


@contextlib.contextmanager
def client_credentials(cluster: LocalCluster) -> Iterator[None]:
    """Give the clients of this process and of its children the cluster's URLs, CA and key."""
    before = dict(os.environ)
    # A client refuses to start if both this variable and TIMEBALL_API_KEY are set.
    os.environ.pop("TIMEBALL_API_KEY_FILE", None)
    os.environ.update(cluster.client_environment, TIMEBALL_URLS=",".join(cluster.urls))
    try:
        yield
    finally:
        os.environ.clear()
        os.environ.update(before)


@contextlib.asynccontextmanager
async def running(*work: Coroutine[Any, Any, Any]) -> AsyncIterator[list[asyncio.Task[Any]]]:
    """Run tasks during a block, which may add more to the list. Its end cancels and awaits them."""
    tasks = [asyncio.create_task(each) for each in work]
    try:
        yield tasks
    finally:
        for task in tasks:
            task.cancel()
        # This discards the tasks' errors. A caller that needs them awaits its tasks in the block.
        await asyncio.gather(*tasks, return_exceptions=True)
