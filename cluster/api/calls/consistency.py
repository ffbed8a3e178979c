"""Read consistency: the `min_index` and `consistency` parameters, and the wait that they imply."""

from typing import get_args

from timeball.client.errors import NotFound, Unavailable
from timeball.client.messages import MAX_INDEX, Consistency
from timeball.cluster.api.encoding.handler_results import Handler, HandlerResult, respond
from timeball.cluster.api.errors.problems import ELECTION_MS
from timeball.cluster.http.messages import Request, Response
from timeball.cluster.raft.errors import NotCaughtUp, NotConfirmed
from timeball.cluster.raft.interface import Replica
from timeball.cluster.raft.observer import Applied, Observer
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.wire.query import Parameter, QueryString, number_parameter

_MIN_INDEX = number_parameter(
    "min_index", range(MAX_INDEX + 1), "Wait until the node has applied the log up to this index."
)
CONSISTENCY = (
    _MIN_INDEX,
    Parameter(
        "consistency",
        Consistency,
        "`applied`: read the node's current state, which may lag. `strong`: include every write"
        " that was acknowledged before this request.",
        default="applied",
    ),
)
"""Accepted by every read."""


class CatchUp(Observer):
    """Keeps a node that has just started from serving a state older than it has served before.

    It starts from its snapshot, and learns only from a leader how much of its log is committed.
    A node that has unloaded its state starts over in the same way.
    """

    def __init__(self, replica: Replica, state: StateMachine) -> None:
        self._replica = replica
        self._state = state
        self._index: int | None = None
        """An index that covers everything committed before the start, once one is known."""

    def on_applied(self, index: int, term: int, entry: bytes, applied: Applied) -> None:  # noqa: ARG002
        """A leader knows all that was committed once it has committed an entry of its own term."""
        if self._index is None and term == self._replica.term:
            self._index = self._replica.known_commit_index

    async def wait(self) -> None:
        """Wait briefly unless the node has caught up. Raises Unavailable."""
        replica = self._replica
        if self._state.is_unloaded:
            self._index = None
        if self._index is not None and replica.applied_index >= self._index:
            return
        try:
            # With a known index, waiting for it is enough, and needs no quorum. Without one, a
            # strong read gets it from the leader.
            await replica.read(self._index or 0, strong=self._index is None)
        except (NotConfirmed, NotCaughtUp) as error:
            cause = error.reason if isinstance(error, NotConfirmed) else str(error)
            raise Unavailable(
                f"this node has not caught up since it started ({replica.obstacle or cause}): "
                "retry, and check that a majority of the nodes is running",
                retry_after_ms=ELECTION_MS,
            ) from error
        self._index = replica.applied_index


async def wait_until_fresh(query: QueryString, replica: Replica) -> None:
    """Wait until this node's state is as fresh as the query requires.

    The caller must read the state before its next await. Raises InvalidRequest before any
    waiting, and whatever `Replica.read` raises.
    """
    strong = query.choice("consistency", get_args(Consistency)) == "strong"
    min_index = query.number(_MIN_INDEX)
    if strong or min_index > replica.applied_index:
        await replica.read(min_index, strong=strong)


def refusing_after_unload(handler: Handler, state: StateMachine) -> Handler:
    """Wrap a read's handler, which would find no jobs if the state were unloaded while it waits."""

    async def handle(request: Request) -> HandlerResult | Response:
        unloads = state.unloads
        result = await respond(handler, request)
        if state.unloads != unloads:
            detail = "this node has begun to install a snapshot from the leader: retry"
            raise Unavailable(detail, retry_after_ms=ELECTION_MS)
        return result

    return handle


def confirming_not_found(handler: Handler, replica: Replica) -> Handler:
    """Wrap a read's handler so that it responds 404 only from up-to-date state.

    A follower is always a moment behind, and a deposed leader may not know it yet. So a read
    that finds nothing is repeated as a strong read, and fails as one does. Reads that find
    their object pay nothing.
    """

    async def handle(request: Request) -> HandlerResult | Response:
        try:
            return await respond(handler, request)
        except NotFound:
            # A strong read has seen the current state already.
            if "consistency=strong" in request.query.split("&"):
                raise
        await replica.read(0, strong=True)
        # Only endpoints of the kind `read` are wrapped, so running one twice changes nothing.
        return await respond(handler, request)

    return handle
