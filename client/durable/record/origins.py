"""What a checkpoint notes of where its call was made: "BRANCH|FUNCTION". It costs no write.

The branch is the path of an asyncio task (see `exits`), and is left out for the handler's own. The
function is left out if the step is named after it. It is kept apart from the hash of the call, in
which it remains so that workers of the previous release can compare that hash.
In place of a function, a sleep notes the digest of its task's code (see `task_code`).
"""

from timeball.client.durable.observed.branches import Task, path_of
from timeball.client.durable.record.calls import DurableCall, SleepCall
from timeball.client.messages import MAX_CHECKPOINT_NAME, Checkpoint

ALONE = "alone"
"""The origin of a receive for which the task has waited with no other branch."""


def origin_of(call: DurableCall, task: Task | None, code_digest: str) -> str:
    """Return the `origin` of a new checkpoint, unless that is `ALONE`."""
    origin = path_of(task)
    if call.function_name not in ("", call.given_name):
        origin = f"{origin}|{call.function_name}"
    elif isinstance(call, SleepCall) and code_digest:
        origin = f"{origin}|{code_digest}"
    return origin if len(origin) <= MAX_CHECKPOINT_NAME else ""


def branch_of(stored: Checkpoint) -> str:
    """Return the path of the branch that has made a call; "" for the handler's own, or unknown."""
    return "" if stored.origin == ALONE else stored.origin.partition("|")[0]


def code_of(sleep: Checkpoint) -> str:
    """Return the digest of the code that has stored a sleep; "" if that is unknown."""
    return sleep.origin.partition("|")[2]


def function_of(stored: Checkpoint, call: DurableCall) -> str:
    """Return the name that the function of a stored step had. `call` is its replay."""
    return stored.origin.partition("|")[2] or call.given_name
