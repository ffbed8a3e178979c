"""Executions: look at and list them; the reports of the workers that hold them."""

# Compiled with mypyc.

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from itertools import chain
from typing import Any, Final, cast

from timeball.client import messages
from timeball.client.errors import Conflict, LeaseLost, NotFound, TimeballError
from timeball.cluster.api.consistency import FRESHNESS
from timeball.cluster.api.encoding.codec import BodyDecoder
from timeball.cluster.api.encoding.ids import decode_execution_id
from timeball.cluster.api.encoding.payloads import EMPTY, pack_value
from timeball.cluster.api.handler import Handler, HandlerResult
from timeball.cluster.api.job_errors import MAY_BE_GONE
from timeball.cluster.api.prefer import (
    APPLIED,
    MINIMAL,
    preferred_wait_s,
    prefers_minimal,
)
from timeball.cluster.api.query import (
    count_fitting,
    encode_cursor,
    parse_choice,
    parse_cursor,
    parse_job_filter,
    parse_limit,
    parse_query,
    parse_queue_filter,
    parse_tag_filter,
    parse_time_range,
    query_warnings,
)
from timeball.cluster.api.router import Route
from timeball.cluster.api.services import Propose, Services, all_results
from timeball.cluster.api.views.executions import EXECUTION_STATES, execution_state, execution_view
from timeball.cluster.http.messages import Request
from timeball.cluster.runtime.promise import Promise
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.queries import Span
from timeball.cluster.state.schema import operations
from timeball.cluster.state.schema.results import ItemResult

MAX_OPERATION_BYTES: Final = 256 * 1024
MAX_ID_SHOWN: Final = 64
"""What an answer repeats of an execution id; no real one is longer."""
_OVERHEAD_BYTES: Final = 256
_CLIPPED: Final = " […]"
_CUT_BEFORE: Final = "[…] "

# Names of the module: an attribute of another one is looked up at each use.
_Success: Final = operations.Success
_Failure: Final = operations.Failure
_Report: Final = messages.Report
_ACCEPTED: Final = ItemResult.ACCEPTED
_UNKNOWN: Final = ItemResult.UNKNOWN
_VERDICTS: Final[dict[ItemResult, tuple[messages.ReportVerdict, int]]] = {
    ItemResult.ACCEPTED: ("accepted", 200),
    ItemResult.DUPLICATE: ("duplicate", 200),
    ItemResult.STALE: ("stale", 409),
    ItemResult.FINISHED: ("finished", 409),
    ItemResult.UNKNOWN: ("unknown", 404),
}


Ids = list[str]
Items = list[Any]
Reporting = Awaitable[Sequence[ItemResult]]
Kind = Callable[[list[Any]], operations.AnyOperation]
"""An operation that is a batch of reports."""
Report = Callable[[Ids, Items, str], Reporting]
"""Reports on the executions of these ids, in the order of the ids; `prefix` begins the name of a
field of an item, with its place where there are several."""
_IN_BATCH: Final = "items[{}]."
_beats: Final = BodyDecoder(messages.Heartbeats)
_one_beat: Final = BodyDecoder(messages.SingleBeat)


