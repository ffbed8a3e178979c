"""What an execution needs of a claim, and what a claim offers, once apps have versions.

A pinned execution requires the tag of its version. It is also filed under a task name of its own,
such as "shop.order (shop@1.4)". A claim names that besides the plain name, and the claim of a
draining version names only that, so it gets nothing but its own runs.
"""

# Compiled with mypyc.

from __future__ import annotations

from collections.abc import Collection
from functools import lru_cache

from timeball.cluster.dispatch.claims.lanes import Needs
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.schema.durable import VERSION_TAG
from timeball.wheel import Tasks


def needs_of(execution: Execution, version: str) -> Needs:
    """Return the needs of an execution that is pinned to `version`, or to none if that is ""."""
    options = execution.job.options
    if not version:
        return options.requires, options.task
    requires = tuple(sorted({*options.requires, VERSION_TAG + version}))
    return requires, options.task and _pinned_task(options.task, version)


def tasks_taken(tasks: Tasks, tags: frozenset[str], draining: Collection[str]) -> Tasks:
    """Return the task names for the claims of a worker that has these tasks and tags."""
    versions = versions_in(tags)
    if tasks is None or not versions:
        return tasks
    return _with_pinned(tasks, versions, any(version in draining for version in versions))


@lru_cache(maxsize=128)
def versions_in(tags: frozenset[str]) -> tuple[str, ...]:
    """Return the versions that a worker's tags name."""
    return tuple(sorted([x.removeprefix(VERSION_TAG) for x in tags if x.startswith(VERSION_TAG)]))


@lru_cache(maxsize=128)
def _with_pinned(tasks: frozenset[str], versions: tuple[str, ...], only: bool) -> frozenset[str]:
    pinned = frozenset([_pinned_task(task, version) for task in tasks for version in versions])
    return pinned if only else pinned | tasks


def _pinned_task(task: str, version: str) -> str:
    return f"{task} ({version})"
