"""Jobs by id. The jobs that one log entry created are stored in a list and found by position.

A lookup in one dict of all jobs costs three cache misses: index, entry and key. Lists are grouped
into shards of 32 log entries, because one large dict would be resized all at once, on all nodes at
the same entry.
"""

# Compiled with mypyc.

from bisect import bisect_left, insort
from collections.abc import Callable, Iterator
from typing import Final

from timeball.cluster.state.model.records import Job
from timeball.cluster.state.schema.operations import NUMBERED_PER_ENTRY

_ENTRY_BITS: Final = 12
_PLACES: Final = (1 << _ENTRY_BITS) - 1
_SHARD_BITS: Final = 17
_ENTRIES: Final = 1 << (_SHARD_BITS - _ENTRY_BITS)
assert 1 << _ENTRY_BITS == NUMBERED_PER_ENTRY


class _Row:
    """The jobs of one log entry: a dense list from position 0, and a dict for the rest.

    New jobs go into the list. After a snapshot is loaded, earlier jobs of the entry may be missing;
    the remaining ones go into the dict, so the gaps take no memory.
    """

    __slots__ = ("apart", "held", "places")

    def __init__(self) -> None:
        self.places: list[Job | None] = []
        self.apart: dict[int, Job] | None = None
        self.held = 0

    def get(self, job_id: int) -> Job | None:
        place = job_id & _PLACES
        if place < len(self.places):
            return self.places[place]
        return None if self.apart is None else self.apart.get(job_id)

    def add(self, job: Job) -> None:
        place = job.id & _PLACES
        # Once the dict is in use, the list must not grow: `get` would look there for the dict's
        # jobs.
        if place == len(self.places) and self.apart is None:
            self.places.append(job)
        # A dead letter's job returns from the archive with its old id.
        elif place < len(self.places):
            assert self.places[place] is None, "the job must be absent"
            self.places[place] = job
        else:
            if self.apart is None:
                self.apart = {}
            self.apart[job.id] = job
        self.held += 1

    def remove(self, job: Job) -> None:
        place = job.id & _PLACES
        if place < len(self.places):
            assert self.places[place] is job, "the job must be present"
            self.places[place] = None
        else:
            assert self.apart is not None, "the job must be present"
            del self.apart[job.id]
        self.held -= 1

    def jobs(self) -> list[Job]:
        jobs = [job for job in self.places if job is not None]
        if self.apart is not None:
            jobs += [self.apart[job_id] for job_id in sorted(self.apart)]
        return jobs


class JobMap:
    """Jobs by id. Ids rise with the log, so iteration follows creation time."""

    def __init__(self) -> None:
        self._shards: dict[int, dict[int, Job | _Row]] = {}
        """Per shard and entry: a row, or the job itself if the entry has only one."""
        self._keys: list[int] = []
        self._count = 0
        self._entry = -1
        """The entry of the cached row. Consecutive lookups usually hit the same entry."""
        self._cached_row = _Row()
        self.find_packed: Callable[[int], Job | None] | None = None
        """Finds a job that is no object; see `apply.packing`. Only `get` knows of those."""

    def __len__(self) -> int:
        return self._count

    def get(self, job_id: int) -> Job | None:
        is_cached = job_id >> _ENTRY_BITS == self._entry  # this saves most lookups a call
        job = self._cached_row.get(job_id) if is_cached else self.get_object(job_id)
        if job is None and self.find_packed is not None:
            return self.find_packed(job_id)
        return job

    def get_object(self, job_id: int) -> Job | None:
        entry = job_id >> _ENTRY_BITS
        if entry == self._entry:
            return self._cached_row.get(job_id)
        shard = self._shards.get(job_id >> _SHARD_BITS)
        if shard is None:
            return None
        found = shard.get(entry)
        if found is None:
            return None
        if isinstance(found, _Row):
            self._entry = entry
            self._cached_row = found
            return found.get(job_id)
        return found if found.id == job_id else None

    def add(self, job: Job) -> None:
        """Add a job, which must be absent. Its id is the highest, unless it is put back."""
        job_id = job.id
        self._count += 1
        entry = job_id >> _ENTRY_BITS
        if entry == self._entry:
            self._cached_row.add(job)
            return
        key = job_id >> _SHARD_BITS
        shard = self._shards.get(key)
        if shard is None:
            shard = self._shards[key] = {}
            # A job that is put back may need a shard that is older than all others.
            insort(self._keys, key)
        found = shard.get(entry)
        if found is None:
            shard[entry] = job
        elif isinstance(found, _Row):
            found.add(job)
        else:
            assert found.id != job_id, "the job must be absent"
            row = shard[entry] = _Row()
            row.add(found)
            row.add(job)
            self._entry = entry
            self._cached_row = row

    def remove(self, job: Job) -> None:
        """Remove a job, which must be present."""
        job_id = job.id
        self._count -= 1
        entry = job_id >> _ENTRY_BITS
        # The last job of a row takes the long way, which removes the row and its cache.
        if entry == self._entry and self._cached_row.held > 1:
            self._cached_row.remove(job)
            return
        key = job_id >> _SHARD_BITS
        shard = self._shards[key]
        found = shard[entry]
        if isinstance(found, _Row):
            found.remove(job)
        if not isinstance(found, _Row) or not found.held:
            del shard[entry]
            if entry == self._entry:
                self._entry = -1
            if not shard:
                del self._shards[key]
                del self._keys[bisect_left(self._keys, key)]

    def shards(self) -> list[int]:
        """Return the shard numbers, oldest first."""
        # This is a copy, because a snapshot reads the shards while later entries change them.
        return list(self._keys)

    def entries_of(self, shard: int) -> range:
        """Return the log indexes that a shard covers."""
        return range(shard * _ENTRIES, (shard + 1) * _ENTRIES)

    def entry_of(self, job_id: int) -> int:
        """Return the log index of the entry that created a job."""
        return job_id >> _ENTRY_BITS

    def jobs_of(self, entry: int) -> list[Job]:
        """Return the stored jobs that an entry created, by ascending id."""
        shard = self._shards.get(entry >> (_SHARD_BITS - _ENTRY_BITS))
        found = None if shard is None else shard.get(entry)
        if found is None:
            return []
        return found.jobs() if isinstance(found, _Row) else [found]

    def newest_first(self, upto: int | None = None) -> Iterator[Job]:
        """Yield jobs by descending id from `upto` (inclusive). The map must not change."""
        position = len(self._keys)
        if upto is not None:
            position = bisect_left(self._keys, (upto >> _SHARD_BITS) + 1)
        for at in range(position - 1, -1, -1):
            for entry in sorted(self._shards[self._keys[at]], reverse=True):
                if upto is None or entry <= upto >> _ENTRY_BITS:
                    for job in reversed(self.jobs_of(entry)):
                        if upto is None or job.id <= upto:
                            yield job

    def oldest_first(self, start: int) -> Iterator[Job]:
        """Yield jobs by ascending id from `start` (inclusive). The map must not change."""
        for at in range(bisect_left(self._keys, start >> _SHARD_BITS), len(self._keys)):
            for entry in sorted(self._shards[self._keys[at]]):
                if entry >= start >> _ENTRY_BITS:
                    for job in self.jobs_of(entry):
                        if job.id >= start:
                            yield job
