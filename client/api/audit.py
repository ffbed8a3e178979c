"""The client method that searches the audit log."""

import warnings
from collections.abc import AsyncIterator

from timeball.client import messages
from timeball.client.api import facts
from timeball.client.api.base import BaseClient
from timeball.client.definitions.times import Time
from timeball.client.errors import IncompleteHistoryWarning
from timeball.client.messages import Consistency
from timeball.client.runtime.mistakes import caller_level


class AuditCalls(BaseClient):
    """The audit log method of `Client`."""

    @facts.reads()
    async def audit_log(
        self,
        *,
        actor: str | None = None,
        action: str | None = None,
        target: str | None = None,
        queue: str | None = None,
        job: str | None = None,
        at_after: Time | None = None,
        at_before: Time | None = None,
        page_size: int = 100,
        consistency: Consistency = "applied",
        min_index: int = 0,
    ) -> AsyncIterator[messages.AuditEntry]:
        """Iterate over the audit entries that match every filter, newest first.

        Issues an `IncompleteHistoryWarning` that says what a full log has dropped, if any of that
        may have matched.

        Args:
            actor: The name of an API key or a person.
            action: A part of the action's name in any case, such as "cancel" or "reveal".
            target: The id, name or key of a limit that the request gave.
            queue: A queue that the action affected.
            job: The id of a job that the action affected, or of one of its executions.
            at_after: The earliest time, inclusive.
            at_before: The latest time, exclusive.
            page_size: How many entries each request fetches.
            consistency: "strong" includes every action that was acknowledged before.
            min_index: Wait until the node has applied the log up to this index.

        """
        query = {"actor": actor, "action": action, "target": target, "queue": queue, "job": job}
        rest = {"at_after": at_after, "at_before": at_before, "limit": page_size}
        pages = self._pages("/v1/audit", messages.AuditPage, query | rest, consistency, min_index)
        warned = False
        async for page in pages:
            # `dropped` describes the whole search and not one page, so one warning is enough.
            if page.dropped and not warned:
                lost = "; ".join(map(_describe, page.dropped))
                warned = True
                message = f"the audit log was full, and dropped {lost}"
                warnings.warn(message, IncompleteHistoryWarning, stacklevel=caller_level())
            for entry in page.entries:
                yield entry


def _describe(dropped: messages.DroppedAuditEntries) -> str:
    # The node withholds the count and the actors if some entries may be in queues that the caller
    # may not see. It also omits more than eight actors.
    what = (
        f"{dropped.count or 'some'} {dropped.action} {'entry' if dropped.count == 1 else 'entries'}"
    )
    actors = ", ".join(actor or "anonymous" for actor in dropped.actors)
    return f"{what}{actors and f' of {actors}'} from {dropped.first_at} to {dropped.last_at}"
