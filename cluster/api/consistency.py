"""How fresh a read must be: the query parameters that every read takes, and the wait for them."""

from __future__ import annotations

from timeball.client.errors import InvalidRequest, NotFound
from timeball.client.messages import MAX_INDEX
from timeball.cluster.api.handler import Deferred, HandlerResult
from timeball.cluster.api.query import parse_choice
from timeball.cluster.api.router import Route
from timeball.cluster.http.messages import Request, Response
from timeball.cluster.raft.interface import Replica

FRESHNESS = ("consistency", "min_index")
CONSISTENCIES = ("applied", "strong")


async def wait_until_fresh(parameters: dict[str, str], replica: Replica) -> None:
    """Return once this node's state is as fresh as asked for; look at it in the same turn.

    Raises InvalidRequest naming the parameter, before any waiting, and what `Replica.read` raises.
    """
    strong = parse_choice(parameters, "consistency", CONSISTENCIES) == "strong"
    min_index = parse_min_index(parameters)
    if strong or min_index > replica.applied_index:
        await replica.read(min_index, strong=strong)


def confirming_not_found(route: Route, replica: Replica) -> Route:
    """Return a read's route such that it responds 404 only from up-to-date state.

    A follower is always a moment behind, and a deposed leader may not know it yet. So a read
    that finds nothing is repeated as a strong read, and fails as one does. Reads that find
    their object pay nothing.
    """

    async def attempt(request: Request) -> HandlerResult | Response:
        response = route.handler(request)
        assert not isinstance(response, Deferred), "reads are coroutines"
        return await response

    async def handle(request: Request) -> HandlerResult | Response:
        try:
            return await attempt(request)
        except NotFound:
            if "consistency=strong" in request.query.split("&"):
                raise
        await replica.read(0, strong=True)
        return await attempt(request)

    return Route(
        method=route.method,
        pattern=route.pattern,
        handler=handle,
        plain=route.plain,
        prefers_leader=route.prefers_leader,
    )


def parse_min_index(parameters: dict[str, str]) -> int:
    """The position of the log that must be applied; 0 when any will do."""
    text = parameters.get("min_index")
    if text is None:
        return 0
    if text.isascii() and text.isdigit() and len(text) <= 16 and int(text) <= MAX_INDEX:
        return int(text)
    raise InvalidRequest.at(
        "min_index", f"expected an integer from 0 to {MAX_INDEX}, got {text[:50]!r}"
    )
