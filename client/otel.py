"""OpenTelemetry middleware: carries the trace and the baggage from a task's submit to its handler.

    Client(urls, middleware=[trace_create])         # or SyncClient
    Worker(client, tasks=[send], middleware=[trace_handler])

Spans follow the semantic conventions for messaging: `send <queue>` and `process <queue>`.

The context travels in the headers of a task's job, in the format of the global propagator (W3C
`traceparent` and `baggage` by default). Once this module is imported, steps and follow-ups get it
too, although they pass through no client middleware. Jobs of plain handlers carry none, and their
spans begin new traces. So do the runs of a recurring job, and jobs without a task.

Needs the `otel` extra. The program's SDK decides which spans are exported.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial

import msgspec

from timeball.client.handlers.context import ExecutionContext, masker_of
from timeball.client.handlers.executors import PROCESS_SCOPE
from timeball.client.handlers.outcomes import RemoteError, error_type_of, failed
from timeball.client.hooks.enqueue import PROPAGATORS
from timeball.client.messages import JobCreated, NewJob, Recurring
from timeball.client.middleware import Create, CreateMany, Handle, for_create_many
from timeball.client.tasks import Envelope, InvalidArguments, envelope_of

try:
    from opentelemetry import propagate, trace
    from opentelemetry.context import attach, detach
except ImportError as error:
    raise ImportError("tracing needs OpenTelemetry: pip install opentelemetry-api") from error

_tracer = trace.get_tracer("timeball")
_Attributes = dict[str, str | int]


async def trace_create(job: NewJob, call_next: Create) -> JobCreated:
    """Client middleware: a span around each create, whose context goes with the job."""
    with _span("send", job.queue, _task_of(job.payload)) as span:
        created = await call_next(_with_context(job))
        span.set_attribute("messaging.message.id", created.execution_id)
        return created


@for_create_many(trace_create)
async def _trace_create_many(jobs: Sequence[NewJob], call_next: CreateMany) -> list[JobCreated]:
    jobs = list(jobs)
    queues = {job.queue for job in jobs}
    queue = queues.pop() if len(queues) == 1 else ""
    with _span("send", queue, {"messaging.batch.message_count": len(jobs)}):
        return await call_next([_with_context(job) for job in jobs])


async def trace_handler(context: ExecutionContext, call_next: Handle) -> object:
    """Worker middleware: a span around each handler, with the trace and baggage of its submit."""
    try:
        envelope = envelope_of(context.payload)
    except InvalidArguments:
        # A plain handler's payload need not be a task's call, and tracing must not fail its job.
        envelope = Envelope("")
    attributes: _Attributes = {
        "messaging.message.id": context.execution_id,
        "timeball.attempt": context.attempt,
        **_task_of(envelope),
    }
    with _attached(envelope.headers):
        submit = trace.get_current_span().get_span_context()
        links = [trace.Link(submit)] if submit.is_valid else []
        with _span(
            operation="process", queue=context.queue, extra=attributes, links=links, context=context
        ):
            headers: dict[str, str] = {}
            propagate.inject(headers)
            # Context variables do not reach a handler's process, so the span travels as headers.
            token = PROCESS_SCOPE.set(partial(_attached, headers))
            try:
                return await call_next(context)
            finally:
                PROCESS_SCOPE.reset(token)


def _task_of(payload: object) -> _Attributes:
    return {"timeball.task": payload.task} if isinstance(payload, Envelope) and payload.task else {}


def _inject(headers: dict[str, str]) -> None:
    """Replace an inherited context with the current one, if there is one."""
    current: dict[str, str] = {}
    propagate.inject(current)
    if current:
        # Otherwise inherited baggage would stay beside a trace that has none.
        for name in propagate.get_global_textmap().fields:
            headers.pop(name, None)
        headers.update(current)


PROPAGATORS.append(_inject)


def _with_context(job: NewJob) -> NewJob:
    envelope = job.payload
    # A recurring job stores one payload for all runs, which would all join the trace of its submit.
    if not isinstance(envelope, Envelope) or isinstance(job.schedule, Recurring):
        return job
    headers = dict(envelope.headers)
    _inject(headers)
    return msgspec.structs.replace(job, payload=msgspec.structs.replace(envelope, headers=headers))


@contextmanager
def _attached(headers: dict[str, str]) -> Iterator[None]:
    """Make the context in these headers current. Passing it as a span's parent drops baggage."""
    token = attach(propagate.extract(headers))
    try:
        yield
    finally:
        detach(token)


@contextmanager
def _span(
    operation: str,
    queue: str,
    extra: _Attributes,
    links: Sequence[trace.Link] = (),
    context: ExecutionContext | None = None,
) -> Iterator[trace.Span]:
    attributes: _Attributes = {
        "messaging.system": "timeball",
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
        **({"messaging.destination.name": queue} if queue else {}),
        **extra,
    }
    kind = trace.SpanKind.PRODUCER if operation == "send" else trace.SpanKind.CONSUMER
    with _tracer.start_as_current_span(
        f"{operation} {queue}".rstrip(), kind=kind, attributes=attributes, links=links
    ) as span:
        try:
            yield span
        except Exception as error:
            span.set_attribute("error.type", error_type_of(error))
            if not isinstance(error, RemoteError) and masker_of(context) is None:
                raise
            # The SDK would record it as a `RemoteError`, or with sensitive values.
            remote = error
            failure = failed(error, context)
            described = {
                "exception.type": failure.error_type,
                "exception.message": failure.message,
                "exception.stacktrace": failure.backtrace,
            }
            span.add_event("exception", described)
            span.set_status(trace.StatusCode.ERROR, f"{failure.error_type}: {failure.message}")
        else:
            return
    # It is raised outside the span's block, so that the SDK does not record it as well.
    raise remote
