"""The stored sleeps that a replay has not made, and whether a branch has passed them.

A sleep has no effect, so a replay may leave it out, as `while not ready(): sleep(…)` does. It keeps
its number all the same. Otherwise this loop would send its second reminder at once:

    for at in times:
        if at > now():
            sleep("wait", at)    # the replay leaves out "wait", and must go on with "wait#2"
        checkpoint("remind", …)

A branch has *passed* a sleep once it has seen an outcome that is stored after it, or is new.
"""

import math
from typing import NamedTuple
from weakref import WeakKeyDictionary

from timeball.client.durable.base.task_tree import TICKS
from timeball.client.durable.observed.branches import is_ordered
from timeball.client.durable.record.table import CheckpointTable
from timeball.client.handlers.threads import running_branch
from timeball.client.messages import Checkpoint


def is_sleep(stored: Checkpoint | None) -> bool:
    """Whether a checkpoint is of `run.sleep`. An acquisition has that kind too."""
    return stored is not None and stored.kind == "sleep" and stored.acquisition is None


class _Outcome(NamedTuple):
    position: float
    end_ms: float
    branch: object
    tick: int


class Sleeps:
    """The sleeps of one call of a handler. Any thread may use it."""

    def __init__(self, table: CheckpointTable) -> None:
        self.unmade: dict[str, None] = {}
        """Oldest first."""
        self._table = table
        self._reached: WeakKeyDictionary[object, float] = WeakKeyDictionary()
        """By branch, the highest position in the table of an outcome that it has seen."""
        self._latest: _Outcome | None = None
        """The outcome with the highest position that any branch has seen."""

    def note_outcome(self, name: str) -> None:
        """Record that the current branch goes on from a checkpoint, or from something new."""
        if not self.unmade:
            return
        branch = running_branch()
        stored = self._table.delivered.get(name)
        position = self._table.positions.get(name, math.inf)
        self._reached[branch] = max(position, self._reached.get(branch, -1))
        if self._latest is None or position >= self._latest.position:
            end_ms = math.inf if stored is None else stored.end_ms
            self._latest = _Outcome(position, end_ms, branch, next(TICKS))

    def is_passed(self, name: str) -> bool:
        """Whether this is a sleep that the current branch has left out."""
        if name not in self.unmade or (latest := self._latest) is None:
            return False
        branch = running_branch()
        position = self._table.positions[name]
        if self._reached.get(branch, -1) > position:
            return True
        # The outcome may be that of a branch which this one has awaited, as in `gather`. One from
        # before the sleep's end proves nothing: the two may have run side by side.
        stored = self._table.delivered[name]
        has_ended = stored.status != "pending" and stored.end_ms <= latest.end_ms
        is_later = has_ended and latest.position > position
        return is_later and is_ordered(latest.branch, latest.tick, branch)

    def free_values(self) -> None:
        """See `DurableRun.free_values`."""
        self._latest = None
