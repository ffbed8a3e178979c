"""One call of a batch task for several jobs: its context, and the outcome of each job.

The call is handled like any delivery, with a context of its own, so middleware and timeouts apply
to it as a whole. Its handler leaves the outcomes in that context's notes. If the call fails as a
whole, its jobs have no outcome yet, and each half of them gets another call within the attempt.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple, TypeAlias, TypeVar

import msgspec
from msgspec.structs import replace

from timeball.client.definitions.headers import headers_in
from timeball.client.definitions.sensitive import arguments_in, names_in
from timeball.client.handlers.context import ExecutionContext
from timeball.client.handlers.durable_methods import BATCH_NOTE, Snooze
from timeball.client.handlers.executors import Handler
from timeball.client.handlers.outcomes import Failed, RemoteError, encode_result, failed
from timeball.client.messages import Delivery
from timeball.client.workflows.follow_ups import EncodedFollowUps, FollowUps

T = TypeVar("T")
Outcomes: TypeAlias = dict[int, msgspec.Raw | BaseException | None]
"""An encoded result or an error, by the token of a job."""

OUTCOMES_NOTE = "outcomes"
_FROM_PROCESS_NOTE = "jobs of a process"
_decode_deliveries = msgspec.msgpack.Decoder(list[Delivery]).decode


class _Ended(NamedTuple):
    """What a handler's process has to tell its worker about one job."""

    outcome: bytes | Failed | Snooze | None
    notes: dict[str, Any]
    progress: bytes | None
    warnings: tuple[str, ...] | None
    follow_ups: EncodedFollowUps | None


def call_delivery(first: Delivery) -> Delivery:
    """Return the delivery of a call, which has the ids of its first job and no arguments."""
    return replace(first, payload={"task": first.task, "args": {}}, step=None, durable=None)


def begin_call(call: ExecutionContext, jobs: list[ExecutionContext]) -> None:
    """Give a call its jobs, the headers that they all have, and their sensitive values to mask."""
    call.notes[BATCH_NOTE] = jobs
    payloads, own = [job.delivery.payload for job in jobs], call.delivery.payload
    if headers := headers_in(payloads[0]):
        for other in map(headers_in, payloads):
            headers = {name: value for name, value in headers.items() if other.get(name) == value}
        own["headers"] = headers
    if names := names_in(payloads[0]):
        own["sensitive"] = sorted(names)
        own["args"] = {min(names): [arguments_in(payload) for payload in payloads]}


def is_about_each(error: BaseException, call: ExecutionContext) -> bool:
    """Return whether the error of a call is that of its jobs, so that halves would not help."""
    return isinstance(error, Snooze) or failed(error, call).retry_after_ms is not None


def end_call(call: ExecutionContext, ended: object) -> Outcomes:
    """Return the outcomes of a call's jobs, given its result or error.

    The jobs that are missing need smaller calls.
    """
    jobs: list[ExecutionContext] = call.notes.pop(BATCH_NOTE)
    outcomes: Outcomes = call.notes.pop(OUTCOMES_NOTE, {})
    if (reported := call.notes.pop(_FROM_PROCESS_NOTE, None)) is not None:
        outcomes = {x.token: _adopt(x, reported[x.token]) for x in jobs if x.token in reported}
    if isinstance(ended, BaseException):  # middleware may have undone what the function did
        outcomes = {token: x for token, x in outcomes.items() if isinstance(x, BaseException)}
    if len(outcomes) < len(jobs):
        open_jobs = [job.token for job in jobs if job.token not in outcomes]
        if not isinstance(ended, BaseException):  # middleware has returned in its place
            outcomes |= dict.fromkeys(open_jobs, None if ended is None else encode_result(ended))
        elif len(open_jobs) == 1 or is_about_each(ended, call):
            outcomes |= dict.fromkeys(open_jobs, ended)
    follow_ups = None if isinstance(ended, BaseException) else call.follow_ups
    for job in jobs:
        outcome = outcomes.get(job.delivery.token)
        if job.token not in outcomes:
            job.follow_ups = None  # its next call adds them again
        elif isinstance(outcome, BaseException):
            job.output, job.retry_on = job.output or call.output, call.retry_on
        elif follow_ups is not None:
            _add_follow_ups(job, follow_ups.encoded)
            follow_ups = None
        if call.warnings:
            job.warnings = tuple(dict.fromkeys((*(job.warnings or ()), *call.warnings)))
    return outcomes


def halves(jobs: Sequence[T]) -> list[list[T]]:
    """Divide the jobs of a failed call. The first half comes last, for a stack."""
    middle = (len(jobs) + 1) // 2
    return [list(half) for half in (jobs[middle:], jobs[:middle]) if half]


def for_process(handler: Handler, call: ExecutionContext) -> Handler:
    """Return a handler that takes the jobs of a call, if it has any, into another process."""
    if (jobs := call.notes.get(BATCH_NOTE)) is None:
        return handler
    return partial(_handle_in_process, handler, msgspec.msgpack.encode([x.delivery for x in jobs]))


def _handle_in_process(handler: Handler, deliveries: bytes, call: ExecutionContext) -> object:
    jobs = call.notes[BATCH_NOTE] = list(map(ExecutionContext, _decode_deliveries(deliveries)))
    for job in jobs:
        job.worker_access = call.worker_access
    try:
        return handler(call)
    finally:
        del call.notes[BATCH_NOTE]
        outcomes: Outcomes = call.notes.pop(OUTCOMES_NOTE, {})
        ended = {x.token: _ended(x, outcomes[x.token]) for x in jobs if x.token in outcomes}
        call.notes[_FROM_PROCESS_NOTE] = ended


def _ended(job: ExecutionContext, outcome: msgspec.Raw | BaseException | None) -> _Ended:
    sent: bytes | Failed | Snooze | None
    if outcome is None or isinstance(outcome, Snooze):
        sent = outcome
    else:
        sent = failed(outcome, job) if isinstance(outcome, BaseException) else bytes(outcome)
    follow_ups = job.follow_ups.encoded if job.follow_ups else None
    return _Ended(sent, job.notes, job.packed_progress, job.warnings, follow_ups)


def _adopt(job: ExecutionContext, ended: _Ended) -> msgspec.Raw | BaseException | None:
    job.notes.update(ended.notes)
    job.packed_progress, job.warnings = ended.progress, ended.warnings or job.warnings
    if ended.follow_ups is not None:
        _add_follow_ups(job, ended.follow_ups)
    if isinstance(ended.outcome, Failed):
        return RemoteError(ended.outcome)
    return msgspec.Raw(ended.outcome) if isinstance(ended.outcome, bytes) else ended.outcome


def _add_follow_ups(job: ExecutionContext, encoded: EncodedFollowUps) -> None:
    job.follow_ups = job.follow_ups or FollowUps()
    job.follow_ups.add_encoded(encoded)
