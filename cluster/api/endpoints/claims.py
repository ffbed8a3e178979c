"""Claims: lease due executions to a worker, waiting for them if need be."""

# Compiled with mypyc.

from __future__ import annotations

import uuid
from collections.abc import Iterable, Sequence
from typing import Final

from timeball.client import messages
from timeball.client.errors import OutcomeUnknown
from timeball.cluster.api.encoding.codec import BodyDecoder
from timeball.cluster.api.encoding.ids import encode_execution_id
from timeball.cluster.api.endpoints.executions import answer_report, report_all
from timeball.cluster.api.endpoints.workers import instruction_of
from timeball.cluster.api.handler import Deferred, HandlerResult, parse_request_id
from timeball.cluster.api.prefer import prefers_prefetch
from timeball.cluster.api.problems import cluster_full
from timeball.cluster.api.query import parse_query
from timeball.cluster.api.router import Route
from timeball.cluster.api.services import Services
from timeball.cluster.api.views.executions import deliveries
from timeball.cluster.dispatch.claims.waiters import ClaimRequest
from timeball.cluster.dispatch.errors import TooManyClaims
from timeball.cluster.dispatch.leases.tracker import Lease
from timeball.cluster.http.messages import Format, Request
from timeball.cluster.state.schema import operations
from timeball.wheel import NOTHING

_Claimed: Final = messages.Claimed
_claim: Final = BodyDecoder(messages.Claim)
_withdrawals: Final = BodyDecoder(messages.Withdrawals)

Hold = tuple[int, int, int]
"""Job, nominal time and token of what is leased."""


class _Claiming(Deferred):
    """A claim that waits for its leases."""

    __slots__ = ("_asked", "_form", "_services")

    def __init__(self, services: Services, asked: ClaimRequest, form: Format) -> None:
        super().__init__(services.dispatcher.claim(asked))
        self._services = services
        self._asked = asked
        self._form: Format = form

    def finish(self) -> HandlerResult:
        leases: list[Lease] = self.promise.result()
        instruction = None
        if instructions := self._services.state.instructions:
            instruction = instruction_of(instructions, self._asked.worker)
        dispatcher = self._services.dispatcher
        reserved = may_prefetch = False
        if leases:
            reserved = leases[0].execution.latest.reserved
        if self._asked.prefetch:
            may_prefetch = dispatcher.allows_prefetch(self._asked.queue)
        granted = deliveries(leases, self._form)
        return HandlerResult(
            message=_Claimed(self._asked.request_id, granted, instruction, reserved, may_prefetch),
            undelivered=(lambda: dispatcher.release_unused(leases)) if leases else None,
        )


class Claims:
    """The handler of claims."""

    def __init__(self, services: Services) -> None:
        self._services = services

    def routes(self) -> list[Route]:
        """The table of this noun."""
        return [
            Route(method="POST", pattern="/v1/claims", handler=self.claim, leader=True, write=True),
            *[
                Route(method="POST", pattern=pattern, handler=handler, leader=True, write=True)
                for pattern, handler in (
                    ("/v1/claims/withdraw", self.withdraw_many),
                    ("/v1/claims/{request_id}/withdraw", self.withdraw),
                )
            ],
        ]

    def claim(self, request: Request) -> Deferred:
        """Lease up to `max_executions`; what cannot be delivered is given back at once."""
        request.long_poll = True
        parse_query(request.query, ())
        body: messages.Claim = _claim.decode(request.body, request.body_format)
        self._services.require_queue(body.queue)
        asked = ClaimRequest(
            queue=body.queue,
            worker=body.worker,
            request_id=parse_request_id(request, body.request_id) or uuid.uuid4().hex,
            max_executions=body.max_executions,
            wait_ms=body.wait_ms,
            lease_ms=body.lease_ms,
            offered=frozenset(body.tags) if body.tags else NOTHING,
            prefetch=prefers_prefetch(request),
        )
        try:
            return _Claiming(self._services, asked, request.response_format)
        except TooManyClaims as error:
            raise cluster_full(str(error)) from error

    async def withdraw(self, request: Request) -> HandlerResult:
        """Release what is held under a claim's request id: nobody is left to take it."""
        parse_query(request.query, ())
        return await self._withdraw([request.parameters["request_id"]])

    async def withdraw_many(self, request: Request) -> HandlerResult:
        """The same for several claims, as a node asks for whose clients have gone away."""
        parse_query(request.query, ())
        body: messages.Withdrawals = _withdrawals.decode(request.body, request.body_format)
        return await self._withdraw(body.request_ids)

    async def _withdraw(self, request_ids: Iterable[str]) -> HandlerResult:
        """Release what is held under these request ids, a batch of executions at a time: each
        claim may hold as many as that, and other work goes between.

        What is still on its way into the log is not held yet: that answer finds its connection
        closed.
        """
        results: list[messages.Report] = []
        held: list[Hold] = []
        for request_id in dict.fromkeys(request_ids):
            held += self._services.state.remembered_claim(request_id) or ()
            if len(held) >= messages.MAX_BATCH:
                results += await self._release(held, results)
                held = []
        results += await self._release(held, results)
        return HandlerResult(message=messages.Reports(results=results))

    async def _release(
        self, held: list[Hold], before: Sequence[messages.Report]
    ) -> list[messages.Report]:
        """Release these. An error after others `before` them leaves open what came of the whole."""
        try:
            verdicts = await report_all(self._services.propose, operations.Release, held)
        except Exception as error:
            if not before:
                raise
            raise OutcomeUnknown("only a part of the batch is known to be applied") from error
        return [
            answer_report(encode_execution_id(str(job), nominal_ms), verdict)
            for (job, nominal_ms, _), verdict in zip(held, verdicts, strict=True)
        ]
