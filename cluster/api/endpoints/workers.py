"""Endpoints that instruct a worker to stop claiming or to exit, and show its instruction."""

from __future__ import annotations

from collections.abc import Mapping
from typing import cast

import msgspec

from timeball.client import messages
from timeball.client.errors import InvalidRequest
from timeball.client.messages.validation import explain
from timeball.cluster.api.auth import permissions
from timeball.cluster.api.call import Call
from timeball.cluster.api.encoding.timestamps import render_timestamp
from timeball.cluster.api.handler import HandlerResult
from timeball.cluster.api.idempotency import Write
from timeball.cluster.api.problems import cluster_full
from timeball.cluster.api.services import Services
from timeball.cluster.api.spec import LIMIT_REACHED, Endpoints, Reply
from timeball.cluster.http.messages import Request
from timeball.cluster.state.schema.operations import QUIET, TERMINATE, InstructWorker
from timeball.cluster.state.schema.results import ChangeStatus

endpoints = Endpoints("workers")

_TOO_MANY = (
    "the limit of workers with a pending instruction is reached: resume some of them, or wait"
    " (an instruction expires after a day)"
)
_NO_INSTRUCTION = ("", 0)


@endpoints.declare(
    "GET",
    "/v1/workers/{worker}",
    id="getWorker",
    summary="Get a worker's pending instruction",
    permission=permissions.READ_CLUSTER,
    kind="read",
    replies={200: Reply(messages.WorkerDetails, "The instruction, if any. Any name is accepted.")},
)
async def get_worker(call: Call) -> HandlerResult:
    name = _parse_name(call.request)
    await call.wait_until_fresh()
    return _render_worker(call.services, name)


def _declare_instruction(verb: str, instruction: str, summary: str, outcome: str) -> None:
    @endpoints.declare(
        "POST",
        f"/v1/workers/{{worker}}/{verb}",
        id=f"{verb}Worker",
        summary=summary,
        permission=permissions.ADMIN_CLUSTER,
        kind="write",
        idempotent=True,
        body=messages.InstructionRequest,
        body_required=False,
        replies={200: Reply(messages.WorkerDetails, outcome)},
        problems=(LIMIT_REACHED,) if instruction else (),
    )
    async def instruct(call: Call) -> HandlerResult:
        call.body()  # it has no fields; this rejects any that are sent
        name = _parse_name(call.request)
        status = await Write(call, ChangeStatus).propose(InstructWorker(name, instruction))
        if status is ChangeStatus.FULL:
            raise cluster_full(_TOO_MANY)
        assert status is not ChangeStatus.INVALID, "the state accepts every name that the API does"
        return _render_worker(call.services, name)


_STOPPED = "The worker gets no more executions."
_declare_instruction("quiet", QUIET, "Tell a worker to stop claiming executions", _STOPPED)
_declare_instruction("terminate", TERMINATE, "Tell a worker to finish its work and exit", _STOPPED)
_declare_instruction("resume", "", "Clear a worker's instruction", "The worker may claim again.")


def instruction_of(
    instructions: Mapping[str, tuple[str, int]], worker: str
) -> messages.Instruction | None:
    """Return a worker's pending instruction as responses show it."""
    instruction, _ = instructions.get(worker, _NO_INSTRUCTION)
    return cast("messages.Instruction | None", instruction or None)


def _render_worker(services: Services, name: str) -> HandlerResult:
    instruction, since_ms = services.state.instructions.get(name, _NO_INSTRUCTION)
    return HandlerResult(
        messages.WorkerDetails(
            name=name,
            instruction=cast("messages.Instruction | None", instruction or None),
            instructed_at=render_timestamp(since_ms) if instruction else None,
            applied_index=services.applied_index,
        )
    )


def _parse_name(request: Request) -> str:
    try:
        return msgspec.convert(request.parameters["worker"], messages.WorkerName)
    except msgspec.ValidationError as error:
        _, detail = explain(error, messages.WorkerName, request.parameters["worker"])
        raise InvalidRequest.at("worker", detail) from error
