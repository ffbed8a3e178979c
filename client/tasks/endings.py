"""`Ending`, which a task gets that reacts to the end of another's job (decision 0052)."""

from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import partial
from importlib import import_module
from typing import Any
from weakref import WeakValueDictionary

from timeball.client.api import facts
from timeball.client.api.sync_client import run_sync
from timeball.client.definitions.named_limits import Limit, as_limits
from timeball.client.definitions.times import normalized
from timeball.client.errors import NotFound, PermissionDenied
from timeball.client.handlers.context import ExecutionContext, NonRetryable, mark_sensitive
from timeball.client.messages import EndedJob, EndedStateName, ParentResult, Reaction
from timeball.client.outbox.destination import for_id
from timeball.client.outbox.interface import wait_for_job
from timeball.client.tasks.arguments import InvalidArguments, Parameters
from timeball.client.tasks.base import AnyTask
from timeball.client.tasks.envelope import Envelope
from timeball.client.tasks.results import result_in
from timeball.client.tasks.step_arguments import decode_with_parents, fetch_parents
from timeball.client.values.plain import copy_plain
from timeball.client.values.value_types import ANY, decode_result
from timeball.client.workflows.steps import INPUTS

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_REFUSED = ("debounce", "expires_at", "idempotency_key", "on_end", "schedule")
"""Options that a reacting task must not have. An app's default expiry or deadline is left out."""
_defined: WeakValueDictionary[tuple[str, ...], AnyTask] = WeakValueDictionary()
"""The latest task of this process by name, by name and app, and by name, app and queue."""


@dataclass(frozen=True, kw_only=True)
class Ending:
    """How a job has ended: the argument of the task that its option `on_end` names.

    Attributes:
        args: The job's arguments by name, as its task gets them, with the defaults.
        state: "succeeded", "dead", "cancelled" or "skipped".
        reason: Why, such as "attempts_exhausted:lease_expired", "deadline_exceeded" or "expired".
            It is empty after a success or a plain cancellation.
        error_type: The class name of the job's last exception; empty after a success, or if no
            attempt raised one.
        message: The first 500 characters of that exception's message.
        id: The `id` of the job's handle. It is empty for a workflow's step that never got a job.
        task: The name of the job's task.
        queue: The job's queue.
        workflow_id: The workflow of which it is a step, or None.
        scheduled_at: The time for which it was scheduled; None for a step that never got a job.
        finished_at: When it ended. Of the endings of a replayed job, the latest counts.
    """

    args: dict[str, Any] = field(default_factory=dict, repr=False)
    state: EndedStateName
    reason: str = ""
    error_type: str = ""
    message: str = ""
    id: str = ""
    task: str = ""
    queue: str = "default"
    workflow_id: str | None = None
    scheduled_at: datetime | None = None
    finished_at: datetime = field(default_factory=lambda: datetime.now(UTC))
    _app = ""
    """No field, because that would change the stored digest of a call that takes an ending."""

    def result(self) -> Any:
        """Read the job's result from the cluster. It is None unless the job has succeeded.

        The worker's API key needs the role `submit` or `read`.

        Raises:
            NotFound: The job is no longer retained.
        """
        return run_sync(self._result(blocking=True))

    async def aresult(self) -> Any:
        """Like `result`, for async code."""
        return await self._result(blocking=False)

    async def _result(self, *, blocking: bool) -> Any:
        if self.state != "succeeded":
            return None
        task = defined_task(self.task, self._app, self.queue)
        destination = for_id(self.id, task.app if task else None, blocking=blocking)
        decode = task._result_type if task else partial(decode_result, ANY)
        # A durable reaction's replay may then repeat the result after the job has expired.
        with facts.by_handle():
            execution = await wait_for_job(destination, self.id, 0)
        return await result_in(execution, self.task, decode, destination, 0)


def reaction_of(task: AnyTask) -> Reaction:
    """Return the option `on_end` that names a task. Raises TypeError if it cannot react."""
    what = f"task {task.name!r} cannot be used for on_end"
    if not ending_parameter(task._parameters):
        raise TypeError(f"{what}: it must take one argument, as in def ended(ending: Ending)")
    given: dict[str, Any] = {
        name: value for name, value in task.options.items() if value is not None
    }
    if refused := given.keys() & _REFUSED:
        name = min(refused)
        raise TypeError(f"{what}: it runs once for each ending, at once, so remove its {name}")
    limits = as_limits(given.get("limits"))
    try:
        # The state machine creates the reaction's job, and cannot derive a key from its arguments.
        given["limits"] = tuple(x.use() if isinstance(x, Limit) else x for x in limits)
    except TypeError:
        raise TypeError(f"{what}: its limits need a fixed key and cost") from None
    if task.batch_per:
        # A submitter computes the key of a batch, and a reaction has no submitter.
        raise TypeError(f"{what}: its batches cannot be per a field")
    fields = {name: value for name, value in given.items() if name in Reaction.__struct_fields__}
    fields |= {"task": task.name, "app": task.app.name if task.app else ""}
    return normalized(Reaction(**fields))


