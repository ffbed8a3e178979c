"""Keeps a run on the version of its app that began it.

A worker offers the tag `version:APP@VERSION`. The first lease of a job with the option `pin`
records the version of that app, and from then on the execution requires the tag. A child that names
the same app has its parent's version from the start. A pin lasts through retries, suspensions and
replays, because they all read the checkpoints that this version wrote.
"""

from __future__ import annotations

from collections.abc import Iterable

from timeball.cluster.state.apply.durable.tables import table_of
from timeball.cluster.state.model.records import Execution, ExecutionState
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.schema import bounds
from timeball.cluster.state.schema.durable import VERSION_TAG, Pin
from timeball.cluster.state.schema.operations import MoveRuns
from timeball.cluster.state.store import Store


def may_lease(execution: Execution, offered: Iterable[str]) -> bool:
    """Return whether a claim with these tags has the version of an execution, if that has one."""
    return not execution.version or VERSION_TAG + execution.version in offered


def begin(store: Store, execution: Execution, offered: Iterable[str]) -> None:
    """Pin an execution that has just been leased, unless its worker has no version of the app."""
    if not execution.version:
        prefix = f"{VERSION_TAG}{execution.job.options.pin}@"
        if tag := next((tag for tag in offered if tag.startswith(prefix)), None):
            _set(store, execution, Pin(tag.removeprefix(VERSION_TAG), execution.token))


def is_tentative(execution: Execution) -> bool:
    """Return whether a lease has chosen the version, and that version has stored no checkpoint."""
    table = execution.table
    if table is None or table.pin is None:
        return False
    return table.pin.token != 0 and not table.checkpoints


def undo(store: Store, execution: Execution, is_declined: bool = False) -> None:
    """Let any version begin an execution whose worker returns it without having started it.

    An earlier lease may have run it, even without a report, unless the version declines it.
    """
    pin = None if execution.table is None else execution.table.pin
    if pin and is_tentative(execution) and (is_declined or pin.token == execution.token):
        _set(store, execution, None)


def inherit(store: Store, child: Execution, parent: Execution) -> None:
    """Give a new child the version of its parent, if it names the same app."""
    if parent.version.startswith(f"{child.job.options.pin}@"):
        _set(store, child, Pin(parent.version))


def restart(store: Store, execution: Execution) -> None:
    """Let any version begin the next generation, unless a parent expects the result."""
    if execution.version and table_of(store, execution).parent is None:
        _set(store, execution, None)


def move_runs(store: Store, operation: MoveRuns) -> int:
    """Pin those unfinished executions to the target that are pinned to the source."""
    if not is_version(operation.target):
        return 0
    moved = 0
    for job, nominal_ms in operation.executions:
        execution = store.execution_to_change(job, nominal_ms)
        if execution is None or execution.state in TERMINAL:
            continue
        if execution.version and execution.version == operation.source:
            _set(store, execution, Pin(operation.target))
            if execution.state is ExecutionState.SCHEDULED:
                store.touched.append(execution)
            moved += 1
    return moved


def is_version(name: str) -> bool:
    """Return whether a worker could offer a version with this name."""
    return "@" in name and len(VERSION_TAG + name) <= bounds.MAX_TAG_CHARS


def _set(store: Store, execution: Execution, pin: Pin | None) -> None:
    store.durable.discard_pinned(execution)
    table_of(store, execution).pin = pin
    store.durable.add_pinned(execution)
    store.recharge(execution)
