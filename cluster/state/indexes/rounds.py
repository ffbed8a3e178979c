"""Keeps a schedule's name bound to its jobs until their last runs have ended.

A put after a schedule's end begins a new *round*, which is another job of the same name. The runs
of earlier rounds may be unfinished, as when a timer is put again while it runs. The rounds of a
name wait for each other (see `model.timetables`), and a delete cancels them all.
"""

# Compiled with mypyc.

from bisect import insort

from timeball.cluster.state.model.records import NO_ROUNDS, Job


class Rounds:
    """The jobs of each name that has unfinished runs beyond the end of a timetable.

    A list has the jobs that have such runs, and the name's job whose timetable goes on, by id.
    Each has that list as `Recurrence.rounds`. For example, a timer that is running has `[job 7]`.
    After its run has put the next time, it has `[job 7, job 9]`. When the run ends, it has no list.
    """

    def __init__(self) -> None:
        self.by_name: dict[str, list[Job]] = {}

    def update(self, job: Job, holder: Job | None) -> None:
        """Note a change of a named job. `holder` is the name's job whose timetable goes on."""
        recurrence = job.recurrence
        assert recurrence is not None
        # Only such a job begins a list, so an ordinary schedule has none and pays nothing.
        if recurrence.ended and recurrence.live:
            self._add(job)
            if holder is not None:
                self._add(holder)
            return
        jobs = self.by_name.get(recurrence.name)
        if jobs is None:
            return
        if job is holder:
            self._add(job)
        elif recurrence.rounds is jobs:
            jobs.remove(job)
            recurrence.rounds = NO_ROUNDS
        # A job that is alone shares its line with no other.
        if not jobs or jobs == [holder]:
            self.take(recurrence.name)

    def _add(self, job: Job) -> None:
        recurrence = job.recurrence
        assert recurrence is not None
        if recurrence.rounds is NO_ROUNDS:
            # All rounds refer to the same list, so the rules of the line need no lookup by name.
            recurrence.rounds = self.by_name.setdefault(recurrence.name, [])
            insort(recurrence.rounds, job, key=_id_of)

    def take(self, name: str) -> list[Job]:
        """Remove the list of a name, and return it."""
        jobs = self.by_name.pop(name, [])
        for job in jobs:
            assert job.recurrence is not None
            job.recurrence.rounds = NO_ROUNDS
        return jobs

    def undeleted(self, name: str) -> list[Job]:
        """Return the listed jobs of a name that no delete has reached."""
        # A deleted job stays listed while its runs stop, so that a new round waits for them.
        return [job for job in self.by_name.get(name, NO_ROUNDS) if not job.is_deleted]


def _id_of(job: Job) -> int:
    return job.id
