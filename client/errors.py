"""The exceptions that a request can raise.

    TimeballError
    ├── InvalidRequest          400/422  the request is invalid; `errors` names the fields
    │   ├── TooLarge            413      a body, batch, payload or result exceeds its limit
    │   └── KeyReused           422      the idempotency key was used for a different request
    ├── Unauthenticated         401      the API key or sign-on token is missing or not valid
    ├── PermissionDenied        403      the caller is not allowed to make this request
    ├── NotFound                404      no such job, execution, queue or route
    ├── MethodNotAllowed        405
    ├── UnsupportedMediaType    415      the body is neither JSON nor MessagePack
    ├── NotAcceptable           406
    ├── Conflict                409      not allowed in the resource's current state
    │   ├── LeaseLost           409      the fencing token is not the latest
    │   ├── DuplicateJob        409      a job with this idempotency key exists
    │   └── QueueDraining       409      the queue accepts no new jobs
    ├── StoredValueLost         410      the object store lacks a value, or none is configured
    ├── EventsGone              410      the requested events are no longer retained
    ├── PreconditionFailed      412      If-Match or If-None-Match failed
    ├── Overloaded              429/503  a limit was reached; retry after `retry_after_ms`
    ├── Unavailable             503      no leader is available; not applied
    ├── NotCaughtUp             503      the node is behind the index that the read requires
    ├── StorageFull             507      the disks are full; not applied
    ├── OutcomeUnknown          503      may or may not have been applied; safe to retry
    └── InternalError           500

Each class has an HTTP status and a problem type. A node renders the exception as a problem document
(RFC 9457), and the client raises the same class from that document.
"""

from collections.abc import Iterable, Sequence
from typing import Any, ClassVar, Self

import msgspec

from timeball.client.messages import FieldError, Problem, WriteOutcome
lazy from timeball.client.messages.validation import UNKNOWN_FIELD

PROBLEM_PREFIX = "urn:timeball:problem:"
INBOX_FULL = "inbox_full"
QUEUE_FULL = "queue_full"
QUEUE_LEFTOVERS = "queue_leftovers"
# A write has relied on the object store from before an erase, so its sender must upload again.
STORE_CHANGED = "store_changed"


class TimeballError(Exception):
    """Base class of all request errors.

    Attributes:
        detail: What went wrong and how to fix it.
        errors: The invalid fields, if any.
        http_status: The status of the response.
        retry_after_ms: How long the cluster asks the caller to wait before a retry; 0 if unknown.
        leader: The leader's URL, if the node named it.
        job_id: The conflicting job, if any.
        replaced_by: The execution that replaces the requested one, if its job was rescheduled.
        reason: "inbox_full" for a `Conflict` that ends when the recipient reads. For `Overloaded`,
            "queue_full" if the queue's unfinished jobs take its room, or "queue_leftovers" if what
            its earlier jobs have left does, such as idempotency keys. Usually empty.
        queue: With one of these two reasons, the full queue, if it is one.
        outcome: "not_applied" if the request certainly had no effect, "unknown" if it may have.
        jobs: If the cluster has refused jobs of `enqueue_many` or `create_many`, one handle for
            each call. The jobs exist, except those with the status "refused". For
            `put_schedules`, each has a `name`, and a `problem` unless it was put. Otherwise empty.
    """

    status: ClassVar[int] = 500
    code: ClassVar[str] = "internal-error"
    title: ClassVar[str] = "Internal server error"
    outcome: ClassVar[WriteOutcome] = ""
    jobs: Sequence[Any] = ()
    queue = ""

    def __init__(
        self,
        detail: str = "",
        *,
        errors: Sequence[FieldError] = (),
        retry_after_ms: int = 0,
        leader: str = "",
        status: int | None = None,
        job_id: str = "",
        reason: str = "",
    ) -> None:
        super().__init__(detail or self.title)
        self.detail = detail
        self.errors = list(errors)
        self.retry_after_ms = retry_after_ms
        self.leader = leader
        self.job_id = job_id
        self.replaced_by = ""
        self.reason = reason
        # A class may have several statuses, such as 429 and 503 for `Overloaded`.
        self.http_status = status if status is not None else self.status

    @classmethod
    def at(cls, field: str, detail: str) -> Self:
        """Create the error for one field of the request."""
        return cls(f"{field}: {detail}", errors=[FieldError(field=field, detail=detail)])

    def problem(self) -> Problem:
        """Render as a problem document."""
        return Problem(
            type=PROBLEM_PREFIX + self.code,
            title=self.title,
            status=self.http_status,
            detail=self.detail,
            errors=self.errors,
            outcome=self.outcome,
            retry_after_ms=self.retry_after_ms,
            leader=self.leader,
            job_id=self.job_id,
            replaced_by=self.replaced_by,
            reason=self.reason,
            queue=self.queue,
        )


class InvalidRequest(TimeballError):
    """The request is invalid, so a retry would fail too. `errors` names the fields."""

    status = 400
    code = "invalid-request"
    title = "The request is not valid"
    outcome = "not_applied"


class TooLarge(InvalidRequest):
    """A body, batch, payload or result exceeds its size limit."""

    status = 413
    code = "too-large"
    title = "The request is too large"


class KeyReused(InvalidRequest):
    """The idempotency key was already used for a different request."""

    status = 422
    code = "idempotency-key-reused"
    title = "The idempotency key belongs to another request"


class Unauthenticated(TimeballError):
    """The API key or sign-on token is missing or not valid. The client does not retry this."""

    status = 401
    code = "unauthenticated"
    title = "A valid API key or sign-on token is required"
    outcome = "not_applied"


class PermissionDenied(TimeballError):
    """The caller is not allowed to make this request. The client does not retry this."""

    status = 403
    code = "permission-denied"
    title = "Permission denied"
    outcome = "not_applied"


