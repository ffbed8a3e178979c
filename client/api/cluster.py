"""Client methods for the cluster's events, state, backups and snapshots."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from os import PathLike
from pathlib import Path

from timeball.client import messages
from timeball.client.api.backup import download_backup
from timeball.client.api.base import BaseClient, segment
from timeball.client.messages import Consistency
from timeball.client.transport.flow import Call, Repeat
from timeball.client.transport.sse import EventFollower, stream_query


class ClusterCalls(BaseClient):
    """The cluster methods of `Client`."""

    async def events(
        self,
        *,
        after: str | int | None = None,
        queue: str | None = None,
        job: str | None = None,
        task: str | None = None,
        types: Sequence[str] = (),
        states: Sequence[str] = (),
        follow: bool = True,
    ) -> AsyncGenerator[messages.Event, None]:
        """Iterate over the state changes of executions and jobs, each once and in order.

        If a node fails or is silent for 15 s, the stream continues on another; the client's
        `timeout_ms` limits each reconnect. To leave early, close the iterator
        (`contextlib.aclosing`).

        Args:
            after: Start after this event id or log index (such as `seen_index`). "oldest" starts at
                the oldest retained event. Default: now.
            queue: Only events of this queue.
            job: Only events of the job with this id.
            task: Only events of this task's jobs.
            types: Only these types, such as "execution.failed", or prefixes, such as "job".
            states: Only events that leave an execution in one of these states, such as "dead".
            follow: If False, stop after the latest event instead of waiting for more.

        Raises:
            EventsGone: No node retains the next event. This can also happen after a reconnect. Read
                the current state and follow from there.
            Unavailable: No node could be reached.
            Overloaded: The nodes accept no more streams.
        """
        query = stream_query(after, queue, job, tuple(types), tuple(states), follow)
        query["task"] = task or ""
        following = EventFollower(self._transport, self._policy, query, self.timeout_ms)
        async with aclosing(following.events(follow)) as events:
            async for event in events:
                yield event

    async def cluster(
        self, *, digest: bool = False, consistency: Consistency = "applied", min_index: int = 0
    ) -> messages.ClusterView:
        """Return the cluster's state as one node sees it. `digest` adds a hash of that state."""
        query = {"digest": "true" if digest else None, **self._freshness(consistency, min_index)}
        return await self._get("/v1/cluster", messages.ClusterView, **query)

    async def node_statuses(self) -> messages.NodeStatusList:
        """Return every node's own status, including its version and free disk space."""
        return await self._get("/v1/cluster/nodes", messages.NodeStatusList)

    async def findings(self) -> messages.FindingList:
        """Return what needs attention."""
        return await self._get("/v1/attention", messages.FindingList)

    async def replacement(self, node: str) -> messages.Replacement:
        """Return the catch-up progress of a node with a new disk. Raises `NotFound`."""
        return await self._get(f"/v1/cluster/nodes/{segment(node)}", messages.Replacement)

    async def repair_time(self) -> messages.TimeRepaired:
        """Move the cluster's log time back to the present after wrong clocks pushed it ahead.

        Safe to repeat. Raises `Conflict` while the clocks disagree or a node is not upgraded.
        """
        path = "/v1/cluster/repair-time"
        return await self._call(
            Call("POST", path, messages.TimeRepaired, writes=True, repeat=Repeat.ALWAYS_SAFE)
        )

    async def backup(
        self,
        path: str | PathLike[str],
        *,
        overwrite: bool = False,
        progress: Callable[[int, int], None] | None = None,
        archive: bool | None = None,
    ) -> messages.BackupInfo:
        """Save a backup that contains every write acknowledged before this call.

        The file appears, with mode 0600, only when it is complete and verified. The client's
        `timeout_ms` limits the search for a node, not the download. Writing and syncing the file
        block the calling thread. Needs an admin key if authentication is on.

        Args:
            path: The file to write.
            overwrite: Whether to replace an existing file.
            progress: Called with the number of jobs received and the total number.
            archive: Whether to include the node's archive, which has the dead letters and other
                finished executions that have left memory. Default: if the node keeps one.

        Raises:
            OSError: The file cannot be written; `FileExistsError` if it exists.
            Unavailable: No node has a quorum and a whole archive, or three downloads failed.
            Conflict: `archive` is True, but the node keeps none.
        """
        return await download_backup(
            self._transport, self._policy, self.timeout_ms, Path(path),
            overwrite=overwrite, progress=progress, archive=archive,
        )  # fmt: skip

    async def take_snapshot(self) -> messages.SnapshotBegun:
        """Make the responding node write a snapshot. To choose the node, use a single URL.

        Raises `Conflict` if that node is already writing one.
        """
        call = Call("POST", "/v1/cluster/snapshot", messages.SnapshotBegun, writes=False)
        return await self._call(call)
