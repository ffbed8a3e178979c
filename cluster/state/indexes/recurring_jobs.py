"""The recurring jobs that have not ended, in the order in which they are listed."""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort

from timeball.cluster.state.model.records import Job

_CHUNK = 1_024


def listing_key(job: Job) -> str:
    """Return a recurring job's sort key: its name. Jobs without one follow, oldest first."""
    assert job.recurrence is not None
    return job.recurrence.name or f"~{job.id:020}"


class RecurringJobs:
    """Jobs sorted by `listing_key`. They are kept in chunks, so a change moves little memory."""

    __slots__ = ("_bounds", "_chunks")

    def __init__(self) -> None:
        self._chunks: list[list[Job]] = [[]]
        self._bounds: list[str] = []
        """The lowest key that belongs in each chunk but the first."""

    def add(self, job: Job) -> None:
        """Add a job that is not there."""
        number = bisect_right(self._bounds, listing_key(job))
        chunk = self._chunks[number]
        insort(chunk, job, key=listing_key)
        if len(chunk) == 2 * _CHUNK:
            self._chunks.insert(number + 1, chunk[_CHUNK:])
            self._bounds.insert(number, listing_key(chunk[_CHUNK]))
            del chunk[_CHUNK:]

    def remove(self, job: Job) -> None:
        """Remove a job that is there."""
        key = listing_key(job)
        number = bisect_right(self._bounds, key)
        chunk = self._chunks[number]
        removed = chunk.pop(bisect_left(chunk, key, key=listing_key))
        assert removed is job, "the job must be present"
        if not chunk and number:
            del self._chunks[number], self._bounds[number - 1]

    def after(self, key: str, limit: int) -> list[Job]:
        """Return the first `limit` jobs whose keys sort after `key`."""
        number = bisect_right(self._bounds, key)
        start = bisect_right(self._chunks[number], key, key=listing_key)
        jobs: list[Job] = []
        while number < len(self._chunks) and len(jobs) < limit:
            jobs += self._chunks[number][start : start + limit - len(jobs)]
            number, start = number + 1, 0
        return jobs
