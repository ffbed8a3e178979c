"""What each version of an app still holds, from the pinned runs and the leader's workers."""

from collections.abc import Callable, Collection
from itertools import chain, islice

from timeball.client.messages import VersionView
from timeball.cluster.dispatch.worker_registry import WorkerRegistry
from timeball.cluster.services.leftovers import ByVersion
from timeball.cluster.services.node import Services
from timeball.cluster.wire.ids import id_of

_WORKERS_SHOWN = 100
_RUNS_SHOWN = 10


def versions_of(
    services: Services,
    may_use: Callable[[str], bool],
    leftovers: ByVersion | None = None,
    in_charge: Collection[str] = (),
    *,
    names_workers: bool = True,
) -> list[VersionView]:
    """Render the versions as far as they concern the allowed queues. Raises NotServing."""
    state = services.state
    registry = services.dispatcher.workers()
    served = registry.queues_by_version()
    views = []
    leftovers = leftovers or {}
    # A version without workers is listed too: its runs are then stuck, which an operator must see.
    for name in sorted({*served, *leftovers, *state.durable.pinned, *in_charge}):
        with_workers = set(filter(may_use, served.get(name, ())))
        pinned = state.durable.pinned.get(name, {})
        counts = {queue: len(pinned[queue]) for queue in sorted(pinned) if may_use(queue)}
        left = {queue: each for queue, each in leftovers.get(name, {}).items() if may_use(queue)}
        # Leftovers are not pinned, but the version's workers must stay for them too.
        counts |= {queue: counts.get(queue, 0) + each.count for queue, each in left.items()}
        # A version that has only other queues must not be revealed to a limited API key.
        if not (with_workers or counts or name in in_charge):
            continue
        # Only a few examples are shown, and those without a worker are the ones that need action.
        stuck_first = sorted(counts, key=with_workers.__contains__)
        held = [
            chain(pinned.get(x, ()), left[x].examples if x in left else ()) for x in stuck_first
        ]
        examples = islice(chain.from_iterable(held), _RUNS_SHOWN)
        views.append(
            VersionView(
                name=name,
                draining=name in state.draining_versions,
                in_charge=name in in_charge,
                runs=sum(counts.values()),
                unpinned=sum(each.count for each in left.values()),
                queues=counts,
                workers=_workers_of(registry, name, with_workers) if names_workers else [],
                stuck={queue: n for queue, n in counts.items() if queue not in with_workers},
                examples=[id_of(x) for x in examples],
            )
        )
    return views


def _workers_of(registry: WorkerRegistry, version: str, queues: set[str]) -> list[str]:
    entries = chain.from_iterable(map(registry.of_queue, queues))
    names = {entry.worker for entry in entries if version in entry.profile.versions}
    return sorted(names)[:_WORKERS_SHOWN]
