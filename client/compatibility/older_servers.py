"""What the client does differently for a server of an earlier release.

The client never asks for a server's version, because the nodes differ during an upgrade. It sends
the current request, and reacts to the response.

| a server before | lacks | the client | see |
|---|---|---|---|
| 0.2.0 | a recurring job's `runs` | computes them | `runs_so_far` |
| 0.2.0 | request ids on every write | may raise `OutcomeUnknown` | `transport.flow.Repeat` |
| 0.4.0 | `tasks` in a claim | omits them, and releases other tasks | `TaskFilter` |
| 0.4.0 | `output` in a report | omits it | `ReportFallback` |
| 0.4.0 | declarations | submits with a plain create; a worker logs an error | `lacks_route` |
| 0.4.0 | counts of dead letters | asks for confirmation without a count | `lacks_route` |
| 0.4.0 | the list of workers | ignores the error, like any other | `worker.registration` |
| 0.4.0 | `archive` for a backup | omits it, as for a node without one | `api.backup` |
| 0.5.0 | `reports_timeout` in a heartbeat | omits it | `NewerField` in `worker.heartbeats` |
| 0.5.0 | `queues` in a declaration | omits them | `without_unknown` |
| 0.6.0 | `POST /v1/schedules/apply` | puts and cancels the jobs one by one | `apply_one_by_one` |
| 0.7.0 | `ignore_headers` | omits it, and the trace of a job with a key | `comparing_headers` |
| 0.8.0 | durable tasks | raises `Conflict` | `needing_durable_tasks` |
| 0.11.0 | `progress` and `warnings` in a report | omits them | `ReportFallback` |
| 0.11.0 | `drop` in a suspension | omits it | `ReportFallback` |
| 0.11.0 | `call_hash` in a checkpoint | omits it | `NewerField` in `batch_writer` |
| 0.11.0 | `drop` in a checkpoint | says so in its error | `needing_durable_tasks` |
| 0.12.0 | declared queues | reports them as refused | `api.queues` |
| 0.12.0 | a worker's cancellations | learns of them by heartbeat | `worker.heartbeats` |
| 0.12.0 | `watched` for an outbox | treats the rows' jobs as ended | `Sender.mark_ended` |
| 0.12.0 | an execution by its job's id | lists the job's executions | `api.executions` |
| 0.14.0 | `min_index` for events | omits it | `transport.sse` |
| 0.15.0 | declared tasks | declares them after the upgrade | `worker.declarer` |
| 0.15.0 | declines | runs the job, which fails | `worker.reporter` |
| 0.15.0 | `tags` in a worker's description | omits them | `worker.registration` |
| 0.15.0 | `limits` in a declaration | omits them, and reports them as refused | `api.queues` |
| 0.17.0 | `apps` and `code` in a worker's description | omits them | `worker.registration` |
| 0.17.0 | the app of a job | omits it if a repeat is rejected as different | `without_apps` |
| 0.17.0 | `versions` in a declaration | omits them | `without_unknown` |
| 0.17.0 | checks of declarations | sends dry runs | `cli.declarations` |
| 0.17.0 | equivalent fingerprints | finds the stored one by dry runs | `tasks.declared_job` |
| 0.20.0 | `own_queues` in a declaration | omits them | `without_unknown` |
| 0.20.0 | `POST /v1/schedules/find` | tries the task's queue | `tasks.schedule_lookups` |
| 0.21.0 | `POST /v1/waits/check` | polls for each wait | `api.shared_waits` |
| 0.21.0 | `stopping` in a heartbeat | omits it | `NewerField` in `worker.heartbeats` |
| 0.22.0 | `own_queues` in a worker's description | omits them | `worker.registration` |
| 0.22.0 | `GET /v1/queues/{queue}/other-fleet` | assumes that there is none | `tasks.job_lookups` |

For any other missing route, the command line says that the cluster needs an upgrade.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Generic, TypeVar

from msgspec import UNSET, msgpack
from msgspec.structs import asdict, replace

from timeball.client import messages
from timeball.client.definitions import schedule_rules
from timeball.client.definitions.headers import APP_HEADER, TRACE_HEADERS, is_call
from timeball.client.errors import (
    Conflict,
    InvalidRequest,
    KeyReused,
    MethodNotAllowed,
    NotFound,
    TimeballError,
)
from timeball.client.messages import DeclarationResult, Failure, Hold, Report, Success, Suspension

T = TypeVar("T")
R = TypeVar("R", bound=messages.Request)
Outcome = TypeVar("Outcome", Success, Failure, Suspension, Hold)
_REPORT_DETAILS = {
    "output": "",
    "progress": None,
    "warnings": None,
    "drop": None,
    "unstarted": False,
}
"""The fields that a report can do without, and their defaults."""


def lacks_route(error: TimeballError) -> bool:
    """Whether a request that names no object in its path may have failed for an unknown route."""
    return error.http_status in (404, 405)


def is_too_old(error: TimeballError) -> bool:
    """Whether the cluster lacks a request's route, or the feature level that it needs."""
    # A missing object has the status 404 too, so only the text "no route" shows an old node.
    return error.detail.startswith("no route") or "needs feature level" in error.detail


