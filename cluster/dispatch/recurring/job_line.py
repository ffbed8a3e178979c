"""A line of recurring jobs that the planner takes by priority, and then in order of arrival."""

# Compiled with mypyc.

from collections import OrderedDict

from timeball.cluster.state.model.counts import remove_from
from timeball.cluster.state.model.records import Job
from timeball.wheel import PRIORITIES


class JobLine:
    """Holds each job once. `priorities` has its priority on arrival, which an edit may change."""

    def __init__(self) -> None:
        self.priorities: dict[Job, int] = {}
        # The diagnosis reads it, to report for each queue how many jobs wait for catch-up budget.
        self.by_queue: dict[str, OrderedDict[Job, None]] = {}
        # An edit may also move a job to another queue before it is discarded.
        self._queues: dict[Job, str] = {}
        # A plain dict takes ever longer to find its first key while keys are deleted from its
        # front.
        self._lines: list[OrderedDict[Job, None]] = [OrderedDict() for _ in range(PRIORITIES)]

    def add(self, job: Job) -> None:
        """Append a job, unless it is in the line."""
        if job not in self.priorities:
            self.priorities[job] = job.priority
            self._queues[job] = job.queue
            self._lines[job.priority][job] = None
            self.by_queue.setdefault(job.queue, OrderedDict())[job] = None

    def discard(self, job: Job) -> None:
        if job in self.priorities:
            del self._lines[self.priorities.pop(job)][job]
            queue = self._queues.pop(job)
            remove_from(self.by_queue, queue, job)

    def top_priority(self) -> int:
        """Return the priority of the first job; -1 if there is none."""
        priority = PRIORITIES - 1
        while priority >= 0 and not self._lines[priority]:
            priority -= 1
        return priority

    def pop(self) -> Job:
        """Remove and return the first job. There must be one."""
        job = next(iter(self._lines[self.top_priority()]))
        self.discard(job)
        return job
