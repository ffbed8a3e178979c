"""The results of applying operations. They are returned to the proposer and are never logged.

Results of an `AdminOperation` are stored in receipts, and therefore in snapshots, so their fields
must not be reordered.
"""

import enum
from collections.abc import Sequence

import msgspec

from timeball.cluster.state.schema.api_keys import ApiKey
from timeball.cluster.state.schema.create_result import Created
from timeball.cluster.state.schema.durable import Activity, Checkpoint, WriteStatus
from timeball.cluster.state.schema.settings import QueueSettings


# Receipts store the numbers of these enums too, so add a member only at the end.
class ItemResult(enum.IntEnum):
    """The result for one item of a worker's report, an expiry, a replay or a purge."""

    ACCEPTED = 0
    """The report was accepted and the state changed."""
    DUPLICATE = 1
    """The same report with the same token was accepted earlier; nothing changed."""
    STALE = 2
    """The token is no longer valid: a newer one was granted, or its holder gave it up."""
    FINISHED = 3
    """The execution already ended with a different outcome or result."""
    UNKNOWN = 4
    """No such execution: it was never created, or retention has removed it."""
    NOT_DEAD = 5
    """Replay or purge: the execution is not dead, or has died again with a newer token."""
    JOB_CANCELLED = 6
    """Replay: the job has been cancelled."""
    TOO_LARGE = 7
    """The result exceeds the size limit; nothing changed."""
    KEY_TAKEN = 8
    """Replay: the job had ended, and another job now holds its idempotency key."""
    EXPIRED = 9
    """Replay: the execution has expired, so no further attempt may start."""
    IN_WORKFLOW = 10
    """Replay: the execution is a step, and only a retry of its workflow runs it again."""
    # Retention bounds the results of other jobs, but workflows and parents keep those they need.
    RESULT_REFUSED = 11
    """Success of a step or child: the memory budget has no room for the result, so it failed."""
    UNKNOWN_CHECKPOINT = 12
    """Suspension or replay: the execution has no checkpoint of that name; nothing changed."""
    NO_ROOM = 13
    """Restart: there is no room for the value; nothing changed. It may be repeated.

    Success: there is no room for the result, so the lease was released.
    """
    WORKFLOW_GONE = 14
    """Replay: the execution is a schedule's run whose workflow has left memory."""
    CONTINUED = 15
    """Replay: another job has continued the execution."""


class CancelStatus(enum.IntEnum):
    """The result of cancelling one job."""

    CANCELLED = 0
    """No execution of the job is running, and none will start."""
    REQUESTED = 1
    """An execution cleans up, or is leased. Its worker is notified at its next heartbeat."""
    FINISHED = 2
    """The job had already ended another way; nothing changed."""
    UNKNOWN = 3


class JobsCreated(msgspec.Struct, frozen=True, gc=False):
    """Result of `CreateJobs`. `repeated` is true if the request id was already known."""

    jobs: list[Created]
    repeated: bool = False


class AdvanceResult(enum.IntEnum):
    """The result of one timetable step."""

    MOVED = 0
    STALE = 1
    """The job's version or planned time is not what the planner saw; nothing changed."""
    NO_BUDGET = 2
    """The cluster's catch-up budget is too low at the moment; nothing changed."""
    INVALID = 3
    """The step is inconsistent or exceeds a limit; nothing changed."""


class ChangeStatus(enum.IntEnum):
    """The result of changing a job, a queue's settings, a worker's instruction or an API key."""

    CREATED = 0
    """A put created a new job."""
    CHANGED = 1
    UNCHANGED = 2
    """The requested state already held."""
    UNKNOWN = 3
    """No such job."""
    OTHER_VERSION = 4
    """The version differs from the required one, or a create-only put found an existing job."""
    ENDED = 5
    """The job has ended, or its timetable has."""
    BEGUN = 6
    """A one-shot job that has been leased cannot be changed."""
    NOT_RECURRING = 7
    RECURRING = 8
    """Only a one-shot job can be rescheduled to a single time."""
    FIXED = 9
    """A put tried to change the queue, partition key or concurrency key."""
    INVALID = 10
    """A value exceeds the limits of the state."""
    FULL = 11
    """The cluster holds the maximum number of records of this kind."""
    TOO_MANY_REQUIREMENTS = 12
    """The queue's jobs already require the maximum number of distinct tag sets."""
    DRAINING = 13
    """A put would have created a job in a draining queue."""
    TAKEN = 14
    """Another API key has the name or the digest."""
    # A refusal that is retried gets no receipt, because the retry may succeed.
    OUTDATED = 15
    """The leader has to read the state again and retry; see `archived.dead_letters`, `SkipNext`."""
    NO_MEMORY = 16
    """The state has reached the part of its memory budget that new work may fill."""
    OVER_QUOTA = 17
    """The queue has reached its own `max_pending` or `max_bytes`."""
    OVER_PENDING_SHARE = 18
    OVER_MEMORY_SHARE = 19
    """The queue has reached its share of `max_pending`, or of the memory budget."""
    DELETED = 20
    """A run puts its own schedule, after a delete of that schedule has cancelled the run."""
    OVER_ARCHIVE_SHARE = 21
    """The queue's dead letters and promised history have used up its share of the archive."""


