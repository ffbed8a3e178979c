"""A node's memory and open files: their limits, and how it divides and collects its memory."""

import gc
import math
from collections.abc import Callable, Iterator
from pathlib import Path, PurePosixPath
from typing import Final, NamedTuple, Self

from timeball._allocator import return_large_blocks, use_one_arena
from timeball._system import limits

MIB: Final = 1024 * 1024
_BASE_BYTES: Final = 128 * MIB
"""The interpreter, the archive's process, caches, buffers to peers and the newest log entries."""
_MIN_USABLE_BYTES: Final = 48 * MIB
_STATE_PCT: Final = 40
"""A node has room for two budgets: for packed bytes, which count half, or for a second state while
it installs a snapshot. Clients get what is left."""
_MAX_BUFFER_BYTES: Final = 128 * MIB
_THREAD_BYTES: Final = 48 * MIB
"""Address space for the stacks of the threads that a node starts later."""
_MAPPED_BYTES: Final = 4 * MIB
"""A buffer of this size is returned to the system as soon as it is freed."""
YOUNG_OBJECTS = 10_000
YOUNG_TO_MIDDLE = 50
MIDDLE_TO_OLD = 100_000
"""The thresholds of the three generations."""
ITEMS_PER_COLLECTION = 100_000
_CHECKS_PER_COUNT: Final = 10
_WANTED: Final = (65_536, 10_240)
"""The second value is the most that macOS may grant, regardless of its hard limit."""
RESERVED_FILES: Final = 80
"""The storage, the archive and the peers may need 32 more files than they hold. The other 48 are
for a burst of clients: 16 are accepted in each iteration of the loop, and closing one takes three.
"""


