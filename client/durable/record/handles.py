"""Stores the handles that `enqueue` returns as the value of a checkpoint, and binds them again.

The value may be a handle, or a list, tuple or dict with handles as its items.
"""

import functools
from collections.abc import Callable
from typing import Any, NoReturn

import msgspec

from timeball.client.messages import JobCreated
from timeball.client.outbox import destination
from timeball.client.runtime.containers import DICT_TYPES, SEQUENCE_TYPES
from timeball.client.runtime.lazy_imports import imported_module
from timeball.client.runtime.script_names import SCRIPT_FIELD, module_here, script_field
from timeball.client.tasks.definition import Task
from timeball.client.tasks.results import SyncTaskJob, TaskJob
from timeball.client.workflows.workflow import SyncWorkflowRun, Workflow, WorkflowRun

HANDLES = (TaskJob, SyncTaskJob, WorkflowRun, SyncWorkflowRun)
_KEY = "$handle"

_seen: dict[tuple[str, str], Task[..., Any]] = {}
"""The tasks whose handles this process has stored, by module and name. Some cannot be imported."""


def has_handles(value: object) -> bool:
    """Return whether a value needs `without_handles`."""
    # Subclasses are left out, because `_map` could not construct one such as a named tuple.
    if type(value) in (*SEQUENCE_TYPES, *DICT_TYPES):
        items: Any = value.values() if isinstance(value, DICT_TYPES) else value
        return any(isinstance(each, HANDLES) for each in items)
    return isinstance(value, HANDLES)


def without_handles(value: object) -> Any:
    """Replace each handle with plain data."""
    return _encode(value) if isinstance(value, HANDLES) else _map(_encode, value)


def with_handles(value: Any, function: object) -> Any:
    """Reverse `without_handles`. `function` is the checkpoint's, which may be a task's method."""
    decode = functools.partial(_decode, getattr(function, "__self__", None))
    return decode(value) if _is_encoded(value) else _map(decode, value)


def task_of(job: TaskJob[Any] | SyncTaskJob[Any]) -> Task[..., Any] | None:
    """Return the task whose results a handle reads, if it knows one."""
    # A handle does not record its task. Its reader is a method of that task, or a partial of one.
    read = vars(job).get("read")
    task = getattr(getattr(read, "func", read), "__self__", None)
    return task if isinstance(task, Task) else None


def _map(convert: Callable[[Any], Any], items: Any) -> Any:
    if isinstance(items, DICT_TYPES):
        return {key: convert(each) for key, each in items.items()}
    return type(items)(map(convert, items))


def _is_encoded(value: object) -> bool:
    return isinstance(value, dict) and _KEY in value


def _encode(value: object) -> object:
    if isinstance(value, WorkflowRun | SyncWorkflowRun):
        return {_KEY: type(value).__name__, "workflow": [value.workflow_id, value.status]}
    if not isinstance(value, TaskJob | SyncTaskJob):
        return value
    place = "", ""
    if (task := task_of(value)) is not None:
        _seen[place := (task.__module__, task.__qualname__)] = task
    stored = {_KEY: type(value).__name__, "job": msgspec.to_builtins(value), "task": list(place)}
    # A task in a script may have another module name in the process that replays it.
    return stored | script_field(place[0])


def _decode(owner: Any, value: Any) -> Any:
    if not _is_encoded(value):
        return value
    kind: Any = next(each for each in HANDLES if each.__name__ == value[_KEY])
    is_async = kind in (TaskJob, WorkflowRun)
    if "job" in value and not isinstance(owner, Task):
        module, name = value["task"]
        # `_seen` covers a task that is no attribute of a module.
        home = imported_module(module_here(module, name, value.get(SCRIPT_FIELD)))
        found = getattr(home, name, None)
        owner = found if isinstance(found, Task) else _seen.get((module, name))
    # A handle without an owner is still returned. Only reading its result fails.
    read = _unknown_owner
    if isinstance(owner, Task if "job" in value else Workflow):
        read = getattr(owner, "aget_result" if is_async else "get_result")
    if "workflow" in value:
        workflow_id, status = value["workflow"]
        client = _client(workflow_id, getattr(owner, "_app", None), is_async)
        return kind(workflow_id, status, read, client)
    created = msgspec.convert(value["job"], JobCreated)
    client = _client(created.execution_id, getattr(owner, "app", None), is_async)
    return kind.of(created, read, client)


def _client(given: str, app: Any, is_async: bool) -> Any:
    try:
        return destination.reading_client(given, app, blocking=not is_async)
    except ValueError:  # it names a row of an outbox that the owner does not know
        return None


def _unknown_owner(given_id: str, **_: object) -> NoReturn:
    raise ValueError(
        "this stored handle does not know its task or workflow: pass the enqueue method itself to "
        f"checkpoint, or call get_result({given_id!r}) on the task or workflow"
    )
