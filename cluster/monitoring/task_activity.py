"""Outcomes and attempt durations by task, counted by the leader like those in `queue_activity`.

At most `LABELLED_TASKS` pairs of queue and task have their own labels, and the rest share one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from timeball.cluster.monitoring.queue_activity import REPORTED, Series, label
from timeball.cluster.monitoring.queue_metrics import OTHER_QUEUES
from timeball.cluster.state.model.counts import QueueCounts
from timeball.cluster.state.model.events import TaskTransitions

LABELLED_TASKS = 200
_PREFIX = "timeball_task"
_FAMILIES = {
    "attempts_total": ("counter", "Attempts that ended, by task and outcome"),
    "executions_total": ("counter", "Executions that reached a final state, by task and outcome"),
    "attempt_duration_seconds": (
        "histogram",
        "Duration of attempts that succeeded or failed, by task, in seconds",
    ),
}


class TaskActivity:
    """Records what happens to each task's executions. Its cost is per log entry and task."""

    def __init__(self) -> None:
        self._labelled: dict[tuple[str, str], Series] = {}
        self._other: Series | None = None

    def observe(self, transitions: TaskTransitions) -> None:
        """Record the transitions of one log entry."""
        for (queue, task, kind, state), durations_ms in transitions.items():
            series = self._labelled.get((queue, task)) or self._admit(queue, task)
            series.transitions[kind, state] += len(durations_ms)
            if kind in REPORTED:
                series.duration.observe_all_ms(durations_ms)

    async def render(self, queues: Mapping[str, QueueCounts]) -> bytes:
        """Return the Prometheus text format.

        If all labels are in use, those of tasks without a stored job are then freed.
        """
        series = [*self._labelled.values(), *([self._other] if self._other else [])]
        lines: list[str] = []
        for name, (kind, text) in _FAMILIES.items():
            lines.append(
                f"# HELP {_PREFIX}_{name} {text} (counted by the leader; sum over nodes)\n"
            )
            lines.append(f"# TYPE {_PREFIX}_{name} {kind}\n")
            lines += [line for each in series for line in each.lines(name)]
            await asyncio.sleep(0)
        if len(self._labelled) >= LABELLED_TASKS:
            self._labelled = {
                (queue, task): each
                for (queue, task), each in self._labelled.items()
                if queue in queues and task in queues[queue].tasks
            }
        return "".join(lines).encode()

    def _admit(self, queue: str, task: str) -> Series:
        if len(self._labelled) < LABELLED_TASKS:
            series = self._labelled[queue, task] = _series(queue, task)
            return series
        self._other = self._other or _series(OTHER_QUEUES, OTHER_QUEUES)
        return self._other


def _series(queue: str, task: str) -> Series:
    return Series(_PREFIX, f"{label('queue', queue)},{label('task', task)}")