ACCESS_ERRORS = (Unauthenticated, PermissionDenied)
"""The errors that reject a caller rather than its request."""


class NotFound(TimeballError):
    """No such job, execution, queue or route."""

    status = 404
    code = "not-found"
    title = "Not found"
    outcome = "not_applied"


class MethodNotAllowed(TimeballError):
    """The path exists but does not support this HTTP method."""

    status = 405
    code = "method-not-allowed"
    title = "The method is not allowed here"
    outcome = "not_applied"
    allow: str = ""
    """The value of the `Allow` header."""

    @classmethod
    def among(cls, method: str, allowed: Iterable[str]) -> MethodNotAllowed:
        """Create the error for a path that supports only the `allowed` methods."""
        allow = ", ".join(sorted(allowed))
        # The method comes from the request, so its length is bounded before it is echoed.
        error = cls(f"method {method[:40]} is not allowed on this path; allowed: {allow}")
        error.allow = allow
        return error


class NotAcceptable(TimeballError):
    """The Accept header allows neither JSON nor MessagePack."""

    status = 406
    code = "not-acceptable"
    title = "No acceptable representation"
    outcome = "not_applied"


class UnsupportedMediaType(TimeballError):
    """The body is neither JSON nor MessagePack."""

    status = 415
    code = "unsupported-media-type"
    title = "The content type is not supported"
    outcome = "not_applied"


class Conflict(TimeballError):
    """The request is not allowed in the resource's current state."""

    status = 409
    code = "conflict"
    title = "The request conflicts with the current state"
    outcome = "not_applied"


class LeaseLost(Conflict):
    """The lease was lost: its fencing token is no longer the latest."""

    code = "lease-lost"
    title = "The lease was lost"


class QueueDraining(Conflict):
    """The queue is draining and accepts no new jobs until it is resumed."""

    code = "queue-draining"
    title = "The queue is not accepting new jobs"


class DuplicateJob(Conflict):
    """The job `job_id` has this idempotency key, and the request asked to reject duplicates."""

    code = "duplicate-job"
    title = "A job with this idempotency key already exists"


class EventsGone(TimeballError):
    """The requested events are no longer retained. Read the current state and follow from there.

    The node retains all events after the log index `oldest_index`.
    """

    status = 410
    code = "events-gone"
    title = "The requested events are no longer retained"
    outcome = "not_applied"
    oldest_index: int | None = None

    @classmethod
    def before(cls, oldest_index: int, newest_index: int) -> EventsGone:
        """Create the error of a node that retains the events between these two log indexes."""
        error = cls(
            f"only events after log index {oldest_index} are retained; read the current state, "
            f"then follow events after {newest_index}"
        )
        error.oldest_index = oldest_index
        return error

    def problem(self) -> Problem:
        """Render as a problem document."""
        return msgspec.structs.replace(super().problem(), oldest_index=self.oldest_index)


class StoredValueLost(TimeballError):
    """A large value is missing from the object store or is damaged, or no store is configured."""

    status = 410
    code = "stored-value-lost"
    title = "Stored value lost"


class PreconditionFailed(TimeballError):
    """`If-Match` or `If-None-Match` failed: the resource is not at the expected version."""

    status = 412
    code = "precondition-failed"
    title = "The resource is not at the expected version"
    outcome = "not_applied"


class Overloaded(TimeballError):
    """A limit was reached and the request was not applied. Retry after `retry_after_ms`."""

    status = 503
    code = "overloaded"
    title = "The cluster is overloaded"
    outcome = "not_applied"


class Unavailable(TimeballError):
    """No leader could be reached. The request was not applied."""

    status = 503
    code = "no-leader"
    title = "No leader is available"
    outcome = "not_applied"


class NotCaughtUp(TimeballError):
    """The node did not reach the log index that a read requires in time. Another node may have."""

    status = 503
    code = "not-caught-up"
    title = "This node has not caught up"
    outcome = "not_applied"


class StorageFull(TimeballError):
    """The leader's disk is full and no node with free space took over. Nothing was applied."""

    status = 507
    code = "storage-full"
    title = "The disk is full"
    outcome = "not_applied"


class OutcomeUnknown(TimeballError):
    """The write may or may not have been applied. Retry it with the same request id."""

    status = 503
    code = "outcome-unknown"
    title = "The outcome is unknown"
    outcome = "unknown"


class InternalError(TimeballError):
    """An unexpected error in the node; see its log."""

    # The error may have come after the write was committed.
    outcome = "unknown"


# `StoredValueLost` is not listed: the client raises it itself, when it reads the object store.
_CLASSES: dict[str, type[TimeballError]] = {
    PROBLEM_PREFIX + kind.code: kind
    for base in (TimeballError, InvalidRequest, Conflict)
    for kind in base.__subclasses__()
    if kind is not StoredValueLost
}


def from_problem(problem: Problem) -> TimeballError:
    """Convert a problem document to its exception."""
    # A newer node may send a type that this release does not know.
    kind = _CLASSES.get(problem.type, TimeballError)
    detail = problem.detail or problem.title
    if any(each.detail == UNKNOWN_FIELD for each in problem.errors):
        detail += "; if the cluster runs an older release, upgrade every node to use it"
    error = kind(
        detail,
        errors=problem.errors,
        retry_after_ms=problem.retry_after_ms,
        leader=problem.leader,
        job_id=problem.job_id,
        status=problem.status,
    )
    error.replaced_by = problem.replaced_by
    error.reason = problem.reason
    error.queue = problem.queue
    if isinstance(error, EventsGone):
        error.oldest_index = problem.oldest_index
    return error


class IncompleteHistoryWarning(UserWarning):
    """A node lacks part of the history, so executions or audit entries may be missing."""
