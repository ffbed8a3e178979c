"""Names and recurring jobs in the order of their lists, so that a page does not sort them all."""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable, Iterator

from timeball.cluster.state.model.counts import add_count
from timeball.cluster.state.model.records import Job
from timeball.cluster.state.model.task_schedules import home_of

_CHUNK = 1_024


class SortedNames:
    """A sorted list of distinct names. A change moves memory: some microseconds at 100,000."""

    def __init__(self) -> None:
        self._names: list[str] = []

    def __iter__(self) -> Iterator[str]:
        return iter(self._names)

    def add(self, name: str) -> None:
        """Add a name that is not there."""
        insort(self._names, name)

    def remove(self, name: str) -> None:
        """Remove a name that is there."""
        removed = self._names.pop(bisect_left(self._names, name))
        assert removed == name, "the name must be present"

    def after(self, name: str, limit: int) -> list[str]:
        """The first `limit` names that sort after `name`."""
        start = bisect_right(self._names, name)
        return self._names[start : start + limit]

    def starting_at(self, name: str, limit: int) -> list[str]:
        """The first `limit` names that do not sort before `name`."""
        start = bisect_left(self._names, name)
        return self._names[start : start + limit]


def listing_key(job: Job) -> str:
    """Return a recurring job's sort key: its name. Jobs without one follow, oldest first."""
    assert job.recurrence is not None
    # "~" sorts after every character of a name, and the padding makes ids sort as numbers.
    return job.recurrence.name or f"~{job.id:020}"


class RecurringJobs:
    """The recurring jobs that have not ended, in chunks, so that a change moves little memory."""

    def __init__(self) -> None:
        self._chunks: list[list[Job]] = [[]]
        self._bounds: list[str] = []
        """The lowest key that belongs in each chunk but the first."""
        self._homes: dict[str, dict[str, int]] = {}
        """Counts the schedules of tasks, by task and by `home_of`."""
        self.per_queue: dict[str, int] = {}
        self.defined: list[int] = []
        """Only within one entry: the ids of the tasks' schedules that it has created or changed."""
        self.changes = 0
        """Rises whenever one of the jobs is added, redefined or removed. It is not stored."""

    @property
    def has_task_schedules(self) -> bool:
        return bool(self._homes)

    def homes_of(self, task: str) -> Iterable[str]:
        """Return the queues with which the names of a task's schedules begin."""
        return self._homes.get(task, ())

    def count(self, job: Job, one: int) -> None:
        """Remove (-1) a job before its queue changes, and add (1) it afterwards."""
        add_count(self.per_queue, job.queue, one)
        self.count_home(job, one)

    def count_home(self, job: Job, one: int) -> None:
        """Remove (-1) a job before its options change, and add (1) it afterwards."""
        if job.recurrence is not None:
            self.changes += 1
        if home := home_of(job):
            add_count(self._homes.setdefault(job.options.task, {}), home, one)
            if one > 0:
                # The leader compares these with their task's declaration, which a put may not have
                # known.
                self.defined.append(job.id)
            elif not self._homes[job.options.task]:
                del self._homes[job.options.task]

    def add(self, job: Job) -> None:
        """Add a job that is not there."""
        self.count(job, 1)
        number = bisect_right(self._bounds, listing_key(job))
        chunk = self._chunks[number]
        insort(chunk, job, key=listing_key)
        if len(chunk) == 2 * _CHUNK:
            self._chunks.insert(number + 1, chunk[_CHUNK:])
            self._bounds.insert(number, listing_key(chunk[_CHUNK]))
            del chunk[_CHUNK:]

    def remove(self, job: Job) -> None:
        """Remove a job that is there."""
        self.count(job, -1)
        key = listing_key(job)
        number = bisect_right(self._bounds, key)
        chunk = self._chunks[number]
        removed = chunk.pop(bisect_left(chunk, key, key=listing_key))
        assert removed is job, "the job must be present"
        # The first chunk stays even when it is empty, because it has no bound to remove.
        if not chunk and number:
            del self._chunks[number], self._bounds[number - 1]

    def after(self, key: str, limit: int) -> list[Job]:
        """Return the first `limit` jobs whose keys sort after `key`."""
        number = bisect_right(self._bounds, key)
        start = bisect_right(self._chunks[number], key, key=listing_key)
        jobs: list[Job] = []
        while number < len(self._chunks) and len(jobs) < limit:
            jobs += self._chunks[number][start : start + limit - len(jobs)]
            number = number + 1
            start = 0
        return jobs
