"""The order in which claims get due jobs, as a plain model: it searches one list for each job."""

import itertools
from collections import Counter
from typing import NamedTuple

KEYLESS_SHARE = 16


class Due(NamedTuple):
    """A due job. Without a key, `key` is "" or the name of its limit."""

    due_ms: int
    sequence: int
    key: str = ""
    is_keyless: bool = True
    priority: int = 5
    task: str = ""
    requires: tuple[str, ...] = ()

    @property
    def member(self):
        return self.priority, self.is_keyless, self.key

    @property
    def partition(self):
        return self.member, self.task, self.requires

    def fits(self, offered, tasks):
        has_task = tasks is None or not self.task or self.task in tasks
        return has_task and set(self.requires) <= set(offered)


class FairOrder:
    def __init__(self):
        self.jobs = []
        self.turns = {}  # by partition: its position, and the keyless jobs that were taken by then
        self.latest = (0, 0)
        self.numbers = itertools.count()
        self.keyless_taken = Counter()
        self.passes = Counter()

    def push(self, job):
        if not any(other.partition == job.partition for other in self.jobs):
            position = (job.due_ms, job.sequence, next(self.numbers))
            self.turns[job.partition] = position, self.keyless_taken[job.priority]
        self.latest = max(self.latest, job[:2])
        self.jobs.append(job)

    def remove(self, job):
        self.jobs.remove(job)
        del self.passes[job]

    def take(self, offered=(), tasks=None):
        """Remove and return the next job for a claim, or None."""
        jobs = [job for job in self.jobs if job.fits(offered, tasks)]
        if not jobs:
            return None
        priority = max(job.priority for job in jobs)
        jobs = [job for job in jobs if job.priority == priority]
        keyed, turn = self._next([job for job in jobs if not job.is_keyless])
        keyless, _ = self._next([job for job in jobs if job.is_keyless])
        job = self._choose(keyed, turn, keyless) if keyed and keyless else keyed or keyless
        self.remove(job)
        self.keyless_taken[priority] += job.is_keyless
        end = (*self.latest, next(self.numbers)), self.keyless_taken[priority]
        self.turns.update({other.partition: end for other in jobs if other.member == job.member})
        return job

    def _next(self, jobs):
        """Return the first job of the key whose turn it is, and that turn."""
        if not jobs:
            return None, None
        turn, member = min((self.turns[job.partition], job.member) for job in jobs)
        return min(job for job in jobs if job.member == member), turn

    def _choose(self, keyed, turn, keyless):
        position, keyless_before = turn
        has_share = self.keyless_taken[keyed.priority] - keyless_before < KEYLESS_SHARE
        lead = self.passes[keyed] - self.passes[keyless]
        if lead > 0 or (lead == 0 and not (has_share and keyless[:2] <= position[:2])):
            self.passes[keyless] += 1
            return keyed
        self.passes[keyed] += not has_share
        return keyless
