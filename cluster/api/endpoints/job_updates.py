"""Changes of jobs: update, put by name, pause and resume."""

from __future__ import annotations

import re
from typing import Literal

import msgspec

from timeball.client import messages
from timeball.client.errors import InvalidRequest, PreconditionFailed
from timeball.client.messages.warnings import warnings_for
from timeball.cluster.api.encoding.codec import BodyDecoder
from timeball.cluster.api.encoding.payloads import pack_value
from timeball.cluster.api.handler import HandlerResult
from timeball.cluster.api.idempotency import Write, idempotent_route
from timeball.cluster.api.job_errors import change_error, version_mismatch
from timeball.cluster.api.parsing.job_options import parse_changed_options
from timeball.cluster.api.parsing.jobs import JobParser, find_job, parse_job_id, parse_retry_policy
from timeball.cluster.api.parsing.preconditions import (
    IF_NONE_MATCH,
    Condition,
    etag_of,
    named_etag_of,
    parse_if_match,
    parse_if_none_match,
    reject_conditions,
)
from timeball.cluster.api.parsing.schedules import SchedulePlan, parse_schedule
from timeball.cluster.api.query import parse_query
from timeball.cluster.api.router import Route
from timeball.cluster.api.services import Services
from timeball.cluster.api.views.schedules import render_fires
from timeball.cluster.http.messages import Request
from timeball.cluster.state.model.records import Job
from timeball.cluster.state.schema import operations
from timeball.cluster.state.schema.defaults import DEFAULT_POLICY, NO_OPTIONS
from timeball.cluster.state.schema.results import Changed, ChangeStatus

_update = BodyDecoder(messages.JobUpdate)
_put = BodyDecoder(messages.JobPut)
_pause = BodyDecoder(messages.PauseRequest, messages.PauseRequest())
_resume = BodyDecoder(messages.ResumeRequest, messages.ResumeRequest())

_DONE: dict[ChangeStatus, Literal["created", "changed", "unchanged"]] = {
    ChangeStatus.CREATED: "created",
    ChangeStatus.CHANGED: "changed",
    ChangeStatus.UNCHANGED: "unchanged",
}


