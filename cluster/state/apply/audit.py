"""Events for admin actions.

The event comes from the same operation as the change, so every node emits it, exactly once.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from timeball.cluster.state.model.events import EventKind
from timeball.cluster.state.schema.operations import Audited
from timeball.cluster.state.schema.results import ChangeStatus, ItemResult
from timeball.cluster.state.store import Store


def apply_audited(
    store: Store, operation: Audited, rules: Mapping[type, Callable[[Store, Any], object]]
) -> object:
    """Apply the wrapped operation by its rule, then emit the event unless nothing changed."""
    wrapped = operation.operation
    result = None if wrapped is None else rules[type(wrapped)](store, wrapped)
    count = 0
    if isinstance(result, list):
        count = sum(item is ItemResult.ACCEPTED for item in result)
    status = getattr(result, "status", result)
    changed = status is ChangeStatus.CREATED or status is ChangeStatus.CHANGED
    if wrapped is None or changed or count:
        what = f"{operation.action} {operation.target}"
        store.events.add(
            EventKind.ADMIN_ACTION, 0, operation.queue, 0, 0, 0, count, 0, operation.key_name, what
        )
    return result
