"""Stores the handles that `enqueue` returns as the value of a checkpoint, and binds them again.

The value may be a handle, or a list, tuple or dict with handles as its items.
"""

import functools
from collections.abc import Callable
from typing import Any

import msgspec

from timeball.client.messages import JobCreated
from timeball.client.outbox.destination import for_id
from timeball.client.outbox.interface import Destination
from timeball.client.outbox.outbox import AppWithOutboxes
from timeball.client.runtime.containers import DICT_TYPES, SEQUENCE_TYPES
from timeball.client.runtime.lazy_imports import imported_module
from timeball.client.runtime.script_names import SCRIPT_FIELD, module_here, script_field
from timeball.client.tasks.base import AnyTask
from timeball.client.tasks.definition import Task
from timeball.client.tasks.results import SyncTaskJob, TaskJob, task_of
from timeball.client.workflows.workflow import SyncWorkflowRun, Workflow, WorkflowRun

HANDLES = (TaskJob, SyncTaskJob, WorkflowRun, SyncWorkflowRun)
_KEY = "$handle"

_seen: dict[tuple[str, str], AnyTask] = {}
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


def _decode(owner: object, value: Any) -> Any:
    """A handle without an owner is still returned. Only reading its result fails."""
    if not _is_encoded(value):
        return value
    kind: Any = next(each for each in HANDLES if each.__name__ == value[_KEY])
    blocking = kind in (SyncTaskJob, SyncWorkflowRun)
    if "workflow" in value:
        workflow = owner if isinstance(owner, Workflow) else None
        workflow_id, status = value["workflow"]
        app = workflow._app if workflow else None
        return kind(workflow_id, status, workflow, _destination(workflow_id, app, blocking))
    task = owner if isinstance(owner, Task) else _stored_task(value)
    created = msgspec.convert(value["job"], JobCreated)
    app = task.app if task else None
    return kind.of(created, task, _destination(created.execution_id, app, blocking))


def _stored_task(value: Any) -> AnyTask | None:
    module, name = value["task"]
    found = getattr(imported_module(module_here(module, name, value.get(SCRIPT_FIELD))), name, None)
    # `_seen` covers a task that is no attribute of a module.
    return found if isinstance(found, Task) else _seen.get((module, name))


def _destination(given: str, app: AppWithOutboxes | None, blocking: bool) -> Destination | None:
    try:
        return for_id(given, app, blocking=blocking)
    except ValueError:  # it names a row of an outbox that the owner does not know
        return None