class Changes:
    """The handlers that change jobs which are there."""

    def __init__(self, services: Services) -> None:
        self._services = services

    def routes(self) -> list[Route]:
        """The table of these requests."""
        return [
            idempotent_route(self._services, method, pattern, handler)
            for method, pattern, handler in (
                ("PATCH", "/v1/jobs/{job_id}", self.update),
                ("PUT", "/v1/jobs/by-name/{name}", self.put),
                ("POST", "/v1/jobs/{job_id}/pause", self.pause),
                ("POST", "/v1/jobs/{job_id}/resume", self.resume),
            )
        ]

    async def update(self, request: Request) -> HandlerResult:
        """Give a job a new definition, in part."""
        parse_query(request.query, ())
        body: messages.JobUpdate = _update.decode(request.body, request.body_format)
        reject_conditions(request, IF_NONE_MATCH)
        condition = parse_if_match(request)
        write = Write(self._services, request, Changed)
        changed = await write.run(lambda: self._update(write, request, body, condition))
        return self._answer(request, changed, body)

    async def _update(
        self,
        write: Write[Changed],
        request: Request,
        body: messages.JobUpdate,
        condition: Condition | None,
    ) -> Changed:
        job = await find_job(self._services, request)
        change = _changed_parts(body, job, self._services.now_ms())
        version = 0 if condition is None else condition.version_of(job)
        if version is None:
            raise version_mismatch(request, job.version)
        return await write.propose(operations.UpdateJob(job.id, version, change))

    async def put(self, request: Request) -> HandlerResult:
        """Give the job of a name a definition, or create it."""
        self._services.require_capacity()
        parse_query(request.query, ())
        name = _read_name(request)
        body: messages.JobPut = _put.decode(request.body, request.body_format)
        condition = parse_if_match(request)
        only_new = parse_if_none_match(request)
        write = Write(self._services, request, Changed)
        if condition is None:
            changed = await write.run(lambda: self._put(write, name, body, only_new))
        elif only_new:
            raise InvalidRequest.at(IF_NONE_MATCH, "it contradicts If-Match")
        else:
            changed = await write.run(lambda: self._put_over(write, request, body, condition))
            if changed.status in (ChangeStatus.UNKNOWN, ChangeStatus.ENDED):
                raise PreconditionFailed(
                    f"job {name!r} has ended: leave out If-Match to create it anew"
                )
        return self._answer(request, changed, body, named=True)

    async def _put(
        self, write: Write[Changed], name: str, body: messages.JobPut, only_new: bool
    ) -> Changed:
        new = self._build(body, self._services.state.named(name))
        return await write.propose(operations.PutJob(name, new, only_new))

    async def _put_over(
        self, write: Write[Changed], request: Request, body: messages.JobPut, condition: Condition
    ) -> Changed:
        """Put a definition in the place of one that is there, at a version or at any."""
        services, name = self._services, _read_name(request)
        job = services.state.named(name)
        if job is None:
            await services.wait_until_fresh({"consistency": "strong"})
            job = services.state.named(name)
        if job is None:
            raise PreconditionFailed(f"no job is named {name!r}: leave out If-Match to create it")
        new = self._build(body, job)
        options = new.options or NO_OPTIONS
        if (new.queue, new.partition_key, options.concurrency_key) != (
            job.queue,
            job.partition_key,
            job.options.concurrency_key,
        ):
            raise change_error(Changed(ChangeStatus.FIXED), request, job)
        version = condition.version_of(job, named=True)
        if version is None:
            raise version_mismatch(request, job.version)
        change = operations.Change(
            payload=new.payload,
            retry=new.retry or DEFAULT_POLICY,
            priority=new.priority,
            timeout_ms=new.timeout_ms,
            timetable=new.timetable,
            requires=options.requires,
            tags=options.tags,
            expires_after_ms=options.expires_after_ms,
        )
        return await write.propose(operations.UpdateJob(job.id, version, change))

    def _build(self, body: messages.JobPut, job: Job | None) -> operations.NewJob:
        former = None if job is None else job.timetable
        asked = messages.NewJob(**msgspec.structs.asdict(body))
        return JobParser(self._services).build(asked, "", former).job

    async def pause(self, request: Request) -> HandlerResult:
        """Let a timetable make no occurrences."""
        parse_query(request.query, ())
        reject_conditions(request)
        body: messages.PauseRequest = _pause.decode(request.body, request.body_format)
        job_id = parse_job_id(request)
        write = Write(self._services, request, Changed)
        changed = await write.propose(operations.PauseJob(job_id, body.reason))
        return self._answer(request, changed, body)

    async def resume(self, request: Request) -> HandlerResult:
        """Let a paused or parked timetable go on."""
        parse_query(request.query, ())
        reject_conditions(request)
        body: messages.ResumeRequest = _resume.decode(request.body, request.body_format)
        job_id = parse_job_id(request)
        catch_up = body.missed == "catch_up"
        write = Write(self._services, request, Changed)
        changed = await write.propose(operations.ResumeJob(job_id, catch_up))
        return self._answer(request, changed, body)

    def _answer(
        self, request: Request, changed: Changed, body: messages.Request, *, named: bool = False
    ) -> HandlerResult:
        done = _DONE.get(changed.status)
        job = self._services.state.job(changed.job)
        if done is None:
            raise change_error(changed, request, job)
        fires = [] if job is None else render_fires(job, self._services.now_ms())
        answer = messages.JobChanged(
            done, str(changed.job), changed.version, fires, warnings_for(body)
        )
        tag = named_etag_of(changed.job, changed.version) if named else etag_of(changed.version)
        headers = {"ETag": tag}
        if done == "created":
            return HandlerResult(answer, 201, {**headers, "Location": f"/v1/jobs/{changed.job}"})
        return HandlerResult(answer, headers=headers)


def _changed_parts(body: messages.JobUpdate, job: Job, now_ms: int) -> operations.Change:
    given: dict[str, object] = {}
    plan: SchedulePlan | None = None
    if body.payload is not msgspec.UNSET:
        given["payload"] = pack_value(body.payload, "payload")
    if body.retry is not msgspec.UNSET:
        given["retry"] = parse_retry_policy(body.retry, "") or DEFAULT_POLICY
    if body.priority is not msgspec.UNSET:
        given["priority"] = body.priority
    if body.timeout_ms is not msgspec.UNSET:
        given["timeout_ms"] = body.timeout_ms or 0
    if body.schedule is not msgspec.UNSET:
        plan = parse_schedule(body.schedule, "", now_ms, former=job.timetable).settled()
        if plan.timetable is not None:
            given["timetable"] = plan.timetable
        elif plan.first_ms:
            given["first_ms"] = plan.first_ms
        else:
            given["delay_ms"] = plan.delay_ms
    given.update(parse_changed_options(body, job, plan))
    return operations.Change(**given)  # type: ignore[arg-type]


def _read_name(request: Request) -> str:
    name = request.parameters["name"]
    if re.match(messages.QUEUE_NAME, name) is None:
        raise InvalidRequest.at("name", f"expected {messages.NAME_RULE}, got {name[:80]!r}")
    return name
