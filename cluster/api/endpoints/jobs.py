"""Jobs: create, look at, list and cancel."""

# Compiled with mypyc.

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final

from timeball.client import messages
from timeball.client.errors import (
    DuplicateJob,
    InvalidRequest,
    KeyReused,
    QueueDraining,
    TimeballError,
)
from timeball.cluster.api.consistency import FRESHNESS
from timeball.cluster.api.encoding.codec import BodyDecoder
from timeball.cluster.api.encoding.ids import encode_execution_id
from timeball.cluster.api.encoding.timestamps import render_timestamp
from timeball.cluster.api.handler import (
    Deferred,
    HandlerResult,
    parse_idempotency_key,
    parse_request_id,
)
from timeball.cluster.api.idempotency import Write, idempotent_route
from timeball.cluster.api.job_errors import (
    DRAINING,
    KEYS_FULL,
    no_capacity,
    no_such_job,
    too_many_requirements,
)
from timeball.cluster.api.parsing.jobs import (
    JobParser,
    ParsedJob,
    parse_job_id,
)
from timeball.cluster.api.parsing.preconditions import (
    etag_of,
    named_etag_of,
    reject_conditions,
    with_etag,
)
from timeball.cluster.api.prefer import APPLIED, MINIMAL, prefers_minimal
from timeball.cluster.api.problems import cluster_full
from timeball.cluster.api.query import (
    count_fitting,
    encode_cursor,
    parse_choice,
    parse_cursor,
    parse_limit,
    parse_query,
    parse_queue_filter,
    parse_tag_filter,
    parse_time_range,
    query_warnings,
)
from timeball.cluster.api.router import Route
from timeball.cluster.api.services import Services, all_results
from timeball.cluster.api.views.jobs import JOB_STATES, job_view
from timeball.cluster.api.views.schedules import render_first_fires
from timeball.cluster.http.messages import Request
from timeball.cluster.runtime.promise import Promise
from timeball.cluster.runtime.time_slice import TimeSlice
from timeball.cluster.state.model.records import Job
from timeball.cluster.state.schema import operations
from timeball.cluster.state.schema.create_result import Created, CreateStatus
from timeball.cluster.state.schema.results import CancelStatus, JobsCreated

MAX_OPERATION_BYTES: Final = 256 * 1024
"""A batch beyond this travels as several operations: an entry of the log is bounded."""
# Names of the module: an attribute of another one is looked up at each use.
_JobCreated: Final = messages.JobCreated
_PREFIXES: Final = tuple(f"jobs[{place}]." for place in range(messages.MAX_BATCH))
_CREATED: Final = CreateStatus.CREATED
_QUICK: Final = 16
"""So many jobs are read, or answered, between two looks at the clock, unless one may take long."""
_EXISTING: Final = frozenset({CreateStatus.CREATED, CreateStatus.DUPLICATE})
_CANCELLED: Final[dict[CancelStatus, Any]] = {
    CancelStatus.CANCELLED: "cancelled",
    CancelStatus.REQUESTED: "requested",
    CancelStatus.FINISHED: "finished",
}
_one_job: Final = BodyDecoder(messages.NewJob)
_many_jobs: Final = BodyDecoder(messages.NewJobs)


class _Batch:
    """What is kept of a batch while it is on its way through the log."""

    def __init__(self) -> None:
        self.proposed: list[Promise[JobsCreated]] = []
        self.sizes: list[int] = []
        """Of each operation, in jobs."""
        self.timetables: dict[int, InvalidRequest | None] = {}
        """The places of recurring jobs, each with its `ParsedJob.over`."""
        self.warnings: dict[int, list[str]] = {}
        """By place, for the jobs that have any."""


class _Creating(Deferred):
    """What is kept of a single job while it is on its way through the log."""

    __slots__ = ("_over", "_recurs", "_services", "_warnings")

    def __init__(self, services: Services, request_id: str, built: ParsedJob) -> None:
        super().__init__(services.propose(operations.CreateJobs(request_id, [built.job])))
        self._services = services
        self._recurs = built.recurs
        self._over = built.over
        self._warnings = built.warnings

    def finish(self) -> HandlerResult:
        verdict: JobsCreated = self.promise.result()
        created = _matched(verdict, 1)[0]
        if created.status not in _EXISTING:
            raise _refusal(self._services, created, "", self._over)
        answer = _created(self._services, created, self._recurs, self._warnings)
        is_new = created.status is _CREATED and not verdict.repeated
        return HandlerResult(
            answer, 201 if is_new else 200, {"Location": f"/v1/jobs/{answer.job_id}"}
        )


