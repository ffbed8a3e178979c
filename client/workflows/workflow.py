"""`Workflow`, which submits a graph of steps and waits for its result."""

import contextlib
import copy
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from typing import Any, Literal, Self, cast, overload

from timeball.client.api import facts
from timeball.client.api.client import Client
from timeball.client.api.sync_client import SyncClient, as_async, run_sync
from timeball.client.api.wait_reasons import REASON_TIMEOUT_MS, known_reason, with_reason
from timeball.client.definitions.times import Duration
from timeball.client.errors import Conflict, NotFound
from timeball.client.hooks.enqueue import needs_preparing, prepared
from timeball.client.messages import (
    ENDED,
    MessageSent,
    NewStep,
    StepState,
    StepView,
    WaitReason,
    WorkflowChanged,
    WorkflowCreated,
    WorkflowState,
    WorkflowSummary,
    WorkflowView,
    clip,
    is_reference,
)
from timeball.client.outbox.adapters import borrow
from timeball.client.outbox.adapters.base import Borrowed
from timeball.client.outbox.at_commit import check_storable
from timeball.client.outbox.deferred import PENDING, Deferred
from timeball.client.outbox.destination import (
    for_enqueue,
    for_id,
    for_stored_id,
    refuse_other_use,
    wait_limit,
)
from timeball.client.outbox.errors import RowPending, RowRefused, Unsent
from timeball.client.outbox.handle_changes import HandleChanges, refuse_wait_for_own_commit
from timeball.client.outbox.interface import Destination, ToCluster
from timeball.client.outbox.outbox import AppWithOutboxes
from timeball.client.outbox.waiting import COMMIT_PREFIX
from timeball.client.workflows.steps import Graph, Step, Steps, calls_of, decoder_of, flatten

