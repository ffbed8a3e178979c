"""Why the log refused to change a job, in words for its author."""

from __future__ import annotations

from timeball.client.errors import (
    Conflict,
    InvalidRequest,
    NotFound,
    Overloaded,
    PreconditionFailed,
    QueueDraining,
    TimeballError,
)
from timeball.client.messages import FieldError
from timeball.cluster.api.problems import cluster_full
from timeball.cluster.http.messages import Request
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.records import Job
from timeball.cluster.state.schema.limits import max_queues
from timeball.cluster.state.schema.results import Changed, ChangeStatus

DRAINING = "this queue is draining: it takes no new jobs until it is resumed"
FULL = (
    "the cluster has reached its limit of pending executions (`max_pending`) or of queues that hold"
    " jobs: let workers catch up, raise `max_pending`, or use an existing queue"
)

KEYS_FULL = (
    "the cluster has reached its limit of idempotency keys that hold until their job ends: let"
    " jobs finish, or raise `idempotency_keys_held`"
)
MAY_BE_GONE = "check it for typos, and note that finished work is kept for a limited time"


def change_error(changed: Changed, request: Request, job: Job | None) -> TimeballError:
    """The error that stands for what came of a change; `job` is the one that it was for."""
    match changed.status:
        case ChangeStatus.UNKNOWN:
            return no_such_job(request)
        case ChangeStatus.OTHER_VERSION:
            return version_mismatch(request, changed.version)
        case ChangeStatus.ENDED:
            return job_ended(request)
        case ChangeStatus.BEGUN:
            return conflict_at(
                "schedule", f"{_job(request)} has begun: cancel it and create another"
            )
        case ChangeStatus.NOT_RECURRING:
            return not_recurring(request)
        case ChangeStatus.RECURRING:
            return conflict_at(
                "schedule",
                f"{_job(request)} recurs: it takes `every`, `cron` or `union`, not one instant",
            )
        case ChangeStatus.FIXED:
            return _fixed(job)
        case ChangeStatus.FULL:
            return cluster_full(FULL)
        case ChangeStatus.DRAINING:
            return QueueDraining.at("queue", DRAINING)
        case ChangeStatus.TOO_MANY_REQUIREMENTS:
            return too_many_requirements("")
        case status:
            assert status is ChangeStatus.INVALID, status
            return InvalidRequest.at("body", "beyond the cluster's limits")


def no_capacity(state: StateMachine) -> Overloaded:
    """A create was refused for one of two limits: say which."""
    most_queues, most_pending = max_queues(state.level), state.settings.max_pending
    if len(state.queues) >= most_queues and len(state.pending) < most_pending:
        return cluster_full(
            f"the cluster has reached its limit of {most_queues:,} queues that hold jobs: use an"
            " existing queue, with a `partition_key` for each tenant"
        )
    return cluster_full(
        f"the cluster has reached its limit of {most_pending:,} pending executions: let workers"
        " catch up, cancel jobs, or raise `max_pending`"
    )


def too_many_requirements(prefix: str) -> Overloaded:
    """The jobs of a queue require too many different sets of tags."""
    field = f"{prefix}requires"
    detail = (
        "the jobs of this queue require as many different sets of tags as a queue allows: reuse"
        " one of them, or spread the jobs over several queues"
    )
    error = cluster_full(f"{field}: {detail}")
    error.errors.append(FieldError(field=field, detail=detail))
    return error


def not_recurring(request: Request) -> TimeballError:
    """The job of the path runs once, and what was asked for is for those that recur."""
    if request.method in ("PATCH", "PUT"):
        return conflict_at("schedule", f"{_job(request)} runs once: it takes `at` or `after`")
    return conflict_at("job_id", f"{_job(request)} runs once, and this is for recurring jobs only")


def no_such_job(request: Request) -> NotFound:
    """There is no job of the id, or the name, in the path (any more)."""
    field = "job_id" if "job_id" in request.parameters else "name"
    return NotFound.at(field, f"no job {request.parameters[field][:80]!r}; {MAY_BE_GONE}")


def version_mismatch(request: Request, version: int) -> PreconditionFailed:
    """The job of the path is not at the version that the request requires."""
    return PreconditionFailed(f"{_job(request)} is at version {version}: read it again and retry")


def job_ended(request: Request) -> Conflict:
    """The job of the path has completed or was cancelled."""
    return Conflict(f"{_job(request)} has ended: create a new job")


def _job(request: Request) -> str:
    parameters = request.parameters
    return f"job {parameters.get('job_id') or repr(parameters.get('name'))}"


def conflict_at(field: str, detail: str) -> Conflict:
    """A conflict that one field of the request is to blame for."""
    return Conflict(f"{field}: {detail}", errors=[FieldError(field=field, detail=detail)])


def _fixed(job: Job | None) -> Conflict:
    stays = "the queue, partition key and concurrency key of a job stay: cancel it, and put it anew"
    if job is None:
        return Conflict(stays)
    keys = f"{job.partition_key!r} and {job.options.concurrency_key!r}"
    return conflict_at("queue", f"{stays}; job {job.id} is in {job.queue!r}, with {keys}")
