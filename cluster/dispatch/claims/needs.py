"""How the ready queue files an execution: under the tags and the task name that a claim must have.

| an execution that | also requires the tag | is filed under the task |
|---|---|---|
| is pinned | `version:shop@1.4` | `order (shop@1.4)` |
| only a draining version can take | | `order (draining)` |
| was declined | `unlike:CODE` | `order` |
| has a task that another app has | `of-app:shop` | `order` |

Tags alone cannot keep a claim from jobs that require none. So the claim of a draining version lacks
the plain task names. `roster` decides what an execution needs, and what a claim offers.
"""

# Compiled with mypyc.

from functools import lru_cache
from typing import Final

from timeball.cluster.dispatch.claims.lanes import Needs
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.schema.durable import VERSION_TAG
from timeball.cluster.state.schema.worker_profiles import APP_TAG as APP_TAG
from timeball.cluster.state.schema.worker_profiles import LEFTOVER

UNLIKE_TAG: Final = "unlike:"


def needs_of(execution: Execution, version: str) -> Needs:
    """Return the needs of an execution that is pinned to `version`, or to none if that is ""."""
    options = execution.job.options
    if not version:
        return options.requires, options.task
    # Needs are keys of the ready queue, so equal sets of tags must give equal tuples.
    requires = tuple(sorted({*options.requires, VERSION_TAG + version}))
    # A job without a task stays without one: "" lets any claim with the tags take it.
    return requires, options.task and options.task + pinned_suffix(version)


@lru_cache(maxsize=128)
def versions_in(tags: frozenset[str]) -> tuple[str, ...]:
    """Return the versions that a worker's tags name."""
    return tuple(sorted([x.removeprefix(VERSION_TAG) for x in tags if x.startswith(VERSION_TAG)]))


@lru_cache(maxsize=256)
def task_names(tasks: frozenset[str], versions: tuple[str, ...], draining: bool) -> frozenset[str]:
    """Return the task names for the claims of a worker that has versions."""
    suffixes = [LEFTOVER if draining else "", *map(pinned_suffix, versions)]
    return frozenset([task + suffix for task in tasks for suffix in suffixes])


def pinned_suffix(version: str) -> str:
    """Return what follows the task name of an execution that is pinned to a version."""
    return f" ({version})"
