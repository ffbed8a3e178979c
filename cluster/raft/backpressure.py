"""How group commit adapts to load: how fast new work drains, and the size of entries.

These are plain objects that are fed one measurement per entry and read no clock. Sizes are
in *slots*: an operation takes one slot per numbered item, and at least one.
"""

# Compiled with mypyc.

from typing import Final

from timeball.cluster.raft.config import MAX_ENTRY_WEIGHT, CommitSettings

_RATE_SMOOTHING: Final = 0.3
"""Weight of the latest entry in the moving average of the drain rate."""

_COST_SMOOTHING: Final = 0.2
"""Weight of the latest entry in the moving average of the apply time per slot."""

_CATCH_UP_FACTOR: Final = 5
"""Bounds the extra slots, so that expensive items do not block the event loop for long."""


class DrainRate:
    """Estimates how many slots of new work are committed per second while there is a backlog.

    The rate predicts how long a proposal submitted now would wait. Without it, a large burst would
    be admitted in full before its first proposal had waited long enough to signal congestion.
    """

    def __init__(self, settings: CommitSettings) -> None:
        self._max_wait_s: Final = float(settings.max_wait_s)
        self._valid_for_s: Final = float(settings.deadline_s)
        self.slots_per_s = 0.0
        self._measured_at = float("-inf")
        self._drained = 0
        """Slots of new work applied since `_applied_at`."""
        self._applied_at = float("-inf")
        self._backlogged = False
        """Whether the previous entry left new work in the queue."""

    def too_slow_for(self, waiting_slots: int, now: float) -> bool:
        """Return whether a recent estimate says this backlog takes longer than `max_wait_s`."""
        # An old estimate must expire, because only a backlog renews it, and this refuses backlogs.
        return (
            waiting_slots > self.slots_per_s * self._max_wait_s
            and now - self._measured_at < self._valid_for_s
        )

    def wait_s(self, waiting_slots: int) -> float:
        """Return how long this backlog takes by the latest estimate."""
        return waiting_slots / self.slots_per_s if self.slots_per_s else float("inf")

    def entry_applied(self, slots: int, backlogged: bool, share: float, now: float) -> None:
        """Record an applied entry.

        The time since the previous entry counts only if there was a backlog throughout: the last
        entry of a backlog holds what was left over, not what it could have held.

        Args:
            slots: The new work in the entry.
            backlogged: Whether the entry left new work in the queue.
            share: The slots of an entry that are reserved for new work.
            now: Monotonic time in seconds.
        """
        if self._backlogged:
            self._drained += slots
            took = now - self._applied_at
            if took > 0 and backlogged:
                rate = self._drained / took
                known = now - self._measured_at < self._valid_for_s
                if not known and self._drained < share:
                    # A large operation is waiting for its turn: measure over the next entry too.
                    return
                self.slots_per_s += (rate - self.slots_per_s) * (_RATE_SMOOTHING if known else 1)
                self._measured_at = now
        # Entries that are applied within one tick of the clock are measured together.
        if now > self._applied_at:
            self._applied_at = now
            self._drained = 0
        self._backlogged = backlogged

    def interrupt(self) -> None:
        """End the current measurement, because the queue was emptied without being committed."""
        self._backlogged = False


class EntrySizer:
    """Chooses the size of entries, so that applying one takes about `entry_apply_s` at most."""

    def __init__(self, settings: CommitSettings) -> None:
        self._max_slots: Final = settings.entry_weight
        self._min_slots: Final = min(settings.min_entry_weight, settings.entry_weight)
        self._target_s: Final = float(settings.entry_apply_s)
        self._catch_up_slots: Final = settings.catch_up_weight
        self._slot_s = 0.0
        """Apply time per slot."""
        self.slots = settings.entry_weight
        """The capacity of the next entry."""

    @property
    def extra_slots(self) -> int:
        """The slots beyond the capacity that only work in progress and sources may use."""
        # An item's id has room for only `MAX_ENTRY_WEIGHT` positions in its entry.
        return min(
            self._catch_up_slots, _CATCH_UP_FACTOR * self.slots, MAX_ENTRY_WEIGHT - self.slots
        )

    def entry_applied(self, slots: int, apply_s: float) -> None:
        """Record that an entry of `slots` took `apply_s` seconds to apply."""
        if slots < self._min_slots:
            return  # in a small entry, the fixed cost per entry would dominate
        slot_s = apply_s / slots
        self._slot_s += (slot_s - self._slot_s) * (_COST_SMOOTHING if self._slot_s else 1)
        if self._slot_s * self._max_slots > self._target_s:
            self.slots = max(self._min_slots, int(self._target_s / self._slot_s))
        else:
            self.slots = self._max_slots