@contextmanager
def needing_durable_tasks(what: str = "durable tasks") -> Iterator[None]:
    """Replace the error for an unknown route or field, which would look like a mistake."""
    try:
        yield
    except (NotFound, MethodNotAllowed, InvalidRequest) as error:
        no_route = isinstance(error, MethodNotAllowed) or error.detail.startswith("no route")
        unknown = {x.field.rpartition(".")[2] for x in error.errors if x.detail == "unknown field"}
        if "drop_messages" in unknown:
            raise Conflict("this cluster is too old for drop_messages: upgrade it") from error
        if no_route or unknown & {"from_checkpoint", "job", "aliases"}:
            raise Conflict(f"this cluster is too old for {what}: upgrade it") from error
        if any(x.field.endswith("].drop") and x.detail == "unknown field" for x in error.errors):
            raise InvalidRequest.at("drop", "this cluster is too old for it: upgrade it") from error
        if any(x.field.endswith("].append") and x.detail == "unknown field" for x in error.errors):
            raise InvalidRequest("this cluster is too old for streams: upgrade it") from error
        if any(
            x.field.endswith("].awaited_id") and x.detail == "unknown field" for x in error.errors
        ):
            raise InvalidRequest("this cluster is too old for wait_for: upgrade it") from error
        if any(x.field.endswith("].streams") and x.detail == "unknown field" for x in error.errors):
            raise InvalidRequest("this cluster is too old to share streams: upgrade it") from error
        raise


def explain_newer_options(error: TimeballError) -> None:
    """Replace the error for an unknown option, which would look like a mistake."""
    newer = {"limits": "named limits", "batch": "batch tasks", "on_end": "on_end"}
    for field, what in newer.items():
        if any(x.field.endswith(field) and x.detail == "unknown field" for x in error.errors):
            detail = f"this cluster is too old for {what}: upgrade it"
            raise InvalidRequest(detail, errors=error.errors) from error


class NewerField:
    """A request field that older servers reject. After a rejection it is omitted for a while."""

    # The omission expires, because the servers may be upgraded while this process runs.
    def __init__(self, name: str, omit_ms: int = 60_000) -> None:
        self._name = name
        self._omit_ms = omit_ms
        self._omit_until_ms = -math.inf

    def is_omitted(self, now_ms: float) -> bool:
        """Whether a request that is sent now leaves the field out."""
        return now_ms < self._omit_until_ms

    def rejected_by(self, error: TimeballError, now_ms: float) -> bool:
        """Whether a request failed because of the field. If so, the next ones omit it."""
        if not any(one.field.rpartition(".")[2] == self._name for one in error.errors):
            return False
        self.omit(now_ms)
        return True

    def omit(self, now_ms: float) -> None:
        """Leave the field out for a while from now."""
        self._omit_until_ms = max(self._omit_until_ms, now_ms + self._omit_ms)


