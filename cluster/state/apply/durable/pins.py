"""Keeps a run on the version of its app that began it.

A worker offers the tag `version:APP@VERSION`. The first lease of a job with the option `pin`
records the version of that app, and from then on the execution requires the tag. A child that names
the same app has its parent's version from the start. A pin lasts through retries, suspensions and
replays, because they all read the checkpoints that this version wrote.

The pin is in the execution's table, because the runs of one schedule have different versions. A
lease that is returned unstarted, or declined, takes its pin with it. The state checks draining too,
because a claim may be bound before a drain, or before the restart that removes a pin.
"""

from collections.abc import Iterable

from timeball.cluster.state.apply.durable.tables import table_of
from timeball.cluster.state.model.records import Execution, ExecutionState
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.schema import bounds, feature_levels
from timeball.cluster.state.schema.durable import RESTART_NAME, VERSION_TAG, Pin
from timeball.cluster.state.schema.operations import MoveRuns
from timeball.cluster.state.schema.requests import KEPT_PREFIX
from timeball.cluster.state.schema.worker_profiles import LEFTOVER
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


def is_draining(store: Store, offered: Iterable[str]) -> bool:
    """Return whether a claim with these tags gets only pinned runs and leftovers."""
    return store.level >= feature_levels.CHECKED_DRAINS and any(
        tag.startswith(VERSION_TAG) and tag.removeprefix(VERSION_TAG) in store.draining_versions
        for tag in offered
    )


def is_new_work(execution: Execution | None, tasks: tuple[str, ...] | None) -> bool:
    """Return whether an execution is neither pinned, nor a leftover that the claim names.

    The leader may have bound the claim before the drain, or before a restart removed the pin.
    """
    if execution is None or tasks is None or execution.version:
        return False
    task = execution.job.options.task
    if task.endswith(")"):  # the leader may mistake it for a suffix, and would retry for ever
        return False
    return bool(task) and task + LEFTOVER not in tasks


def is_freed(execution: Execution, level: int, is_declined: bool) -> bool:
    """Return whether an execution loses its pin if its worker returns it unstarted.

    A lease must have chosen the version, and that version must have stored no checkpoint. An
    earlier lease may have run it, even without a report, unless the version declines it.
    """
    table = execution.table
    # A pin without a token is the parent's or an operator's, so no lease may undo it.
    if table is None or table.pin is None or not table.pin.token:
        return False
    is_first = table.pin.token == execution.token
    if level < feature_levels.UNPINNED_RESTARTS:
        return (is_declined or is_first) and not table.checkpoints
    if is_declined and is_first:  # all checkpoints are older, as those of a continuation are
        return True
    # A restart's value and the replies that it keeps are from the previous generation.
    is_unused = all(x == RESTART_NAME or x.startswith(KEPT_PREFIX) for x in table.checkpoints)
    return is_unused and (is_declined or is_first)


def undo(store: Store, execution: Execution, is_declined: bool = False) -> None:
    """Let any version begin an execution whose worker returns it without having started it."""
    if is_freed(execution, store.level, is_declined):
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
        # The run may have restarted or moved since the leader listed it.
        if execution.version and execution.version == operation.source:
            _set(store, execution, Pin(operation.target))
            if execution.state is ExecutionState.SCHEDULED:
                # The leader files a waiting run under the version that it needs.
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
