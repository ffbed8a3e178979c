"""`Workflow`, which submits a graph of steps and waits for its result."""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Callable, Coroutine, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Generic, Literal, Self, TypeVar, overload

from timeball.client import destination
from timeball.client.api.client import Client
from timeball.client.api.sync_client import SyncClient, run_sync, then
from timeball.client.errors import NotFound
from timeball.client.hooks.enqueue import needs_preparing, send_prepared
from timeball.client.messages import (
    MAX_DELAY_MS,
    NewStep,
    StepView,
    WorkflowCreated,
    WorkflowSummary,
)
from timeball.client.outbox import adapters
from timeball.client.times import Duration
from timeball.client.workflows.steps import Graph, Step, Steps, calls_of, flatten

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)

_MAX_FAILURES = 100


class WorkflowFailed(Exception):
    """A workflow failed or was cancelled, or it skipped the step that gives its result.

    The exception's text includes the first dead step's traceback from the worker.

    Attributes:
        workflow: The workflow, with its `state` and `step_counts`.
        steps: Up to 100 of the steps at fault, by name, each with its `reason` and `error`.
        traceback: The traceback of the first of them; empty if it has none.
    """

    def __init__(
        self, workflow: WorkflowSummary, steps: dict[str, StepView], traceback: str = ""
    ) -> None:
        super().__init__(workflow, steps, traceback)
        self.workflow = workflow
        self.steps = steps
        self.traceback = traceback

    def __str__(self) -> str:
        lines = [f"{_describe(self.workflow)} has no result: its state is {self.workflow.state!r}"]
        lines += [
            f"step {name!r} is {step.state}: {step.error or step.reason or ''}".rstrip(": ")
            for name, step in list(self.steps.items())[:5]
        ]
        if self.traceback:
            lines += ["", "In the worker:", self.traceback.rstrip()]
        return "\n".join(lines)


@dataclass(frozen=True)
class _Run:
    workflow_id: str
    status: Literal["created", "duplicate"]
    _read: Callable[..., Any] = field(repr=False, compare=False)


class WorkflowRun(_Run, Generic[T_co]):
    """A workflow that was submitted with a `Client`: its `workflow_id`, `status` and result."""

    async def result(self, *, wait_ms: Duration | None = None) -> T_co:
        """Wait for the workflow to end; see `Workflow.result`."""
        value: T_co = await self._read(self.workflow_id, wait_ms=wait_ms)
        return value


class SyncWorkflowRun(_Run, Generic[T_co]):
    """A workflow that was submitted with a `SyncClient`: its `workflow_id`, `status` and result."""

    def result(self, *, wait_ms: Duration | None = None) -> T_co:
        """Wait for the workflow to end; see `Workflow.result`."""
        value: T_co = self._read(self.workflow_id, wait_ms=wait_ms)
        return value


