"""The warnings that an execution shows: the stored ones, and those about its unread messages.

The latter follow from its table, so they disappear if the message is received after all.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
from typing import Final

from timeball.cluster.state.model.records import Execution, ExecutionState

_NAMES_SHOWN: Final = 3


def warnings_of(execution: Execution) -> tuple[str, ...]:
    """Return an execution's warnings, oldest first."""
    table = execution.table
    if table is None:
        return ()
    if not table.unread:
        return table.warnings
    unread = _listed(table.unread_names)
    if execution.state is ExecutionState.SUCCEEDED:
        return (*table.warnings, f"the task ended without receiving the message {unread}")
    calls = (name for name in table.waiting_for if not name.startswith("$"))  # not a worker's own
    awaited = (table.checkpoints[name].message for name in calls)
    if names := _listed(dict.fromkeys(filter(None, awaited))):
        warning = (
            f"nothing receives the message {unread} yet, because the task waits for {names}; if"
            " that is the same message under another name, send it again with this name"
        )
        return (*table.warnings, warning)
    return table.warnings


def _listed(names: Iterable[str]) -> str:
    first = list(islice(names, _NAMES_SHOWN + 1))
    more = " and others" if len(first) > _NAMES_SHOWN else ""
    return ", ".join(map(repr, first[:_NAMES_SHOWN])) + more
