"""The endpoint that submits a copy of a job, optionally with other arguments."""

from __future__ import annotations

from typing import Any

import msgspec

from timeball.client import messages
from timeball.client.errors import Conflict, InvalidRequest
from timeball.client.messages.schedule_list import OWNER_TAG
from timeball.cluster.api.archive.lookups import find_job, not_found
from timeball.cluster.api.auth import permissions
from timeball.cluster.api.call import Call
from timeball.cluster.api.encoding.payloads import decode_value, pack_value
from timeball.cluster.api.endpoints.jobs import PendingCreate
from timeball.cluster.api.handler import HandlerResult, parse_request_id
from timeball.cluster.api.job_errors import no_such_job
from timeball.cluster.api.parameters import REQUEST_ID_HEADER
from timeball.cluster.api.parsing.edited_payloads import keeping_unchanged, with_arguments
from timeball.cluster.api.parsing.jobs import JobParser, parse_job_id
from timeball.cluster.api.parsing.tasks import called_task
from timeball.cluster.api.services import all_results
from timeball.cluster.api.spec import (
    CONFLICT,
    KEY_REUSED,
    LIMIT_REACHED,
    NOT_FOUND,
    QUEUE_DRAINING,
    Endpoints,
    Reply,
)
from timeball.cluster.api.views.jobs import render_policy
from timeball.cluster.state.model.records import Job, JobState

endpoints = Endpoints("jobs")

_OWN_TAGS = (OWNER_TAG, "django:")
"""These belong to the original alone: the owner of a schedule, and the id of a Django result."""


@endpoints.declare(
    "POST",
    "/v1/jobs/{job_id}/rerun",
    id="rerunJob",
    summary="Submit a copy of a finished or recurring job, optionally with other arguments",
    permission=permissions.SUBMIT,
    body=messages.RerunRequest,
    body_required=False,
    parameters=(REQUEST_ID_HEADER,),
    replies={
        201: Reply(messages.JobCreated, "The copy, which is due immediately.", ("Location",)),
        200: Reply(messages.JobCreated, "The copy that this request id created.", ("Location",)),
    },
    problems=(NOT_FOUND, CONFLICT, QUEUE_DRAINING, KEY_REUSED, LIMIT_REACHED),
)
async def rerun_job(call: Call) -> HandlerResult:
    services = call.services
    services.require_capacity()
    body: messages.RerunRequest = call.body()
    request_id = call.scoped(parse_request_id(call.request))
    job = await _find_original(call)
    payload = _payload(job, body)
    options = job.options
    copy = messages.NewJob(
        queue=job.queue,
        payload=payload,
        priority=job.priority,
        partition_key=job.partition_key,
        retry=render_policy(job.retry),
        timeout_ms=job.timeout_ms or None,
        concurrency_key=options.concurrency_key,
        requires=options.requires,
        tags=tuple(tag for tag in options.tags if not tag.startswith(_OWN_TAGS)),
        expires_after_ms=options.expires_after_ms or None,
        cleanup_timeout_ms=options.cleanup_timeout_ms or None,
        hold_key=options.hold_key,
        task="" if called_task(payload) else options.task,
    )
    parser = JobParser(services, request_id, checksummed=True)
    pending = PendingCreate(services, request_id, parser.build(copy, ""), parser.checksum)
    await all_results([pending.promise])
    return pending.finish()


async def _find_original(call: Call) -> Job:
    job_id = parse_job_id(call.request)
    job = await find_job(call, job_id)
    if job is None:  # a deposed leader must not deny that it exists
        await call.services.confirm_current()
        job = await find_job(call, job_id)
    if job is None:
        raise not_found(call, no_such_job(call.request))
    if job.options.workflow is not None:
        raise Conflict(f"job {job_id} runs a workflow: trigger it, or retry that workflow")
    if job.state is JobState.ACTIVE and job.recurrence is None:
        raise Conflict(f"job {job_id} has not finished: wait for it, update it or cancel it")
    return job


def _payload(job: Job, body: messages.RerunRequest) -> Any:
    old = msgspec.msgpack.decode(job.payload)
    if body.payload is not msgspec.UNSET:
        if body.args is not None or body.remove:
            raise InvalidRequest.at("payload", "cannot be combined with `args` or `remove`")
        return keeping_unchanged(old, _checked(body.payload, "payload"))
    changed = _checked(body.args, "args")
    if not isinstance(changed, dict | None):
        raise InvalidRequest.at("args", 'expected arguments by name, such as {"order": 1042}')
    new = with_arguments(old, changed or {}, body.remove)
    if called_task(new) and isinstance(new.get("args"), dict) and "$inputs" in new["args"]:
        raise Conflict(f"job {job.id} takes the results of other steps: retry its workflow")
    return new


def _checked(value: Any, field: str) -> Any:
    """Decode a value that is within a payload's limits, which bound the work of merging it."""
    decoded = decode_value(value, field)
    pack_value(decoded, field)
    return decoded
