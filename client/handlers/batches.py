"""One call of a batch task for several jobs: its context, and the outcome of each job.

The call is handled like any delivery, with a context of its own, so middleware and timeouts apply
to it as a whole. Its handler leaves the outcomes in that context's notes. If the call fails as a
whole, its jobs have no outcome yet, and `batch_search` chooses further calls within the attempt.
A job with only one attempt gets no further call, and fails with the error of its first.
"""

from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from timeball.client.definitions.headers import headers_in
from timeball.client.definitions.sensitive import arguments_in, names_in
from timeball.client.durable.base.suspension import Snooze
from timeball.client.handlers import service_errors
from timeball.client.handlers.batch_search import Diagnosis
from timeball.client.handlers.context import ExecutionContext, RetryLater
from timeball.client.handlers.error_groups import is_only, leaves
from timeball.client.handlers.executors import Handler
from timeball.client.handlers.outcomes import (
    Failed,
    RemoteError,
    encode_result,
    error_type_of,
    failed,
    is_never_retried,
    is_non_retryable,
    original_error,
    requested_delay_ms,
)
from timeball.client.messages import MAX_DELAY_MS, Delivery
from timeball.client.runtime.running import BATCH_NOTE
from timeball.client.workflows.follow_ups import EncodedFollowUps, FollowUps

type Outcomes = dict[int, msgspec.Raw | BaseException | None]
"""An encoded result or an error, by the token of a job."""

OUTCOMES_NOTE = "outcomes"
DIAGNOSIS_NOTE = "diagnosis"
"""Set where the worker will not see the call's error: in a process, and for a `Snooze`."""
_LAST_CALL_NOTE = "is last call"
_FROM_PROCESS_NOTE = "jobs of a process"
_DATA_ERRORS = ("DataError", "IntegrityError", "ValidationError")
"""The names that PEP 249 and validation libraries give to errors in the data."""
_MAX_THROTTLED_MS = 12 * 3_600_000
"""A 429 uses attempts once a job is this late, because some requests never fit their quota."""
_decode_deliveries = msgspec.msgpack.Decoder(list[Delivery]).decode


class MixedBatch(Exception):
    """The items of a call are not equal in `per`, so it is halved."""


class _Ended(NamedTuple):
    """What a handler's process has to tell its worker about one job."""

    outcome: bytes | Failed | Snooze | None
    notes: dict[str, Any]
    progress: bytes | None
    warnings: tuple[str, ...] | None
    follow_ups: EncodedFollowUps | None


def call_delivery(first: Delivery) -> Delivery:
    """Return the delivery of a call, which has the ids of its first job and no arguments."""
    # The call stands for all of its jobs, so it must not show the first one's arguments or table.
    return replace(first, payload={"task": first.task, "args": {}}, step=None, durable=None)


def begin_call(call: ExecutionContext, jobs: list[ExecutionContext], is_last: bool) -> None:
    """Give a call its jobs, the headers that they all have, and their sensitive values to mask."""
    call.notes[BATCH_NOTE] = jobs
    call.notes[_LAST_CALL_NOTE] = is_last
    payloads = [job.delivery.payload for job in jobs]
    own = call.delivery.payload
    if headers := headers_in(payloads[0]):
        for other in map(headers_in, payloads):
            headers = {name: value for name, value in headers.items() if other.get(name) == value}
        own["headers"] = headers
    if marked := list(filter(names_in, payloads)):  # a job may have inherited its mark
        own["sensitive"] = names = sorted(names_in(marked[0]))
        # The call's masker is built from its payload, so this puts all jobs' values under one name.
        own["args"] = {names[0]: list(map(arguments_in, marked))}


