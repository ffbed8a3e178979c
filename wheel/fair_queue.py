"""The ready queue: the order in which the claims on one named queue get its due items."""

# Compiled with mypyc.

from collections.abc import Callable, Hashable
from typing import Final

from timeball.wheel.due_order import DueEntry, DueOrder
from timeball.wheel.rotation import (
    KeyPartition,
    Rotation,
    Shelf,
    ShelfView,
    TurnHolder,
    TurnPosition,
    attach_shelf,
    detach_shelf,
)
from timeball.wheel.tag_sets import NOTHING, SortedTags, TagSets, Tasks

PRIORITIES: Final = 10
"""Priorities are the integers from 0 to 9; 9 goes first."""
KEYLESS_SHARE: Final = 16
"""How many items without a key may go while a key waits for its turn, unless they alternate."""
NO_TURN: Final[TurnPosition] = (0, 0, 0)
"""No position: the number of a real one is at least 1."""

_MAX_READERS: Final = 8
_MAX_MOVED: Final = 16
"""Of one task, in one call of `pass_backlogs`. A whole backlog would stall the leader."""


class TurnClock:
    """Knows the end of the rounds: behind every item that has arrived, and every turn so far."""

    def __init__(self) -> None:
        self._due_ms = 0
        self._sequence = 0
        self._number = 0

    def arrive(self, due_ms: int, sequence: int) -> int:
        """Note an item. Return a number that is higher than all before it."""
        if due_ms > self._due_ms or (due_ms == self._due_ms and sequence > self._sequence):
            self._due_ms = due_ms
            self._sequence = sequence
        self._number += 1
        return self._number

    def end(self) -> TurnPosition:
        """Return a position behind all others."""
        self._number += 1
        return self._due_ms, self._sequence, self._number


class _Needs:
    """The items that require the same tags and task."""

    def __init__(self, requires: SortedTags, task: str) -> None:
        self.requires: Final = requires
        self.task: Final = task
        self.shelves: Final[dict[int, _NeedsShelf]] = {}
        """By level."""
        self.by_due: Final = DueOrder()
        """All entries once more, to find the oldest without a look at each key."""


class _NeedsShelf(Shelf):
    """Those of one level."""

    __slots__ = ("level", "needs", "passers", "rotation")

    def __init__(self, needs: _Needs, level: int, rotation: Rotation) -> None:
        super().__init__()
        self.needs: Final = needs
        self.level: Final = level
        self.rotation: Final = rotation
        self.passers: Final[list[Hashable]] = []
        """The items that have passed this shelf's backlog. Some may have been taken since."""


class _Reader:
    """What the claims with the same tags and tasks can take."""

    def __init__(self, offered: frozenset[str], tasks: Tasks) -> None:
        self.offered: Final = offered
        self.tasks: Final = tasks
        self.views: Final[dict[int, ShelfView]] = {}
        """By level. None is empty."""
        self.last_used = 0

    def can_take(self, needs: _Needs) -> bool:
        has_task = self.tasks is None or not needs.task or needs.task in self.tasks
        return has_task and self.offered.issuperset(needs.requires)


class OpenTurn[T: Hashable]:
    """An item that `FairQueue.begin_turn` has removed, and whose key has not lost its turn yet."""

    def __init__(
        self, item: T, position: TurnPosition, level: int, holders: list[TurnHolder]
    ) -> None:
        self.item: Final = item
        self.position: Final = position
        self.level: Final = level
        self.holders: Final = holders
        self.passed: DueEntry | None = None
        """The item of the other round that earns a pass."""


