"""Errors for workflow operations that the state machine refused."""

from __future__ import annotations

from collections.abc import Iterable

from timeball.client.errors import (
    InvalidRequest,
    KeyReused,
    NotFound,
    QueueDraining,
    TimeballError,
    TooLarge,
    Unavailable,
)
from timeball.cluster.api.encoding.ids import id_hint
from timeball.cluster.api.job_errors import (
    BEYOND_LIMITS,
    KEYS_FULL,
    MAY_BE_GONE,
    no_room_among,
    too_many_requirements,
)
from timeball.cluster.api.problems import RETRY_MS, cluster_full
from timeball.cluster.api.services import Services
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema import feature_levels, workflows
from timeball.cluster.state.schema.limits import max_queues
from timeball.cluster.state.schema.results import NO_ROOM, ChangeStatus
from timeball.cluster.state.schema.workflows import WorkflowResult


def require_level(services: Services) -> None:
    """Raise while the cluster's feature level has no workflows."""
    services.require_level(feature_levels.WORKFLOWS, "a workflow or a follow-up")


def no_such_workflow(text: str) -> NotFound:
    """Return the error for a workflow id that matches no workflow."""
    return NotFound.at("workflow_id", f"no workflow {text[:80]!r}; {id_hint(text, MAY_BE_GONE)}")


def refusal_error(
    state: StateMachine, result: WorkflowResult, queues: Iterable[str]
) -> TimeballError:
    """Return the error for jobs or steps in `queues` that were not created."""
    subject = result.subject
    match result.status:
        case ChangeStatus.TAKEN:
            return KeyReused.at("idempotency_key", f"{subject!r} is already in use: use a new key")
        case ChangeStatus.DRAINING:
            detail = f"queue {subject!r} is draining: it accepts no new jobs until it is resumed"
            return QueueDraining.at("queue", detail)
        case ChangeStatus.TOO_MANY_REQUIREMENTS:
            return too_many_requirements(f"queue {subject!r}: ")
        case ChangeStatus.FULL:
            return _no_capacity(state, subject)
        case status if status in NO_ROOM:
            return no_room_among(state, status, queues)
        case _:
            return _over_limit(subject)


def _no_capacity(state: StateMachine, limit: str) -> TimeballError:
    if limit == workflows.DRAFT:
        return Unavailable(
            "the upload of the steps was interrupted, and nothing was created: retry the request",
            retry_after_ms=RETRY_MS,
        )
    if limit == workflows.KEYS:
        return cluster_full(KEYS_FULL)
    if limit == workflows.QUEUES:
        return cluster_full(
            f"the cluster has reached its limit of {max_queues(state.level):,} queues that hold"
            " jobs: use existing queues"
        )
    return cluster_full(
        f"this would exceed the cluster's limit of {state.settings.max_pending:,} pending"
        " executions and steps of running workflows: let workers catch up, or raise `max_pending`"
    )


def _over_limit(limit: str) -> TimeballError:
    if limit == workflows.DEPTH:
        return TooLarge.at(
            "steps",
            f"added steps nest at most {workflows.MAX_DEPTH} deep: continue with follow-up `jobs`",
        )
    if limit == workflows.SIZE:
        return TooLarge.at(
            "steps",
            f"a workflow has at most {workflows.MAX_WORKFLOW_STEPS:,} steps,"
            f" {workflows.MAX_WORKFLOW_EDGES:,} links and {workflows.MAX_WORKFLOW_QUEUES} queues:"
            " give each step more work, or use follow-up `jobs`",
        )
    return InvalidRequest.at("body", BEYOND_LIMITS)
