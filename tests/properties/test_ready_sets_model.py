"""Ready work with requirements against a plain list that is searched with the written rule."""

from __future__ import annotations

from typing import NamedTuple

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from timeball.wheel import ReadySets

TAGS = ("a", "b", "c")
SETS = st.sets(st.sampled_from(TAGS), max_size=3).map(lambda tags: tuple(sorted(tags)))


class Waiting(NamedTuple):
    name: int
    requires: tuple[str, ...]
    partition: int
    priority: int
    due_ms: int


class SetsAgainstPlainList(RuleBasedStateMachine):
    """The model scans all waiting items for each item that is taken.

    Item names increase, so they also serve as unique sequence numbers.
    """

    def __init__(self) -> None:
        super().__init__()
        self.waiting: list[Waiting] = []
        self.names = 0
        self.cursors: dict[tuple[tuple[str, ...], int], int] = {}

    @initialize(partitions=st.sampled_from([1, 2, 3]))
    def begin(self, partitions: int) -> None:
        self.partitions = partitions
        self.sets = ReadySets[int](partitions)

    def first_of(self, requires: tuple[str, ...]) -> Waiting:
        """The first item of one set: by priority, round-robin partition, then due time."""
        rivals = [one for one in self.waiting if one.requires == requires]
        priority = max(one.priority for one in rivals)
        rivals = [one for one in rivals if one.priority == priority]
        cursor = self.cursors.get((requires, priority), 0)
        partitions = [(cursor + step) % self.partitions for step in range(self.partitions)]
        partition = next(p for p in partitions if any(one.partition == p for one in rivals))
        rivals = [one for one in rivals if one.partition == partition]
        return min(rivals, key=lambda one: (one.due_ms, one.name))

    def model_take(self, limit: int, offered: frozenset[str]) -> list[int]:
        taken: list[int] = []
        while len(taken) < limit:
            sets = {one.requires for one in self.waiting if offered.issuperset(one.requires)}
            if not sets:
                break
            heads = [self.first_of(requires) for requires in sets]
            one = min(heads, key=lambda one: (-one.priority, one.due_ms, one.name))
            self.cursors[one.requires, one.priority] = one.partition + 1
            self.waiting.remove(one)
            taken.append(one.name)
        return taken

    @rule(
        requires=SETS,
        partition=st.integers(0, 2),
        priority=st.sampled_from([0, 5, 9]),
        due_ms=st.integers(0, 9),
        count=st.integers(1, 3),
    )
    def push(
        self, requires: tuple[str, ...], partition: int, priority: int, due_ms: int, count: int
    ) -> None:
        for _ in range(count):
            self.names += 1
            place = partition % self.partitions
            self.sets.of(requires).push(self.names, place, priority, due_ms, self.names)
            self.waiting.append(Waiting(self.names, requires, place, priority, due_ms))

    @rule(limit=st.integers(0, 6), offered=SETS)
    def take(self, limit: int, offered: tuple[str, ...]) -> None:
        tags = frozenset(offered)
        assert self.sets.take(limit, tags) == self.model_take(limit, tags)

    @rule(data=st.data(), as_required_now=SETS)
    def discard(self, data: st.DataObject, as_required_now: tuple[str, ...]) -> None:
        """Its requirements may have changed since it was pushed."""
        assert not self.sets.discard(self.names + 1, as_required_now)
        if self.waiting:
            one = data.draw(st.sampled_from(self.waiting))
            assert self.sets.discard(one.name, as_required_now)
            self.waiting.remove(one)

    @invariant()
    def counts_match_the_model(self) -> None:
        if not hasattr(self, "sets"):
            return
        assert len(self.sets) == len(self.waiting)
        oldest = min((one.due_ms for one in self.waiting), default=None)
        assert self.sets.oldest_due_ms() == oldest
        for tags in ((), ("a",), ("b", "c"), TAGS):
            offered = frozenset(tags)
            fits = any(offered.issuperset(one.requires) for one in self.waiting)
            assert self.sets.has(offered) == fits
        # One offer only, so that the next rule meets a merge that is already there.
        assert self.sets.count(frozenset(TAGS)) == len(self.waiting)


TestReadySetsMatchListModel = SetsAgainstPlainList.TestCase
TestReadySetsMatchListModel.settings = settings(stateful_step_count=40)


def test_empty_ready_sets_are_evicted_and_nonempty_ones_are_kept() -> None:
    sets = ReadySets[int](1)
    sets.of(("kept",)).push(-1, 0, 5, 0, 0)
    for number in range(1_000):
        sets.of((f"host-{number}",)).push(number, 0, 5, 1, number)
        assert sets.take(2, frozenset({f"host-{number}"})) == [number]
    assert len(sets._sets) == len(sets._arrivals) == 1
    assert len(sets._idle) <= 64
    assert sets.take(1, frozenset({"kept", "more"})) == [-1]