class FairQueue[T: Hashable]:
    """Due items, each with a key, a priority, and the tags and task that a claim must have.

    Of the items that it can take, a claim gets the next by these rules:

    1. A higher priority goes first.
    2. Keys take turns, one item each. A key joins the round at the due time of the item that brings
       it, and goes to the end whenever it has been served. A key without items is forgotten.
    3. The items of one key go by (due time, sequence).
    4. Items without a key have a round of their own. Normally its only member is the key "", so
       they go first in, first out. A caller can set some of them apart under another name.
    5. While both rounds wait, they alternate. Beyond that, an item without a key goes before a turn
       that is later than its due time, until `KEYLESS_SHARE` have gone during that key's wait.

    So a flood of one key gets one turn in 17 from a backlog without keys, and 1,000 keys get every
    second. Example with one priority, where p1 and p2 have no key:

    ================== ================== ===================================================
    pushed             taken              why
    ================== ================== ===================================================
    a1 a2 a3 b1        a1 b1 a2 a3        `a` goes to the end, behind `b`
    a1 p1 b1 p2        a1 p1 b1 p2        without a backlog, all goes by due time
    a1 a2 b1 c1 p1 p2  a1 p1 b1 p2 c1 a2  the rounds alternate
    p1 … p99 a1 b1     p1 … p16 a1 p17 b1 the share runs out for `a` and `b` together
    ================== ================== ===================================================

    Each round of each priority is a `Rotation`, at the *level* 2 * priority, plus 1 if it has keys.
    The queue keeps the views of the latest few kinds of claims up to date. For those, a push or a
    take costs O(log n) at most, however many keys and tasks wait. Any other claim first builds its
    views, in time that grows with the tasks and sets of tags that it can take.
    """

    def __init__(self, clock: TurnClock) -> None:
        """Start empty. Queues that share a clock can compare their positions."""
        self._clock: Final = clock
        self._entries: Final[dict[T, DueEntry]] = {}
        self._needs: Final[dict[SortedTags, dict[str, _Needs]]] = {}  # by tags and task; none empty
        self._rotations: Final[dict[int, Rotation]] = {}  # by level; none is empty
        self._readers: Final[dict[tuple[frozenset[str], Tasks], _Reader]] = {}
        self._reads = 0
        self._keyless_taken: Final = [0] * PRIORITIES
        self._arrivals: Final[dict[SortedTags, None]] = {}
        self.tag_sets: Final = TagSets()
        """The keys of `_needs`. Callers only read and reset its `lookups`."""

    def __len__(self) -> int:
        return len(self._entries)

    def __bool__(self) -> bool:
        return len(self._entries) > 0

    # Adding and removing.

    def push(
        self,
        item: T,
        needs: tuple[SortedTags, str],
        key: str,
        is_keyless: bool,
        priority: int,
        due_ms: int,
        sequence: int,
        turn: TurnPosition = NO_TURN,
    ) -> None:
        """Add `item`, which must not be in the queue already.

        Args:
            item: Any hashable object.
            needs: The sorted tags that a claim must offer, and the task that it must have, or "".
            key: The member of the round that the item belongs to.
            is_keyless: Whether that is the round of the items without a key.
            priority: 0 to 9; higher goes first.
            due_ms: The due time in epoch milliseconds.
            sequence: Breaks ties between equal due times. Remaining ties are first in, first out.
            turn: Where its key joins the round, if not at the item's due time. The head of a
                backlog that is kept elsewhere needs this, or it would always be first.
        """
        assert 0 <= priority < PRIORITIES
        assert item not in self._entries
        number = self._clock.arrive(due_ms, sequence)
        shelf = self._shelf(needs[0], needs[1], 2 * priority if is_keyless else 2 * priority + 1)
        partition = shelf.holders.get(key)
        if not isinstance(partition, KeyPartition):
            if turn == NO_TURN:
                turn = (due_ms, sequence, number)
            taken = self._keyless_taken[priority]
            partition = shelf.rotation.add_partition(key, shelf, turn, taken)
        entry = DueEntry(due_ms, sequence, number, item, partition)
        self._entries[item] = entry
        shelf.needs.by_due.add(entry)
        shelf.rotation.add(partition, entry)

    def pass_backlogs(
        self,
        item: T,
        backlogs: list[tuple[SortedTags, str]],
        key: str,
        priority: int,
        place: tuple[int, int],
        may_move: Callable[[T], bool],
    ) -> None:
        """Prepare to push an item at the (due time, sequence) of some backlogs of its key.

        The first items of the key's other tasks move to that place too, or they would wait for as
        long as anything passes. A backlog stays behind while an item that has passed it waits.
        """
        level = 2 * priority + 1 if key else 2 * priority
        moved: list[tuple[DueEntry, T, tuple[SortedTags, str]]] = []
        for needs, _count in self.by_needs():
            shelf = self._needs[needs[0]][needs[1]].shelves.get(level)
            partition = None if shelf is None else shelf.holders.get(key)
            if shelf is None or not isinstance(partition, KeyPartition):
                continue
            while shelf.passers and shelf.passers[0] not in self._entries:
                del shelf.passers[0]
            if needs in backlogs:
                shelf.passers.append(item)
            if shelf.passers:
                continue
            for _ in range(min(partition.items.size, _MAX_MOVED)):
                first = partition.first()
                if (first.due_ms, first.sequence) <= place or not may_move(first.value):
                    break
                moved.append((first, self._remove(first), needs))
        for _entry, other, needs in sorted(moved):
            self.push(other, needs, key, not key, priority, place[0], place[1], self._clock.end())

    def discard(self, item: T) -> bool:
        """Remove `item`, for example on cancellation. Return False if it is not queued."""
        entry = self._entries.get(item)
        if entry is None:
            return False
        self._remove(entry)
        return True

    def clear(self) -> None:
        """Break the reference cycles, which the garbage collector cannot see, before the end."""
        for entry in self._entries.values():
            entry.make_stale()
        for rotation in self._rotations.values():
            rotation.clear()
        for by_task in self._needs.values():
            for needs in by_task.values():
                for shelf in needs.shelves.values():
                    shelf.clear()
                needs.shelves.clear()

    def _remove(self, entry: DueEntry) -> T:
        item: T = entry.value
        partition: KeyPartition = entry.owner
        shelf = partition.shelf
        assert isinstance(shelf, _NeedsShelf)
        del self._entries[item]
        entry.make_stale()
        shelf.needs.by_due.note_stale()
        shelf.rotation.remove(partition)
        if not shelf.holders:
            self._drop_shelf(shelf)
        return item

    # Taking.

    def take(self, limit: int, offered: frozenset[str] = NOTHING, tasks: Tasks = None) -> list[T]:
        """Remove and return the next items for a claim, at most `limit`."""
        assert limit >= 0
        views = self._reader(offered, tasks).views
        taken: list[T] = []
        while views and len(taken) < limit:
            level = max(views)
            count = limit - len(taken)
            has_keys = level % 2 == 1
            if has_keys and level - 1 in views:
                level, passed = self._choose_round(level, views[level], views[level - 1])
                count = 1
                if passed is not None:
                    passed.passes += 1
            self._serve(level, views[level], count, taken)
        return taken

    def begin_turn(self, offered: frozenset[str], tasks: Tasks) -> OpenTurn[T] | None:
        """Remove the next item, for a caller that may have to make it wait elsewhere.

        If the item is used, call `end_turn` before any other change. If not, its key goes again.
        """
        views = self._reader(offered, tasks).views
        if not views:
            return None
        level = max(views)
        passed: DueEntry | None = None
        if level % 2 == 1 and level - 1 in views:
            level, passed = self._choose_round(level, views[level], views[level - 1])
        first = views[level].turns.first()
        position = (first.due_ms, first.sequence, first.number)
        holders = self._rotations[level].holders_in(views[level], first.owner)
        turn = OpenTurn(self._remove(_first_of(holders)), position, level, holders)
        turn.passed = passed
        return turn

    def end_turn(self, turn: OpenTurn[T]) -> None:
        """Send the key of an item that was used to the end of its round."""
        if turn.passed is not None:
            turn.passed.passes += 1
        self._note_served(turn.level, turn.holders, 1)

    def _serve(self, level: int, view: ShelfView, count: int, taken: list[T]) -> None:
        """Take `count` items from one round, or all that the view has."""
        rotation = self._rotations[level]
        left = min(count, view.size)
        while left:
            holder: TurnHolder = view.turns.first().owner
            holders = rotation.holders_in(view, holder)
            run = 1
            if len(holders) > 1:
                taken.append(self._remove(_first_of(holders)))
            elif holder.shelf.turns.size > 1 or len(view.shelves) > 1:
                taken.append(self._remove(holder.first()))
            else:  # a key that is alone gets every turn, so it needs only the last one
                run = left
                taken += [self._remove(holder.first()) for _ in range(run)]
            left -= run
            self._note_served(level, holders, run)

    def _note_served(self, level: int, holders: list[TurnHolder], count: int) -> None:
        priority = level // 2
        if level % 2 == 0:
            self._keyless_taken[priority] += count
        # A holder has no turn once its last item is gone.
        if len(holders) > 1 or holders[0].turn is not None:
            position = self._clock.end()
            self._rotations[level].move_turns(holders, position, self._keyless_taken[priority])

    def _choose_round(
        self, level: int, keyed: ShelfView, keyless: ShelfView
    ) -> tuple[int, DueEntry | None]:
        """Return `level` if the next key goes, and `level - 1` if the next keyless item does.

        Also returns the item that earns a pass. The rounds alternate because the item that was
        passed more often goes. A flag of the queue would not do: the claims for other tasks could
        keep flipping it.
        """
        turn = keyed.turns.first()
        holder: TurnHolder = turn.owner
        with_key = _first_of(self._rotations[level].holders_in(keyed, holder))
        rotation = self._rotations[level - 1]
        without_key = _first_of(rotation.holders_in(keyless, keyless.turns.first().owner))
        has_share = self._keyless_taken[level // 2] - holder.keyless_taken < KEYLESS_SHARE
        if with_key.passes == without_key.passes:
            key_goes = not has_share or turn.is_before(without_key)
        else:
            key_goes = with_key.passes > without_key.passes
        if key_goes:
            return level, without_key
        # While the share lasts, keyless items may go in a row, so the key earns no pass.
        return level - 1, None if has_share else with_key

    # Questions.

    def holds(self, requires: SortedTags, tasks: Tasks = None) -> bool:
        """Whether a claim with these tasks can take an item that requires exactly these tags."""
        by_task = self._needs.get(requires)
        if by_task is None:
            return False
        if tasks is None or "" in by_task:
            return True
        # Either side may have a thousand tasks, so the shorter one is iterated.
        if len(by_task) <= len(tasks):
            return not tasks.isdisjoint(by_task)
        return not by_task.keys().isdisjoint(tasks)

    def has(self, offered: frozenset[str], tasks: Tasks = None) -> bool:
        """Whether a claim with these tags and tasks can take any item."""
        # This builds no reader, so asking about many waiting claims evicts none of the few kept.
        if self.holds((), tasks):
            return True
        if offered and self._needs:
            for requires in self.tag_sets.satisfied_by(offered):
                if self.holds(requires, tasks):
                    return True
        return False

    def count(self, offered: frozenset[str], tasks: Tasks = None) -> int:
        """Count the items that a claim with these tags and tasks can take."""
        count = 0
        for view in self._reader(offered, tasks).views.values():
            count += view.size
        return count

    def by_needs(self) -> list[tuple[tuple[SortedTags, str], int]]:
        """Count the items of each set of required tags and task ("": none)."""
        return [
            ((requires, task), needs.by_due.size)
            for requires, by_task in self._needs.items()
            for task, needs in by_task.items()
        ]

    def oldest_due_ms(self) -> int | None:
        """Return the earliest due time of all items, or None if there are none."""
        times = [self.oldest_due_of(requires, task) for (requires, task), _ in self.by_needs()]
        return min(times) if times else None

    def oldest_due_of(self, requires: SortedTags, task: str) -> int:
        """Return the earliest due time in one of the groups that `by_needs` has returned."""
        return self._needs[requires][task].by_due.first().due_ms

    def oldest_due_in(
        self, needs: tuple[SortedTags, str], key: str, is_keyless: bool, priority: int
    ) -> int | None:
        """Return the earliest due time of the items that were pushed with these arguments."""
        by_task = self._needs.get(needs[0])
        found = None if by_task is None else by_task.get(needs[1])
        level = 2 * priority if is_keyless else 2 * priority + 1
        shelf = None if found is None else found.shelves.get(level)
        partition = None if shelf is None else shelf.holders.get(key)
        return None if partition is None else partition.first().due_ms

    def oldest_items(self) -> list[T]:
        """Return the item that was due first in each of the groups of `by_needs`."""
        groups = [needs for by_task in self._needs.values() for needs in by_task.values()]
        return [needs.by_due.first().value for needs in groups]

    def take_arrivals(self) -> list[SortedTags]:
        """Return the sets of tags in which a task got its first item since the last call."""
        arrivals = list(self._arrivals)
        self._arrivals.clear()
        return arrivals

    # Shelves and readers.

    def _shelf(self, requires: SortedTags, task: str, level: int) -> _NeedsShelf:
        """Return a shelf, and create it if necessary. The caller must put an item on it."""
        by_task = self._needs.get(requires)
        if by_task is None:
            by_task = self._needs[requires] = {}
            self.tag_sets.add(requires)
        needs = by_task.get(task)
        if needs is None:
            needs = by_task[task] = _Needs(requires, task)
            if requires or task:
                # The leader looks for a waiting claim for each arrival. Any claim can take an item
                # without tags and task, so that needs no search.
                self._arrivals[requires] = None
        shelf = needs.shelves.get(level)
        if shelf is not None:
            return shelf
        if level not in self._rotations:
            self._rotations[level] = Rotation()
        shelf = needs.shelves[level] = _NeedsShelf(needs, level, self._rotations[level])
        for reader in self._readers.values():
            if reader.can_take(needs):
                if level not in reader.views:
                    reader.views[level] = ShelfView()
                attach_shelf(shelf, reader.views[level])
        return shelf

    def _drop_shelf(self, shelf: _NeedsShelf) -> None:
        """Forget a shelf that has run empty, and whatever is empty without it."""
        needs = shelf.needs
        level = shelf.level
        detach_shelf(shelf)
        for reader in self._readers.values():
            if level in reader.views and not reader.views[level].shelves:
                del reader.views[level]
        if not shelf.rotation.count_keys():
            del self._rotations[level]
        del needs.shelves[level]
        if needs.shelves:
            return
        by_task = self._needs[needs.requires]
        del by_task[needs.task]
        if not by_task:
            del self._needs[needs.requires]
            self._arrivals.pop(needs.requires, None)
            self.tag_sets.remove(needs.requires)
        if not self._entries:
            self._entries.clear()  # deleting from a dict does not shrink it

    def _reader(self, offered: frozenset[str], tasks: Tasks) -> _Reader:
        # Tags that no item requires are left out, so hosts that differ in those share a reader.
        offered = self.tag_sets.relevant(offered)
        reader = self._readers.get((offered, tasks))
        if reader is None:
            # Readers are few, because each push and take updates all that can take the item.
            if len(self._readers) == _MAX_READERS:
                self._drop_reader(min(self._readers.values(), key=_last_used))
            reader = self._readers[offered, tasks] = self._new_reader(offered, tasks)
        self._reads += 1
        reader.last_used = self._reads
        return reader

    def _new_reader(self, offered: frozenset[str], tasks: Tasks) -> _Reader:
        reader = _Reader(offered, tasks)
        by_level: dict[int, list[Shelf]] = {}
        for requires in self.tag_sets.satisfied_by(offered):
            # The leader limits the lookups per log entry, so building a view must count too.
            self.tag_sets.lookups += len(self._needs[requires])
            for needs in self._needs[requires].values():
                if reader.can_take(needs):
                    for level, shelf in needs.shelves.items():
                        by_level.setdefault(level, []).append(shelf)
        for level, shelves in by_level.items():
            reader.views[level] = ShelfView()
            self._rotations[level].add_view(reader.views[level], shelves)
        return reader

    def _drop_reader(self, reader: _Reader) -> None:
        del self._readers[reader.offered, reader.tasks]
        for level, view in reader.views.items():
            self._rotations[level].remove_view(view)


def _last_used(reader: _Reader) -> int:
    return reader.last_used


def _first_of(holders: list[TurnHolder]) -> DueEntry:
    """Return the entry of the first item that one key has in these places."""
    first = holders[0].first()
    for index in range(1, len(holders)):
        entry = holders[index].first()
        if entry.is_before(first):
            first = entry
    return first
