"""`Destination`: where new jobs go, and through what their handles read and change them.

There are three: `ToCluster`, `writer.ToOutbox` and `at_commit.AtCommit`. The last two return
*provisional* ids, which the cluster does not know. So a handle first has its job located, and then
reads it, cancels it or sends it a message with an ordinary client.
"""

from typing import NamedTuple, Protocol

from timeball.client.api.client import Client
from timeball.client.api.creates import Creates
from timeball.client.api.sync_client import SyncClient, as_async
from timeball.client.messages import Duration, ExecutionView


class Located(NamedTuple):
    """The client for a job or workflow, its id in the cluster, and what is left of a wait."""

    client: Client
    id: str
    wait_ms: Duration


class Destination(Protocol):
    """Takes the jobs of one call, or finds the job of one id."""

    @property
    def is_blocking(self) -> bool:
        """Whether it serves a plain function. Its coroutines then never suspend."""

    @property
    def creates(self) -> Creates:
        """Takes new jobs: the client for `ToCluster`, and else the destination itself."""

    @property
    def client(self) -> Client | SyncClient:
        """Reaches the cluster that has the jobs, or will have them."""

    async def locate(
        self, given: str, wait_ms: Duration = 0, *, for_change: bool = False
    ) -> Located:
        """Find the job of a handle's id. Raises `NotCommitted` or `Unsent` if there is none yet.

        `wait_ms` is that of a caller who waits for the job. A change has a short limit of its own.
        """


class ToCluster:
    """Sends jobs at once, with a client of either kind."""

    def __init__(self, client: Client | SyncClient) -> None:
        self.client = client
        self.is_blocking = not isinstance(client, Client)
        self.creates = as_async(client)

    @property
    def stepped(self) -> Client:
        """The client's own state, which a `SyncClient` wraps."""
        return self.client if isinstance(self.client, Client) else self.client.stepped

    async def locate(
        self,
        given: str,
        wait_ms: Duration = 0,
        *,
        for_change: bool = False,  # noqa: ARG002
    ) -> Located:
        """Return the id as it is."""
        return Located(self.creates, given, wait_ms)


async def wait_for_job(destination: Destination, given: str, wait_ms: Duration) -> ExecutionView:
    """Like `Client.wait`, for an id that may be provisional."""
    client, found, left_ms = await destination.locate(given, wait_ms)
    return await client.wait(found, wait_ms=left_ms)