class TaskFilter(NewerField):
    """The tasks that a worker names in its claims from one queue."""

    def __init__(self, tasks: tuple[str, ...]) -> None:
        super().__init__("tasks")
        self._tasks = tasks
        self._known = frozenset(tasks)

    def for_claim(self, now_ms: int) -> tuple[str, ...]:
        """Return the tasks to name in a claim that is sent now."""
        return () if self.is_omitted(now_ms) else self._tasks

    def is_foreign(self, delivery: messages.Delivery) -> bool:
        """Whether a claim that named no tasks got one that this worker lacks.

        A delivery with a task shows that the servers have been upgraded since.
        """
        if not delivery.task:
            return False
        self._omit_until_ms = -math.inf
        return delivery.task not in self._known


class ReportFallback(Generic[Outcome]):
    """Wraps a method that reports outcomes, so that they count even without their details."""

    def __init__(self, send: Callable[[Sequence[Outcome]], Awaitable[list[Report]]]) -> None:
        self._send: Callable[[Sequence[Outcome]], Awaitable[list[Report]]] = send
        self._clock = asyncio.get_running_loop().time
        self._fields = {name: NewerField(name, 10_000) for name in _REPORT_DETAILS}

    async def __call__(self, items: Sequence[Outcome]) -> list[Report]:
        """Send a batch of reports."""
        now_ms = self._clock() * 1_000
        fields = self._fields
        omitted = {name for name, field in fields.items() if field.is_omitted(now_ms)}
        while True:
            empty = {name: _REPORT_DETAILS[name] for name in omitted}
            try:
                return await self._send(
                    [replace(one, **empty) for one in items] if empty else items
                )
            except InvalidRequest as error:
                now_ms = self._clock() * 1_000
                rejected = {name for name in fields if fields[name].rejected_by(error, now_ms)}
                # A failure that names no further field has another cause, and a
                # repeat would never end.
                if rejected <= omitted:
                    raise
                omitted |= rejected


def without_apps(body: bytes | None, error: TimeballError) -> bytes | None:
    """If a create differs from the first with its id or key, return it as older clients send it.

    An older server takes the app's header for a part of the request.
    """
    if body is None or not isinstance(error, KeyReused) or APP_HEADER.encode() not in body:
        return None
    request = msgpack.decode(body)
    for job in (request, *(request.get("jobs") or ())):
        call = job.get("payload")
        headers = call.get("headers") if is_call(call) else None
        if isinstance(headers, dict) and headers.pop(APP_HEADER, None) and not headers:
            del call["headers"]
            if (rule := job.get("idempotency")) and rule.get("ignore_headers"):
                del rule["ignore_headers"]
                # An older client sends no rule that has only defaults, and the
                # repeat must equal its request.
                if rule == msgpack.decode(msgpack.encode(messages.Idempotency())):
                    del job["idempotency"]
    return msgpack.encode(request)


def comparing_headers(body: bytes | None, error: TimeballError) -> bytes | None:
    """If a request failed for `ignore_headers`, return it without that field.

    Such a server compares the headers of a repeat. Traces always differ, so they are left out.
    """
    if body is None or not any(one.field.endswith("ignore_headers") for one in error.errors):
        return None
    request = msgpack.decode(body)
    keyed = list(request["steps"].values()) if request.pop("ignore_headers", None) else []
    holders = [request, *request.get("items", ())]  # completions have jobs too
    for job in [request, *(job for one in holders for job in one.get("jobs") or ())]:
        if (job.get("idempotency") or {}).pop("ignore_headers", None):
            keyed.append(job)
    for call in filter(is_call, (job.get("payload") for job in keyed)):
        headers = {k: v for k, v in call.pop("headers", {}).items() if k not in TRACE_HEADERS}
        headers.pop(APP_HEADER, None)
        if headers:
            call["headers"] = headers
    return msgpack.encode(request)


