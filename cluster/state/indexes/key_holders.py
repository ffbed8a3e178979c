"""The executions that hold their concurrency key while they wait, and what that leaves to others.

A key's limit always bounds its leases. A holder also counts while it is scheduled, so other jobs of
the key cannot begin before it ends. It lends its place to its descendants, because it may be
waiting for them. A descendant may hold the key in turn, against the others with the same lender.
So a holder and its descendants wait only for leases, or for holders that do not wait for them.
"""

from __future__ import annotations

from itertools import islice
from typing import Final, TypeAlias

from timeball.cluster.state.model.records import Execution

KeyRight: TypeAlias = tuple[int, int] | None
"""What an execution's claim to its key rests on: `OWN`, the identity of its lender, or nothing."""
OWN: Final = (0, 0)


def key_right(execution: Execution) -> KeyRight:
    """Return the right of a scheduled execution.

    Work that has begun and holds the overdraft must go on, because holders may wait for room.
    """
    table = execution.table
    if table is None:
        return None
    return OWN if table.holds_key or (table.overdraws and execution.token) else table.key_lender


class KeyHolders:
    """The executions whose tables have `holds_key` set."""

    __slots__ = ("_by_key",)

    def __init__(self) -> None:
        self._by_key: dict[tuple[str, str], dict[tuple[int, int], KeyRight]] = {}
        """By queue and key: the lender of each holder, by the holder's identity."""

    def add(self, execution: Execution) -> None:
        """Let a scheduled execution that has a table hold its key."""
        job, table = execution.job, execution.table
        assert table is not None
        table.holds_key = True
        holders = self._by_key.setdefault((job.queue, job.options.concurrency_key), {})
        holders[job.id, execution.nominal_ms] = table.key_lender

    def discard(self, execution: Execution) -> None:
        """End the hold of an execution that is leased or ends, if it has one."""
        job, table = execution.job, execution.table
        if table is None or not table.holds_key:
            return
        table.holds_key = False
        name = (job.queue, job.options.concurrency_key)
        del self._by_key[name][job.id, execution.nominal_ms]
        if not self._by_key[name]:
            del self._by_key[name]

    def capacity(self, queue: str, key: str, right: KeyRight, limit: int, leased: int) -> int:
        """Return how many executions with this right may be leased. It may be negative."""
        holders, free = self._by_key.get((queue, key)), limit - leased
        if holders is None or right == OWN:
            return free
        lender = right if right in holders else None
        rivals = (one for one in holders.values() if (one if one in holders else None) == lender)
        count = len(list(islice(rivals, limit)))
        return free - count if lender is None else min(free, limit - count)
