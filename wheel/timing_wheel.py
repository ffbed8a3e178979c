"""A hierarchical timing wheel with millisecond resolution."""

# Compiled with mypyc.

from collections.abc import Iterable, Iterator
from heapq import heappop, heappush
from itertools import islice
from typing import Final

from mypy_extensions import mypyc_attr

# One entry per level. The last level is the overflow, which is unbounded.
_SHIFTS: Final = (0, 8, 14, 20, 26)  # a slot of level L lasts 2**_SHIFTS[L] ms
_MASKS: Final = (255, 63, 63, 63)  # number of slots in the level, minus one
_FIRST_SLOTS: Final = (0, 256, 320, 384)  # number of the level's first slot
_LEVEL_OF_SLOT: Final = (*[0] * 256, *[1] * 64, *[2] * 64, *[3] * 64)
_OVERFLOW: Final = 4
_WHEEL_BITS: Final = _SHIFTS[_OVERFLOW]

# Level by the number of low bits in which a due time differs from the wheel's time.
_LEVEL_OF_BITS: Final = (*[0] * 9, *[1] * 6, *[2] * 6, *[3] * 6)
# Indexed likewise: (shift, mask, first slot), from which a slot's number is computed.
_PLACES: Final = tuple(
    (_SHIFTS[level], _MASKS[level], _FIRST_SLOTS[level]) for level in _LEVEL_OF_BITS
)

_STALE_ENTRIES_ALLOWED: Final = 64


@mypyc_attr(acyclic=True)
class Timer:
    """The handle of an inserted item, for `TimingWheel.cancel`.

    Timers compare by identity. A timer holds no reference to its item, so an item can store its own
    timer without creating a reference cycle.
    """

    __slots__ = ("due_ms",)

    def __init__(self, due_ms: int) -> None:
        """Create the handle of an item that is due at `due_ms`."""
        self.due_ms: Final = due_ms


