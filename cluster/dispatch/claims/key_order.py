"""The order in which the jobs with `hold_key` get their concurrency key, if its limit is one.

The jobs of one key may wait in different places: for a worker of their task, a named limit, a
batch, room, or the end of a pause. Wherever the first waits, the others find their key taken. From
its first lease on, the state keeps the key for it (see `key_holders`).
"""

from bisect import bisect_left, insort
from collections.abc import Callable, Iterable

from timeball.cluster.state.indexes.key_holders import key_right
from timeball.cluster.state.model.records import Execution, Job
from timeball.cluster.state.model.run_facts import definition_of

_Key = tuple[str, str]
"""A queue and a concurrency key."""
_Place = tuple[int, int, int, int, int]
"""The order of a lane, the job id and the nominal time."""


class KeyOrder:
    """The due executions with `hold_key` that neither hold nor borrow their key."""

    def __init__(self, key_changed: Callable[[str, str | None], None]) -> None:
        """`key_changed` is called with a queue and a key whose first execution may now start.

        None stands for all keys of the queue.
        """
        self._key_changed = key_changed
        self._lines: dict[_Key, list[_Place]] = {}
        self.places: dict[Execution, tuple[_Key, _Place]] = {}
        self.is_loaded = False
        """False while a new leader may not know the first execution of a key."""
        self._incomplete: set[str] = set()
        """The queues in which it may not know that even then; see `overdue_backlogs`."""

    def add(self, execution: Execution) -> None:
        """Put a due execution with `hold_key` in the line of its key."""
        job = execution.job
        key = job.queue, job.options.concurrency_key
        # One that holds or borrows the key must not wait behind jobs that wait for that holder.
        if key[1] and key_right(execution) is None and execution not in self.places:
            order = -definition_of(execution).priority, execution.due_ms, execution.sequence
            place = *order, job.id, execution.nominal_ms
            self.places[execution] = key, place
            insort(self._lines.setdefault(key, []), place)

    def discard(self, records: Iterable[Execution | Job]) -> None:
        """Remove executions that have changed. The caller adds those again that are still due."""
        for record in records:
            if isinstance(record, Execution) and record in self.places:
                key, place = self.places.pop(record)
                line = self._lines[key]
                del line[bisect_left(line, place)]
                # After a cancel no lease ends, so nothing else would wake the next in line.
                if line:
                    self._key_changed(*key)
                else:
                    del self._lines[key]

    def first(self, queue: str, key: str) -> list[tuple[int, int]]:
        """Return the job id and the nominal time of the first execution in a key's line, if any."""
        return [place[3:] for place in self._lines.get((queue, key), [])[:1]]

    def is_behind(self, execution: Execution) -> bool:
        """Return whether another execution may have to get the key first."""
        if execution not in self.places:
            return False
        key, place = self.places[execution]
        # A new leader loads due jobs in steps, and an earlier job of the key may be yet to come.
        return not self.is_loaded or key[0] in self._incomplete or self._lines[key][0] != place

    def set_incomplete(self, queues: set[str]) -> None:
        """Note the queues whose due executions with `hold_key` are partly set aside."""
        completed = self._incomplete - queues
        self._incomplete = queues
        for queue in sorted(completed):
            self._key_changed(queue, None)

    def finish_loading(self) -> None:
        """Note that all due executions have been added or set aside."""
        self.is_loaded = True
        for key in self._lines:
            self._key_changed(*key)