class Workflow(Generic[T_co]):
    """A graph of steps: those given, and all that they wait for. It can be submitted many times.

    Args:
        result: The step, or the list of steps, whose result is the workflow's.
        *others: Steps that `result` does not wait for, such as failure and clean-up steps.
        name: A label for lists; it need not be unique.

    Attributes:
        steps: The steps by name, as `Client.create_workflow` and `Client.put_job` take them.

    Raises:
        ValueError: There are no steps, they form a cycle, or two have the same name.
    """

    @overload
    def __init__(self: Workflow[T], result: Step[T], /, *others: Steps, name: str = "") -> None: ...
    @overload
    def __init__(
        self: Workflow[list[T]], result: Iterable[Step[T]], /, *others: Steps, name: str = ""
    ) -> None: ...
    def __init__(self, result: Steps, /, *others: Steps, name: str = "") -> None:
        self.name = name
        self._connection: adapters.Borrowed | None = None
        self._is_group = not isinstance(result, Step)
        results, graph = list(flatten([result])), Graph()
        self.steps: dict[str, NewStep] = graph.add([*results, *flatten(others)])
        if not self.steps:
            raise ValueError("a workflow needs at least one step")
        self._calls = graph.calls
        self._tasks = list({id(call.task): call.task for call in graph.calls.values()}.values())
        self._results = [(graph.names[step], step._decode) for step in results]

    def __repr__(self) -> str:
        return f"<workflow {self.name!r} of {len(self.steps)} steps>"

    @property
    def _app(self) -> object:
        """The first app of its tasks that has an outbox, if any."""
        return next((task.app for task in self._tasks if task.app and task.app.outboxes), None)

    def using(self, connection: object, /) -> Self:
        """Return a copy that enqueues in a connection's transaction; see `Task.using`."""
        bound = copy.copy(self)
        bound._connection = adapters.borrow(connection)
        return bound

    def enqueue(self, *, idempotency_key: str | None = None) -> SyncWorkflowRun[T_co]:
        """Start one run: `submit` with `current_sync_client`."""
        client = destination.enqueuing_sync_client(self._connection, self._app)
        return self.submit(client, idempotency_key=idempotency_key)

    async def aenqueue(self, *, idempotency_key: str | None = None) -> WorkflowRun[T_co]:
        """Like `enqueue`, for async code. It uses `current_client`."""
        client = await destination.enqueuing_client(self._connection, self._app)
        return await self.submit(client, idempotency_key=idempotency_key)

    def get_result(self, workflow_id: str, /, *, wait_ms: Duration | None = None) -> T_co:
        """Wait for a run and return its result: `result` with the current client."""
        return self.result(
            destination.reading_sync_client(workflow_id, self._app), workflow_id, wait_ms=wait_ms
        )

    async def aget_result(self, workflow_id: str, /, *, wait_ms: Duration | None = None) -> T_co:
        """Like `get_result`, for async code."""
        return await self.result(
            destination.reading_client(workflow_id, self._app), workflow_id, wait_ms=wait_ms
        )

    @overload
    def submit(
        self, client: Client, /, *, idempotency_key: str | None = None
    ) -> Coroutine[Any, Any, WorkflowRun[T_co]]: ...
    @overload
    def submit(
        self, client: SyncClient, /, *, idempotency_key: str | None = None
    ) -> SyncWorkflowRun[T_co]: ...
    def submit(self, client: Client | SyncClient, /, *, idempotency_key: str | None = None) -> Any:
        """Create all steps, or none. Await it with a `Client`. Raises as `create_workflow` does."""
        if self._connection is not None:
            destination.refuse_other_use(repr(self), client)

        def run(created: WorkflowCreated) -> _Run:
            kind = WorkflowRun if isinstance(client, Client) else SyncWorkflowRun
            return kind(created.workflow_id, created.status, partial(self.result, client))

        def create(steps: dict[str, NewStep]) -> Any:
            return client.create_workflow(steps, name=self.name, idempotency_key=idempotency_key)

        if not needs_preparing(*self._tasks):
            return then(client, partial(create, self.steps), run)

        def send(jobs: list[NewStep]) -> Any:
            return create(dict(zip(names, jobs, strict=True)))

        names, calls = list(self.steps), calls_of(self.steps, self._calls)
        return then(client, partial(send_prepared, client, calls, send), run)

    @overload
    def result(
        self, client: Client, workflow_id: str, /, *, wait_ms: Duration | None = None
    ) -> Coroutine[Any, Any, T_co]: ...
    @overload
    def result(
        self, client: SyncClient, workflow_id: str, /, *, wait_ms: Duration | None = None
    ) -> T_co: ...
    def result(
        self, client: Client | SyncClient, workflow_id: str, /, *, wait_ms: Duration | None = None
    ) -> Any:
        """Wait until a whole run has ended, and return its result. Await it with a `Client`.

        Args:
            client: Any client of the cluster.
            workflow_id: The id of a run of this workflow.
            wait_ms: The longest wait; 0 only checks. Default: no limit.

        Raises:
            WorkflowFailed: A step is dead or cancelled, even if a failure step has handled it.
            TimeoutError: It did not end within `wait_ms`. It keeps running.
            NotFound: The workflow does not exist, or is no longer retained.
        """
        wait_ms = MAX_DELAY_MS if wait_ms is None else wait_ms
        if isinstance(client, Client):
            return self._result(_Calls(client), workflow_id, wait_ms)
        return run_sync(self._result(_Calls(client), workflow_id, wait_ms))

    async def _result(self, call: _Calls, workflow_id: str, wait_ms: Duration) -> Any:
        summary = await call(call.client.wait_for_workflow, workflow_id, wait_ms=wait_ms)
        if summary.state == "running":
            counts = ", ".join(f"{n} {state}" for state, n in summary.step_counts.items())
            raise TimeoutError(f"{_describe(summary)} has not ended; its steps: {counts}")
        if summary.state != "succeeded":
            raise await _failure(call, summary)
        only = None if self._is_group else self._results[0][0]
        steps = (await call(call.client.workflow, workflow_id, step=only)).steps
        values = []
        for name, decode in self._results:
            if name not in steps:
                raise NotFound(f"{_describe(summary)} has no step {name!r}: it is another workflow")
            if steps[name].state != "succeeded":
                raise WorkflowFailed(summary, {name: steps[name]})
            values.append(decode(steps[name].result, steps[name].result_types))
        return values if self._is_group else values[0]


class _Calls:
    """Awaits a method of either client. With a `SyncClient` it never suspends."""

    def __init__(self, client: Client | SyncClient) -> None:
        self.client = client

    async def __call__(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        value = method(*args, **kwargs)
        return await value if isinstance(self.client, Client) else value


async def _failure(call: _Calls, summary: WorkflowSummary) -> WorkflowFailed:
    state = next((each for each in ("dead", "cancelled") if each in summary.step_counts), "skipped")
    view = await call(
        call.client.workflow, summary.workflow_id, state=state, max_steps=_MAX_FAILURES
    )
    traceback = ""
    first = next(iter(view.steps.values()), None)
    if first is not None and first.error and first.execution_id:
        with contextlib.suppress(NotFound):  # its dead letter was purged
            attempts = (await call(call.client.execution, first.execution_id)).attempts
            traceback = next((each.backtrace for each in reversed(attempts) if each.backtrace), "")
    return WorkflowFailed(summary, view.steps, traceback)


def _describe(workflow: WorkflowSummary) -> str:
    name = f" ({workflow.name!r})" if workflow.name else ""
    return f"workflow {workflow.workflow_id}{name}"
