"""The errors of durable calls.

CheckpointMismatch       the stored checkpoints do not fit the code; parks the run
TransactionInDoubt       the database cannot say whether a transaction has committed; retried
NonRetryable
├── CheckpointError      a durable call is misused, or the cluster has refused it
│   └── CheckpointTypeError  also a TypeError
└── StoredFailure        every replay raises it again
    ├── ChildFailed
    │   └── JobFailed
    ├── BlockTimeout     also a TimeoutError
    └── ReceiveTimeout   also a TimeoutError
"""

from collections.abc import Sequence
from hashlib import blake2b

from timeball.client.durable.base.read_log import KEEP_IT
from timeball.client.handlers.outcomes import FailsEveryRun, RetriedAnyway
from timeball.client.messages import ChildError


# A group of errors is final if all its members are `FailsEveryRun`. For any other `NonRetryable`,
# one member is enough.
class CheckpointError(FailsEveryRun):
    """A durable call is misused, exceeds a limit, or has a value that cannot be stored.

    The execution becomes a dead letter even if the handler catches this. Fix the code and replay
    it: its checkpoints are kept.

    A call is misused if it is never awaited, is made inside a checkpoint's function, or shares its
    name with a concurrent call. It is also an error to add a follow-up inside a checkpoint, or to
    `restart` after a follow-up or with unfinished calls.
    """


class CheckpointTypeError(CheckpointError, TypeError):
    """A durable call has a type that cannot be stored, which no retry would change."""


# A `RetriedAnyway` is retried even if the task's `retry_on` does not list it.
class CheckpointMismatch(RetriedAnyway):
    """A checkpoint does not fit the code, as after a change of a type or of a loop's items.

    The run is parked until code that fits is deployed, or an operator decides. It is parked even if
    the handler catches this, and each later durable call, enqueue, message or stream item raises it
    again. Only the error about a message of the wrong type can be handled, and else is retried.

    Attributes:
        stored: The stored call, in words, such as "step 'charge'".
        new: What the task does in its place, such as "step 'bill'" or "the end of the task".
        difference: Identifies the difference, for an operator to accept. It is empty if the run
            cannot go on, as when a stored value does not fit its type.
    """

    def __init__(
        self, message: str = "", *, stored: str = "", new: str = "", keys: Sequence[str] = ()
    ) -> None:
        super().__init__(message)
        self.stored = stored
        self.new = new
        self.difference = ".".join(map(digest_of_key, keys))


def digest_of_key(key: str) -> str:
    """Return a key as a difference has it, because a name may be long or sensitive."""
    return blake2b(key.encode(errors="replace"), digest_size=6).hexdigest()


class TransactionInDoubt(RetriedAnyway):
    """The database cannot say whether a `run.transaction` has committed, as during an outage.

    The attempt fails even if the handler catches this. Its retry finds out.
    """


class StoredFailure(FailsEveryRun):
    """A failure that is stored in a checkpoint, so a retry would only raise it again."""


class ChildFailed(StoredFailure):
    """The child of a `call` is dead, or was cancelled or skipped. Uncaught, it is not retried.

    In a cluster with API keys, its text leaves out the id and error of a child in another queue.

    Attributes:
        name: The name of the call.
        execution_id: The child's execution, which has the traceback.
        state: "dead", "cancelled" or "skipped".
        error_type: The class name of the child's last exception; empty if it raised none.
            "DeadlineExceeded" if it was cancelled at its deadline.
        message: That exception's message.
    """

    _SUBJECT = "the child of call"

    def __init__(self, name: str, execution_id: str, error: ChildError) -> None:
        # `pickle` and `copy` call the constructor with `args`, so these must be its arguments.
        super().__init__(name, execution_id, error)
        self.name = name
        self.execution_id = execution_id
        self.state = error.state
        self.error_type = error.error_type
        self.message = error.message
        self._reason = error.reason
        self._other_queue = error.other_queue

    def __str__(self) -> str:
        if self._other_queue:  # an API key that is limited to the parent's queue can read this
            return f"{self._SUBJECT} {self.name!r} has failed in another queue: see that checkpoint"
        text = f"{self._SUBJECT} {self.name!r} ({self.execution_id}) is {self.state}"
        if self._reason:
            text += f" ({self._reason})"
        return f"{text}: {self.error_type}: {self.message}" if self.error_type else text


class JobFailed(ChildFailed):
    """The job of a `wait_for` has not succeeded. Uncaught, it is not retried.

    `error_type` is "ChildUnknown" if there is no such job, it has expired from the history or the
    worker's API key may not see it, and "Deadlock" if that job waits for this one. It is "NoRun"
    if there is no such schedule, it has no time on that day, or it has ended without that run.
    """

    _SUBJECT = "the job of wait_for"

    def __str__(self) -> str:
        if self.error_type == "ChildUnknown":
            return (
                f"wait_for {self.name!r} has failed: {self.message}. A job that has expired from "
                f"the history may have succeeded. {KEEP_IT}"
            )
        if self.error_type in ("Deadlock", "NoRun"):  # no job has ended
            return f"wait_for {self.name!r} has failed: {self.message}"
        return super().__str__()


class BlockTimeout(StoredFailure, TimeoutError):
    """The block of a `run.timeout` has not finished in time. Uncaught, it is not retried.

    Attributes:
        name: The name of the limit.
    """

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.name = name

    def __str__(self) -> str:
        return f"the time limit {self.name!r} has expired"


class ReceiveTimeout(StoredFailure, TimeoutError):
    """No message arrived within the `timeout_ms` of a `receive`. Uncaught, it is not retried."""