_MAX_FAILURES = 100
_EMPTY_ID = "wf-empty"
"""The id of every run of an empty group. It succeeds at once, and the cluster stores nothing."""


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
    status: Literal["created", "duplicate"] = field(compare=False)
    _workflow: Workflow[Any] | None = field(repr=False, compare=False)
    _destination: Destination | None = field(default=None, repr=False, compare=False)
    """Only a handle that a durable task has stored may lack it, or its workflow."""

    def __post_init__(self) -> None:
        if isinstance(self._destination, Deferred):
            if self.workflow_id in self._destination.pending:
                vars(self)["status"] = PENDING
            self._destination.when_created(self.workflow_id, self._become)

    def _become(self, created: WorkflowCreated) -> None:
        """Turn into an ordinary handle at the commit, unless the caller may have stored the id."""
        if "keeps_id" not in vars(self):
            vars(self).update(workflow_id=created.workflow_id, status=created.status)

    @property
    def id(self) -> str:
        """The string to store. `Workflow.job` takes it."""
        if self.workflow_id.startswith(COMMIT_PREFIX):
            check_storable(self.workflow_id)
            vars(self)["keeps_id"] = True
        return self.workflow_id

    @property
    def _where(self) -> Destination:
        if self._destination is None:
            raise ValueError(f"this handle has no client: use workflow.job({self.id!r})")
        return self._destination

    async def _call[V](
        self, call: Callable[[Client, str], Awaitable[V]], *, is_change: bool = False
    ) -> V:
        """Make a call with a client and the run's id in the cluster."""
        if self.workflow_id == _EMPTY_ID:
            raise NotFound("the run of an empty group has no steps")
        with facts.by_handle():
            client, found, _ = await self._where.locate(self.id, for_change=is_change)
            return await call(client, found)

    async def _view(self, **query: Any) -> WorkflowView:
        return await self._call(lambda client, run: client.workflow(run, **query))

    async def _state(self, **freshness: Any) -> WorkflowState:
        if self.workflow_id == _EMPTY_ID:
            return "succeeded"
        try:
            summary = await self._view(max_steps=0, **freshness)
        # A run that was enqueued in a transaction is only an outbox row until a relay sends it.
        except RowPending:
            return "running"
        except RowRefused:
            return "failed"
        return summary.state

    async def _progress(self) -> dict[str, int] | None:
        if self.workflow_id == _EMPTY_ID:
            return {"done": 0, "total": 0}
        try:
            counts = (await self._view(max_steps=0)).step_counts
        except Unsent:
            return None
        return {"done": sum(counts.get(each, 0) for each in ENDED), "total": sum(counts.values())}

    async def _is_running(self) -> bool:
        return await self._state(consistency="strong") == "running"

    async def _cancel(self, force: bool) -> bool:
        changes = HandleChanges(self.workflow_id, blocking=self._where.is_blocking)
        if not await changes.must_wait(self._is_running):
            return await self._cancel_now(force)
        what = f"the cancel of workflow {self.workflow_id}"
        await changes.postpone(what, partial(self._cancel_now, force))
        return True

    async def _cancel_now(self, force: bool) -> bool:
        try:
            changed = await self._call(
                lambda client, run: client.cancel_workflow(run, force=force), is_change=True
            )
        except NotFound, RowRefused:  # a workflow in the archive can only be read
            # An ended run needs no cancel, and `_state` raises NotFound for an unknown one.
            if await self._state() == "running":
                raise
            return False
        return changed.status == "changed"

    async def _result(self, wait_ms: Duration) -> Any:
        if self._workflow is None:
            raise ValueError(
                "this stored handle does not know its workflow: pass the enqueue method itself to "
                f"checkpoint, or call get_result({self.id!r}) on the workflow"
            )
        with facts.by_handle():
            return await self._workflow._result(self._where, self.id, wait_ms)

    async def _retry(self) -> WorkflowChanged:
        changed = await self._call(lambda client, run: client.retry_workflow(run), is_change=True)
        if changed.status != "changed":
            raise Conflict(f"cannot retry workflow {self.id}: none of its steps has failed")
        return changed

    async def _send(self, step: str, **message: Any) -> MessageSent:
        changes = HandleChanges(self.workflow_id, blocking=self._where.is_blocking)
        if not await changes.must_wait(partial(self._has_unfinished_job, step)):
            return await self._send_now(step, **message)
        recipient = await self._execution_of(step)
        return await changes.postpone_message(recipient, message, partial(self._send_now, step))

    async def _has_unfinished_job(self, step: str) -> bool:
        found = (await self._view(step=step, consistency="strong")).steps.get(step)
        return bool(found and found.execution_id and found.state not in ENDED)

    async def _send_now(self, step: str, **message: Any) -> MessageSent:
        send = partial(as_async(self._where.client).send_message, **message)
        find = partial(self._execution_of, step)
        # A durable task's replay must recognise this send, even if the step has another execution
        # now.
        return await facts.change_found(("step", self.id, step), find, send)

    async def _execution_of(self, step: str) -> str:
        found = (await self._view(step=step)).steps.get(step)
        if found is None:
            raise NotFound(f"workflow {self.id} has no step {step!r}")
        if found.execution_id is None:
            raise Conflict(f"step {step!r} is {found.state}, so it has no job to receive a message")
        return str(found.execution_id)


class SyncWorkflowRun[T](_Run):
    """The handle of a workflow's run, as `enqueue` and `job` return it. Its methods block."""

    def state(self) -> WorkflowState:
        """Return the state now."""
        return run_sync(self._state())

    def progress(self) -> dict[str, int] | None:
        """Return the numbers of steps as `done` and `total`; None while it is in an outbox."""
        return run_sync(self._progress())

    def result(self, *, wait: timedelta | None = None, wait_ms: Duration | None = None) -> T:
        """Wait for at most `wait`, or without a limit. Raises as `Workflow.result` does."""
        return cast(T, run_sync(self._result(wait_limit(wait_ms, wait))))

    def cancel(self, *, force: bool = False) -> bool:
        """Cancel it as `Client.cancel_workflow` does. Return False if that changed nothing."""
        return run_sync(self._cancel(force))

    def retry(self) -> WorkflowChanged:
        """Run its failed steps again, as `Client.retry_workflow` does.

        Raises `Conflict` if it is still running, or has succeeded.
        """
        return run_sync(self._retry())

    def send_message(
        self,
        name: str,
        value: Any = None,
        *,
        step: str,
        message_id: str | None = None,
        value_type: Any = None,
    ) -> MessageSent:
        """Send a message to the step with this name. Raises `Conflict` until it has a job."""
        return run_sync(
            self._send(step, name=name, value=value, message_id=message_id, value_type=value_type)
        )


