"""Sends a worker's final failures to Sentry, in the trace that enqueued the job.

    sentry_sdk.init(dsn=..., integrations=[TimeballIntegration()])

Each attempt runs in an isolation scope of its own. The worker captures the event when it reports
the failure, so middleware has had its say. A handler's process builds its event and passes it to
the worker, because Sentry may not be set up in that process.

A worker sends its pending events before it exits.

Needs the `sentry` extra.
"""

import pickle
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context, copy_context
from functools import partial
from typing import Any, NamedTuple

from timeball.client.definitions.headers import SENTRY_HEADERS, headers_in, is_call
from timeball.client.definitions.sensitive import Masker, masked_payload
from timeball.client.handlers.context import CURRENT, ExecutionContext, masker_of
from timeball.client.handlers.executors import Handler, HandlerSpec
from timeball.client.handlers.outcomes import RemoteError, original_error
from timeball.client.handlers.process_pool import ProcessDied
from timeball.client.handlers.run_hooks import OBSERVED, OBSERVERS
from timeball.client.handlers.thread_maskers import current_masker
from timeball.client.handlers.timeouts import AttemptTimedOut
from timeball.client.hooks.enqueue import PROPAGATORS

try:
    import sentry_sdk
    from sentry_sdk.integrations import Integration
    from sentry_sdk.scope import global_event_processors
    from sentry_sdk.serializer import serialize
    from sentry_sdk.utils import (
        capture_internal_exceptions,
        current_stacktrace,
        event_from_exception,
    )
except ImportError as error:
    raise ImportError("this integration needs Sentry's SDK: pip install sentry-sdk") from error
if sentry_sdk.VERSION.startswith("2."):  # it is often installed without the extra `sentry`
    raise ImportError("this integration needs version 3 of Sentry's SDK: pip install -U sentry-sdk")

__all__ = ["TimeballIntegration"]

_NOTE = "sentry"
_MECHANISM = {"type": "timeball", "handled": False}
_DJANGO_LOGGERS = ("django.tasks", "django_tasks")
_TELEMETRY = {
    "before_send_log": {"body", "attributes"},
    "before_send_metric": {"attributes"},
    "before_send_span": {"name", "attributes"},
}
"""The SDK's callbacks for what no event processor sees, and the fields that a task writes."""
_FRAME = re.compile(r'^  File "(.+)", line (\d+), in (.+)\n(?:    (.+)\n)?', re.MULTILINE)


class TimeballIntegration(Integration):
    """Sends one event for each execution whose last attempt fails in this process's workers.

    Args:
        send_arguments: Whether events have the job's arguments and headers, and the local variables
            of frames.
    """

    identifier = "timeball"

    def __init__(self, *, send_arguments: bool | None = None) -> None:
        self.send_arguments = send_arguments

    @staticmethod
    def setup_once() -> None:
        """Connect to enqueues and workers. The SDK calls this."""
        PROPAGATORS.append(_propagate)
        OBSERVERS.append(_Observer())
        # First, or the SDK would take the real event for a duplicate of the dropped one.
        global_event_processors.insert(0, _drop_logged_failure)
        global_event_processors.append(_attach_stack)

    def setup_once_with_options(self, options: dict[str, Any] | None = None) -> None:
        """Cover an attempt that calls `init` itself, as by an import in its process."""
        _mask_telemetry(options or {})


class _MaskingCallback(NamedTuple):
    """Masks a log, a metric or a span of an attempt, and passes it to the user's callback."""

    fields: set[str]
    callback: Callable[[Any, Any], Any] | None

    def __call__(self, item: Any, hint: Any) -> Any:
        if (masker := current_masker()) is not None:
            _mask_fields(masker, item, self.fields)
        return item if self.callback is None else self.callback(item, hint)


def _mask_telemetry(options: dict[str, Any]) -> None:
    for name, fields in _TELEMETRY.items():
        if not isinstance(options.get(name), _MaskingCallback):
            options[name] = _MaskingCallback(fields, options.get(name))


class _ChildEvent(NamedTuple):
    """An event from a handler's process, and its exception if that could be pickled."""

    event: Any
    error: bytes


class _Observer:
    def wrap(self, handler: HandlerSpec) -> HandlerSpec:
        # `setup_once` cannot be undone, but a later `init` may leave this integration out.
        if _integration() is None:
            return handler
        wrapper = {"loop": _await, "thread": _call, "process": _call_in_process}[handler.run_in]
        return handler._replace(function=partial(wrapper, handler.function))

    def failed(self, context: ExecutionContext, error: BaseException) -> None:
        if _integration() is None:
            return
        with capture_internal_exceptions():
            note = context.notes.get(_NOTE)
            if isinstance(note, Context):
                # The handler's context has its scope,
                # with the tags and breadcrumbs that it has set.
                note.copy().run(_capture, context, error, None)
            else:
                with _scope_of(context):
                    _capture(context, error, note)

    def hook_failed(self, error: BaseException) -> None:
        if _integration() is not None:
            sentry_sdk.capture_exception(error)

    def flush(self) -> None:
        with capture_internal_exceptions():
            sentry_sdk.flush()


