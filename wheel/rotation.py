"""One round of a `FairQueue`: whose turn it is, for claims that can each take only some items.

Items with the same tags and task are stored on one *shelf*, in one *partition* for each key. Each
partition has a turn. A claim reads the shelves that it can take from through a `ShelfView`, which
merges their turns. The key with the earliest turn gives up its first item on any of those shelves,
and goes to the end on all of them. On the other shelves it keeps its turn, so workers of one task
cannot starve a key's items of another.

Example: `a` has items of the tasks x and y, and `b` of y. The turns are numbered.

    claim for    gets      turns on shelf x    turns on shelf y
                           a:1                 a:2  b:3
    x            a's x     a:4                 a:2  b:3     `a` keeps its turn on y
    x and y      a's       a:5                 b:3  a:5     its older item, of either task
    y            b's y     a:5                 a:5  b:6

A key with items of 500 tasks would need 500 new turns for each item. But shelves that are in the
same views always get the same turn, as x and y do for a fleet that has both tasks. So when a key is
served, its partitions on such shelves are tied into a *bundle*, which has one turn for all of them.
A new view that can take only a part of a bundle unties it. Bundles never change the order.
"""

# Compiled with mypyc.

from typing import Final

from timeball.wheel.due_order import DueEntry, DueOrder, MergedOrder

type TurnPosition = tuple[int, int, int]
"""A place in a round: a due time, a sequence and a number, like those of a `DueEntry`."""


class ShelfView:
    """The shelves of one rotation that one kind of claim can take from."""

    __slots__ = ("shelves", "size", "turns")

    def __init__(self) -> None:
        self.shelves: Final[dict[Shelf, None]] = {}
        self.turns: Final = MergedOrder()
        self.size = 0


type _Views = tuple[ShelfView, ...]


class Shelf:
    """The partitions with the same tags and task, or the bundles that are in the same views."""

    __slots__ = ("holders", "size", "tied", "turns", "views")

    def __init__(self) -> None:
        self.holders: Final[dict[str, TurnHolder]] = {}
        self.turns: Final = DueOrder()
        self.size = 0
        """The number of items in its partitions. A shelf of bundles counts none."""
        self.views: _Views = ()
        """Those that have this shelf, oldest first."""
        self.tied: Final[dict[Shelf, int]] = {}
        """For a shelf of bundles: how many of their partitions each other shelf has."""

    def clear(self) -> None:
        """Drop what refers back to it."""
        self.holders.clear()
        self.views = ()


class TurnHolder:
    """Items of one key that have one turn."""

    __slots__ = ("key", "keyless_taken", "shelf", "turn")

    def __init__(self, key: str, shelf: Shelf) -> None:
        self.key: Final = key
        self.shelf: Final = shelf
        self.turn: DueEntry | None = None
        """Its entry in `shelf.turns`. None while it is in a bundle, and once it is empty."""
        self.keyless_taken = 0
        """How many items without a key had been taken when it got its turn; see `FairQueue`."""

    def first(self) -> DueEntry:
        """Return the entry of its first item."""
        raise NotImplementedError


class KeyPartition(TurnHolder):
    """The items of one key on one shelf. It is the `owner` of their entries."""

    __slots__ = ("bundle", "items")

    def __init__(self, key: str, shelf: Shelf) -> None:
        super().__init__(key, shelf)
        self.items: Final = DueOrder()
        self.bundle: KeyBundle | None = None

    def first(self) -> DueEntry:
        """Return the entry of its first item."""
        return self.items.first()


class KeyBundle(TurnHolder):
    """Partitions of one key that share a turn."""

    __slots__ = ("items", "partitions")

    def __init__(self, key: str, shelf: Shelf) -> None:
        super().__init__(key, shelf)
        self.partitions: Final[dict[KeyPartition, None]] = {}
        self.items: Final = MergedOrder()

    def first(self) -> DueEntry:
        """Return the entry of its first item."""
        return self.items.first()