class Executions:
    """The handlers of executions."""

    def __init__(self, services: Services) -> None:
        self._services = services

    def routes(self) -> list[Route]:
        """The table of this noun; each report has a batch form and a form for one."""
        reports: list[tuple[str, Report, type[Any], type[Any]]] = [
            ("start", self._start, messages.Holds, messages.SingleHold),
            ("complete", self._complete, messages.Successes, messages.SingleSuccess),
            ("fail", self._fail, messages.Failures, messages.SingleFailure),
            ("release", self._release, messages.Holds, messages.SingleHold),
        ]
        table: list[tuple[str, Handler, Handler]] = [
            ("heartbeat", self.heartbeat_batch, self.heartbeat),
            *[
                (verb, _batch_handler(report, batch), _single_handler(report, single))
                for verb, report, batch, single in reports
            ],
        ]
        routes = [
            Route(method="GET", pattern="/v1/executions", handler=self.list_page),
            Route(method="GET", pattern="/v1/executions/{execution_id}", handler=self.get),
        ]
        for verb, for_many, for_one in table:
            for pattern, handler in (
                (f"/v1/executions/{verb}", for_many),
                (f"/v1/executions/{{execution_id}}/{verb}", for_one),
            ):
                routes.append(
                    Route(method="POST", pattern=pattern, handler=handler, leader=True, write=True)
                )
        return routes

    # --- reading -----------------------------------------------------------------------------

    async def get(self, request: Request) -> HandlerResult:
        """One execution with its attempts."""
        parameters = parse_query(request.query, FRESHNESS)
        services = self._services
        await services.wait_until_fresh(parameters)
        execution = self._find(request)
        headers: dict[str, str] = {}
        wait_s = preferred_wait_s(request.headers.get("prefer", ""))
        if wait_s and services.completion_waiters.has_room:
            request.long_poll = True
            await services.completion_waiters.wait(execution, wait_s)
            execution = self._find(request)
            headers[APPLIED] = f"wait={wait_s}"
        view = execution_view(execution, request.response_format, services.wall_clock_ms())
        return HandlerResult(message=view, headers=headers)

    def _find(self, request: Request) -> Execution:
        text = request.parameters["execution_id"]
        try:
            execution = self._services.state.execution(*decode_execution_id(text))
        except ValueError:
            execution = None
        if execution is None:
            raise _no_execution(text)
        return execution

    async def list_page(self, request: Request) -> HandlerResult:
        """A page of executions."""
        services = self._services
        span = ("due_after", "due_before")
        known = (*FRESHNESS, "queue", "job", "state", "tag", *span, "limit", "cursor")
        parameters = parse_query(request.query, known)
        limit = parse_limit(parameters)
        queue = parse_queue_filter(parameters)
        job_id = parse_job_filter(parameters)
        state = parse_choice(parameters, "state", EXECUTION_STATES)
        tag = parse_tag_filter(parameters)
        due = parse_time_range(parameters, "due")
        position = parse_cursor(parameters, "executions", 2)
        await services.wait_until_fresh(parameters)
        services.require_known_queue(queue)
        after = (position[0], position[1]) if position else None
        if job_id is None:
            page = services.state.list_executions(
                after=after,
                limit=limit,
                queue=queue,
                state=EXECUTION_STATES[state] if state else None,
                tag=tag,
                due=due,
            )
            found, following = page.items, page.next_after
        else:
            found, following = self._of_job(job_id, queue, state, tag, due, after, limit)
        whole = len(found)
        found = limit_page_by_size(found)
        if len(found) < whole:
            following = (found[-1].job.id, found[-1].nominal_ms)
        if state is not None:
            # `retry` and `scheduled` are one state in the log and two for people.
            found = [execution for execution in found if execution_state(execution) == state]
        cursor = encode_cursor("executions", following) if following else None
        return list_answer(services, request, found, cursor, parameters)

    def _of_job(
        self,
        job_id: int,
        queue: str | None,
        state: str | None,
        tag: str | None,
        due: Span,
        after: tuple[int, int] | None,
        limit: int,
    ) -> tuple[list[Execution], tuple[int, int] | None]:
        job = self._services.state.job(job_id)
        if job is None:
            raise NotFound.at("job", f"no job {str(job_id)!r}; {MAY_BE_GONE}")
        found = [
            execution
            for execution in reversed(self._services.state.executions_of(job))
            if (after is None or (job_id, execution.nominal_ms) < after)
            and queue in (None, job.queue)
            and state in (None, execution_state(execution))
            and (tag is None or tag in job.options.tags)
            and due.holds(execution.due_ms)
        ]
        page = found[:limit]
        return page, (job_id, page[-1].nominal_ms) if len(found) > limit else None

    # --- reports -----------------------------------------------------------------------------

    def _start(self, ids: Ids, items: Items, _prefix: str) -> Reporting:
        return self._report(ids, items, _hold, operations.Start)

    def _release(self, ids: Ids, items: Items, _prefix: str) -> Reporting:
        return self._report(ids, items, _hold, operations.Release)

    def _complete(self, ids: Ids, items: Items, prefix: str) -> Reporting:
        def build(job: int, nominal_ms: int, item: Any, place: int) -> operations.Success:
            result = EMPTY
            if item.result is not None:
                result = pack_value(item.result, "result", prefix.format(place))
            return _Success(job, nominal_ms, item.token, result, item.started_ms or 0)

        return self._report(ids, items, build, operations.Succeed)

    def _fail(self, ids: Ids, items: Items, _prefix: str) -> Reporting:
        return self._report(ids, items, _failure, operations.Fail)

    def _report(
        self,
        ids: Ids,
        items: Items,
        build: Callable[[int, int, Any, int], Any],
        kind: Kind,
    ) -> Reporting:
        """Propose one report for each id that can name an execution; the verdicts on all."""
        built: list[Any] = []
        nothing: list[int] = []
        for place, text in enumerate(ids):
            try:
                job, nominal_ms = decode_execution_id(text)
            except ValueError:
                nothing.append(place)  # it names nothing that ever existed: unknown
            else:
                built.append(build(job, nominal_ms, items[place], place))
        reporting = report_all(self._services.propose, kind, built)
        return _with_unknown(reporting, nothing) if nothing else reporting

    async def heartbeat_batch(self, request: Request) -> HandlerResult:
        """Extend leases."""
        parse_query(request.query, ())
        items = _beats.decode(request.body, request.body_format).items
        answers = self._heartbeat([item.execution_id for item in items], items, _IN_BATCH)
        return HandlerResult(messages.HeartbeatAnswers(answers))

    async def heartbeat(self, request: Request) -> HandlerResult:
        """Extend one lease."""
        parse_query(request.query, ())
        body = _one_beat.decode(request.body, request.body_format)
        (answer,) = self._heartbeat([request.parameters["execution_id"]], [body], "")
        return _single_answer(answer)

    def _heartbeat(self, ids: Ids, items: Items, prefix: str) -> list[messages.Heartbeat]:
        dispatcher = self._services.dispatcher
        answers: list[messages.Heartbeat] = []
        told = [_progress(item, prefix, place) for place, item in enumerate(items)]
        for text, item, progress in zip(ids, items, told, strict=True):
            try:
                job, nominal_ms = decode_execution_id(text)
            except ValueError:
                answers.append(messages.Heartbeat(text[:MAX_ID_SHOWN], "unknown", 0))
                continue
            beat = dispatcher.heartbeat(job, nominal_ms, item.token, progress, item.buffered)
            instruction = cast("messages.Instruction | None", beat.instruction)
            answers.append(
                messages.Heartbeat(
                    text, beat.verdict, beat.lease_remaining_ms, instruction, beat.wanted
                )
            )
        return answers


