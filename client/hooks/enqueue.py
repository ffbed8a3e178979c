"""Gives a task's jobs their headers and runs their `before_enqueue` hooks before they are sent.

Every way to enqueue a task calls `prepare` or `aprepare`, in the caller's own thread and context.
A job gets the headers of the running job, then those of its task's options, then the hooks'.
An argument that repeats a sensitive one of the running job is marked as sensitive too.
"""

import copy
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cached_property
from types import MappingProxyType
from typing import Any, NamedTuple, cast

from msgspec.structs import replace

from timeball.client.api.inheritance import passed_on
from timeball.client.api.running_job import CURRENT_JOB
from timeball.client.definitions.headers import (
    TRACE_HEADERS,
    TaskCall,
    checked_headers,
    headers_in,
    ignoring_headers,
    is_passed_on,
    is_reserved,
)
from timeball.client.definitions.named_limits import resolve_limits
from timeball.client.definitions.sensitive import Masker, whole_strings
from timeball.client.hooks.registry import AsyncCaller, Hook, HookedTask, call_blocking
from timeball.client.messages import NewJob, Recurring
from timeball.client.runtime.lazy_imports import load_registrations

PROPAGATORS: list[Callable[[dict[str, str]], None]] = []
"""Each writes the current trace into a job's headers. The tracing integrations add theirs."""


class OutgoingJob[T: HookedTask = HookedTask]:
    """A job, step or follow-up that is about to be sent, as a `before_enqueue` hook sees it.

    Attributes:
        task: The `Task`.
        options: The job as a `NewJob`, with its `queue`, `priority`, `schedule` and so on.
        headers: The job's headers, including those that it inherits. A hook may change this dict.
    """

    def __init__(
        self,
        task: T,
        options: NewJob,
        headers: dict[str, str],
        arguments: Mapping[str, Any] | None,
    ) -> None:
        self.task = task
        self.options = options
        self.headers = headers
        self._arguments = arguments

    @cached_property
    def arguments(self) -> Mapping[str, Any]:
        """The call's arguments by name. Another step's output is a placeholder."""
        if self._arguments is not None:
            return MappingProxyType(self._arguments)
        call = self.options.payload
        return MappingProxyType(self.task.arguments(copy.deepcopy(call.args), call.hints))


class OutgoingCall(NamedTuple):
    """A job to prepare. `task` is None for a job that no `Task` made, which has no hooks."""

    task: HookedTask | None
    job: NewJob
    arguments: Mapping[str, Any] | None = None
    """The arguments, if they cannot be decoded from the job."""

    @property
    def hooks(self) -> tuple[Hook, ...]:
        return () if self.task is None else self.task._hooks.before_enqueue


def needs_preparing(*tasks: HookedTask | None) -> bool:
    """Return False if `prepare` would not change the jobs of these tasks, which may be None."""
    for task in tasks:
        if task is None:
            continue
        if not task._hooks.is_complete:
            load_registrations()
            task._hooks.is_complete = True
        if task._hooks.before_enqueue:
            return True
    running = CURRENT_JOB.get(None)
    if running is None:
        return bool(PROPAGATORS)
    has_headers = type(payload := running.delivery.payload) is dict and "headers" in payload
    # A running job has a masker if it has sensitive arguments, which its new jobs may repeat.
    return bool(PROPAGATORS) or has_headers or running.masker() is not None


def prepare(calls: Iterable[OutgoingCall]) -> list[Any]:
    """Return the jobs to send. Raises what a hook raises, or an error about the headers."""
    batch = _Batch(calls)
    for hook, outgoing in batch.hooks():
        call_blocking(hook, outgoing)
    return batch.jobs()


async def aprepare(calls: Iterable[OutgoingCall]) -> list[Any]:
    """Like `prepare`, without blocking the event loop."""
    batch = _Batch(calls)
    caller = AsyncCaller()
    for hook, outgoing in batch.hooks():
        await caller.call(hook, outgoing)
    return batch.jobs()