class Rotation:
    """Keys that take turns. These hold between calls:

    - No partition or bundle is empty, so a key without items takes no memory.
    - A partition has a turn or is in a bundle, never both. A bundle has a turn.
    - A bundle's shelf is in the same views as the shelf of each of its partitions.
    - What has a turn is in `_sole` or in `_spread`, and no key is in both.
    """

    def __init__(self) -> None:
        # Most keys have one turn, and a dict for each would double their memory.
        self._sole: dict[str, TurnHolder] = {}
        self._spread: dict[str, dict[Shelf, TurnHolder]] = {}
        self._bundle_shelves: dict[_Views, Shelf] = {}

    def count_keys(self) -> int:
        return len(self._sole) + len(self._spread)

    def clear(self) -> None:
        """Break the reference cycles of the turns and shelves. It cannot be used afterwards."""
        # Compiled entries are hidden from the garbage collector, so their cycles would leak.
        holders = list(self._sole.values())
        for spread in self._spread.values():
            holders += spread.values()
        for holder in holders:
            if holder.turn is not None:
                holder.turn.make_stale()
            if isinstance(holder, KeyBundle):
                holder.partitions.clear()
        for shelf in self._bundle_shelves.values():
            shelf.clear()

    # Items.

    def add_partition(
        self, key: str, shelf: Shelf, position: TurnPosition, keyless_taken: int
    ) -> KeyPartition:
        """Give a key a turn on a shelf where it has no item. Call `add` next."""
        partition = KeyPartition(key, shelf)
        shelf.holders[key] = partition
        self._index(partition)
        _set_turn(partition, position, keyless_taken)
        return partition

    def add(self, partition: KeyPartition, entry: DueEntry) -> None:
        """Add an item. Its key keeps its turn."""
        may_be_first = partition.items.add(entry)
        if may_be_first and partition.bundle is not None:
            partition.bundle.items.report(partition.items, entry)
        partition.shelf.size += 1
        for view in partition.shelf.views:
            view.size += 1

    def remove(self, partition: KeyPartition) -> None:
        """Note that the entry of an item has become stale. Its key keeps its turn."""
        partition.shelf.size -= 1
        for view in partition.shelf.views:
            view.size -= 1
        # A partition that loses its last item is dropped whole, so its count needs no update.
        if partition.items.size > 1:
            partition.items.note_stale()
            return
        del partition.shelf.holders[partition.key]
        if partition.bundle is None:
            self._end_turn(partition)
        else:
            self._leave_bundle(partition, partition.bundle)

    # Turns.

    def holders_in(self, view: ShelfView, holder: TurnHolder) -> list[TurnHolder]:
        """Return all that has a turn in a view, and the same key as `holder`."""
        spread = self._spread.get(holder.key)
        if spread is None:
            return [holder]
        # Search the shorter side: a key may wait for 1,000 hosts, and a claim may have 1,000 tasks.
        if len(spread) <= len(view.shelves):
            return [one for shelf, one in spread.items() if shelf in view.shelves]
        return [spread[shelf] for shelf in view.shelves if shelf in spread]

    def move_turns(
        self, holders: list[TurnHolder], position: TurnPosition, keyless_taken: int
    ) -> None:
        """Give a key that was served a new turn, in those of its `holders_in` that are left."""
        if len(holders) > 1:
            # The holder that gave up its last item has lost its turn, and must not get a new one.
            holders = self._tie([one for one in holders if one.turn is not None])
        for holder in holders:
            _set_turn(holder, position, keyless_taken)

    def _end_turn(self, holder: TurnHolder) -> None:
        if holder.turn is not None:
            holder.turn.make_stale()
            holder.turn = None
            holder.shelf.turns.note_stale()
        if self._sole.pop(holder.key, None) is not None:
            return
        spread = self._spread[holder.key]
        del spread[holder.shelf]
        if len(spread) == 1:
            del self._spread[holder.key]
            self._sole[holder.key] = spread.popitem()[1]

    def _index(self, holder: TurnHolder) -> None:
        key = holder.key
        if key in self._spread:
            self._spread[key][holder.shelf] = holder
        elif key in self._sole:
            other = self._sole.pop(key)
            self._spread[key] = {other.shelf: other, holder.shelf: holder}
        else:
            self._sole[key] = holder

    # Bundles.

    def _tie(self, holders: list[TurnHolder]) -> list[TurnHolder]:
        """Put the partitions among one key's holders into bundles. Return what needs a turn."""
        if len(holders) == 1:
            return holders
        bundles: dict[TurnHolder, None] = {}
        for holder in holders:
            if isinstance(holder, KeyPartition):
                bundles[self._join_bundle(holder)] = None
            else:
                bundles[holder] = None
        return list(bundles)

    def _join_bundle(self, partition: KeyPartition) -> KeyBundle:
        self._end_turn(partition)
        views = partition.shelf.views
        shelf = self._bundle_shelves.get(views)
        if shelf is None:
            shelf = self._bundle_shelves[views] = Shelf()
            for view in views:
                attach_shelf(shelf, view)
        bundle = shelf.holders.get(partition.key)
        if not isinstance(bundle, KeyBundle):
            bundle = KeyBundle(partition.key, shelf)
            shelf.holders[partition.key] = bundle
            self._index(bundle)
        partition.bundle = bundle
        bundle.partitions[partition] = None
        bundle.items.report(partition.items, partition.first())
        shelf.tied[partition.shelf] = shelf.tied.get(partition.shelf, 0) + 1
        return bundle

    def _leave_bundle(self, partition: KeyPartition, bundle: KeyBundle) -> None:
        partition.bundle = None
        del bundle.partitions[partition]
        bundle.items.remove(partition.items)
        shelf = bundle.shelf
        shelf.tied[partition.shelf] -= 1
        if not shelf.tied[partition.shelf]:
            del shelf.tied[partition.shelf]
        if not bundle.partitions:
            self._end_turn(bundle)
            del shelf.holders[bundle.key]
        if not shelf.holders:
            # During `_index_bundle_shelves`, another shelf may be filed under the same views.
            if self._bundle_shelves.get(shelf.views) is shelf:
                del self._bundle_shelves[shelf.views]
            detach_shelf(shelf)

    def _untie(self, shelf: Shelf) -> None:
        """Dissolve the bundles of a shelf. Each partition gets the turn that its bundle had."""
        for bundle in list(shelf.holders.values()):
            assert isinstance(bundle, KeyBundle)
            turn = bundle.turn
            assert turn is not None
            for partition in list(bundle.partitions):
                self._leave_bundle(partition, bundle)
                self._index(partition)
                _set_turn(
                    partition, (turn.due_ms, turn.sequence, turn.number), bundle.keyless_taken
                )

    # Views.

    def add_view(self, view: ShelfView, shelves: list[Shelf]) -> None:
        """Fill an empty view with these shelves of partitions, and with their bundles."""
        for shelf in shelves:
            attach_shelf(shelf, view)
        for shelf in list(self._bundle_shelves.values()):
            # A bundle gives the first item of any partition, so a view must have all of them or
            # none.
            included = [one in view.shelves for one in shelf.tied]
            if all(included):
                attach_shelf(shelf, view)
            elif any(included):
                self._untie(shelf)
        self._index_bundle_shelves()

    def remove_view(self, view: ShelfView) -> None:
        """Stop keeping a view up to date."""
        for shelf in view.shelves:
            shelf.views = tuple([one for one in shelf.views if one is not view])
        view.shelves.clear()
        self._index_bundle_shelves()

    def _index_bundle_shelves(self) -> None:
        """File the shelves of bundles under their views, which have changed."""
        shelves = list(self._bundle_shelves.values())
        self._bundle_shelves = {}
        for shelf in shelves:
            if shelf.views in self._bundle_shelves:
                self._untie(shelf)  # its partitions join the other when their keys are served
            else:
                self._bundle_shelves[shelf.views] = shelf


def attach_shelf(shelf: Shelf, view: ShelfView) -> None:
    """Add a shelf to a view."""
    # Views are added in the same order everywhere, so equal sets of views are equal tuples.
    shelf.views = (*shelf.views, view)
    view.shelves[shelf] = None
    view.size += shelf.size
    if shelf.turns.size:
        view.turns.report(shelf.turns, shelf.turns.first())


def detach_shelf(shelf: Shelf) -> None:
    """Remove an empty shelf from its views."""
    for view in shelf.views:
        del view.shelves[shelf]
        view.turns.remove(shelf.turns)


def _set_turn(holder: TurnHolder, position: TurnPosition, keyless_taken: int) -> None:
    shelf = holder.shelf
    if holder.turn is not None:
        holder.turn.make_stale()
        shelf.turns.note_stale()
    due_ms, sequence, number = position
    turn = DueEntry(due_ms, sequence, number, None, holder)
    holder.turn = turn
    holder.keyless_taken = keyless_taken
    if shelf.turns.add(turn):
        for view in shelf.views:
            view.turns.report(shelf.turns, turn)