async def _with_unknown(reporting: Reporting, places: list[int]) -> Sequence[ItemResult]:
    """The verdicts, with those on what names nothing in their places (rising)."""
    verdicts = list(await reporting)
    for place in places:
        verdicts.insert(place, _UNKNOWN)
    return verdicts


def _hold(job: int, nominal_ms: int, item: Any, _place: int) -> tuple[int, int, int]:
    return job, nominal_ms, item.token


def _progress(item: Any, prefix: str, place: int) -> bytes | None:
    if item.progress is None:
        return None
    at = prefix.format(place)
    return pack_value(item.progress, "progress", at, messages.MAX_PROGRESS_BYTES)


def _failure(job: int, nominal_ms: int, item: Any, _place: int) -> operations.Failure:
    return operations.Failure(
        job,
        nominal_ms,
        item.token,
        clip(item.error_type, messages.MAX_ERROR_TYPE),
        clip(item.message, messages.MAX_ERROR_MESSAGE),
        -1 if item.retry_after_ms is None else item.retry_after_ms,
        item.non_retryable,
        item.started_ms or 0,
        clip_beginning(item.backtrace, messages.MAX_BACKTRACE),
    )


def _batch_handler(report: Report, batch: type[Any]) -> Handler:
    decoder = BodyDecoder(batch)

    async def handle(request: Request) -> HandlerResult:
        parse_query(request.query, ())
        items = decoder.decode(request.body, request.body_format).items
        ids = [item.execution_id for item in items]
        reporting = report(ids, items, _IN_BATCH)
        items.clear()  # while caches still hold them
        verdicts = await reporting
        if prefers_minimal(request):
            others = [
                answer_report(ids[place], verdict, place)
                for place, verdict in enumerate(verdicts)
                if verdict is not _ACCEPTED
            ]
            return HandlerResult(messages.Reports(others), headers={APPLIED: MINIMAL})
        told = [answer_report(text, verdict) for text, verdict in zip(ids, verdicts, strict=True)]
        return HandlerResult(messages.Reports(told))

    return handle


