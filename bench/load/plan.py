"""The plan of a run, fixed in advance: what is due when, and how it is submitted.

Executions are numbered, and each due time follows from the plan and the start time alone. Neither
the cluster nor a generator can shift it. The load is thus an open loop: a stall shows up as lag for
everything that was due during it.
"""

from collections.abc import Iterable
from typing import Literal

import msgspec

Mode = Literal["steady", "preloaded"]
ClientKind = Literal["raw", "library"]

APP = "shop"
LIMIT = "bench"
NUMBER_DIGITS = 10
PAYLOAD_CHARACTERS = 62
"""With its MessagePack header, the payload takes 64 bytes."""
MAX_EXECUTIONS = 20_000_000
RAW_WORKER_SETTINGS = (
    *("pollers", "reporters", "executions_per_claim", "completions_per_post"),
    *("gather_ms", "wait_ms"),
)
"""The fields of a plan that a library worker decides for itself."""


class Fleet(msgspec.Struct, frozen=True, kw_only=True):
    """Many workers of the app `APP`, whose jobs take half to one and a half times `job_ms`."""

    workers: int = 200
    slots: int = 10
    tasks: int = 50
    job_ms: int = 100

    @property
    def task_names(self) -> list[str]:
        """Names of an ordinary length, because each claim has them all."""
        return [f"shop.billing.tasks.send_invoice_{number:04}" for number in range(self.tasks)]


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """What the load generators need to know; each gets it as an argument."""

    urls: list[str]
    name: str
    """Part of every request id, so that no two runs on one cluster share any."""
    queue: str
    client: ClientKind = "raw"
    """Raw: the bench's own generators. Library: the public `Client`, `@task` and `Worker`."""
    secure: bool = False
    """Whether the cluster uses TLS and API keys."""
    concurrency: int | None = None
    """Concurrency of a library worker. None means its default."""
    fleet: Fleet | None = None
    """If set, the worker processes imitate it, and each job is a call that is due at once."""
    keyed: bool = False
    """Whether each job has an idempotency key, of 36 characters."""
    recurring: bool = False
    """Whether each job is a daily schedule, of which the first run is measured."""
    partition_key: str = ""
    """Empty: each execution is partitioned by its own id."""
    batch_task: int = 0
    """If not 0, the library's task is a batch task with this size."""
    limit_keys: int = 0
    """If not 0, the jobs use this many keys of the limit `LIMIT` in turn."""
    total: int
    """Executions, warm-up included."""
    rate: float
    """Executions due in a second; 0 means all at the same time."""
    mode: Mode
    """Steady: each batch is sent `ahead_ms` before its first is due. Preloaded: all at once."""
    ahead_ms: int = 250
    give_up_ms: int = 0
    """If not 0, a submitter that has fallen behind sends nothing from this long after the start."""
    jobs_per_post: int
    submitters: int = 1
    submitter_connections: int = 64
    """Maximum creates in flight per submitter."""
    workers: int
    pollers: int = 16
    """Claims in flight per worker."""
    reporters: int = 4
    """Completion batches in flight per worker."""
    executions_per_claim: int
    completions_per_post: int = 1_000
    gather_ms: int = 5
    """How long a worker gathers completions before it sends them."""
    wait_ms: int = 5_000
    lease_ms: int = 10_000

    @property
    def batches(self) -> int:
        """Number of create requests in the run."""
        return -(-self.total // self.jobs_per_post)

    def dues_ms(self, start_ms: int, numbers: Iterable[int]) -> list[int]:
        """When these executions are due, for a run whose first is due at `start_ms`."""
        # Submitters and the accounting both call this, and must get the same milliseconds.
        rate = self.rate
        if not rate:
            return [start_ms for _ in numbers]
        return [start_ms + int(number * 1000 / rate) for number in numbers]

    def planned_ns(self, start_ms: int, batch: int) -> int:
        """When a POST is to be sent in steady mode, in epoch nanoseconds."""
        offset_ms = batch * self.jobs_per_post * 1000 / self.rate - self.ahead_ms
        return start_ms * 1_000_000 + int(offset_ms * 1_000_000)

    def numbers(self, batch: int) -> range:
        """The executions of one POST."""
        first = batch * self.jobs_per_post
        return range(first, min(first + self.jobs_per_post, self.total))


def write_payload(number: int) -> str:
    """A payload that carries the number, of the size that the headline figures are given for."""
    # The raw submitter writes the number into an encoded template, so its width must be fixed.
    return f"{number:0{NUMBER_DIGITS}d}".ljust(PAYLOAD_CHARACTERS, ".")


def read_payload(payload: str) -> int:
    """The number that a payload carries."""
    return int(payload[:NUMBER_DIGITS])
