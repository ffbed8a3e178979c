"""Progress messages for `timeball cluster replace`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from timeball.client.api.client import Client
from timeball.client.errors import NotFound, TimeballError
from timeball.client.messages import Replacement

POLL_S = 0.5


class ReplacementTimedOut(Exception):
    """The node did not become a voter in time. The message gives its last known status."""


def replacement_blocker(view: Replacement) -> str | None:
    """Return why the node must not be replaced now, or None if the others form a quorum."""
    if len(view.voters) >= view.quorum:
        return None
    voters = ", ".join(view.voters) or "none"
    return (
        f"cannot replace node {view.node} now: a quorum needs {view.quorum} other reachable "
        f"voters, but there are {len(view.voters)} ({voters}). Restore the other nodes with their "
        "existing disks first"
    )


def replacement_steps(view: Replacement) -> str:
    """Return the steps that the operator has to take."""
    stop = f"stop {view.node}, " if view.connected else ""
    if view.standing in ("blank", "joining"):
        return f"node {view.node} already has a new disk"
    return (
        f"nodes {', '.join(view.voters)} form a quorum without {view.node}. Now {stop}replace its "
        f"data directory with an empty one, and start {view.node} with the same configuration"
    )


def replacement_status(view: Replacement, before: Replacement) -> str:
    """Describe the node's progress in a few words."""
    if not view.connected:
        return "is down"
    if view.standing in ("blank", "joining"):
        percent = 100 * view.match_index // max(1, view.commit_index)
        if view.snapshot_percent is not None:
            return f"is joining: received {view.snapshot_percent} % of a snapshot"
        return f"is joining: has {min(percent, 100)} % of the log"
    if view.standing is None or view.incarnation is None:
        return "is connected but has not responded yet"
    if _votes_with_new_disk(view, before):
        return "is a voter"
    return "is still a voter with its old disk"


def _votes_with_new_disk(view: Replacement, before: Replacement) -> bool:
    """Return whether the node is a voter with a different disk than before."""
    known = before.incarnation if before.standing == "voter" else None
    return view.standing == "voter" and view.incarnation not in (None, known)


async def wait_for_replacement(
    client: Client, before: Replacement, wait_s: float, report: Callable[[str], None]
) -> Replacement:
    """Report progress until the node votes with its new disk. Raises `ReplacementTimedOut`."""
    previous = ""
    try:
        async with asyncio.timeout(wait_s):
            while True:
                try:
                    view = await client.replacement(before.node)
                    line = f"{before.node} {replacement_status(view, before)}"
                except NotFound:
                    raise
                except TimeballError as error:
                    view, line = None, f"no response: {error.detail or error.title}"
                if line != previous:
                    report(line)
                    previous = line
                if view is not None and view.connected and _votes_with_new_disk(view, before):
                    return view
                await asyncio.sleep(POLL_S)
    except TimeoutError as error:
        last = previous or "unknown"
        raise ReplacementTimedOut(
            f"node {before.node} did not become a voter with a new disk within {wait_s} s; last "
            f"status: {last}"
        ) from error