class WorkflowRun[T](_Run):
    """The handle of a workflow's run in async code, as `aenqueue` and `ajob` return it."""

    async def state(self) -> WorkflowState:
        """Like `SyncWorkflowRun.state`."""
        return await self._state()

    async def progress(self) -> dict[str, int] | None:
        """Like `SyncWorkflowRun.progress`."""
        return await self._progress()

    async def result(self, *, wait: timedelta | None = None, wait_ms: Duration | None = None) -> T:
        """Like `SyncWorkflowRun.result`."""
        return cast(T, await self._result(wait_limit(wait_ms, wait)))

    async def cancel(self, *, force: bool = False) -> bool:
        """Like `SyncWorkflowRun.cancel`."""
        return await self._cancel(force)

    async def retry(self) -> WorkflowChanged:
        """Like `SyncWorkflowRun.retry`."""
        return await self._retry()

    async def send_message(
        self,
        name: str,
        value: Any = None,
        *,
        step: str,
        message_id: str | None = None,
        value_type: Any = None,
    ) -> MessageSent:
        """Like `SyncWorkflowRun.send_message`."""
        return await self._send(
            step, name=name, value=value, message_id=message_id, value_type=value_type
        )


class Workflow[T]:
    """A graph of steps: those given, and all that they wait for. It can be submitted many times.

    Args:
        result: The step, or the list of steps, whose result is the workflow's.
        *others: Steps that `result` does not wait for, such as failure and clean-up steps.
        name: A label for lists; it need not be unique.

    Attributes:
        steps: The steps by name, as `Client.create_workflow` and `Client.put_job` take them.

    Raises:
        ValueError: The steps form a cycle, or two have the same name.
    """

    @overload
    def __init__[R](
        self: Workflow[R], result: Step[R], /, *others: Steps, name: str = ""
    ) -> None: ...
    @overload
    def __init__[R](
        self: Workflow[list[R]], result: Iterable[Step[R]], /, *others: Steps, name: str = ""
    ) -> None: ...
    def __init__(self, result: Steps, /, *others: Steps, name: str = "") -> None:
        self.name = name
        self._connection: Borrowed | None = None
        self._is_group = not isinstance(result, Step)
        results = list(flatten([result]))
        graph = Graph()
        self.steps: dict[str, NewStep] = graph.add([*results, *flatten(others)])
        self._calls = graph.calls
        self._tasks = list({id(call.task): call.task for call in graph.calls.values()}.values())
        self._results = [(graph.names[step], decoder_of(step)) for step in results]

    def __repr__(self) -> str:
        return f"<workflow {self.name!r} of {len(self.steps)} steps>"

    @property
    def _app(self) -> AppWithOutboxes | None:
        """The first app of its tasks that has an outbox, if any."""
        apps = (task.app for task in self._tasks if task is not None)
        return next((app for app in apps if app and app.outboxes), None)

    def using(self, connection: object, /) -> Self:
        """Return a copy that enqueues in a connection's transaction; see `Task.using`."""
        bound = copy.copy(self)
        bound._connection = borrow(connection)
        return bound

    def enqueue(self, *, idempotency_key: str | None = None) -> SyncWorkflowRun[T]:
        """Start one run: `submit` with `current_sync_client`."""
        destination = run_sync(for_enqueue(self._connection, self._app, blocking=True))
        return cast(SyncWorkflowRun[T], run_sync(self._send(destination, idempotency_key)))

    async def aenqueue(self, *, idempotency_key: str | None = None) -> WorkflowRun[T]:
        """Like `enqueue`, for async code. It uses `current_client`."""
        destination = await for_enqueue(self._connection, self._app, blocking=False)
        return cast(WorkflowRun[T], await self._send(destination, idempotency_key))

    def job(self, workflow_id: str, /) -> SyncWorkflowRun[T]:
        """Return the handle of a run, given the `id` of an earlier handle.

        The run must have this workflow's name and result step; its arguments may differ. Ids can
        be guessed, so check first that the user may see this run.

        Raises:
            NotFound: There is no such run, it is no longer retained, or it is another workflow's.
            ValueError: This workflow has no name.
        """
        destination = run_sync(self._find(workflow_id, blocking=True))
        return SyncWorkflowRun(workflow_id, "created", self, destination)

    async def ajob(self, workflow_id: str, /) -> WorkflowRun[T]:
        """Like `job`, for async code."""
        destination = await self._find(workflow_id, blocking=False)
        return WorkflowRun(workflow_id, "created", self, destination)

    async def _find(self, given: str, blocking: bool) -> Destination:
        """Return the destination for a run's handle. Raises as `job` does."""
        if not self.name:
            raise ValueError("only a name tells this workflow's runs from others: pass name=...")
        if given == _EMPTY_ID and self._is_group:
            return for_id(given, self._app, blocking=blocking)
        if not self.steps:
            raise ValueError("a workflow recognises its runs by a step, so give it at least one")
        # The id may come from a user, and another app may use the same name. So the run must also
        # have one of these steps, with its task and queue.
        step = self._results[0][0] if self._results else next(iter(self._calls))
        own = self._calls[step].task
        assert own is not None

        async def has_step() -> bool:
            try:
                client, run_id, _ = await destination.locate(given)
            except Unsent as unsent:
                return unsent.row.name == self.name
            run = await client.workflow(run_id, step=step, consistency="strong")
            found = run.steps.get(step)
            is_same = found and found.queue == own.queue and found.task in (own.name, *own.aliases)
            return bool(run.name == self.name and is_same)

        with contextlib.suppress(NotFound):
            destination = for_stored_id(given, self._app, blocking=blocking)
            if await facts.is_own(given, self.name, has_step):
                return destination
        raise NotFound(
            f"workflow {self.name!r} has no run {clip(given, 80)!r}, or it is no longer retained"
        )

    def get_result(self, workflow_id: str, /, *, wait_ms: Duration | None = None) -> T:
        """Wait for a run and return its result: `result` with the current client."""
        destination = for_id(workflow_id, self._app, blocking=True)
        return cast(T, run_sync(self._result(destination, workflow_id, wait_limit(wait_ms))))

    async def aget_result(self, workflow_id: str, /, *, wait_ms: Duration | None = None) -> T:
        """Like `get_result`, for async code."""
        destination = for_id(workflow_id, self._app, blocking=False)
        return cast(T, await self._result(destination, workflow_id, wait_limit(wait_ms)))

    @overload
    def submit(
        self, client: Client, /, *, idempotency_key: str | None = None
    ) -> Coroutine[Any, Any, WorkflowRun[T]]: ...
    @overload
    def submit(
        self, client: SyncClient, /, *, idempotency_key: str | None = None
    ) -> SyncWorkflowRun[T]: ...
    def submit(self, client: Client | SyncClient, /, *, idempotency_key: str | None = None) -> Any:
        """Create all steps, or none. Await it with a `Client`. Raises as `create_workflow` does."""
        if self._connection is not None:
            refuse_other_use(repr(self))
        cluster = ToCluster(client)
        sending = self._send(cluster, idempotency_key)
        return run_sync(sending) if cluster.is_blocking else sending

    async def _send(self, destination: Destination, idempotency_key: str | None) -> _Run:
        kind = SyncWorkflowRun if destination.is_blocking else WorkflowRun
        steps = self.steps
        if not steps:
            return kind(_EMPTY_ID, "created", self, destination)
        if needs_preparing(*self._tasks):
            jobs = await prepared(calls_of(steps, self._calls), blocking=destination.is_blocking)
            steps = dict(zip(steps, jobs, strict=True))
        created = await destination.creates.create_workflow(
            steps, name=self.name, idempotency_key=idempotency_key
        )
        return kind(created.workflow_id, created.status, self, destination)

    @overload
    def result(
        self, client: Client, workflow_id: str, /, *, wait_ms: Duration | None = None
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def result(
        self, client: SyncClient, workflow_id: str, /, *, wait_ms: Duration | None = None
    ) -> T: ...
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
        cluster = ToCluster(client)
        reading = self._result(cluster, workflow_id, wait_limit(wait_ms))
        return run_sync(reading) if cluster.is_blocking else reading

    async def _result(self, destination: Destination, given: str, wait_ms: Duration) -> Any:
        refuse_wait_for_own_commit(given, wait_ms)
        if given == _EMPTY_ID and self._is_group:
            return []
        client, workflow_id, left_ms = await destination.locate(given, wait_ms)
        summary = await client.wait_for_workflow(workflow_id, wait_ms=left_ms)
        if summary.state == "running":
            counts = ", ".join(f"{n} {state}" for state, n in summary.step_counts.items())
            text = f"{_describe(summary)} has not ended; its steps: {counts}"
            reason = await known_reason(_wait_reason(client, workflow_id)) if wait_ms else None
            raise TimeoutError(with_reason(text, reason))
        if summary.state != "succeeded":
            raise await _failure(client, summary)
        only = None if self._is_group else self._results[0][0]
        steps = (await client.workflow(workflow_id, step=only)).steps
        values = []
        for name, decode in self._results:
            if name not in steps:
                raise NotFound(f"{_describe(summary)} has no step {name!r}: it is another workflow")
            # A workflow can succeed although a `when` has skipped the step that gives its result.
            if steps[name].state != "succeeded":
                raise WorkflowFailed(summary, {name: steps[name]})
            result = steps[name].result
            if is_reference(result):
                result = await client.load(value=result)
            values.append(decode(result, steps[name].result_types))
        return values if self._is_group else values[0]


async def _wait_reason(client: Client, workflow_id: str) -> WaitReason | None:
    """Return what holds up a step. It asks about one unfinished step of each of five tasks."""
    read = partial(client.workflow, workflow_id, max_steps=100, timeout_ms=REASON_TIMEOUT_MS)
    steps = [
        *(await read(state="scheduled")).steps.values(),
        *(await read(state="running")).steps.values(),
    ]
    by_task = {x.task: x.execution_id for x in steps if x.execution_id}
    found = [
        await client.wait_reason(one, timeout_ms=REASON_TIMEOUT_MS)
        for one in list(by_task.values())[:5]
    ]
    return max(filter(None, found), key=lambda one: one.stuck, default=None)


async def _failure(client: Client, summary: WorkflowSummary) -> WorkflowFailed:
    # A dead step is the cause, and skipped ones are usually only its consequence.
    causes: tuple[StepState, ...] = ("dead", "cancelled")
    state: StepState = next((each for each in causes if each in summary.step_counts), "skipped")
    view = await client.workflow(summary.workflow_id, state=state, max_steps=_MAX_FAILURES)
    traceback = ""
    first = next(iter(view.steps.values()), None)
    if first is not None and first.error and first.execution_id:
        with contextlib.suppress(NotFound):  # its dead letter was purged
            attempts = (await client.execution(first.execution_id)).attempts
            traceback = next((each.backtrace for each in reversed(attempts) if each.backtrace), "")
    return WorkflowFailed(summary, view.steps, traceback)


def _describe(workflow: WorkflowSummary) -> str:
    name = f" ({workflow.name!r})" if workflow.name else ""
    return f"workflow {workflow.workflow_id}{name}"
