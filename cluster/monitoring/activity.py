"""Outcomes, attempt durations and fire lag by queue and by task, counted by the leader.

They are not replicated, and a node that replays its log counts nothing. Each event is counted by
one node, so the cluster's figure is the sum over nodes.

At most `LABELLED_QUEUES` queues have their own label, and the rest share `OTHER_QUEUES`. A queue
keeps its label for as long as it exists, so a counter never jumps because labels were reassigned.

At most `LABELLED_TASKS` pairs of queue and task have their own labels, and the rest share one.
"""

import asyncio
from collections import Counter
from collections.abc import Container, Iterable, Iterator, Mapping
from itertools import islice

from timeball.cluster.monitoring.families import LEADER, BatchHistogram
from timeball.cluster.monitoring.queue_metrics import LABELLED_QUEUES, OTHER_QUEUES
from timeball.cluster.state.model.counts import QueueCounts
from timeball.cluster.state.model.events import OVERDUE, EventKind, TaskTransitions, Transitions
from timeball.cluster.state.model.records import DEADLINE_EXCEEDED, ExecutionState

DURATION_BUCKETS_S = (0.01, 0.025, 0.1, 0.25, 1.0, 2.5, 10.0, 30.0, 60.0, 300.0, 900.0, 3600.0)
LAG_BUCKETS_S = (0.0025, 0.005, 0.01, 0.025, 0.1, 0.25, 1.0, 5.0, 15.0, 60.0, 300.0, 3600.0)

_ATTEMPT_OUTCOMES = (EventKind.SUCCEEDED, EventKind.FAILED, EventKind.EXPIRED, EventKind.RELEASED)
_FINAL_STATES = (
    ExecutionState.SUCCEEDED,
    ExecutionState.DEAD,
    ExecutionState.CANCELLED,
    ExecutionState.SKIPPED,
)
_OUTCOMES = {
    "attempts_total": {int(kind): kind.name.lower() for kind in _ATTEMPT_OUTCOMES},
    "executions_total": {int(state): state.name.lower() for state in _FINAL_STATES}
    | {OVERDUE: DEADLINE_EXCEEDED},
}
_REPORTED = frozenset({EventKind.SUCCEEDED, EventKind.FAILED})
"""Only these have a duration: that of an expired or released attempt is not the handler's."""

_PREFIX = "timeball_queue"
_ATTEMPTS = "attempts_total"
_EXECUTIONS = "executions_total"
_DURATION = "attempt_duration_seconds"
_LAG = "fire_lag_seconds"
_FAMILIES = {
    _ATTEMPTS: (
        "counter",
        "Attempts that ended, by outcome: succeeded, failed, expired (lease or timeout) or "
        "released (which includes suspensions)",
    ),
    _EXECUTIONS: (
        "counter",
        "Finished executions, by outcome: succeeded, dead, deadline_exceeded, cancelled or "
        "skipped. Both dead and deadline_exceeded are failures",
    ),
    _DURATION: (
        "histogram",
        "Duration of attempts that succeeded or failed: from the start that the worker reported, "
        "or else the claim, until the report entered the log",
    ),
    _LAG: (
        "histogram",
        "Time from an execution's due time until the claim response with its lease. It includes "
        "waiting for a free worker",
    ),
}

LABELLED_TASKS = 200
_TASK_PREFIX = "timeball_task"
_TASK_FAMILIES = {
    _ATTEMPTS: ("counter", "Attempts that ended, by task and outcome"),
    _EXECUTIONS: ("counter", "Finished executions, by task and outcome"),
    _DURATION: ("histogram", "Duration of attempts that succeeded or failed, by task"),
}


def label(name: str, value: str) -> str:
    """Render one label in the Prometheus text format."""
    escaped = value.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")
    return f'{name}="{escaped}"'


class LabelledSeries:
    """The series that have one set of labels, in the families whose names start with `prefix`."""

    def __init__(self, prefix: str, labels: str) -> None:
        self._prefix = prefix
        self._label = labels
        self._transitions: Counter[tuple[int, int]] = Counter()
        """By event kind and resulting state."""
        self._duration = BatchHistogram(f"{prefix}_{_DURATION}", "", DURATION_BUCKETS_S)
        self.lag = BatchHistogram(f"{prefix}_{_LAG}", "", LAG_BUCKETS_S)

    def observe(self, kind: int, state: int, durations_ms: list[int]) -> None:
        """Record events of one kind that led to one state."""
        self._transitions[kind, state] += len(durations_ms)
        if kind in _REPORTED:
            self._duration.observe_all_ms(durations_ms)

    def lines(self, family: str) -> Iterator[str]:
        """Render the samples of a family, which is given without its prefix."""
        if family in (_DURATION, _LAG):
            yield from (self._duration if family == _DURATION else self.lag).lines(self._label)
            return
        counts: Counter[int] = Counter()
        for (kind, state), count in self._transitions.items():
            if kind != EventKind.WITHDRAWN:  # planned, and then replaced by a pause or an update
                counts[kind if family == _ATTEMPTS else state] += count
        name = f"{self._prefix}_{family}"
        # Zeros are exported too, or Prometheus would not see the first failure as an increase.
        for number, outcome in _OUTCOMES[family].items():
            yield f'{name}{{outcome="{outcome}",{self._label}}} {counts[number]}\n'