class MemoryPlan(NamedTuple):
    """The bytes that a node gives to each part that users can fill."""

    total: int
    source: str
    """The limit that `total` comes from."""
    state: int
    archive_feed: int
    proposals: int
    events: int
    forwarding: int
    """A follower's connections to the leader. It has no proposals, so the two share their bytes."""
    connections: int
    requests: int
    responses: int
    retention: int = 0
    """The budget by which finished records leave the state, if it is not `state`."""

    @classmethod
    def of(cls, total: int, source: str) -> Self:
        """Divide a node's memory."""
        usable = max(total - _BASE_BYTES, _MIN_USABLE_BYTES)
        feed = min(usable // 12, _MAX_BUFFER_BYTES)
        forwarding = max(usable // 16, 8 * MIB)
        proposals = min(forwarding, 64 * MIB)
        events = usable // 32
        buffers = min(usable // 6, _MAX_BUFFER_BYTES) + proposals + events
        state = (usable - buffers) * _STATE_PCT // 100 // MIB * MIB
        # This must match `BUDGET_SHARE` of `search.pending`.
        search_index = state // 16
        clients = usable - 2 * state - search_index - feed - forwarding - events
        return cls(
            *(total, source, state, feed, proposals, events, forwarding),
            connections=clients * 11 // 20,
            requests=min(clients // 5, _MAX_BUFFER_BYTES),
            responses=min(clients // 4, _MAX_BUFFER_BYTES),
        )

    def only_for_backlog_beyond(self, size: int) -> Self:
        """Return a plan for as many jobs, with the buffers and history of a node of this size."""
        if self.total <= size:
            return self
        # A directory's node shares its machine with the application. It should grow for a backlog,
        # but not for buffers or finished jobs.
        small = self.of(size, self.source)
        return small._replace(total=self.total, state=self.state, retention=small.state)


UNLIMITED: Final = MemoryPlan.of(2**50, "")._replace(state=0)
"""For a node that does not have a process to itself."""


def plan_memory(configured_mib: int, nodes_on_host: int, root: Path = Path("/")) -> MemoryPlan:
    """Plan for the configured memory or, if that is 0, for the lowest limit of this process.

    The nodes on one host share its physical memory. `root` is where `/proc` and `/sys` are.
    """
    found = [*_process_limits(root)]
    if configured_mib:
        return MemoryPlan.of(configured_mib * MIB, "process.memory_mib")
    found.append((limits.physical_memory() // nodes_on_host, "physical memory"))
    found += [(limit, "cgroup limit") for limit in _cgroup_limits(root)]
    return MemoryPlan.of(*min(found))


def _process_limits(root: Path) -> Iterator[tuple[int, str]]:
    """Yield the resource limits, less the address space that is mapped but holds no data."""
    status = {
        line.partition(":")[0]: line.split()[1:] for line in _lines(root / "proc/self/status")
    }
    kib = {name: int(words[0]) for name, words in status.items() if name.startswith("Vm")}
    address_space, data_size = limits.memory_limits()
    for limit, field, source in (
        (address_space, "VmSize", "address space limit"),
        (data_size, "VmData", "data size limit"),
    ):
        if limit is not None:
            # These limits count what is mapped, so libraries and reserved stacks use up a part.
            unused = max(kib.get(field, 0) - kib.get("VmRSS", 0), 0) * 1024
            yield max(limit - unused - _THREAD_BYTES, 0), source


def _cgroup_limits(root: Path) -> Iterator[int]:
    """Yield the limits of this process's cgroup and of its ancestors, in version 2 or 1.

    A container may see its own cgroup as the root, whatever path `/proc` gives.
    """
    for line in _lines(root / "proc/self/cgroup"):
        _, controllers, path = line.split(":", 2)
        if not controllers:
            mount = "sys/fs/cgroup"
            # Above `memory.high` the kernel throttles the process, which is as bad for a node.
            names = ["memory.max", "memory.high"]
        elif "memory" in controllers.split(","):
            mount = "sys/fs/cgroup/memory"
            names = ["memory.limit_in_bytes"]
        else:
            continue
        group = PurePosixPath(path.lstrip("/"))
        for directory in (group, *group.parents):
            for name in names:
                # In version 2, a cgroup without a limit has the word "max".
                yield from map(int, filter(str.isdecimal, _lines(root / mount / directory / name)))


def _lines(path: Path) -> list[str]:
    try:
        return path.read_text("utf-8", "replace").splitlines()
    except OSError:
        return []


def configure_malloc() -> None:
    """Keep glibc from holding memory that is not in use. Call it before any thread starts."""
    return_large_blocks(_MAPPED_BYTES)
    if any(_process_limits(Path("/"))):
        # Each further arena reserves address space, which counts against such a limit.
        use_one_arena()


def configure_gc() -> None:
    """Keep full collections from stalling the event loop.

    A full collection visits every container, which takes tens of milliseconds on a large state.
    Objects created at start-up live forever, so they are frozen. Records are not tracked by the
    collector, so most tracked objects are short-lived. The two young generations cost microseconds
    and are collected as usual; the oldest is practically never collected.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(YOUNG_OBJECTS, YOUNG_TO_MIDDLE, MIDDLE_TO_OLD)


class GrowthCollector:
    """Moves containers of records to the oldest generation before they are large.

    Adding a record starts no collection, so a new container could reach a million items while it
    is young. Visiting a few of those takes as long as an election timeout. Collecting at fixed
    intervals would make more short-lived cycles old, and those are never freed.
    """

    def __init__(self, count_items: Callable[[], int]) -> None:
        self._count_items = count_items
        self._lowest = 0
        """The lowest count since the latest collection."""
        self._checks = 0

    def check(self) -> None:
        """Collect the young generations if they, or the growth, have `ITEMS_PER_COLLECTION`."""
        count = self._count_items()
        self._lowest = min(self._lowest, count)
        self._checks += 1
        young = 0
        # Retries replace a backlog's objects by young ones, and that starts no collection either.
        if count >= ITEMS_PER_COLLECTION and self._checks % _CHECKS_PER_COUNT == 0:
            young = len(gc.get_objects(0)) + len(gc.get_objects(1))
        if max(count - self._lowest, young) >= ITEMS_PER_COLLECTION:
            self._lowest = count
            gc.collect(1)


class FilePlan(NamedTuple):
    """How a node divides its open files, so that its storage and its peers always get theirs.

    A new file gets the lowest free descriptor. So the highest descriptors stay free if no socket of
    a client may keep one, whatever has taken the others. With 1,024 files the fields are 768, 432,
    934 and 944.
    """

    connections: int
    """The most connections of clients."""
    forwarded_claims: int
    """The most claims that wait on a follower. Each takes one of those, and one to the leader."""
    refused_from: float
    """A client whose descriptor is this high gets 503."""
    reserved_from: float
    """A socket for a client or for forwarding is closed at once if its descriptor is this high."""

    @classmethod
    def of(cls, limit: int) -> Self:
        """Divide a limit of open files."""
        # On Windows a socket's number is a handle, which says nothing about the files that are
        # left.
        descriptors = limit if limits.SOCKETS_ARE_FILES else math.inf
        # Under a very low limit, the whole reserve would leave nothing for clients.
        reserve = min(RESERVED_FILES, limit // 8)
        return cls(
            connections=limit * 3 // 4,
            # Besides the reserve, this leaves as many files for the node's own and other requests.
            forwarded_claims=(limit - 2 * reserve) // 2,
            refused_from=descriptors - reserve - reserve // 8,
            reserved_from=descriptors - reserve,
        )


def raise_open_files_limit() -> int:
    """Raise the soft limit, often 1,024 or less, as far as the system allows; returns it."""
    return limits.raise_open_files_limit(_WANTED)
