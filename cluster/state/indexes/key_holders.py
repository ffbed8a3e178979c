"""The executions that hold their concurrency key while they wait, and what that leaves to others.

A key's limit always bounds its leases. A holder also counts while it is scheduled, so other jobs of
the key cannot begin before it ends. It lends its place to its descendants, because it may be
waiting for them. A descendant may hold the key in turn, against the others with the same lender.
So a holder and its descendants wait only for leases, or for holders that do not wait for them.

A dead letter stays a holder until it is replayed or purged. Its record may leave memory before
that, so its hold is stored by itself (`features.dead_holds`). It lends its place to its reaction
and to its workflow's clean-up steps. The hold also ends when its parent has handled the failure.
"""

from typing import Final, NamedTuple

from timeball.cluster.state.model.counts import add_count, discard_from, remove_from
from timeball.cluster.state.model.records import Execution, ExecutionState
from timeball.cluster.state.schema.feature_levels import KEY_RIGHTS

type _Identity = tuple[int, int]
type KeyRight = tuple[int, int] | None
"""What an execution's claim to its key rests on: `OWN`, the identity of its lender, or nothing."""
OWN: Final = (0, 0)
_DEAD_HOLD_BYTES: Final = 600


class DeadHold(NamedTuple):
    """The key that a dead letter holds."""

    queue: str
    key: str
    lender: KeyRight

    @property
    def size(self) -> int:
        return _DEAD_HOLD_BYTES + len(self.key.encode())


def key_right(execution: Execution, level: int = KEY_RIGHTS) -> KeyRight:
    """Return the right of a scheduled execution.

    Work that has begun and holds the overdraft must go on, because holders may wait for room. A job
    with `hold_key` never passes a holder, though: its replay waits like a new job.

    The leader files an execution under its right, so whatever changes the right must touch the
    execution. Only the state's rules pass `level`: earlier levels allow more than the leader needs.
    """
    table = execution.table
    if table is None:
        return None
    if table.holds_key:
        return OWN
    is_in_line = execution.job.options.hold_key and level >= KEY_RIGHTS
    return OWN if table.overdraws and execution.token and not is_in_line else table.key_lender


