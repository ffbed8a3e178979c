"""Removes from an ended parent what it has copied from children that are erased.

Memory and the archive use the same rule.
"""

from collections.abc import Container
from typing import Final

from msgspec.structs import replace

from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.schema.definitions import AttemptError
from timeball.cluster.state.schema.durable import CheckpointStatus

ERASED: Final = AttemptError("ChildErased", "the child and its outcome were erased")


def redact_calls(parent: Execution, children: Container[int]) -> None:
    """Remove the outcomes and stream items of these jobs, and the errors that quote theirs.

    Each call counts as a failure that was handled, so that a replay does not create it again.
    """
    table = parent.table
    if table is None:
        return
    calls = {
        name: call
        for name, call in table.checkpoints.items()
        # A call that is already redacted is left out. `ERASED` would count as an error below, so a
        # repeated erase would wipe the parent's own messages.
        if call.child is not None and call.child[0] in children and call.error != ERASED
    }
    for call in calls.values():
        # A call that was still pending when its parent ended has no such time.
        finished_ms = call.finished_ms or parent.finished_ms
        failed = CheckpointStatus.FAILED
        table.put(replace(call, status=failed, finished_ms=finished_ms, value=b"", error=ERASED))
    # A replay makes the calls in `recent_failures` again, and keeps every other failure.
    table.recent_failures = [name for name in table.recent_failures if name not in calls]
    if table.streams is not None:
        table.streams.discard(calls.__contains__)
    # `calls` has the outcomes from before the change. Only a real error can have been quoted.
    if any(call.error is not None for call in calls.values()):
        # A message may be cut or reworded, so no comparison could find every quote.
        for attempt in parent.attempts:
            attempt.output = b""
            if attempt.error is not None:
                attempt.error = AttemptError(attempt.error.error_type)