def _integration() -> Any:
    return sentry_sdk.get_client().get_integration(TimeballIntegration)


def _propagate(headers: dict[str, str]) -> None:
    if _integration() is not None and (parent := sentry_sdk.get_traceparent()):
        headers[SENTRY_HEADERS["sentry-trace"]] = parent
        # Baggage that is already there belongs to the trace that has just been replaced.
        headers.pop(SENTRY_HEADERS["baggage"], None)
        if baggage := sentry_sdk.get_baggage():
            headers[SENTRY_HEADERS["baggage"]] = baggage


def _drop_logged_failure(event: Any, hint: Any) -> Any:
    """Drop what the logging integration makes of a failed attempt's log record."""
    record = hint.get("log_record") if hint else None
    if record is None or _integration() is None:
        return event
    # These failures reach `_Observer`, which sends only final ones. The log has every attempt.
    of_django = record.name in _DJANGO_LOGGERS and CURRENT.get(None) is not None
    return None if of_django or OBSERVED.keys() <= vars(record).keys() else event


def _attach_stack(event: Any, _hint: Any) -> Any:
    """Forestall the SDK, which adds the stack with its local variables after all processors."""
    if (
        (context := CURRENT.get(None)) is not None
        and (masker_of(context) is not None or not _sends_arguments())
        and sentry_sdk.get_client().options.get("attach_stacktrace")
        and event.get("type") is None
        and not event.keys() & {"exception", "stacktrace", "threads"}
    ):
        stack = current_stacktrace()
        event["threads"] = {"values": [{"stacktrace": stack, "crashed": False, "current": True}]}
        _limit_frames(event, variables=False)
    return event


def _frames_of(event: Any) -> Iterator[dict[str, Any]]:
    for section in ("exception", "threads"):
        for value in event.get(section, {}).get("values", ()):
            stack = value.get("stacktrace")
            if isinstance(stack, dict):
                yield from stack.get("frames", ())


def _limit_frames(event: Any, *, variables: bool = True) -> None:
    """Apply the SDK's options to frames that were made without them, as in another process.

    The variables are already text, so an option that filters or renders them removes them all.
    """
    options = sentry_sdk.get_client().options
    collected = options["data_collection"]
    keeps_all = collected["stack_frame_variables"] is True and not options.get("custom_repr")
    lines = collected["frame_context_lines"]
    for frame in _frames_of(event):
        if not (variables and keeps_all):
            frame.pop("vars", None)
        if not lines:
            for key in ("pre_context", "context_line", "post_context"):
                frame.pop(key, None)
        elif "pre_context" in frame:
            frame["pre_context"] = frame["pre_context"][-lines:]
            frame["post_context"] = frame["post_context"][:lines]


def _event_of(error: BaseException) -> tuple[Any, Any]:
    """Return the event of an error, and its hint."""
    return event_from_exception(error, mechanism=dict(_MECHANISM))


@contextmanager
def _scope_of(context: ExecutionContext) -> Iterator[None]:
    with sentry_sdk.isolation_scope() as scope:
        with capture_internal_exceptions():
            stored = headers_in(context.payload)
            task = _task_of(context)
            client = sentry_sdk.get_client()
            if client.is_active():
                _mask_telemetry(client.options)
            # The new scope is a copy of the worker's, whose breadcrumbs are not about this job.
            scope.clear_breadcrumbs()
            sentry_sdk.continue_trace(
                {name: stored[ours] for name, ours in SENTRY_HEADERS.items() if ours in stored}
            )
            scope.set_tag("timeball.queue", context.queue)
            scope.set_tag("timeball.execution_id", context.execution_id)
            if task:
                scope.set_tag("timeball.task", task)
            scope.add_event_processor(partial(_describe, context))
        yield


def _call(handler: Handler, context: ExecutionContext) -> object:
    with _scope_of(context), _noting_scope(context):
        return handler(context)


async def _await(handler: Handler, context: ExecutionContext) -> object:
    with _scope_of(context), _noting_scope(context):
        return await handler(context)


@contextmanager
def _noting_scope(context: ExecutionContext) -> Iterator[None]:
    context.notes[_NOTE] = copy_context()  # for a handler that never ends
    try:
        yield
    finally:
        context.notes[_NOTE] = copy_context()  # with the SDK's record of its last event


def _call_in_process(handler: Handler, context: ExecutionContext) -> object:
    with _scope_of(context):
        try:
            return handler(context)
        except BaseException as error:
            # A durable task suspends by raising, which is no failure.
            if not context.suspending:
                with capture_internal_exceptions():
                    context.notes[_NOTE] = _child_event(original_error(error))
            raise
        finally:
            sentry_sdk.flush()  # the handler's own events: this process ends by being killed