def _single_handler(report: Report, single: type[Any]) -> Handler:
    decoder = BodyDecoder(single)

    async def handle(request: Request) -> HandlerResult:
        parse_query(request.query, ())
        body = decoder.decode(request.body, request.body_format)
        text = request.parameters["execution_id"]
        (verdict,) = await report([text], [body], "")
        return _single_answer(answer_report(text, verdict))

    return handle


def report_all(propose: Propose, kind: Kind, items: list[Any]) -> Reporting:
    """Propose reports in as few operations as hold them; their verdicts, in order."""
    proposed = [propose(kind(part)) for part in _split(items)]
    return proposed[0] if len(proposed) == 1 else _joined(proposed)


async def _joined(proposed: list[Promise[Any]]) -> Sequence[ItemResult]:
    return [*chain.from_iterable(await all_results(proposed))]


def answer_report(
    execution_id: str, verdict: ItemResult, place: int | None = None
) -> messages.Report:
    """What a report came to, with the status that the single form answers with."""
    told, status = _VERDICTS[verdict]
    return _Report(execution_id[:MAX_ID_SHOWN], told, status, place)


def _single_answer(answer: messages.Report | messages.Heartbeat) -> HandlerResult:
    """The answer to a report on one execution; raises what it is refused by."""
    refusal = _refusal(answer)
    if refusal is not None:
        raise refusal
    return HandlerResult(answer)


def _refusal(answer: messages.Report | messages.Heartbeat) -> TimeballError | None:
    match answer.verdict:
        case "stale" | "lost":
            return LeaseLost(
                f"the token is not the latest one granted for {answer.execution_id}: stop the work"
            )
        case "finished":
            return Conflict(
                f"execution {answer.execution_id} has ended with another outcome: stop the work"
            )
        case "unknown":
            return _no_execution(answer.execution_id)
        case _:
            return None


def limit_page_by_size(found: list[Execution]) -> list[Execution]:
    """Those of a page, from the first, whose results, and attempts' errors and progress, fit into
    an answer."""
    return found[: count_fitting(map(_shown_size, found))]


def _shown_size(execution: Execution) -> int:
    attempts = execution.attempts
    errors = [attempt.error for attempt in attempts if attempt.error is not None]
    texts = sum(len(one.error_type) + len(one.message) + len(one.backtrace) for one in errors)
    return len(execution.result) + texts + sum(len(attempt.progress) for attempt in attempts)


def list_answer(
    services: Services,
    request: Request,
    found: Sequence[Execution],
    cursor: str | None,
    parameters: dict[str, str],
) -> HandlerResult:
    """A page of executions."""
    now_ms = services.wall_clock_ms()
    views = [execution_view(execution, request.response_format, now_ms) for execution in found]
    message = messages.ExecutionList(
        executions=views,
        cursor=cursor,
        applied_index=services.applied_index,
        warnings=query_warnings(parameters),
    )
    return HandlerResult(message=message)


def clip(text: str, longest: int) -> str:
    """An error text of an attempt, clipped with a mark rather than refused."""
    return text if len(text) <= longest else text[: longest - len(_CLIPPED)] + _CLIPPED


def clip_beginning(text: str, longest: int) -> str:
    """The end of a backtrace, which is where the error was raised, with a mark."""
    return text if len(text) <= longest else _CUT_BEFORE + text[len(_CUT_BEFORE) - longest :]


def _split(items: list[Any]) -> list[list[Any]]:
    """Runs of reports that each fit one operation."""
    parts: list[list[Any]] = []
    size = MAX_OPERATION_BYTES
    for item in items:
        weight = _OVERHEAD_BYTES
        if type(item) is _Success:
            weight += len(item.result)
        elif type(item) is _Failure:
            weight += 4 * (len(item.error_type) + len(item.message) + len(item.backtrace))
        if size + weight > MAX_OPERATION_BYTES:
            parts.append([])
            size = 0
        parts[-1].append(item)
        size += weight
    return parts


def _no_execution(text: str) -> NotFound:
    return NotFound.at("execution_id", f"no execution {text[:MAX_ID_SHOWN]!r}; {MAY_BE_GONE}")
