"""Stores what a function that replays skip changes in an agent's `deps` or `context`.

Only data is stored: the object's public fields, and the dataclasses, models and containers in them.
Any other object counts as a client, which may hold secrets and be shared between jobs.
"""

import dataclasses
import sys
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from contextvars import ContextVar
from functools import cached_property
from types import SimpleNamespace
from typing import Any

from timeball.client.agents.stored_values import dump_value, is_exact, load_value
from timeball.client.handlers.context import current_execution
from timeball.client.runtime.containers import DICT_TYPES
from timeball.client.transport.scopes import ContextValue
from timeball.client.values.pydantic_models import is_model_class

_MAX_VALUES = 10_000
"""It keeps the snapshot before each tool call cheap for a large object."""
_COLLECTIONS = (list, tuple, set, deque)
_CHANGES = "$changes"
_GONE = sentinel("_GONE")
_STATE: ContextVar[object] = ContextVar("timeball_agent_state", default=None)

_Change = dict[str, Any]
"""The `path` of a part, with its new `value`, with the `items` that follow the first `kept`, or
with neither if it is gone. `only_added` says that a collection has lost no item."""


def shared(state: object) -> ContextValue[object]:
    """Declare the object that the functions of a run share. None keeps that of an outer run."""
    return ContextValue(_STATE, _STATE.get() if state is None else state)


class Watch:
    """Follows the shared object through one call. Create it before the call's checkpoint."""

    def __init__(self) -> None:
        self._state = _STATE.get() if current_execution(required=False) else None
        self._has_run = False
        self._before: dict[int, tuple[object, dict[Any, Any]]] = {}
        """By id, each object and its parts. Holding the object keeps its id from being reused."""
        pending = [self._state]
        for value in pending:
            if id(value) not in self._before and len(pending) < _MAX_VALUES:
                self._before[id(value)] = value, _parts(value)
                pending += self._before[id(value)][1].values()

    def with_changes(self, result: Any) -> Any:
        """Return the value of the checkpoint, given what its function has returned."""
        self._has_run = True
        changes = list(self._changes(self._state, [], is_data=True))
        return {_CHANGES: changes, "result": result} if changes else result

    def restore(self, stored: Any) -> Any:
        """Reverse `with_changes`. Make the changes if the function was skipped."""
        if not (isinstance(stored, dict) and stored.keys() == {_CHANGES, "result"}):
            return stored
        for change in [] if self._has_run else stored[_CHANGES]:
            try:
                _make(self._state, change)
            except LookupError, AttributeError, TypeError, ValueError:
                text = (
                    f"a tool has changed {change['path']} in the agent's deps or context, which a "
                    "replay cannot restore. Assign JSON data, or dataclasses and Pydantic models "
                    "from the top level of a module. Start the name of a client with `_`"
                )
                current_execution().start_durable().fail(text)
        return stored["result"]

    def warn_if_changed(self) -> None:
        """End a call whose checkpoint has no place for changes."""
        list(self._changes(self._state, [], is_data=False))

    def _changes(self, owner: Any, path: list[Any], is_data: bool) -> Iterator[_Change]:
        if id(owner) not in self._before:  # it is beyond the bound, or has been compared
            return
        _, before = self._before.pop(id(owner))
        after = _parts(owner)
        changed = [
            key
            for key in before | after
            if before.get(key, _GONE) is not after.get(key, _GONE) and not _is_reloaded(owner, key)
        ]
        if changed and not is_data:
            current_execution().warn(
                f"{[*path, changed[0]]} in the agent's deps or context has changed in a function "
                "that a replay skips. Only a tool's changes of dataclasses and containers are kept"
            )
        elif changed and isinstance(owner, _COLLECTIONS):
            yield {"path": dump_value(path), **_new_items(owner, before, min(changed))}
            return
        else:
            for key in changed:
                if key not in after:
                    yield {"path": dump_value([*path, key])}
                elif not _is_lazy_client(owner, key, after[key]):
                    yield {"path": dump_value([*path, key]), "value": _dump(after[key])}
        for key, part in after.items():
            if part is before.get(key, _GONE):
                yield from self._changes(part, [*path, key], is_data and _is_data(part))


