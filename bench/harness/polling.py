"""Observes a run in progress by polling the workers' histories and each node's status."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import TypeVar

from timeball.bench.verify.history import (
    AnyEvent,
    Event,
    FinalState,
    HistoryReader,
    LeaderObserved,
    Recorder,
)
from timeball.client.api.client import Client
from timeball.client.errors import TimeballError
from timeball.client.messages import ClusterView
from timeball.cluster.dev.local_cluster import LocalCluster
from timeball.cluster.dev.time_limits import in_time, waiting_for

POLL_S = 0.02
"""How often a condition is checked."""
IDLE_POLL_S = 0.1
PAGE_SIZE = 500
"""Page size for listing the final state."""
ANSWER_MS = 600
"""A node that takes longer than this to return its status counts as silent."""

E = TypeVar("E", bound=Event)


class Watch:
    """Follows history files as they grow."""

    def __init__(self) -> None:
        self._readers: list[HistoryReader] = []
        self.events: list[AnyEvent] = []

    def follow(self, path: Path) -> None:
        """Follow one more file."""
        self._readers.append(HistoryReader(path))

    def refresh(self) -> None:
        """Read new events."""
        for reader in self._readers:
            self.events.extend(reader.read())

    async def event(
        self, what: str, kind: type[E], matches: Callable[[E], bool], timeout_s: float
    ) -> E:
        """Wait for an event (earlier ones count); raises WaitTimedOut."""

        async def look() -> E:
            checked = 0
            while True:
                self.refresh()
                for event in self.events[checked:]:
                    if isinstance(event, kind) and matches(event):
                        return event
                checked = len(self.events)
                await asyncio.sleep(POLL_S)

        return await in_time(what, look(), timeout_s)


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

    async def views(self, *, digest: bool = False) -> list[ClusterView]:
        """Return the views of all nodes that respond."""
        views = await asyncio.gather(*(self.view(name, digest=digest) for name in self._clients))
        return [view for view in views if view is not None]

    async def snapshot(self, name: str) -> None:
        """Start a snapshot on a node, unless it is unreachable or already writing one."""
        with contextlib.suppress(TimeballError):
            await self._clients[name].take_snapshot()

    async def leader(self, *, above_term: int = 0, timeout_s: float = 15.0) -> ClusterView:
        """Wait for a serving leader in a later term, and record it."""
        async with waiting_for("the nodes to elect a leader", timeout_s):
            while (view := await self._first_leader(above_term)) is None:  # noqa: ASYNC110
                await asyncio.sleep(POLL_S)
        observed = LeaderObserved(**self._recorder.stamp(), leader=view.node, term=view.term)
        self._recorder.record(observed)
        return view

    async def _first_leader(self, above_term: int) -> ClusterView | None:
        """Query all nodes at once and return the first leader, so a dead node causes no delay."""
        queries = [asyncio.create_task(self.view(name)) for name in self._clients]
        try:
            for answer in asyncio.as_completed(queries):
                view = await answer
                if view and view.role == "leader" and view.serving and view.term > above_term:
                    return view
            return None
        finally:
            for task in queries:
                task.cancel()

    async def agreed(self, timeout_s: float) -> list[ClusterView]:
        """Return views with digests once all nodes are at one index, or when time runs out."""
        views: list[ClusterView] = []
        try:
            async with asyncio.timeout(timeout_s):
                while True:
                    views = await self.views(digest=True)
                    indexes = {view.applied_index for view in views}
                    if len(views) == len(self._clients) and len(indexes) == 1:
                        return views
                    await asyncio.sleep(POLL_S)
        except TimeoutError:
            return views

    async def caught_up(self, name: str, timeout_s: float) -> None:
        """Wait until a node has applied every committed entry."""

        async def look() -> None:
            while True:
                views = {view.node: view for view in await self.views()}
                highest = max((view.commit_index for view in views.values()), default=0)
                if name in views and len(views) > 1 and views[name].applied_index >= highest:
                    return
                await asyncio.sleep(POLL_S)

        await in_time(f"{name} to apply all committed entries", look(), timeout_s)

    async def idle(self, timeout_s: float) -> None:
        """Wait until no execution is scheduled, leased or running."""

        async def look() -> None:
            while True:
                leader = await self.leader()
                if not any(queue.scheduled + queue.leased for queue in leader.queues):
                    return
                await asyncio.sleep(IDLE_POLL_S)

        await in_time("all executions to finish", look(), timeout_s)


@contextlib.contextmanager
def client_credentials(cluster: LocalCluster) -> Iterator[None]:
    """Give the clients of this process and of its children the cluster's URLs, CA and key."""
    before = dict(os.environ)
    os.environ.pop("TIMEBALL_API_KEY_FILE", None)
    os.environ.update(cluster.client_environment, TIMEBALL_URLS=",".join(cluster.urls))
    try:
        yield
    finally:
        os.environ.clear()
        os.environ.update(before)


@asynccontextmanager
async def node_observer(
    urls: Mapping[str, str], recorder: Recorder, answer_ms: int = ANSWER_MS
) -> AsyncIterator[Nodes]:
    """Open a client for each node, given by name."""
    async with AsyncExitStack() as stack:
        clients = {
            name: await stack.enter_async_context(
                Client([url], timeout_ms=answer_ms, read_your_writes=False)
            )
            for name, url in urls.items()
        }
        yield Nodes(clients, recorder)


async def read_final_state(
    client: Client, nodes: Nodes, expected: int, asked_us: int, agree_s: float
) -> FinalState:
    """Read the cluster's final state. Nodes get `agree_s` to reach the same index."""
    views = await nodes.agreed(agree_s)
    return FinalState(
        asked_us=asked_us,
        jobs=[job async for job in client.jobs(page_size=PAGE_SIZE)],
        executions=[e async for e in client.executions(page_size=PAGE_SIZE)],
        nodes=views,
        expected_nodes=expected,
        workflows=[await client.workflow(one.workflow_id) async for one in client.workflows()],
    )
