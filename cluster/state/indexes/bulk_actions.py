"""The running bulk actions, and the latest that have ended."""

from __future__ import annotations

from collections.abc import Iterator

from timeball.cluster.state.model.sizes import string_bytes
from timeball.cluster.state.schema.bulk import MAX_KEPT, RUNNING, BulkAction

_RECORD_BYTES = 3_000


class BulkActions:
    """Bulk actions by id, oldest first."""

    def __init__(self) -> None:
        self._by_id: dict[int, BulkAction] = {}
        self.running: dict[int, BulkAction] = {}
        self.size = 0
        """Their bytes in the memory budget."""

    def __iter__(self) -> Iterator[BulkAction]:
        """Iterate over a copy, which later changes do not affect."""
        return iter(list(self._by_id.values()))

    def get(self, action_id: int) -> BulkAction | None:
        """Return an action; None if it never existed or has been forgotten."""
        return self._by_id.get(action_id)

    def put(self, action: BulkAction) -> None:
        """Store a new action, or the progress of a known one."""
        if action.id not in self._by_id:
            self.size += _size_of(action)
        self._by_id[action.id] = action
        if action.state == RUNNING:
            self.running[action.id] = action
        else:
            self.running.pop(action.id, None)
        if len(self._by_id) > MAX_KEPT:
            oldest = next(one for one in self._by_id if one not in self.running)
            self.size -= _size_of(self._by_id.pop(oldest))


def _size_of(action: BulkAction) -> int:
    return _RECORD_BYTES + sum(map(string_bytes, (action.request.filter, *action.request.scope)))
