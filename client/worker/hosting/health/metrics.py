"""The counters of a worker, and their Prometheus text format.

`prometheus_client` is not used, because it is not a dependency of the client.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping
from itertools import accumulate

import msgspec

BUCKETS_S = (0.005, 0.025, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300, 900, 3600)
OUTCOMES = ("succeeded", "retried", "failed", "timed_out", "lost", "released", "suspended")
RESTART_REASONS = ("recycled", "stuck", "crashed")
MAX_TASKS = 500
"""Further tasks are counted as `OTHER`, as are jobs that name no task of the worker."""
OTHER = "(other)"

Sample = tuple[str, Mapping[str, object], float]
"""The suffix of a metric's name, its labels and its value."""


class TaskCounts(msgspec.Struct, array_like=True):
    """The attempts of one task, by position in `OUTCOMES` and in `BUCKETS_S`."""

    outcomes: list[int] = msgspec.field(default_factory=lambda: [0] * len(OUTCOMES))
    buckets: list[int] = msgspec.field(default_factory=lambda: [0] * (len(BUCKETS_S) + 1))
    total_s: float = 0.0


class ProcessCounters(msgspec.Struct):
    """What a process has counted since its last report, or the sum of all reports."""

    queues: dict[str, dict[str, TaskCounts]] = {}
    restarts: dict[str, int] = {}

    def of(self, queue: str, task: str) -> TaskCounts:
        """Return the counts of a task, which start at zero."""
        tasks = self.queues.setdefault(queue, {})
        if task not in tasks:
            # Each task adds over twenty series to every scrape, so their number is bounded.
            if sum(map(len, self.queues.values())) >= MAX_TASKS:
                task = OTHER
            tasks.setdefault(task, TaskCounts())
        return tasks[task]

    def count_attempt(self, queue: str, task: str, outcome: str, duration_s: float) -> None:
        counts = self.of(queue, task)
        counts.outcomes[OUTCOMES.index(outcome)] += 1
        counts.buckets[bisect_left(BUCKETS_S, duration_s)] += 1
        counts.total_s += duration_s

    def count_restart(self, reason: str, count: int = 1) -> None:
        self.restarts[reason] = self.restarts.get(reason, 0) + count

    def add(self, other: ProcessCounters) -> None:
        for queue, task, more in other._tasks():
            counts = self.of(queue, task)
            counts.outcomes = [a + b for a, b in zip(counts.outcomes, more.outcomes, strict=False)]
            counts.buckets = [a + b for a, b in zip(counts.buckets, more.buckets, strict=False)]
            counts.total_s += more.total_s
        for reason, count in other.restarts.items():
            self.count_restart(reason, count)

    def render(self) -> str:
        jobs = (
            ("", {"queue": queue, "task": task, "outcome": outcome}, count)
            for queue, task, counts in self._tasks()
            for outcome, count in zip(OUTCOMES, counts.outcomes, strict=False)
        )
        # A series starts at 0, or Prometheus would not see its first increase.
        restarts = (("", {"reason": x}, self.restarts.get(x, 0)) for x in RESTART_REASONS)
        return (
            family("jobs_total", "counter", "Attempts that have ended, by outcome.", jobs)
            + family("job_duration_seconds", "histogram", "Run time of attempts.", self._times())
            + family("restarts_total", "counter", "Worker processes that were replaced.", restarts)
        )

    def _tasks(self) -> Iterator[tuple[str, str, TaskCounts]]:
        for queue, tasks in self.queues.items():
            for task, counts in tasks.items():
                yield queue, task, counts

    def _times(self) -> Iterator[Sample]:
        for queue, task, counts in self._tasks():
            labels = {"queue": queue, "task": task}
            for bound, count in zip((*BUCKETS_S, "+Inf"), accumulate(counts.buckets), strict=False):
                yield "_bucket", {**labels, "le": bound}, count
            yield "_sum", labels, counts.total_s
            yield "_count", labels, sum(counts.buckets)


def family(name: str, kind: str, description: str, samples: Iterable[Sample]) -> str:
    """Render one metric."""
    name = f"timeball_worker_{name}"
    lines = [f"# HELP {name} {description}", f"# TYPE {name} {kind}"]
    for suffix, labels, value in samples:
        pairs = ",".join(f'{key}="{_escape(str(text))}"' for key, text in labels.items())
        lines.append(f"{name}{suffix}{{{pairs}}} {value}" if pairs else f"{name}{suffix} {value}")
    return "\n".join(lines) + "\n"


def _escape(text: str) -> str:
    return text.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")
