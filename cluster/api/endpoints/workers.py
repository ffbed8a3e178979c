"""Workers: tell them to claim no more, or to end, and look at what they are told."""

from __future__ import annotations

from collections.abc import Mapping
from typing import cast

import msgspec

from timeball.client import messages
from timeball.client.errors import InvalidRequest
from timeball.client.messages.validation import explain
from timeball.cluster.api.consistency import FRESHNESS
from timeball.cluster.api.encoding.codec import BodyDecoder
from timeball.cluster.api.encoding.timestamps import render_timestamp
from timeball.cluster.api.handler import HandlerResult
from timeball.cluster.api.idempotency import Write, idempotent_route
from timeball.cluster.api.problems import cluster_full
from timeball.cluster.api.query import parse_query
from timeball.cluster.api.router import Route
from timeball.cluster.api.services import Services
from timeball.cluster.http.messages import Request
from timeball.cluster.state.schema.operations import QUIET, TERMINATE, InstructWorker
from timeball.cluster.state.schema.results import ChangeStatus

FULL = "as many workers are told something as may be; resume some, or wait: it is kept for a day"
_NOT_TOLD = ("", 0)

_nothing = BodyDecoder(messages.InstructionRequest, messages.InstructionRequest())


class Workers:
    """The handlers of workers."""

    def __init__(self, services: Services) -> None:
        self._services = services

    def routes(self) -> list[Route]:
        """The table of this noun."""
        return [
            Route(method="GET", pattern="/v1/workers/{worker}", handler=self.get),
            *(
                idempotent_route(self._services, "POST", f"/v1/workers/{{worker}}/{verb}", handler)
                for verb, handler in (
                    ("quiet", self.quiet),
                    ("terminate", self.terminate),
                    ("resume", self.resume),
                )
            ),
        ]

    async def get(self, request: Request) -> HandlerResult:
        """What a worker is told. Any name may be a worker's."""
        parameters = parse_query(request.query, FRESHNESS)
        name = _named(request)
        await self._services.wait_until_fresh(parameters)
        return self._answer(name)

    async def quiet(self, request: Request) -> HandlerResult:
        """Claim no more, and finish what it has."""
        return await self._instruct(request, QUIET)

    async def terminate(self, request: Request) -> HandlerResult:
        """The same, and end then."""
        return await self._instruct(request, TERMINATE)

    async def resume(self, request: Request) -> HandlerResult:
        """Nothing any more."""
        return await self._instruct(request, "")

    async def _instruct(self, request: Request, instruction: str) -> HandlerResult:
        parse_query(request.query, ())
        _nothing.decode(request.body, request.body_format)
        name = _named(request)
        write = Write(self._services, request, ChangeStatus)
        status = await write.propose(InstructWorker(name, instruction))
        if status is ChangeStatus.FULL:
            raise cluster_full(FULL)
        assert status is not ChangeStatus.INVALID, "the state takes every name that is let in"
        return self._answer(name)

    def _answer(self, name: str) -> HandlerResult:
        services = self._services
        instruction, since_ms = services.state.instructions.get(name, _NOT_TOLD)
        return HandlerResult(
            messages.WorkerDetails(
                name=name,
                instruction=cast("messages.Instruction | None", instruction or None),
                instructed_at=render_timestamp(since_ms) if instruction else None,
                applied_index=services.applied_index,
            )
        )


def instruction_of(
    instructions: Mapping[str, tuple[str, int]], worker: str
) -> messages.Instruction | None:
    """What a worker is told, as answers have it."""
    instruction, _ = instructions.get(worker, _NOT_TOLD)
    return cast("messages.Instruction | None", instruction or None)


def _named(request: Request) -> str:
    try:
        return msgspec.convert(request.parameters["worker"], messages.WorkerName)
    except msgspec.ValidationError as error:
        _, detail = explain(error, messages.WorkerName, request.parameters["worker"])
        raise InvalidRequest.at("worker", detail) from error
