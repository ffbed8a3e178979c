"""A claim request, and the callers that wait for its response.

A retry of a claim joins the original as another listener. Each listener has its own deadline, at
which it gets an empty response. A claim stays in line while it has a listener.
"""

# Compiled with mypyc.

from typing import Final

from timeball.cluster.dispatch.leases.tracker import Lease
from timeball.cluster.runtime.inline_future import InlineFuture
from timeball.wheel import NOTHING, Tasks, Timer


class ClaimRequest:
    """The parameters of a claim. Durations are in milliseconds."""

    def __init__(
        self,
        *,
        queue: str,
        worker: str,
        request_id: str,
        max_executions: int,
        wait_ms: int,
        lease_ms: int,
        offered: frozenset[str] = NOTHING,
        prefetch: bool = False,
        tasks: Tasks = None,
        share: int = 0,
        ahead: bool = False,
        code: str = "",
        batches: bool = False,
        apps: frozenset[str] = NOTHING,
        forward_id: str = "",
    ) -> None:
        self.queue: Final = queue
        self.worker: Final = worker
        self.request_id: Final = request_id
        self.max_executions: Final = max_executions
        self.wait_ms: Final = wait_ms
        self.lease_ms: Final = lease_ms
        self.offered: Final = offered
        """The worker's tags. The claim gets executions whose required tags are among them."""
        self.prefetch: Final = prefetch
        """Whether the worker may buffer executions, and therefore wants reserved leases."""
        self.tasks: Final = tasks
        self.share: Final = share
        """Beyond this many executions, the claim takes only an equal share with other waiting
        workers. 0: it takes all that it can."""
        self.ahead: Final = ahead
        """Whether the worker accepts executions before they are due, and waits for that itself."""
        self.code: Final = code
        """The hash of the worker's tasks and their parameters; see `declines`."""
        self.batches: Final = batches
        """Whether a whole batch counts as one execution."""
        self.apps: Final = apps
        self.forward_id: Final = forward_id
        """A follower's name for this one request, which no repeat shares. Empty if it is direct."""
        self.offer: Final[object] = offered if tasks is None else (offered, tasks)
        """Equal for claims that can take the same executions."""

    # The dispatcher uses it to add what the leader derives: the tags of apps and of declines, and
    # the task names of a version.
    def offering(self, offered: frozenset[str], tasks: Tasks) -> ClaimRequest:
        """Return a copy with other tags and tasks."""
        return ClaimRequest(
            queue=self.queue, worker=self.worker, request_id=self.request_id,
            max_executions=self.max_executions, wait_ms=self.wait_ms, lease_ms=self.lease_ms,
            offered=offered, prefetch=self.prefetch, tasks=tasks, share=self.share,
            ahead=self.ahead, code=self.code, batches=self.batches, apps=self.apps,
            forward_id=self.forward_id,
        )  # fmt: skip

    def has_task(self, task: str) -> bool:
        """Whether the claim may get a job with this task ("": none)."""
        tasks = self.tasks
        return tasks is None or not task or task in tasks

    def share_of(self, count: int, workers: int) -> int:
        """Return how many of `count` executions to take, if this many workers wait for them."""
        # A prefetching worker asks for more than it can start. Without an equal division, it would
        # buffer a whole burst while the others idle (decision 0028).
        return max(self.share, -(-count // workers)) if self.share and workers > 1 else count


class Listener(InlineFuture[list[Lease]]):
    """One caller waiting for a claim's response."""

    __slots__ = ("deadline_ms", "forward_id", "timer")

    def __init__(self, deadline_ms: int, forward_id: str = "") -> None:
        super().__init__()
        self.forward_id = forward_id
        self.deadline_ms = deadline_ms
        """When the wait ends, on the monotonic clock. A claim that is bound by then still gets its
        result.
        """
        self.timer: Timer | None = None


class Waiter:
    """One claim with all its listeners."""

    __slots__ = ("early", "in_line", "is_outdated", "listeners", "place", "request")

    def __init__(self, request: ClaimRequest) -> None:
        self.request = request
        self.listeners: list[Listener] = []
        self.in_line = False
        """Whether the claim waits for work. Otherwise it is bound or answered."""
        # An offer is computed when its claim arrives. After a drain or a decline, an empty response
        # makes the worker claim again, with a new one.
        self.is_outdated = False
        """Its offer has changed while it was bound, so it must not wait again."""
        self.early: list[Lease] | None = None
        """Its leases, if they were granted before they are due."""
        self.place = 0
        """Position in line; lower goes first."""