def _new_items(owner: Any, before: dict[Any, Any], first_changed: int) -> _Change:
    if isinstance(owner, set):
        only_added = owner.issuperset(before.values())
        kept = 0
        items = list(owner.difference(before.values()) if only_added else owner)
    else:
        kept = first_changed
        only_added = kept == len(before)
        items = list(owner)[kept:]
    return {"kept": kept, "items": _dump(items), "only_added": only_added}


def _make(state: Any, change: _Change) -> None:
    if not is_exact(change):
        raise ValueError("the change has a value that cannot be rebuilt")
    path = load_value(change["path"])
    owner = state
    for key in path if "items" in change else path[:-1]:
        owner = _parts(owner)[key]
    if "items" in change:
        items = [*list(owner)[: change["kept"]], *load_value(change["items"])]
        # A collection that outlives the run still has what was appended, and perhaps more.
        if change["only_added"] and isinstance(owner, set):
            owner.update(items)
        elif not (change["only_added"] and list(owner)[: len(items)] == items):
            owner.clear()
            (owner.update if isinstance(owner, set) else owner.extend)(items)
    elif "value" not in change:
        (owner if isinstance(owner, dict) else vars(owner)).pop(path[-1], None)
    elif isinstance(owner, dict):
        owner[path[-1]] = load_value(change["value"])
    else:
        setattr(owner, path[-1], load_value(change["value"]))


def _parts(value: Any) -> dict[Any, Any]:
    if isinstance(value, DICT_TYPES):
        return dict(value)
    if isinstance(value, _COLLECTIONS):
        return dict(enumerate(value))
    # A library's object, such as a client with its connections, changes with every use.
    if not _is_data(value) and _is_of_library(type(value)):
        return {}
    slots = (name for each in type(value).__mro__ for name in vars(each).get("__slots__", ()))
    fields = {name: getattr(value, name, None) for name in slots} | getattr(value, "__dict__", {})
    return {name: each for name, each in fields.items() if not name.startswith("_")}


def _is_reloaded(owner: object, key: Any) -> bool:
    """Whether it is an unedited field of a row, which SQLAlchemy empties and loads as it needs."""
    # Another thread may be in the middle of importing the module.
    inspect = getattr(sys.modules.get("sqlalchemy"), "inspect", None)
    row: Any = inspect(owner, raiseerr=False) if inspect else None
    if not getattr(row, "has_identity", False) or key not in row.attrs:
        return False
    return not row.attrs[key].history.has_changes()


def _is_lazy_client(owner: object, key: Any, value: object) -> bool:
    """A tool may create a client when it first needs one, and can do so again."""
    if hasattr(value, "close") or hasattr(value, "aclose"):
        return True
    is_cached = isinstance(getattr(type(owner), str(key), None), cached_property)
    return is_cached and not is_exact(_dump(value))


def _is_data(value: object) -> bool:
    is_record = dataclasses.is_dataclass(value) or is_model_class(type(value))
    return is_record or isinstance(value, (*DICT_TYPES, SimpleNamespace, *_COLLECTIONS))


def _dump(value: object) -> Any:
    """Return the stored form of a value, without the text of one that cannot be rebuilt."""
    with suppress(Exception):  # an object's `repr` may raise anything
        if is_exact(stored := dump_value(value)):
            return stored
    return {"@text": "", "repr": ""}


def _is_of_library(kind: type) -> bool:
    """An application may be installed too. Then its classes share the package of its task."""
    package = kind.__module__.partition(".")[0]
    if package in sys.stdlib_module_names:
        return True
    run = current_execution(required=False)
    if run is not None and package == run.delivery.task.partition(".")[0]:
        return False
    return "-packages" in (getattr(sys.modules.get(kind.__module__), "__file__", None) or "")
