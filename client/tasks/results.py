"""`TaskJob`, which `Task.submit` returns, and how it waits for the task's result."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, Generic, Self, SupportsIndex, TypeVar, overload

from msgspec.structs import astuple

from timeball.client.api.client import Client
from timeball.client.api.sync_client import SyncClient
from timeball.client.celery_names import JOB_ATTRIBUTES, explain_attributes
from timeball.client.errors import from_problem
from timeball.client.messages import (
    ENDED,
    MAX_DELAY_MS,
    ExecutionView,
    JobCreated,
    MessageSent,
    ResultTypes,
)
from timeball.client.times import Duration

T_co = TypeVar("T_co", covariant=True)
J = TypeVar("J", bound=JobCreated)

Decode = Callable[[Any, ResultTypes | None], Any]
"""Converts a stored result to the task's return type."""


class TaskFailed(Exception):
    """A task ended without a result: it is dead, or was cancelled or skipped.

    The exception's text includes the traceback from the worker.

    Attributes:
        execution: The execution, with its `state`, `reason` and `attempts`.
        error_type: The class name of the last exception; empty if no attempt raised one.
        message: That exception's message.
        traceback: That exception's traceback.
    """

    def __init__(self, task: str, execution: ExecutionView) -> None:
        super().__init__(task, execution)
        self.execution = execution
        last = next((each for each in reversed(execution.attempts) if each.error_type), None)
        self.error_type = last.error_type if last else ""
        self.message = last.message if last else ""
        self.traceback = last.backtrace if last else ""

    def __str__(self) -> str:
        execution = self.execution
        text = f"task {self.args[0]!r} ({execution.execution_id}) is {execution.state}"
        if execution.reason:
            text += f" ({execution.reason})"
        if self.error_type:
            text += f": {self.error_type}: {self.message}"
        return f"{text}\n\nIn the worker:\n{self.traceback.rstrip()}" if self.traceback else text


def result_of(task: str, decode: Decode, execution: ExecutionView) -> Any:
    """Return an execution's decoded result. Raises `TaskFailed`, or TimeoutError if unfinished."""
    if execution.state not in ENDED:
        state = "suspended" if execution.waiting_for else execution.state
        raise TimeoutError(
            f"task {task!r} ({execution.execution_id}) has not finished: its state is "
            f"{state!r} in queue {execution.queue!r}, with "
            f"{execution.attempts_used} of {execution.max_attempts} attempts used"
        )
    if execution.state != "succeeded":
        raise TaskFailed(task, execution)
    return decode(execution.result, execution.result_types)


def wait_limit(wait_ms: Duration | None) -> Duration:
    """Return the `wait_ms` for `Client.wait`, which has no value for "no limit"."""
    return MAX_DELAY_MS if wait_ms is None else wait_ms


class _BoundJob(JobCreated, frozen=True, gc=True, dict=True):
    """A `JobCreated` that remembers its task and client.

    They are not fields, so it is encoded, compared and printed as a `JobCreated`.
    """

    @classmethod
    def of(cls, created: JobCreated, read: Callable[..., Any], client: Any = None) -> Self:
        job = cls(*astuple(created))
        vars(job).update(read=read, client=client)
        return job

    def __eq__(self, other: object) -> bool:
        return astuple(self) == astuple(other) if isinstance(other, JobCreated) else NotImplemented

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __repr__(self) -> str:
        return repr(JobCreated(*astuple(self)))

    def __reduce__(self) -> tuple[Any, ...]:
        return JobCreated, astuple(self)  # a client cannot be pickled

    def __copy__(self) -> Self:
        return self

    def _read(self, wait_ms: Duration | None) -> Any:
        if self.problem is not None:
            raise from_problem(self.problem)
        if not self.execution_id:
            raise ValueError(
                f"job {self.job_id} has no execution yet: pass an id from "
                "client.executions(job=...) to task.result(client, execution_id)"
            )
        if "read" not in vars(self):
            raise ValueError("this copy has no client: use task.result(client, execution_id)")
        return vars(self)["read"](self.execution_id, wait_ms=wait_ms)

    def _send(self, name: str, value: Any, **options: Any) -> Any:
        if self.problem is not None:
            raise from_problem(self.problem)
        if not self.execution_id or vars(self).get("client") is None:
            raise ValueError(
                f"this handle of job {self.job_id} has no execution or no client: use "
                "client.send_message(execution_id, name, value)"
            )
        return vars(self)["client"].send_message(
            self.execution_id, name=name, value=value, **options
        )


explain_attributes(_BoundJob, "job", JOB_ATTRIBUTES)


class TaskJob(_BoundJob, Generic[T_co], frozen=True):
    """A job that was submitted with a `Client`: a `JobCreated` that can wait for its result."""

    async def result(self, *, wait_ms: Duration | None = None) -> T_co:
        """Wait for the task to finish, through all retries; see `Task.result`."""
        value: T_co = await self._read(wait_ms)
        return value

    async def send_message(
        self, name: str, value: Any = None, *, message_id: str | None = None, value_type: Any = None
    ) -> MessageSent:
        """Send a message for the task to receive; see `Client.send_message`."""
        options = {"message_id": message_id, "value_type": value_type}
        sent: MessageSent = await self._send(name, value, **options)
        return sent


class SyncTaskJob(_BoundJob, Generic[T_co], frozen=True):
    """A job that was submitted with a `SyncClient`: a `JobCreated` that can wait for its result."""

    def result(self, *, wait_ms: Duration | None = None) -> T_co:
        """Wait for the task to finish, through all retries; see `Task.result`."""
        value: T_co = self._read(wait_ms)
        return value

    def send_message(
        self, name: str, value: Any = None, *, message_id: str | None = None, value_type: Any = None
    ) -> MessageSent:
        """Send a message for the task to receive; see `Client.send_message`."""
        options = {"message_id": message_id, "value_type": value_type}
        sent: MessageSent = self._send(name, value, **options)
        return sent


def bind(client: Client | SyncClient, read: Callable[..., Any], created: Any) -> Any:
    """Give a `JobCreated`, or each in a list, a `result` method. A test double's value is kept."""
    if isinstance(created, list):
        return [bind(client, read, each) for each in created]
    if not isinstance(created, JobCreated):
        return created
    return (TaskJob if isinstance(client, Client) else SyncTaskJob).of(created, read, client)


if TYPE_CHECKING:

    class JobsOf(list[JobCreated], Generic[J]):
        """A list of `J` that type checkers also accept as a `list[JobCreated]`."""

        def __iter__(self) -> Iterator[J]: ...

        @overload  # type: ignore[override]
        def __getitem__(self, index: SupportsIndex, /) -> J: ...
        @overload
        def __getitem__(self, index: slice, /) -> list[J]: ...
        def __getitem__(self, index: SupportsIndex | slice, /) -> J | list[J]: ...

else:
    JobsOf = list