def runs_so_far(view: messages.TimetableView, counts: Mapping[str, int] | None) -> int | None:
    """Return how often a recurring job has run. `counts` is its executions by state, if known."""
    if view.runs is None and counts is not None:
        # `fired` also counts the planned run that has not started yet.
        return max(0, view.fired - counts.get("scheduled", 0))
    return view.runs


async def without_unknown(send: Callable[[R], Awaitable[T]], request: R, *fields: str) -> T:
    """Send a request, and again without each of `fields` that the server does not know."""
    try:
        return await send(request)
    except InvalidRequest as error:
        paths = [one.field for one in error.errors if one.detail == "unknown field"]
        unknown = {path.rpartition(".")[2] for path in paths} & {*fields}  # `send` may wrap it
        if not unknown:
            raise
    # A server names only the first unknown field, so the next request may fail for another.
    request = replace(request, **dict.fromkeys(unknown, UNSET))
    return await without_unknown(send, request, *({*fields} - unknown))


async def apply_one_by_one(
    request: messages.ScheduleApply,
    check: Callable[..., Awaitable[list[messages.CheckedJob]]],
    put: Callable[..., Awaitable[messages.JobChanged]],
    schedules: Callable[..., AsyncIterator[messages.ScheduleView]],
    cancel: Callable[[str], Awaitable[object]],
    in_flight: int,
) -> messages.SchedulesApplied:
    """Serve a request with other methods of `Client`, by the rules that the server uses."""
    checked = await check(request.jobs, reserved=request.reserved) if request.jobs else []
    pairs = zip(request.jobs, checked, strict=True)
    results = [schedule_rules.decide(request, *pair) for pair in pairs]
    written = 0

    async def write(index: int) -> None:
        nonlocal written
        named = request.jobs[index]
        result = results[index]
        # Version 0 means that the job does not exist, which `if_version` cannot express.
        job = await put(named.name, if_version=result.version or None, **asdict(named.job))
        results[index] = replace(result, job_id=job.job_id, version=job.version)
        written += 1

    async def remove(job_id: str) -> None:
        with suppress(NotFound):
            await cancel(job_id)

    if not (request.dry_run or any(result.problem for result in results)):
        writes = [index for index, result in enumerate(results) if result.is_write]
        for index, error in await _until_failure(write, writes, in_flight):
            results[index] = schedule_rules.refused(results[index], error)
    # As on a server, nothing is pruned after a refused put.
    if (prune := request.prune) is None or any(result.problem for result in results):
        return messages.SchedulesApplied(results, written)
    tag = messages.OWNER_TAG + prune.owner
    views = schedules(queue=prune.queue, tag=tag, outcomes=0, page_size=500, consistency="strong")
    owned = [
        DeclarationResult(view.name, "removed", view.job_id, view.description)
        async for view in views
        if view.name and view.owner == prune.owner
    ]
    removed, cursor = schedule_rules.select_removals(request, owned)
    job_ids = [] if request.dry_run else [each.job_id for each in removed]
    if failures := await _until_failure(remove, job_ids, in_flight):
        raise failures[0][1]
    return messages.SchedulesApplied(results, written, removed, cursor)


async def _until_failure(
    send: Callable[[T], Awaitable[None]], items: Sequence[T], in_flight: int
) -> list[tuple[T, TimeballError]]:
    """Send the items, and start none after a failure. One at a time needs no event loop."""
    waiting = iter(items)
    failures: list[tuple[T, TimeballError]] = []

    async def work() -> None:
        while not failures and (item := next(waiting, None)) is not None:
            try:
                await send(item)
            except TimeballError as error:
                failures.append((item, error))

    # The transport of a `SyncClient` has no event loop for `gather`, so its caller passes 1.
    await (work() if in_flight == 1 else asyncio.gather(*(work() for _ in range(in_flight))))
    return failures
