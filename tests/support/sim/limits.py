"""The limits of a run's cluster. Each is drawn by itself, down to its smallest legal value."""

import random

import msgspec

from timeball.cluster.config import schema

_MEMORY, _ARCHIVE = schema.LimitsSection(), schema.Archive()
QUOTA_QUEUES = ("even", "odd", "kept", "steps-1", "durable", "debounced", "relayed", "shared-1")
"""The queues that may get a quota."""


class Quota(msgspec.Struct, frozen=True, omit_defaults=True):
    """The quotas of one queue."""

    max_pending: int | None = None
    max_bytes: int | None = None


class Limits(msgspec.Struct, frozen=True, omit_defaults=True):
    """The limits that differ from run to run. The defaults are those of the product."""

    keep_finished: int = _MEMORY.keep_finished
    keep_finished_ms: int = _MEMORY.keep_finished_ms
    keep_finished_bytes: int = _MEMORY.keep_finished_bytes
    keep_dead: int = _MEMORY.keep_dead
    keep_dead_bytes: int = _MEMORY.keep_dead_bytes
    max_pending: int = _MEMORY.max_pending
    max_state_bytes: int = _MEMORY.max_state_bytes
    queue_share_pct: int = _MEMORY.queue_share_pct
    quotas: dict[str, Quota] = {}
    archive_keep_ms: int = _ARCHIVE.keep_ms
    archive_max_bytes: int = _ARCHIVE.max_bytes
    archive_keep_runs: int = _ARCHIVE.keep_runs
    archive_buffer_bytes: int = 0
    """0 leaves it to the node. Records are small here, so the values are below any real one."""
    small_entries: bool = False
    """Whether an entry releases only about one step of a workflow."""

    @property
    def forgets(self) -> bool:
        """Whether finished records may leave memory within a run."""
        kept = [name for name in self.__struct_fields__ if name.startswith("keep_")]
        return bool(self.max_state_bytes) or self._differs(*kept)

    @property
    def refuses(self) -> bool:
        """Whether new work may get 429."""
        return bool(self.quotas) or self._differs("max_pending", "max_state_bytes")

    def _differs(self, *names: str) -> bool:
        return any(getattr(self, name) != getattr(_MEMORY, name) for name in names)

    def of_state(self) -> schema.LimitsSection:
        """Return the `[limits]` of the nodes."""
        shared = {*self.__struct_fields__} & {*_MEMORY.__struct_fields__}
        return schema.LimitsSection(**{name: getattr(self, name) for name in shared})

    def of_archive(self) -> schema.Archive:
        """Return the `[archive]` of the nodes."""
        return schema.Archive(
            keep_ms=self.archive_keep_ms,
            max_bytes=self.archive_max_bytes,
            keep_runs=self.archive_keep_runs,
        )


DEFAULTS = Limits()
_TIGHT = {
    "keep_finished": (1.0, (0, 0, 1, 4, 30)),
    "keep_finished_ms": (0.2, (0, 2_000)),
    "keep_finished_bytes": (0.2, (0, 200)),
    "keep_dead": (0.8, (0, 1, 3)),
    "keep_dead_bytes": (0.2, (0, 100)),
    "max_pending": (0.4, (1, 10, 40, 40)),
    "max_state_bytes": (0.8, (1, *(30_000, 60_000, 120_000, 250_000) * 3, 1_400_000)),
    "queue_share_pct": (0.5, (1, 30, 100, 100)),
    "archive_keep_ms": (0.4, (1_000, 15_000)),
    "archive_max_bytes": (0.4, (1_048_576,)),
    "archive_keep_runs": (0.4, (0, 2)),
    "archive_buffer_bytes": (1.0, (1, 1_000, 4_000, 30_000)),
    "small_entries": (0.8, (True,)),
}
"""For each limit: how often it is tight in the tightest runs, and its values then."""


def draw_limits(seed: int) -> Limits:
    """Return the limits of a seed."""
    rng = random.Random(f"{seed}/limits")
    share = rng.choice([0.0, 0.3, 0.5, 0.9])
    tight = {
        name: rng.choice(values)
        for name, (weight, values) in _TIGHT.items()
        if rng.random() < share * weight
    }
    quotas = {}
    if rng.random() < share * 0.6:
        for queue in rng.sample(QUOTA_QUEUES, len(QUOTA_QUEUES) // 2):
            max_bytes = rng.choice([None, 1, 4_000, 4_000, 20_000])
            quotas[queue] = Quota(rng.choice([1, 3, 10] + [None] * 3 * bool(max_bytes)), max_bytes)
    return Limits(**tight, quotas=quotas)
