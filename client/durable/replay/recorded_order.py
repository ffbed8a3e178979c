"""Stores the order in which a task has seen the outcomes of its concurrent calls.

Values are handed over in the order in which they were stored, so the table is their record. Any
other outcome is listed in a fact: a wait, an error, a time limit that has expired, and a value
whose place in the table is uncertain because a write had to be repeated.

    $order     calls overlap from here on; its value names the earlier ones that had no outcome yet
    $order-…   pairs of names: the task has seen the first directly after the second

An outcome that precedes `$order` has no recorded place. It overlapped no other, or its worker did
not record any order.

A fan-out of checkpoints thus costs one more write, and calls that never overlap cost none. `end_ms`
is not this order, because the worker learns of a message later than the cluster does.
"""

from collections.abc import Iterable, Mapping
from itertools import count

from timeball.client.durable.record.checkpoint_values import is_raised
from timeball.client.durable.record.table import CheckpointTable
from timeball.client.messages import MAX_CHECKPOINTS, Checkpoint
from timeball.client.messages.internal_records import ORDER, is_internal

_BEGIN = ORDER
_LIST = f"{ORDER}-"
_PAIRS_PER_VALUE = 500
_MERGED_PAIRS = 50
"""In a large table, a list that is shorter than this is replaced by the next one."""


class RecordedOrder:
    """The order that one call of a handler has found in its table, and what it adds to it."""

    def __init__(self, table: CheckpointTable, token: int) -> None:
        self._table = table
        self._names = (f"{_LIST}{token}-{number}" for number in count(1))
        self._unstored: list[list[str]] = []
        self.has_begun = _BEGIN in table.stored
        self.earlier: set[str] = set()
        """The outcomes that precede the record."""
        self.sequence: list[str] = []
        """The recorded outcomes, as they were delivered."""
        self.is_as_delivered = True
        """Whether the unstored order has only delivered outcomes, which a replay sorts alike."""
        self._delivered: set[str] = set()
        self._latest = ""
        if self.has_begun:
            self._delivered = set(filter(table.is_settled, list(table.stored)))
            self._read(table.stored)

    def begin(self, unfinished: Iterable[str]) -> None:
        """Start the record, because these calls overlap."""
        table = self._table
        self.has_begun = True
        # No order was recorded for these, so `sequencer` releases them by the cluster's time.
        self.earlier = set(filter(table.is_settled, list(table.stored)))
        names = dict.fromkeys([*table.stored, *unfinished])
        self._add_fact(_BEGIN, [name for name in names if name not in self.earlier])

    def add(self, name: str, after: str) -> None:
        """Record that the task sees an outcome directly after another; "" is the beginning."""
        stored = self._table.stored.get(name)
        if stored is None or not _is_implied(stored) or name in self._table.unordered:
            self._unstored.append([name, after])
        if self._unstored and name not in self._delivered:
            self.is_as_delivered = False

    def queue_facts(self) -> None:
        """Queue what is not stored yet. Call this before the task's next effect."""
        if not self._unstored:
            return
        pairs = self._unstored
        self._unstored = []
        replaced = ""
        stored = self._table.stored
        self.is_as_delivered = True
        # Each list counts toward the limit on the number of checkpoints.
        latest = stored.get(self._latest) if len(stored) > MAX_CHECKPOINTS // 10 else None
        if latest is not None and len(latest.value) < _MERGED_PAIRS:
            pairs = [*latest.value, *pairs]
            replaced = latest.name
        for start in range(0, len(pairs), _PAIRS_PER_VALUE):
            # Middleware may have called the handler before in this lease, with the same token.
            self._latest = next(name for name in self._names if name not in stored)
            self._add_fact(self._latest, pairs[start : start + _PAIRS_PER_VALUE], replaced)

    def _add_fact(self, name: str, value: object, replaced: str = "") -> None:
        # The cluster takes a write without `drop` as a sign that the task has handled its failed
        # calls, and would not try those again in the replay of a dead letter.
        self._table.add_value_fact(name, value, drop=[replaced or name])

    def _read(self, table: Mapping[str, Checkpoint]) -> None:
        chain = _Chain()
        unfinished = set(table[_BEGIN].value)
        is_earlier = True
        for name, stored in list(table.items()):
            is_earlier = is_earlier and name != _BEGIN
            if name.startswith(_LIST):
                self._latest = name
                for each, after in stored.value:
                    chain.insert(each, after)
            elif is_earlier and name not in unfinished:
                self.earlier.add(name)
            elif _is_implied(stored):
                chain.insert(name, chain.last)
            elif stored.kind != "value":  # it was dropped after it was listed, and made again
                chain.remove(name)
        # The call that a list names has ended before that list was stored.
        last_ms = table[self._latest].end_ms if self._latest else 0
        self.sequence = [x for x in chain.names() if x in table and _has_ended(table[x], last_ms)]


def _is_implied(stored: Checkpoint) -> bool:
    # An error is stored only when the task goes on, so its place in the table is not its outcome's.
    return stored.kind == "value" and not is_internal(stored.name) and not is_raised(stored.value)


def _has_ended(listed: Checkpoint, by_ms: int) -> bool:
    """The replay of a dead letter opens a failed call again. A sleep may end in its worker."""
    return listed.kind != "call" or (listed.status != "pending" and listed.end_ms <= by_ms)


class _Chain:
    """A circular linked list of names, in which "" is both ends."""

    def __init__(self) -> None:
        self._next = {"": ""}
        self._previous = {"": ""}

    @property
    def last(self) -> str:
        return self._previous[""]

    def insert(self, name: str, after: str) -> None:
        if name != after:
            self.remove(name)
            # The predecessor may have been dropped from the table since, as a loser of `first` is.
            after = after if after in self._next else self.last
            following = self._next[after]
            self._next[after] = name
            self._next[name] = following
            self._previous[following] = name
            self._previous[name] = after

    def remove(self, name: str) -> None:
        if name in self._next:
            before = self._previous.pop(name)
            following = self._next.pop(name)
            self._next[before] = following
            self._previous[following] = before

    def names(self) -> Iterable[str]:
        name = ""
        while name := self._next[name]:
            yield name
