"""Occurrences that somebody asks for beside the timetable: one now, or those of a past range."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

from timeball.client import messages
from timeball.client.errors import Conflict, InvalidRequest, KeyReused, Overloaded
from timeball.client.messages.warnings import warnings_for
from timeball.cluster.api.encoding.codec import BodyDecoder
from timeball.cluster.api.encoding.ids import encode_execution_id
from timeball.cluster.api.encoding.timestamps import parse_timestamp, render_timestamp
from timeball.cluster.api.handler import HandlerResult, parse_request_id
from timeball.cluster.api.idempotency import Write, idempotent_route
from timeball.cluster.api.job_errors import (
    FULL,
    change_error,
    job_ended,
    no_such_job,
    not_recurring,
)
from timeball.cluster.api.parsing.jobs import find_job, parse_job_id
from timeball.cluster.api.parsing.preconditions import reject_conditions
from timeball.cluster.api.problems import RETRY_MS, cluster_full
from timeball.cluster.api.query import parse_query
from timeball.cluster.api.router import Route
from timeball.cluster.api.services import Services
from timeball.cluster.http.messages import Request
from timeball.cluster.schedule.timetable import TimetableError, walk_far
from timeball.cluster.state.apply.timetables import OVERLAP
from timeball.cluster.state.model.records import Job
from timeball.cluster.state.schema import operations
from timeball.cluster.state.schema.results import (
    Backfilled,
    Changed,
    ChangeStatus,
    Triggered,
    TriggerStatus,
)

MAX_BACKFILL = 1_000
"""Nominal times of one backfill."""
BACKFILL_TRIES = 5
"""How often a backfill is worked out anew because the job has been edited meanwhile."""

_SKIPPED_BY_OVERLAP = f"skipped:{OVERLAP}"
_DONE: dict[TriggerStatus, Literal["created", "duplicate", "skipped"]] = {
    TriggerStatus.CREATED: "created",
    TriggerStatus.DUPLICATE: "duplicate",
    TriggerStatus.SKIPPED: "skipped",
}


_trigger = BodyDecoder(messages.TriggerRequest, messages.TriggerRequest())
_backfill = BodyDecoder(messages.BackfillRequest)


class Occurrences:
    """The handlers of trigger and backfill."""

    def __init__(self, services: Services) -> None:
        self._services = services

    def routes(self) -> list[Route]:
        """The table of these requests."""
        return [
            Route(
                method="POST",
                pattern="/v1/jobs/{job_id}/trigger",
                handler=self.trigger,
                leader=True,
                write=True,
            ),
            idempotent_route(self._services, "POST", "/v1/jobs/{job_id}/backfill", self.backfill),
        ]

    async def trigger(self, request: Request) -> HandlerResult:
        """Make one occurrence now."""
        self._services.require_capacity()
        parse_query(request.query, ())
        reject_conditions(request)
        _trigger.decode(request.body, request.body_format)
        request_id = parse_request_id(request)
        job_id = parse_job_id(request)
        operation = operations.TriggerJob(job_id, request_id)
        triggered: Triggered = await self._services.propose(operation)
        done = _DONE.get(triggered.status)
        if done is None:
            raise _trigger_refusal(triggered.status, request)
        execution = self._services.state.execution(job_id, triggered.nominal_ms)
        if execution is not None and execution.reason == _SKIPPED_BY_OVERLAP:
            done = "skipped"  # also for a repeat, whose caller may not have had the first response
        execution_id = encode_execution_id(str(job_id), triggered.nominal_ms)
        answer = messages.JobTriggered(done, str(job_id), execution_id)
        if done != "created":
            return HandlerResult(answer)
        return HandlerResult(answer, 201, {"Location": f"/v1/executions/{execution_id}"})

    async def backfill(self, request: Request) -> HandlerResult:
        """Make the occurrences of a past range that are not there.

        The job's timetable names them; if it has been edited when they come to be made, it is
        asked again.
        """
        services = self._services
        services.require_capacity()
        parse_query(request.query, ())
        reject_conditions(request)
        body: messages.BackfillRequest = _backfill.decode(request.body, request.body_format)
        start_ms = parse_timestamp(body.start, "start")
        until_ms = parse_timestamp(body.until, "until")
        if until_ms < start_ms:
            raise InvalidRequest.at("until", "it is earlier than `start`")
        if until_ms > services.now_ms():
            raise InvalidRequest.at("until", "a backfill is of the past: this has yet to come")
        write = Write(services, request, Backfilled)
        filled = await write.run(lambda: self._fill(write, request, start_ms, until_ms))
        job_id = parse_job_id(request)
        if filled.status not in (ChangeStatus.CHANGED, ChangeStatus.UNCHANGED):
            raise change_error(Changed(filled.status), request, services.state.job(job_id))
        return HandlerResult(
            messages.JobBackfilled(
                job_id=str(job_id),
                created=_identities(job_id, filled.created),
                existing=_identities(job_id, filled.existing),
                warnings=warnings_for(body),
            )
        )

    async def _fill(
        self, write: Write[Backfilled], request: Request, start_ms: int, until_ms: int
    ) -> Backfilled:
        for _ in range(BACKFILL_TRIES):
            job = await find_job(self._services, request)
            nominals = _nominals(job, start_ms, until_ms, request)
            filled = await write.propose(operations.BackfillJob(job.id, job.version, nominals))
            if filled.status is not ChangeStatus.OTHER_VERSION:
                return filled
        detail = f"job {job.id} was changed during each of {BACKFILL_TRIES} attempts: retry later"
        raise Overloaded(detail, retry_after_ms=RETRY_MS)


def _nominals(job: Job, start_ms: int, until_ms: int, request: Request) -> list[int]:
    if job.timetable is None:
        raise not_recurring(request)
    try:
        nominals, reached_ms = walk_far(job.timetable, start_ms - 1, until_ms, MAX_BACKFILL + 1)
    except TimetableError as error:
        raise Conflict(f"the schedule of job {job.id} fails ({error}): update it") from error
    if len(nominals) > MAX_BACKFILL:
        reached = render_timestamp(nominals[MAX_BACKFILL - 1])
        raise InvalidRequest.at(
            "until",
            f"the range holds more than {MAX_BACKFILL} nominal times; the first {MAX_BACKFILL} "
            f"end at {reached}: fill up to there, then go on after it",
        )
    if reached_ms < until_ms:
        raise InvalidRequest.at(
            "until",
            "exclusions leave so little of the range that it takes too long to look through; "
            f"fill up to {render_timestamp(reached_ms)}, then go on after it",
        )
    return nominals


def _identities(job_id: int, nominals: Sequence[int]) -> list[str]:
    return [encode_execution_id(str(job_id), nominal_ms) for nominal_ms in nominals]


def _trigger_refusal(status: TriggerStatus, request: Request) -> Exception:
    match status:
        case TriggerStatus.UNKNOWN:
            return no_such_job(request)
        case TriggerStatus.NOT_RECURRING:
            return not_recurring(request)
        case TriggerStatus.ENDED:
            return job_ended(request)
        case TriggerStatus.KEY_REUSED:
            return KeyReused.at("request_id", "this request id belongs to another request")
        case _:
            assert status is TriggerStatus.FULL, status
            return cluster_full(FULL)