def note_definition(task: AnyTask) -> None:
    """Let reactions in this process find a task, whose annotations decode its arguments."""
    app = task.app.name if task.app else ""
    for name in (task.name, *task.aliases):
        _defined[name,] = _defined[name, app] = _defined[name, app, task.queue] = task


def defined_task(name: str, app: str, queue: str) -> AnyTask | None:
    """Return the task of a job, or None. The job may have been moved, or name no app."""
    found = _defined.get((name, app, queue)) or _defined.get((name, app))
    # Another app's task of the same name would decode the arguments by the wrong annotations.
    return found or (None if app else _defined.get((name,)))


def ending_parameter(parameters: Parameters) -> str:
    """Return the name of the parameter that takes the ending; "" if the function has none."""
    listed = parameters.signature.parameters.values()
    names = [x.name for x in listed if x.kind not in (x.VAR_POSITIONAL, x.VAR_KEYWORD)]
    if not names or not parameters.defaults.keys() >= set(names[1:]):
        return ""
    return names[0] if parameters.type_of(names[0]).kind in (Ending, Any) else ""


async def reaction_arguments(
    reacting: AnyTask, call: Envelope, context: ExecutionContext, *, blocking: bool
) -> dict[str, Any]:
    """Return the arguments for a reaction's function, and mask the sensitive ones in them."""
    assert call.ending is not None
    ended = call.ending
    task = _ended_task(reacting, call.ending)
    if task is None:
        context.warn(
            f"this worker has no task {ended.task!r}, so ending.args has the values as they are "
            "stored; import that task's module in it"
        )
    arguments = stored_arguments(reacting, call)
    (ending,) = arguments.values()
    if task is not None and INPUTS in call.args and ended.execution_id:
        # The workflow may be gone, or the step may have died because an output did not fit.
        with suppress(NotFound, PermissionDenied, InvalidArguments, NonRetryable):
            parents = await facts.remembered(
                facts.Read(ended.execution_id, "parents", list[ParentResult]),
                lambda: fetch_parents(context, ended.execution_id, blocking=blocking),
            )
            ending.args.update(decode_with_parents(task._parameters, call, parents))
    # The payload has the names from the enqueue, and the present code may have added others.
    if names := (*call.sensitive, *(task.sensitive if task else ())):
        mark_sensitive(context, names, ending.args)
    return arguments


def stored_arguments(reacting: AnyTask, call: Envelope) -> dict[str, Any]:
    """Like `reaction_arguments`, from the payload alone. Raises `InvalidArguments`."""
    assert call.ending is not None
    ended = call.ending
    task = _ended_task(reacting, call.ending)
    if not (name := ending_parameter(reacting._parameters)):
        raise InvalidArguments(f"{reacting.name} does not take an Ending")
    ending = Ending(
        args=_decoded(_UNTYPED if task is None else task._parameters, call),
        state=ended.state,
        reason=ended.reason,
        error_type=ended.error_type,
        message=ended.message,
        id=ended.execution_id,
        task=ended.task if task is None else task.name,
        queue=ended.queue,
        workflow_id=ended.workflow_id,
        scheduled_at=_time(ended.nominal_ms) if ended.execution_id else None,
        finished_at=_time(ended.finished_ms),
    )
    object.__setattr__(ending, "_app", ended.app)
    return {name: ending}


def _ended_task(reacting: AnyTask, ended: EndedJob) -> AnyTask | None:
    """A handler's process has imported only the module of the reacting task."""
    if reacting.app and not defined_task(ended.task, ended.app, ended.queue):
        for module in reacting.app.include:
            import_module(module)
    return defined_task(ended.task, ended.app, ended.queue)


def _decoded(parameters: Parameters, call: Envelope) -> dict[str, Any]:
    """Decode each argument alone. One that does not fit may be why the job died, so it is kept."""
    args = dict(parameters.defaults)
    for name, value in call.args.items():
        if name != INPUTS:
            hints = [hint for hint in call.hints if hint[1:2] == [name]]
            others = frozenset(parameters.signature.parameters) - {name}
            try:
                args |= parameters.decode({name: copy_plain(value)}, hints, others)
            except Exception:  # noqa: BLE001 (validators and codecs are the user's code)
                args[name] = copy_plain(value)
    # An argument from another step is not in the payload, so its default would be a wrong value.
    return {name: value for name, value in args.items() if name not in call.args.get(INPUTS, ())}


def _time(epoch_ms: int) -> datetime:
    return _EPOCH + timedelta(milliseconds=epoch_ms)


def _any_arguments(**_arguments: Any) -> None:
    """Stand for a task that this process lacks. Type hints still restore standard types."""


_UNTYPED = Parameters(_any_arguments, "ending.args")
