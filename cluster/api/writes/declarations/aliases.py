"""Chooses between the jobs of a renamed task, of which code means only one.

A worker that serves the task declares one of its names. The program's other workers list them all
in `others`. After a rollback, two of those names can have a job.
"""

from __future__ import annotations

from collections.abc import Iterable

from timeball.client.definitions.job_names import name_of
from timeball.cluster.api.writes.declarations.moves import is_stopped
from timeball.cluster.api.writes.task_schedules import lookups
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.records import Job


def meant_jobs(state: StateMachine, jobs: Iterable[tuple[str, Job]]) -> list[tuple[str, Job]]:
    """Return those of these named jobs that the code certainly declares."""
    by_schedule: dict[str, list[tuple[str, Job]]] = {}
    for name, job in jobs:
        task = None
        if name == name_of(job.queue, job.options.task):
            task = lookups.present(state, job.options.task, job.options.app, job.queue)
        key = name if task is None else name_of(job.queue, task.name)
        by_schedule.setdefault(key, []).append((name, job))
    meant = []
    for named in by_schedule.values():
        running = [each for each in named if not is_stopped(each[1])]
        # Between two that run, the workers that serve the task decide.
        if len(running) < 2:
            meant.append((running or named)[0])
    return meant