def _child_event(error: BaseException) -> _ChildEvent:
    event, _ = _event_of(error)
    for scope in (sentry_sdk.get_isolation_scope(), sentry_sdk.get_current_scope()):
        event.setdefault("tags", {}).update(scope._tags)
        event.setdefault("extra", {}).update(scope._extras)
        event.setdefault("contexts", {}).update(scope._contexts)
        if scope._user:
            event["user"] = scope._user
    event["breadcrumbs"] = {"values": list(sentry_sdk.get_isolation_scope()._breadcrumbs)}
    pickled = b""
    # The event is complete without the exception, which only the worker's filters look at.
    with suppress(Exception):
        pickled = pickle.dumps(error)
    return _ChildEvent(serialize(dict(event)), pickled)


def _capture(context: ExecutionContext, error: BaseException, child: _ChildEvent | None) -> None:
    error = original_error(error)
    event, hint = _event_of(error)
    if isinstance(error, RemoteError) and child is not None:
        event = child.event
        with suppress(Exception):  # for `ignore_errors` and `before_send`
            original = pickle.loads(child.error)
            hint["exc_info"] = type(original), original, None
    elif isinstance(error, RemoteError):
        failure = error.failure
        _replace_exception(event, failure.error_type, failure.message, failure.backtrace)
    elif isinstance(error, AttemptTimedOut):
        _replace_exception(event, "AttemptTimedOut", error.why, error.stack)
    if isinstance(error, RemoteError | AttemptTimedOut):
        _limit_frames(event)
    if isinstance(error, AttemptTimedOut | ProcessDied):  # their stacks do not identify the task
        event["fingerprint"] = [type(error).__name__, _task_of(context) or context.queue]
    sentry_sdk.capture_event(event, hint=hint)


def _replace_exception(event: Any, kind: str, message: str, stack: str) -> None:
    """Describe an error whose stack exists only as text."""
    frames = [
        {"abs_path": path, "filename": path, "lineno": int(n), "function": f, "context_line": line}
        for path, n, f, line in _FRAME.findall(stack)
    ]
    value: dict[str, Any] = {"type": kind, "value": message, "mechanism": dict(_MECHANISM)}
    if frames:
        value["stacktrace"] = {"frames": frames}
    event["exception"] = {"values": [value]}


def _describe(context: ExecutionContext, event: Any, _hint: Any) -> Any:
    """Add the execution to any event of an attempt, and remove what would reveal its arguments."""
    masker = masker_of(context)
    if event.get("type") in ("transaction", "check_in"):
        if masker is not None:
            _mask(masker, event)
        return event
    event.setdefault("transaction", _task_of(context) or context.queue)
    details = event.setdefault("contexts", {})["timeball"] = {
        "execution_id": context.execution_id,
        "job_id": context.job_id,
        "attempt": context.attempt,
        "max_attempts": context.max_attempts,
    }
    payload = context.payload
    sensitive = masker.names if masker else ()
    allowed = _sends_arguments()
    if allowed and is_call(payload):
        arguments = payload.get("args", {}).items()
        details["arguments"] = {k: "[Filtered]" if k in sensitive else v for k, v in arguments}
        details["headers"] = dict(context.headers)
    elif allowed:
        details["payload"] = masked_payload(payload)
    if sensitive or not allowed:
        for frame in _frames_of(event):
            # Local variables hold the arguments, also under other names and in derived forms.
            frame.pop("vars", None)
    if masker is not None:
        _mask(masker, event)
    return event


def _mask(masker: Masker, event: Any) -> None:
    """Mask the parts of an event that the task wrote. The SDK's own hold times and ids."""
    crumbs, errors = (event.get(key, {}).get("values", ()) for key in ("breadcrumbs", "exception"))
    contexts = event.get("contexts", {})
    for part, keys in (
        (event, {"message", "transaction", "logentry", "extra", "tags", "user", "request"}),
        (contexts, contexts.keys() - {"trace", "runtime", "timeball"}),
        (contexts.get("timeball", {}), {"arguments", "headers", "payload"}),
        (contexts.get("trace", {}), {"description", "data"}),
        *((span, {"description", "data", "tags"}) for span in event.get("spans", ())),
        *((crumb, {"message", "data"}) for crumb in crumbs),
        *((error, {"value"}) for error in errors),
    ):
        _mask_fields(masker, part, keys)


def _mask_fields(masker: Masker, part: dict[str, Any], keys: set[str]) -> None:
    part.update({key: masker.mask_data(part[key]) for key in keys & part.keys()})


def _sends_arguments() -> bool:
    return bool(getattr(_integration(), "send_arguments", None))


def _task_of(context: ExecutionContext) -> str:
    return str(context.payload["task"] if is_call(context.payload) else context.delivery.task)
