"""Dead letters: list, replay and purge them, by name or by what they died of."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, TypeVar, get_args

from timeball.client import messages
from timeball.client.errors import InvalidRequest
from timeball.client.messages.warnings import warnings_for
from timeball.cluster.api.consistency import FRESHNESS
from timeball.cluster.api.encoding.codec import BodyDecoder, check_queue_name
from timeball.cluster.api.encoding.ids import decode_execution_id
from timeball.cluster.api.encoding.timestamps import parse_timestamp
from timeball.cluster.api.endpoints.executions import MAX_ID_SHOWN, limit_page_by_size, list_answer
from timeball.cluster.api.handler import HandlerResult
from timeball.cluster.api.idempotency import Write, idempotent_route
from timeball.cluster.api.query import (
    Position,
    decode_cursor,
    encode_cursor,
    parse_choice,
    parse_cursor,
    parse_job_field,
    parse_job_filter,
    parse_limit,
    parse_query,
    parse_queue_filter,
    parse_timestamp_parameter,
)
from timeball.cluster.api.router import Route
from timeball.cluster.api.services import Services
from timeball.cluster.http.messages import Request
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.queries import DeadFilter
from timeball.cluster.state.schema.operations import PurgeDead, Replay
from timeball.cluster.state.schema.results import ItemResult

T = TypeVar("T")
Move = type[Replay] | type[PurgeDead]
_CURSOR: Final = "dead"
_FILTERS = ("queue", "job", "error_type", "reason", "died_after", "died_before")
_REASONS: tuple[messages.DeadReason, ...] = get_args(messages.DeadReason)
_replay = BodyDecoder(messages.Replay)
_purge = BodyDecoder(messages.Purge)
_selection = BodyDecoder(messages.DeadSelection)


class DeadLetters:
    """The handlers of dead letters."""

    def __init__(self, services: Services) -> None:
        self._services = services

    def routes(self) -> list[Route]:
        """The table of this noun."""
        return [
            Route(method="GET", pattern="/v1/dead", handler=self.list_page),
            *(
                idempotent_route(self._services, "POST", pattern, handler)
                for pattern, handler in (
                    ("/v1/dead/replay", self.replay),
                    ("/v1/dead/purge", self.purge),
                    ("/v1/dead/replay-matching", self.replay_matching),
                    ("/v1/dead/purge-matching", self.purge_matching),
                )
            ),
        ]

    async def list_page(self, request: Request) -> HandlerResult:
        """A page of dead executions, the latest dead first."""
        services = self._services
        parameters = parse_query(request.query, (*FRESHNESS, *_FILTERS, "limit", "cursor"))
        limit = parse_limit(parameters)
        wanted = DeadFilter(
            queue=parse_queue_filter(parameters),
            job=parse_job_filter(parameters),
            error_type=_read_error_type(parameters),
            reason=parse_choice(parameters, "reason", _REASONS),
            **_read_span(
                parse_timestamp_parameter(parameters, "died_after"),
                parse_timestamp_parameter(parameters, "died_before"),
            ),
        )
        position = parse_cursor(parameters, _CURSOR, 2)
        await services.wait_until_fresh(parameters)
        services.require_known_queue(wanted.queue)
        page = services.state.list_dead(after=_place(position), limit=limit, wanted=wanted)
        found, following = limit_page_by_size(page.items), page.next_after
        if len(found) < len(page.items):
            following = (found[-1].finished_ms, found[-1].token)
        cursor = None if following is None else encode_cursor(_CURSOR, following)
        return list_answer(services, request, found, cursor, parameters)

    async def replay(self, request: Request) -> HandlerResult:
        """Give dead executions a new attempt budget."""
        parse_query(request.query, ())
        body: messages.Replay = _replay.decode(request.body, request.body_format)
        results = await self._move_named(request, Replay, body.execution_ids, _replayed)
        return HandlerResult(message=messages.ReplayAnswers(results=results))

    async def purge(self, request: Request) -> HandlerResult:
        """Forget dead executions."""
        parse_query(request.query, ())
        body: messages.Purge = _purge.decode(request.body, request.body_format)
        results = await self._move_named(request, PurgeDead, body.execution_ids, _purged)
        return HandlerResult(message=messages.PurgeAnswers(results=results))

    async def replay_matching(self, request: Request) -> HandlerResult:
        """Give a page of a selection a new attempt budget."""
        return await self._move_matching(request, Replay)

    async def purge_matching(self, request: Request) -> HandlerResult:
        """Forget a page of a selection."""
        return await self._move_matching(request, PurgeDead)

    async def _move_named(
        self,
        request: Request,
        move: Move,
        ids: Sequence[str],
        answer: Callable[[str, ItemResult], T],
    ) -> list[T]:
        verdicts = [ItemResult.UNKNOWN] * len(ids)
        named: list[tuple[int, tuple[int, int]]] = []
        for place, text in enumerate(ids):
            try:
                named.append((place, decode_execution_id(text)))
            except ValueError:
                continue  # it names nothing that ever existed: unknown
        if named:
            operation = move([(*identity, 0) for _, identity in named])
            answers = await Write(self._services, request, list[ItemResult]).propose(operation)
            for (place, _), verdict in zip(named, answers, strict=True):
                verdicts[place] = verdict
        return [
            answer(text[:MAX_ID_SHOWN], verdict)
            for text, verdict in zip(ids, verdicts, strict=True)
        ]

    async def _move_matching(self, request: Request, move: Move) -> HandlerResult:
        """Look at what the leader has applied, and name each death that is found to the log."""
        services = self._services
        parse_query(request.query, ())
        body: messages.DeadSelection = _selection.decode(request.body, request.body_format)
        wanted, position = _read_selection(body)
        write = Write(services, request, list[ItemResult])

        async def move_page() -> list[ItemResult]:
            await services.wait_until_fresh({"consistency": "strong"})
            services.require_known_queue(wanted.queue)
            page = services.state.list_dead(after=_place(position), limit=body.limit, wanted=wanted)
            if page.next_after is not None:
                write.context = encode_cursor(_CURSOR, page.next_after)
            # An empty page needs a receipt too: a delayed attempt must not move anything later.
            if not page.items and not write.gets_receipt:
                return []
            return await write.propose(move([_death(execution) for execution in page.items]))

        verdicts = await write.run(move_page)
        return HandlerResult(
            message=messages.DeadMoved(
                matched=len(verdicts),
                moved=verdicts.count(ItemResult.ACCEPTED),
                cursor=write.context or None,
                applied_index=services.applied_index,
                warnings=warnings_for(body),
            )
        )


def _read_selection(body: messages.DeadSelection) -> tuple[DeadFilter, Position | None]:
    if body.queue is not None:
        check_queue_name(body.queue)
    wanted = DeadFilter(
        queue=body.queue,
        job=parse_job_field(body.job_id, "job_id"),
        error_type=body.error_type,
        reason=body.reason,
        **_read_span(body.died_after, body.died_before),
    )
    return wanted, decode_cursor(body.cursor, _CURSOR, 2)


def _read_span(after: str | int | None, before: str | int | None) -> dict[str, int]:
    span = {}
    if after is not None:
        span["died_after_ms"] = parse_timestamp(after, "died_after")
    if before is not None:
        span["died_before_ms"] = parse_timestamp(before, "died_before")
    return span


def _read_error_type(parameters: dict[str, str]) -> str | None:
    text = parameters.get("error_type")
    if text is not None and len(text) > messages.MAX_ERROR_TYPE:
        raise InvalidRequest.at("error_type", f"longer than {messages.MAX_ERROR_TYPE} characters")
    return text


def _place(position: Position | None) -> tuple[int, int] | None:
    return None if position is None else (position[0], position[1])


def _death(execution: Execution) -> tuple[int, int, int]:
    return execution.job.id, execution.nominal_ms, execution.token


def _replayed(execution_id: str, verdict: ItemResult) -> messages.Replayed:
    match verdict:
        case ItemResult.ACCEPTED:
            return messages.Replayed(execution_id, "replayed")
        case ItemResult.UNKNOWN:
            return messages.Replayed(execution_id, "unknown")
        case ItemResult.EXPIRED:
            return messages.Replayed(execution_id, "expired")
        case ItemResult.KEY_TAKEN:
            return messages.Replayed(execution_id, "key_taken")
        case _:  # not dead, or its job has been cancelled
            return messages.Replayed(execution_id, "not_dead")


def _purged(execution_id: str, verdict: ItemResult) -> messages.Purged:
    match verdict:
        case ItemResult.ACCEPTED:
            return messages.Purged(execution_id, "purged")
        case ItemResult.UNKNOWN:
            return messages.Purged(execution_id, "unknown")
        case _:
            return messages.Purged(execution_id, "not_dead")
