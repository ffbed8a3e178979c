"""The API names of event types and of the states that events report."""

from __future__ import annotations

from typing import cast, get_args

from timeball.client import messages
from timeball.cluster.state.model.events import RETRY, EventKind
from timeball.cluster.state.model.records import ExecutionState

TYPES: dict[int, messages.EventType] = dict(
    zip(EventKind, get_args(messages.EventType), strict=True)
)
STATES = cast(
    "dict[int, messages.ExecutionStateName]",
    {int(state): state.name.lower() for state in ExecutionState} | {RETRY: "retry"},
)
REMOVALS = frozenset({EventKind.WITHDRAWN, EventKind.PURGED})
"""Events after which the execution no longer exists, so they report no state."""