class QueueActivity:
    """Records what happens in each queue. Its cost is per log entry and per claim."""

    def __init__(self) -> None:
        self._labelled: dict[str, LabelledSeries] = {}
        self._other = LabelledSeries(_PREFIX, label("queue", OTHER_QUEUES))
        self._overflowed = False

    def observe_transitions(self, transitions: Transitions) -> None:
        for (queue, kind, state), durations_ms in transitions.items():
            series = self._labelled.get(queue) or self._admit(queue)
            series.observe(kind, state, durations_ms)

    def observe_lag(self, queue: str, lag_ms: int, count: int) -> None:
        """Record that `count` executions were delivered `lag_ms` after their due time."""
        (self._labelled.get(queue) or self._admit(queue)).lag.observe_ms(lag_ms, count)

    def assign_labels(self, existing: Container[str], names: Iterable[str]) -> None:
        """Free the labels of queues that no longer exist, and give free labels to `names`.

        An idle queue thus exports zeros, so that Prometheus sees its first event as an increase.
        """
        self._labelled = {name: each for name, each in self._labelled.items() if name in existing}
        # One more than fits makes the shared series appear, with zeros too.
        for name in islice(names, LABELLED_QUEUES + 1):
            if name not in self._labelled:
                self._admit(name)

    async def render(self) -> bytes:
        """Return the Prometheus text format."""
        # The list is a copy, because rendering yields to the loop, where queues get labels.
        series = [*self._labelled.values(), *([self._other] if self._overflowed else [])]
        return await _render(_PREFIX, _FAMILIES, series)

    def _admit(self, queue: str) -> LabelledSeries:
        if len(self._labelled) >= LABELLED_QUEUES:
            self._overflowed = True
            return self._other
        series = self._labelled[queue] = LabelledSeries(_PREFIX, label("queue", queue))
        return series


class TaskActivity:
    """Records what happens to each task's executions. Its cost is per log entry and task."""

    def __init__(self) -> None:
        self._labelled: dict[tuple[str, str], LabelledSeries] = {}
        self._other: LabelledSeries | None = None

    def observe(self, transitions: TaskTransitions) -> None:
        for (queue, task, kind, state), durations_ms in transitions.items():
            series = self._labelled.get((queue, task)) or self._admit(queue, task)
            series.observe(kind, state, durations_ms)

    async def render(self, queues: Mapping[str, QueueCounts]) -> bytes:
        """Return the Prometheus text format.

        If all labels are in use, those of tasks without a stored job are then freed.
        """
        series = [*self._labelled.values(), *([self._other] if self._other else [])]
        text = await _render(_TASK_PREFIX, _TASK_FAMILIES, series)
        # Labels are freed after the rendering, so that their last counts are exported. While some
        # are free, an idle task keeps its counters.
        if len(self._labelled) >= LABELLED_TASKS:
            self._labelled = {
                (queue, task): each
                for (queue, task), each in self._labelled.items()
                if queue in queues and task in queues[queue].tasks
            }
        return text

    def _admit(self, queue: str, task: str) -> LabelledSeries:
        if len(self._labelled) < LABELLED_TASKS:
            series = self._labelled[queue, task] = _series(queue, task)
            return series
        self._other = self._other or _series(OTHER_QUEUES, OTHER_QUEUES)
        return self._other


def _series(queue: str, task: str) -> LabelledSeries:
    return LabelledSeries(_TASK_PREFIX, f"{label('queue', queue)},{label('task', task)}")


async def _render(
    prefix: str, families: dict[str, tuple[str, str]], series: list[LabelledSeries]
) -> bytes:
    """The client library would block the event loop for tens of milliseconds on these samples."""
    lines: list[str] = []
    for family, (kind, text) in families.items():
        lines.append(f"# HELP {prefix}_{family} {text}{LEADER}\n")
        lines.append(f"# TYPE {prefix}_{family} {kind}\n")
        lines += [line for each in series for line in each.lines(family)]
        await asyncio.sleep(0)
    return "".join(lines).encode()