NO_ROOM = frozenset(
    {
        ChangeStatus.FULL,
        ChangeStatus.NO_MEMORY,
        ChangeStatus.OVER_QUOTA,
        ChangeStatus.OVER_PENDING_SHARE,
        ChangeStatus.OVER_MEMORY_SHARE,
        ChangeStatus.OVER_ARCHIVE_SHARE,
    }
)
"""The refusals that end when there is room again. `CreateStatus` and `TriggerStatus` have members
with the same names, for those that they can get.
"""


class Changed(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Result of a job change: the status, the job id and the job's current version."""

    status: ChangeStatus
    job: int = 0
    version: int = 0


class Acted(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Result of `ActOnExecution`. If it is `UNCHANGED`, `obstacle` is a bulk action's reason."""

    status: ChangeStatus
    obstacle: str = ""


class QueueConfigured(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Result of `ConfigureQueue`: the status, and the current version and settings."""

    status: ChangeStatus
    version: int
    settings: QueueSettings


class ApiKeyChanged(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Result of creating or revoking an API key: the stored key, or the one that is in the way."""

    status: ChangeStatus
    key: ApiKey | None = None


class TriggerStatus(enum.IntEnum):
    """The result of a trigger."""

    CREATED = 0
    DUPLICATE = 1
    """The request id is known; the first execution is returned."""
    SKIPPED = 2
    """The overlap rule skipped the new execution."""
    UNKNOWN = 3
    ENDED = 4
    NOT_RECURRING = 5
    FULL = 6
    KEY_REUSED = 7
    """The request id was used for a different request."""
    NO_MEMORY = 8
    OVER_QUOTA = 9
    OVER_PENDING_SHARE = 10
    OVER_MEMORY_SHARE = 11
    """These four are as in `ChangeStatus`."""


class Triggered(msgspec.Struct, frozen=True, gc=False):
    """Result of `TriggerJob`: the status and the execution's nominal time (0: none)."""

    status: TriggerStatus
    nominal_ms: int = 0


class Backfilled(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Result of `BackfillJob`: the status, and the nominal times created and already present."""

    status: ChangeStatus
    created: Sequence[int] = ()
    existing: Sequence[int] = ()


class Written(msgspec.Struct, frozen=True, gc=False):
    """Result of writing a checkpoint or sending a message."""

    status: WriteStatus
    checkpoint: Checkpoint | None = None
    """As stored, for a checkpoint's `STORED`, `DUPLICATE` and `OTHER_KIND`; for a message, the
    receive that took it at once.
    """
    remaining_ms: int | None = None
    """Until the deadline of a pending checkpoint that has one."""
    refusal: ChangeStatus | None = None
    """For `NO_ROOM`: one of `NO_ROOM`, or a child's `DRAINING` or `TOO_MANY_REQUIREMENTS`."""
    suspend: bool = False
    """The next value may be refused, so the worker should suspend before it computes one."""
    renewed: bool = False
    """The write has started the count of attempts again."""
    activity: Activity = Activity.ACTIVE
    """That of the lease, after a request to change it."""


class Continued(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Result of `ContinueExecution`: the new execution, or a refusal as in `WorkflowResult`."""

    status: ChangeStatus
    job: int = 0
    nominal_ms: int = 0
    subject: str = ""


class Recorded(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Result of `Idempotent`: the outcome of the first request with its id."""

    # The API compares this with the request's, to tell a repeat from a reused request id.
    fingerprint: bytes
    verdict: bytes
    """The result of the wrapped operation, in MessagePack."""
    # A repeat is answered from this, because what the first request named may have changed since.
    context: str