async def prepared(calls: Iterable[OutgoingCall], *, blocking: bool) -> list[Any]:
    """Like `prepare` or `aprepare`, for a coroutine that serves both kinds of caller."""
    return prepare(calls) if blocking else await aprepare(calls)


class _Batch:
    def __init__(self, calls: Iterable[OutgoingCall]) -> None:
        running = CURRENT_JOB.get(None)
        inherited = {} if running is None else headers_in(running.delivery.payload)
        # Of Timeball's reserved headers only the trace is passed on. The others describe one call.
        self._context = {name: value for name, value in inherited.items() if is_passed_on(name)}
        for propagate in PROPAGATORS:
            propagate(self._context)
        # Hooks see only the application's headers, and `_job` adds the reserved ones afterwards.
        self._inherited = _of_application(self._context)
        self._reserved = {k: v for k, v in self._context.items() if k not in self._inherited}
        self._calls = [(call, self._outgoing(call)) for call in inherit_sensitive(calls)]

    def hooks(self) -> Iterator[tuple[Hook, OutgoingJob]]:
        for call, outgoing in self._calls:
            if outgoing is not None:
                yield from ((hook, outgoing) for hook in call.hooks)

    def jobs(self) -> list[NewJob]:
        return [call.job if one is None else self._job(one) for call, one in self._calls]

    def _outgoing(self, call: OutgoingCall) -> OutgoingJob | None:
        payload = call.job.payload
        if not isinstance(payload, TaskCall) or not (self._context or call.hooks):
            return None
        headers = self._inherited | _of_application(payload.headers)
        # Only hooks read the task, and a job without one has none.
        return OutgoingJob(cast(HookedTask, call.task), call.job, headers, call.arguments)

    def _job(self, outgoing: OutgoingJob) -> NewJob:
        job = outgoing.options
        headers = outgoing.headers
        if headers != self._inherited:
            headers = checked_headers(headers, job.payload.task)
        own = {name: value for name, value in job.payload.headers.items() if is_reserved(name)}
        headers = self._reserved | own | headers
        if isinstance(job.schedule, Recurring):  # each run is a trace of its own
            headers = {name: value for name, value in headers.items() if name not in TRACE_HEADERS}
        # A repeat with the same idempotency key may have another trace or other inherited headers,
        # and must still count as a duplicate.
        return ignoring_headers(replace(job, payload=replace(job.payload, headers=headers)))


def inherit_sensitive(calls: Iterable[OutgoingCall]) -> Iterable[OutgoingCall]:
    """Mark the arguments that repeat a sensitive one of the running job. Raises TypeError."""
    running = CURRENT_JOB.get(None)
    if running is not None and (masker := running.masker()) is not None:
        calls = [_with_inherited_marks(call, masker) for call in calls]
        if running.task_call is not None:
            _check_shown(calls, passed_on(running).get("tenant"), *running.task_call)
    return calls


def _with_inherited_marks(call: OutgoingCall, masker: Masker) -> OutgoingCall:
    if call.task is None:
        return call
    payload = call.job.payload
    names = {name for name, value in payload.args.items() if masker.is_repeated_in(value)}
    marked = replace(payload, sensitive=tuple(sorted(names.union(payload.sensitive))))
    return call._replace(job=replace(call.job, payload=marked))


def _check_shown(
    calls: Iterable[OutgoingCall], tenant: str | None, parameters: Any, arguments: Mapping[str, Any]
) -> None:
    """Raise TypeError if a limit or a tenant would show a sensitive argument of the running task.

    A field of one may be harmless, such as the tenant in a login, so the node only warns of that.
    """
    masker = whole_strings(parameters.sensitive, arguments)
    for call in calls:
        if call.task is not None:
            resolve_limits(call.job.limits, masker=masker)
            if call.job.tenant not in (None, tenant) and masker.is_repeated_in(call.job.tenant):
                raise TypeError(f"{call.task.name}: a sensitive argument cannot be the tenant")


def _of_application(headers: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in headers.items() if not is_reserved(name)}