class KeyHolders:
    """The executions whose tables have `holds_key` set, and the dead letters that hold a key."""

    def __init__(self) -> None:
        self._by_key: dict[tuple[str, str], dict[_Identity, KeyRight]] = {}
        """By queue and key: the lender of each holder, by the holder's identity."""
        self._borrowers: dict[tuple[str, str], dict[Execution, _Identity]] = {}
        """By queue and key: the lender of each leased execution that has one."""
        self.dead: dict[_Identity, DeadHold] = {}
        self._dead_by_key: dict[tuple[str, str], dict[_Identity, KeyRight]] = {}
        """Apart from `_by_key`: they may stay for weeks, and can be part of no deadlock."""
        self.dead_size = 0
        self.dead_size_by_queue: dict[str, int] = {}
        self.freed: list[tuple[str, str]] = []
        """The queue and key of each dead letter's hold that the latest entry has ended."""

    @property
    def has_holders(self) -> bool:
        """Whether any unfinished execution holds a key."""
        return bool(self._by_key)

    def add(self, execution: Execution) -> None:
        """Let a scheduled execution that has a table hold its key."""
        job = execution.job
        table = execution.table
        assert table is not None
        table.holds_key = True
        holders = self._by_key.setdefault((job.queue, job.options.concurrency_key), {})
        holders[job.id, execution.nominal_ms] = table.key_lender

    def discard(self, execution: Execution) -> None:
        """End the hold of an execution that is leased or ends, if it has one."""
        job = execution.job
        table = execution.table
        if table is None or not table.holds_key:
            return
        table.holds_key = False
        name = (job.queue, job.options.concurrency_key)
        remove_from(self._by_key, name, (job.id, execution.nominal_ms))

    def add_dead(self, identity: _Identity, hold: DeadHold) -> None:
        self.dead[identity] = hold
        self._dead_by_key.setdefault((hold.queue, hold.key), {})[identity] = hold.lender
        self.dead_size += hold.size
        add_count(self.dead_size_by_queue, hold.queue, hold.size)

    def discard_dead(self, identity: _Identity) -> None:
        """End the hold of a dead letter, if it has one."""
        hold = self.dead.pop(identity, None)
        if hold is None:
            return
        remove_from(self._dead_by_key, (hold.queue, hold.key), identity)
        self.dead_size -= hold.size
        add_count(self.dead_size_by_queue, hold.queue, -hold.size)
        self.freed.append((hold.queue, hold.key))

    def dead_holders_of(self, queue: str, key: str) -> list[_Identity]:
        return list(self._dead_by_key.get((queue, key), ()))

    def replace_dead(self, identity: _Identity, execution: Execution) -> None:
        """Give a dead letter's hold to the new execution that takes its place, if it fits that."""
        job = execution.job
        name = (job.queue, job.options.concurrency_key)
        is_scheduled = execution.state is ExecutionState.SCHEDULED
        if is_scheduled and job.options.hold_key and identity in self._dead_by_key.get(name, ()):
            self.discard_dead(identity)
            self.add(execution)

    def add_lease(self, execution: Execution) -> None:
        """Note that an execution is leased. It may be using its lender's place."""
        job = execution.job
        table = execution.table
        if table is not None and table.key_lender is not None:
            name = (job.queue, job.options.concurrency_key)
            self._borrowers.setdefault(name, {})[execution] = table.key_lender

    def discard_lease(self, execution: Execution) -> None:
        name = (execution.job.queue, execution.job.options.concurrency_key)
        discard_from(self._borrowers, name, execution)

    def holders_in(self, queues: set[str]) -> list[_Identity]:
        """Return the unfinished holders in these queues, in the same order on every node."""
        groups = [holders for (queue, _), holders in self._by_key.items() if queue in queues]
        return sorted(one for holders in groups for one in holders)

    def holders_of(self, queue: str, key: str) -> list[_Identity]:
        """Return the same for one key."""
        return sorted(self._by_key.get((queue, key), ()))

    def rivals(self, queue: str, key: str, right: KeyRight) -> list[_Identity]:
        """Return the holders that count against an execution with this right."""
        holders = self._all_of(queue, key)
        # A holder (`OWN`) has a place already. If holders counted against each other, a lowered
        # limit would stop them all.
        if holders is None or right == OWN:
            return []
        # A lender that is leased or has ended holds nothing, so its borrowers count like any
        # others.
        lender = right if right in holders else None
        return [one for one, its in holders.items() if (its if its in holders else None) == lender]

    def capacity(self, queue: str, key: str, right: KeyRight, limit: int, leased: int) -> int:
        """Return how many executions with this right may be leased. It may be negative."""
        holders = self._all_of(queue, key)
        free = limit - leased
        if holders is None or right == OWN:
            return free
        rivals = self.rivals(queue, key, right)
        # A borrower uses its lender's place, so only that lender's other borrowers count against
        # it.
        if right in holders:
            return min(free, limit - len(rivals))
        # A place that a leased descendant uses is already counted in `leased`.
        in_use: set[_Identity] = set()
        for borrowed in self._borrowers.get((queue, key), {}).values():
            lender: KeyRight = borrowed
            # A lender may have borrowed the place itself, so the whole chain is in use.
            while lender is not None and lender not in in_use:
                in_use.add(lender)
                lender = holders.get(lender)
        return free - sum(one not in in_use for one in rivals)

    def _all_of(self, queue: str, key: str) -> dict[_Identity, KeyRight] | None:
        unfinished = self._by_key.get((queue, key))
        dead = self._dead_by_key.get((queue, key))
        if unfinished and dead:
            return unfinished | dead
        return unfinished or dead