class Jobs:
    """The handlers of jobs."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._turns = TimeSlice()

    def routes(self) -> list[Route]:
        """The table of this noun."""
        return [
            Route(method="POST", pattern="/v1/jobs", handler=self.create, leader=True, write=True),
            Route(
                method="POST",
                pattern="/v1/jobs/batch",
                handler=self.create_batch,
                leader=True,
                write=True,
            ),
            Route(method="GET", pattern="/v1/jobs", handler=self.list_page),
            Route(method="GET", pattern="/v1/jobs/{job_id}", handler=self.get),
            Route(method="GET", pattern="/v1/jobs/by-name/{name}", handler=self.get_named),
            idempotent_route(self._services, "POST", "/v1/jobs/{job_id}/cancel", self.cancel),
            idempotent_route(self._services, "DELETE", "/v1/jobs/{job_id}", self.cancel),
        ]

    def create(self, request: Request) -> Deferred:
        """Create one job."""
        self._services.require_capacity()
        parse_query(request.query, ())
        body: messages.NewJob = _one_job.decode(request.body, request.body_format)
        request_id = parse_request_id(request)
        key = parse_idempotency_key(request)
        if key and body.idempotency_key not in (None, key):
            raise InvalidRequest.at(
                "idempotency_key", "the header Idempotency-Key names another key than the body"
            )
        built = JobParser(self._services, request_id, key).build(body, "")
        return _Creating(self._services, request_id, built)

    async def create_batch(self, request: Request) -> HandlerResult:
        """Create up to a thousand jobs."""
        self._services.require_capacity()
        await self._turns.begin()
        parse_query(request.query, ())
        batch = await self._propose_batch(request)
        created: list[Created] = []
        for verdict, size in zip(await all_results(batch.proposed), batch.sizes, strict=True):
            created += _matched(verdict, size)
        minimal = prefers_minimal(request)
        results = await self._answer_all(batch, created, minimal)
        answer = messages.JobsCreated(results, self._services.applied_index)
        return HandlerResult(answer, headers={APPLIED: MINIMAL} if minimal else {})

    async def _propose_batch(self, request: Request) -> _Batch:
        """Read and propose its jobs. What was decoded ends here, while caches still hold it."""
        body: messages.NewJobs = _many_jobs.decode(request.body, request.body_format)
        request_id = parse_request_id(request, body.request_id)
        builder = JobParser(self._services, request_id)
        turns = self._turns
        batch = _Batch()
        jobs: list[ParsedJob] = []
        asked = body.jobs
        asked.reverse()  # each is let go as it is read, and its memory serves the next
        while asked:
            built = builder.build(asked.pop(), _PREFIXES[len(jobs)])
            if built.recurs:
                batch.timetables[len(jobs)] = built.over
            if built.warnings:
                batch.warnings[len(jobs)] = built.warnings
            jobs.append(built)
            if (built.slow or len(jobs) % _QUICK == 0) and turns.clock() >= turns.ends_s:
                await turns.yield_now()
        for number, part in enumerate(_split(jobs)):
            operation = operations.CreateJobs(_part_id(request_id, number), part)
            batch.proposed.append(self._services.propose(operation))
            batch.sizes.append(len(part))
        return batch

    async def _answer_all(
        self, batch: _Batch, created: list[Created], minimal: bool
    ) -> list[messages.JobCreated]:
        """What became of each job; if `minimal`, of those not created or warned of, by place."""
        turns = self._turns
        await turns.begin()
        results: list[messages.JobCreated] = []
        for number, verdict in enumerate(created):
            warnings = batch.warnings.get(number) if batch.warnings else None
            if minimal and verdict.status is _CREATED and not warnings:
                continue
            recurs, place = number in batch.timetables, number if minimal else None
            if verdict.status in _EXISTING:
                results.append(_created(self._services, verdict, recurs, warnings, place))
            else:
                over = batch.timetables.get(number)
                problem = _refusal(self._services, verdict, _PREFIXES[number], over).problem()
                results.append(_JobCreated(status="refused", problem=problem, place=place))
            if (recurs or len(results) % _QUICK == 0) and turns.clock() >= turns.ends_s:
                await turns.yield_now()
        return results

    async def get(self, request: Request) -> HandlerResult:
        """One job."""
        parameters = parse_query(request.query, FRESHNESS)
        services = self._services
        await services.wait_until_fresh(parameters)
        job = services.state.job(parse_job_id(request))
        if job is None:
            raise no_such_job(request)
        return with_etag(
            request, self._view(job, request), etag_of(job.version), services.state.level
        )

    async def get_named(self, request: Request) -> HandlerResult:
        """The recurring job that has a name."""
        parameters = parse_query(request.query, FRESHNESS)
        services = self._services
        await services.wait_until_fresh(parameters)
        job = services.state.named(request.parameters["name"])
        if job is None:
            raise no_such_job(request)
        etag = named_etag_of(job.id, job.version)
        return with_etag(request, self._view(job, request), etag, services.state.level)

    def _view(self, job: Job, request: Request) -> messages.JobView:
        services = self._services
        executions = list(services.state.executions_of(job))
        key = services.state.key_of(job)
        return job_view(job, executions, key, request.response_format, services.now_ms())

    async def list_page(self, request: Request) -> HandlerResult:
        """A page of jobs."""
        services = self._services
        span = ("created_after", "created_before")
        parameters = parse_query(
            request.query, (*FRESHNESS, "queue", "state", "tag", *span, "limit", "cursor")
        )
        limit = parse_limit(parameters)
        queue = parse_queue_filter(parameters)
        state = parse_choice(parameters, "state", JOB_STATES)
        tag = parse_tag_filter(parameters)
        created = parse_time_range(parameters, "created")
        after = parse_cursor(parameters, "jobs", 1)
        await services.wait_until_fresh(parameters)
        services.require_known_queue(queue)
        page = services.state.list_jobs(
            after=after[0] if after else None,
            limit=limit,
            queue=queue,
            state=JOB_STATES[state] if state else None,
            tag=tag,
            created=created,
        )
        jobs = page.items[: count_fitting([len(job.payload) for job in page.items])]
        following = page.next_after if len(jobs) == len(page.items) else jobs[-1].id
        now_ms = services.now_ms()
        machine = services.state
        views = [
            job_view(
                job,
                list(machine.executions_of(job)),
                machine.key_of(job),
                request.response_format,
                now_ms,
                fires=0,
            )
            for job in jobs
        ]
        cursor = None if following is None else encode_cursor("jobs", (following,))
        return HandlerResult(
            message=messages.JobList(
                jobs=views,
                cursor=cursor,
                applied_index=services.applied_index,
                warnings=query_warnings(parameters),
            )
        )

    async def cancel(self, request: Request) -> HandlerResult:
        """Cancel one job."""
        parse_query(request.query, ())
        reject_conditions(request)
        job_id = parse_job_id(request)
        write = Write(self._services, request, list[CancelStatus])
        status = (await write.propose(operations.CancelJobs([job_id])))[0]
        if status is CancelStatus.UNKNOWN:
            raise no_such_job(request)
        return HandlerResult(
            message=messages.JobCancelled(job_id=str(job_id), status=_CANCELLED[status])
        )


def _created(
    services: Services,
    verdict: Created,
    recurs: bool,
    warnings: list[str] | None,
    place: int | None = None,
) -> messages.JobCreated:
    job, nominal_ms = verdict.job, verdict.nominal_ms
    # A repeat may tell of an earlier job, whose timetable has another anchor.
    kept = services.state.job(job) if recurs else None
    if kept is not None and kept.timetable is not None:
        fires = render_first_fires(kept.timetable, nominal_ms)
    else:
        fires = [render_timestamp(nominal_ms)]
    job_id = str(job)
    return _JobCreated(
        "created" if verdict.status is _CREATED else "duplicate",
        job_id,
        encode_execution_id(job_id, nominal_ms),
        fires,
        None,
        place,
        warnings or [],
    )


def _matched(verdict: JobsCreated, expected: int) -> Sequence[Created]:
    if len(verdict.jobs) != expected:
        raise KeyReused.at("request_id", "this request id belongs to another request")
    return verdict.jobs


def _part_id(request_id: str, number: int) -> str:
    """Under which id a part of a batch is remembered: a repeat splits into the same parts."""
    return f"{request_id}/{number}" if request_id and number else request_id


def _refusal(
    services: Services, refused: Created, prefix: str, over: InvalidRequest | None
) -> TimeballError:
    """Why a job was not created; its fields are named after `prefix`."""
    key = f"{prefix}idempotency_key"
    status = refused.status
    match status:
        case CreateStatus.KEY_REUSED:
            return KeyReused.at(key, "this key is known with another request: use a new key")
        case CreateStatus.REJECTED:
            return _duplicate(key, str(refused.job))
        case CreateStatus.FULL:
            return no_capacity(services.state)
        case CreateStatus.DRAINING:
            return QueueDraining.at(f"{prefix}queue", DRAINING)
        case CreateStatus.KEYS_FULL:
            return cluster_full(KEYS_FULL)
        case CreateStatus.TOO_MANY_REQUIREMENTS:
            return too_many_requirements(prefix)
        case _:
            assert status is CreateStatus.INVALID
            if over is not None:
                return over
            return InvalidRequest.at(prefix.rstrip(".") or "body", "beyond the cluster's limits")


def _duplicate(field: str, job_id: str) -> DuplicateJob:
    detail = f"this key has the job {job_id}"
    errors = [messages.FieldError(field=field, detail=detail)]
    return DuplicateJob(f"{field}: {detail}", errors=errors, job_id=job_id)


def _split(jobs: list[ParsedJob]) -> Iterator[list[operations.NewJob]]:
    """Runs of jobs that each fit one operation. The same batch always splits the same way."""
    part: list[operations.NewJob] = []
    size = 0
    for built in jobs:
        if part and size + built.weight > MAX_OPERATION_BYTES:
            yield part
            part, size = [], 0
        part.append(built.job)
        size += built.weight
    yield part