class TimingWheel[T]:
    """Items by due time, fired in (due time, order of insertion).

    The tick is one millisecond. Each level's slots cover the one slot of the
    level above that the wheel's time is in, so a level counts the digits of
    the due time as a clock counts hours, minutes and seconds:

    ======== ===== ================== ================ =====================
    level    slots one slot lasts     the level spans  bits of the due time
    ======== ===== ================== ================ =====================
    0          256 1 ms               256 ms           0-7
    1           64 256 ms             16.384 s         8-13
    2           64 16.384 s           17 min 28.576 s  14-19
    3           64 17 min 28.576 s    18 h 38 min 29 s 20-25
    overflow   any 18 h 38 min 29 s   unbounded        26 and up
    ======== ===== ================== ================ =====================

    Worked example, wheel time 1000 = 3·256 + 232 (level 1 is at slot 3):

    ========== ================================ ==============================
    due        highest digit that differs       place
    ========== ================================ ==============================
    1000       none                             level 0, slot 232
    1023       level 0: 255, not 232            level 0, slot 255
    1024       level 1: 4, not 3                level 1, slot 4
    20 000     level 2: 1, not 0                level 2, slot 1
    2 000 000  level 3: 1, not 0                level 3, slot 1
    2**63      above all levels                 overflow, block 2**37
    999        due before the wheel's time      late heap
    ========== ================================ ==============================

    All items with one due time form a *group*, in order of insertion. Slots
    store due times, not items: a slot of level 0 is one due time. When the
    wheel's time enters a slot of an upper level, the slot's groups cascade: each
    moves to the lower level at which its due time first differs from the slot's
    start. Three facts follow, and the code relies on them:

    - A group of any size moves as one, and its items keep their order.
    - A group's slot is a function of its due time and the wheel's time, so it is
      found without a pointer.
    - Slots numbered through all levels from level 0 up are in order of time,
      so the lowest set bit of one occupancy bitmap is the earliest slot. Empty
      time is skipped, never walked.

    The wheel's time never goes back. An earlier due time (the item was overdue
    when it was inserted, or the clock has stepped back) waits in the late heap,
    which is compared with the caller's `now_ms`. So such items fire neither early
    nor twice, and a clock that steps back stalls nothing. A clock that jumps
    forward fires everything in between, in order.

    The overflow is a mapping of blocks with a heap of their numbers. It costs
    O(1) per group, and is read only when the levels below are empty.

    Insert and cancel cost O(1), or O(log n) for a due time before the wheel's
    time. A cancelled item is released at once. A group moves at most once per
    level, and one call moves at most `moves_limit` groups.
    """

    def __init__(self, now_ms: int, *, moves_limit: int = 5000) -> None:
        """Create an empty wheel.

        Args:
            now_ms: The current time in epoch milliseconds; not negative.
            moves_limit: The most due times that one `advance` cascades to lower levels. This bounds
                how long a full slot can block the caller.
        """
        assert now_ms >= 0
        assert moves_limit >= 1
        self._moves_limit = moves_limit
        self._count = 0
        self._groups: dict[int, dict[Timer, T]] = {}  # by due time; none is empty
        # The most recently used group (empty if it was removed).
        self._latest: dict[Timer, T] = {}
        self._latest_ms = 0
        # Due times before _time are in the late heap; all others are in slots and blocks.
        self._time = now_ms
        self._occupied = 0
        self._slots: dict[int, set[int]] = {}  # of the upper levels, by number; none is empty
        self._blocks: dict[int, set[int]] = {}
        self._block_numbers: list[int] = []
        self._cascading: set[int] = set()  # due times of the current slot yet to cascade
        self._late: list[int] = []
        # The remaining timers of the group that is being fired in steps.
        self._draining: Iterator[Timer] = iter(())
        self._draining_ms: int | None = None

    def __len__(self) -> int:
        """Return the number of items that have neither fired nor been cancelled."""
        return self._count

    def __contains__(self, timer: Timer) -> bool:
        return timer in self._groups.get(timer.due_ms, ())

    def at(self, due_ms: int) -> Iterable[T]:
        """Return the items due at exactly `due_ms`, in insertion order, without removing them.

        The result is a view: read it before changing the wheel.
        """
        # The scheduler looks at upcoming executions to lease them ahead. Those that no claim takes
        # must keep their timers and their order.
        group = self._groups.get(due_ms)
        return () if group is None else group.values()

    def insert(self, due_ms: int, item: T) -> Timer:
        """Schedule `item` for the first `advance` at or after `due_ms`, and return its handle.

        Any integer is a valid due time: past, negative, or far beyond the levels.
        """
        timer: Timer = Timer(due_ms)
        group = self._find_group(due_ms)
        if group is None:
            group = self._groups[due_ms] = {}
            self._place(due_ms)
        group[timer] = item
        self._count += 1
        return timer

    def cancel(self, timer: Timer) -> bool:
        """Remove the timer's item. Return False if it has already fired or been cancelled."""
        due_ms = timer.due_ms
        group = self._find_group(due_ms)
        if group is None or timer not in group:
            return False
        del group[timer]
        self._count -= 1
        if not group:
            del self._groups[due_ms]
            self._unplace(due_ms)
        return True

    def advance(self, now_ms: int, limit: int = 2000) -> list[T]:
        """Remove and return up to `limit` items due at or before `now_ms`.

        Items are ordered by due time, then by insertion. If more are due, or a cascade reached
        `moves_limit`, `next_expiry()` is at or before `now_ms` and the next call continues. The
        caller can do other work in between.
        """
        assert limit >= 1
        fired: list[T] = []
        moves_left = self._moves_limit
        self._fire_late(now_ms, limit, fired)
        while len(fired) < limit:
            if self._cascading:
                moves_left -= self._cascade(moves_left)
                # A set has no order, so a group that has yet to move may be the earliest.
                if self._cascading:
                    break
            level, start = self._earliest()
            # The wheel's time advances to now + 1. No slot that contains the wheel's time may
            # remain above level 0, so that slot cascades too.
            if start is None or start > (now_ms if level == 0 else now_ms + 1):
                if self._time <= now_ms:
                    self._time = now_ms + 1
                break
            self._time = start
            if level > 0:
                self._start_cascade(level, start)
            elif self._fire(start, limit, fired):
                self._occupied &= self._occupied - 1  # the lowest bit was this group's
        self._count -= len(fired)
        return fired

    def next_expiry(self) -> int | None:
        """Return when to call `advance` next, or None if the wheel is empty.

        The result is exact for items that are overdue or in level 0 (less than 256 ms ahead).
        Otherwise it is the start of the earliest slot, a lower bound. So an idle node wakes at most
        five times for one distant item, once per level, and never too late.
        """
        late = self._late
        while late:
            if late[0] in self._groups:
                return late[0]
            heappop(late)
        return self._time if self._cascading else self._earliest()[1]

    def _find_group(self, due_ms: int) -> dict[Timer, T] | None:
        """Return the items due at `due_ms`. Consecutive calls usually ask for the same time."""
        if due_ms == self._latest_ms and self._latest:
            return self._latest
        group = self._groups.get(due_ms)
        if group is not None:
            self._latest = group
            self._latest_ms = due_ms
        return group

    def _place(self, due_ms: int) -> None:
        """Put a due time into its slot, its overflow block or the late heap."""
        bits = (due_ms ^ self._time).bit_length()
        if due_ms < self._time:
            heappush(self._late, due_ms)
        elif bits > _WHEEL_BITS:
            number = due_ms >> _WHEEL_BITS
            block = self._blocks.get(number)
            if block is None:
                block = self._blocks[number] = set()
                heappush(self._block_numbers, number)
            block.add(due_ms)
        else:
            shift, mask, first = _PLACES[bits]
            number = first + (due_ms >> shift & mask)
            self._occupied |= 1 << number
            # A slot of level 0 is a single due time, so its bit says all and it needs no set.
            if first:
                self._slots.setdefault(number, set()).add(due_ms)

    def _unplace(self, due_ms: int) -> None:
        """Remove a due time that has no items left."""
        bits = (due_ms ^ self._time).bit_length()
        if due_ms < self._time:
            self._sweep_late()
        elif due_ms in self._cascading:
            self._cascading.remove(due_ms)
        elif bits > _WHEEL_BITS:
            number = due_ms >> _WHEEL_BITS
            self._blocks[number].remove(due_ms)
            if not self._blocks[number]:
                del self._blocks[number]
                self._sweep_blocks()
        else:
            shift, mask, first = _PLACES[bits]
            number = first + (due_ms >> shift & mask)
            if first:
                self._slots[number].remove(due_ms)
                if self._slots[number]:
                    return
                del self._slots[number]
            self._occupied &= ~(1 << number)

    def _earliest(self) -> tuple[int, int | None]:
        """Return the level and start of the first occupied slot."""
        if self._occupied:
            number = (self._occupied & -self._occupied).bit_length() - 1
            level = _LEVEL_OF_SLOT[number]
            above = _SHIFTS[level + 1]
            slot = number - _FIRST_SLOTS[level]
            return level, (self._time >> above << above) + (slot << _SHIFTS[level])
        numbers = self._block_numbers
        while numbers and numbers[0] not in self._blocks:
            heappop(numbers)
        return _OVERFLOW, numbers[0] << _WHEEL_BITS if numbers else None

    def _start_cascade(self, level: int, start: int) -> None:
        """Start cascading the slot or block at `start`, which the wheel's time has entered."""
        if level == _OVERFLOW:
            self._cascading = self._blocks.pop(start >> _WHEEL_BITS)
        else:
            number = _FIRST_SLOTS[level] + (start >> _SHIFTS[level] & _MASKS[level])
            self._cascading = self._slots.pop(number)
            self._occupied &= ~(1 << number)

    def _cascade(self, limit: int) -> int:
        """Move up to `limit` groups of the current slot to lower levels. Return how many."""
        cascading = self._cascading
        moved = 0
        while cascading and moved < limit:
            self._place(cascading.pop())
            moved += 1
        return moved

    def _fire_late(self, now_ms: int, limit: int, fired: list[T]) -> None:
        late = self._late
        while late and late[0] <= now_ms and len(fired) < limit:
            if late[0] not in self._groups or self._fire(late[0], limit, fired):
                heappop(late)

    def _fire(self, due_ms: int, limit: int, fired: list[T]) -> bool:
        """Fire a group's items until `fired` has `limit`. Return True if none remain."""
        group = self._groups[due_ms]
        count = limit - len(fired)
        if len(group) > count:
            fired += self._pop_first(due_ms, group, count)
            return False
        fired += group.values()
        # `_latest` may still refer to this group, and only its emptiness shows that it is removed.
        group.clear()
        del self._groups[due_ms]
        if due_ms == self._draining_ms:
            self._draining = iter(())
            self._draining_ms = None
        return True

    def _pop_first(self, due_ms: int, group: dict[Timer, T], count: int) -> list[T]:
        """Remove the first `count` items of a due time, in time independent of earlier calls."""
        first: list[T] = []
        while len(first) < count:
            timers: list[Timer] = []
            if due_ms == self._draining_ms:
                timers = list(islice(self._draining, count - len(first)))
            if not timers:
                # A dict's iterator steps over deleted entries, so a new one for each step would
                # take quadratic time. The copy stays valid while timers are inserted and cancelled.
                self._draining = iter(list(group))
                self._draining_ms = due_ms
            first += [group.pop(timer) for timer in timers if timer in group]
        return first

    def _sweep_late(self) -> None:
        """Drop stale numbers from the late heap once they are the majority."""
        # `cancel` leaves its due time in the heap, because removal from the middle costs O(n).
        if len(self._late) > 2 * len(self._groups) + _STALE_ENTRIES_ALLOWED:
            self._late = sorted({due_ms for due_ms in self._late if due_ms in self._groups})

    def _sweep_blocks(self) -> None:
        """Drop stale block numbers once they are the majority."""
        if len(self._block_numbers) > 2 * len(self._blocks) + _STALE_ENTRIES_ALLOWED:
            self._block_numbers = sorted(self._blocks)