def diagnose(call: ExecutionContext, ended: object) -> Diagnosis:
    """Return what the result or the error of a call says about its service."""
    noted: Diagnosis = call.notes.get(DIAGNOSIS_NOTE, Diagnosis())
    if not isinstance(ended, BaseException):
        return noted
    if isinstance(ended, Snooze):
        return Diagnosis(wait_ms=ended.delay_ms)
    failure = failed(ended, call)
    error = original_error(ended)
    # Only the handler's process had the real error, so its diagnosis is the better one.
    if isinstance(error, RemoteError) and DIAGNOSIS_NOTE in call.notes:
        return noted
    is_final = is_never_retried(ended, call)
    if is_final and isinstance(error, BaseExceptionGroup):
        return Diagnosis()  # one item's member must not end all jobs
    if failure.retry_after_ms is not None or isinstance(error, RemoteError):
        return Diagnosis(wait_ms=failure.retry_after_ms)
    if service_errors.is_throttled(error):
        return Diagnosis(wait_ms=service_errors.as_pause(None) // timedelta(milliseconds=1))
    # Such an error says nothing against the service, so the batch is halved without probes.
    if call.must_stop or is_non_retryable(error) or _is_about_data(error):
        return Diagnosis()
    if service_errors.is_unavailable(error):
        return Diagnosis(may_be_down=True, is_unavailable=True)
    return Diagnosis(may_be_down=not is_final)


def snooze_if_told_to_wait(error: BaseException, job: ExecutionContext) -> BaseException:
    """Return a `Snooze` for a 429 with a delay, so that it uses no attempt; or else the error."""
    if (
        (delay_ms := requested_delay_ms(error))
        and job.max_attempts > 1  # the function may have done some of the job's work
        and job.delivery.postponed_ms < _MAX_THROTTLED_MS
        and all(map(service_errors.is_throttled, leaves(error)))
        # `RetryLater` is the task's own request, which is documented to use an attempt.
        and not (is_only(error, RetryLater) or is_never_retried(error, job))
    ):
        return Snooze(delay_ms=min(delay_ms, MAX_DELAY_MS))
    return error


def _is_about_data(error: BaseException) -> bool:
    """Subclasses of ValueError do not count: a proxy's error page causes a `JSONDecodeError`."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_about_data, error.exceptions))
    return (
        type(error) in (ValueError, TypeError, MixedBatch)
        # Classes are matched by name, so that no driver or library has to be imported.
        or any(base.__name__ in _DATA_ERRORS for base in type(error).__mro__)
        or service_errors.rejects_content(error)
    )


def failing_with(
    error: BaseException, call: ExecutionContext, jobs: list[ExecutionContext]
) -> list[ExecutionContext]:
    """Return those of a call's jobs whose outcome is its error. The others get smaller calls."""
    if len(jobs) == 1:
        return jobs
    may_be_down, wait_ms, *_ = diagnose(call, error)
    if wait_ms is not None or (may_be_down and call.notes[_LAST_CALL_NOTE]):
        return jobs  # halves would not help
    # The function has not got a mixed batch. The name is compared, as a process sends only that.
    if error_type_of(error) == MixedBatch.__name__:
        return []
    return [job for job in jobs if job.max_attempts == 1]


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
        open_jobs = [job for job in jobs if job.token not in outcomes]
        if isinstance(ended, BaseException):
            outcomes |= {job.token: ended for job in failing_with(ended, call, open_jobs)}
        else:  # middleware has returned in its place
            result = None if ended is None else encode_result(ended)
            outcomes |= {job.token: result for job in open_jobs}
    follow_ups = None if isinstance(ended, BaseException) else call.follow_ups
    for job in jobs:
        outcome = outcomes.get(job.delivery.token)
        if job.token not in outcomes:
            job.follow_ups = None  # its next call adds them again
        elif isinstance(outcome, BaseException):
            job.output = job.output or call.output
            if job.retry_on is None:  # else one of its hooks has failed
                job.retry_on = call.retry_on
        elif follow_ups is not None:
            # The call has no completion, so its follow-ups go with the first job that succeeds.
            _add_follow_ups(job, follow_ups.encoded)
            follow_ups = None
        if call.warnings:
            job.warnings = tuple(dict.fromkeys((*(job.warnings or ()), *call.warnings)))
    return outcomes


def for_process(handler: Handler, call: ExecutionContext) -> Handler:
    """Return a handler that takes the jobs of a call, if it has any, into another process."""
    if (jobs := call.notes.get(BATCH_NOTE)) is None:
        return handler
    deliveries = msgspec.msgpack.encode([job.delivery for job in jobs])
    return partial(_handle_in_process, handler, deliveries, call.notes[_LAST_CALL_NOTE])


def _handle_in_process(
    handler: Handler, deliveries: bytes, is_last: bool, call: ExecutionContext
) -> object:
    call.notes[_LAST_CALL_NOTE] = is_last
    jobs = call.notes[BATCH_NOTE] = list(map(ExecutionContext, _decode_deliveries(deliveries)))
    for job in jobs:
        job.worker_access = call.worker_access
    try:
        return handler(call)
    except BaseException as error:
        call.notes[DIAGNOSIS_NOTE] = diagnose(call, error)
        raise
    finally:
        # The notes are pickled for the worker, which cannot take contexts or raw errors.
        del call.notes[BATCH_NOTE]
        outcomes: Outcomes = call.notes.pop(OUTCOMES_NOTE, {})
        ended = {x.token: _ended(x, outcomes[x.token]) for x in jobs if x.token in outcomes}
        call.notes[_FROM_PROCESS_NOTE] = ended


def _ended(job: ExecutionContext, outcome: msgspec.Raw | BaseException | None) -> _Ended:
    sent: bytes | Failed | Snooze | None
    if outcome is None or isinstance(outcome, Snooze):
        sent = outcome
    else:
        # An error is rendered here, because it may not survive pickling.
        sent = failed(outcome, job) if isinstance(outcome, BaseException) else bytes(outcome)
    follow_ups = job.follow_ups.encoded if job.follow_ups else None
    return _Ended(
        outcome=sent,
        notes=job.notes,
        progress=job.packed_progress,
        warnings=job.warnings,
        follow_ups=follow_ups,
    )


def _adopt(job: ExecutionContext, ended: _Ended) -> msgspec.Raw | BaseException | None:
    job.notes.update(ended.notes)
    job.packed_progress = ended.progress
    job.warnings = ended.warnings or job.warnings
    if ended.follow_ups is not None:
        _add_follow_ups(job, ended.follow_ups)
    if isinstance(ended.outcome, Failed):
        return RemoteError(ended.outcome)
    return msgspec.Raw(ended.outcome) if isinstance(ended.outcome, bytes) else ended.outcome


def _add_follow_ups(job: ExecutionContext, encoded: EncodedFollowUps) -> None:
    job.follow_ups = job.follow_ups or FollowUps()
    job.follow_ups.add_encoded(encoded)
