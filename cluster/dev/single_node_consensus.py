"""Consensus for a single in-memory node: an entry is applied in the next loop iteration.

It replaces `timeball.cluster.raft.consensus` with one member that leads from the start and has no
disk, peers or elections.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any, Literal

from timeball.cluster.raft.errors import ChangeRefused, NotLeader
from timeball.cluster.raft.interface import PeerStatus, StateMachine, Stats
from timeball.cluster.raft.members import ClusterMember, Members
from timeball.cluster.raft.observer import Observer

TERM = 1


class SingleNodeConsensus:
    """The only member of a cluster; see `timeball.cluster.raft.interface.Member`."""

    role: Literal["leader"] = "leader"
    term = TERM
    quorum_seen = True
    standing: Literal["voter"] = "voter"
    incarnation = 1
    obstacle = None
    apply_s = 0.0
    waiting_reads = 0
    room: Literal["plenty"] = "plenty"
    # 0 stands for "not measured", so no warning of a full disk is raised.
    free_bytes = 0
    cluster_id = founding_id = "in-memory"

    def __init__(self, name: str, machine: StateMachine) -> None:
        self.leader = name
        self.members = Members.first([ClusterMember(name, ("", 0))])
        self.leading_term: int | None = None
        self.applied_index = 0
        self.last_index = 0
        self.may_promote: Callable[[ClusterMember], bool] = lambda _: False
        self.stats = Stats()
        self.observe_fsync: list[Callable[[float], None]] = []
        self._machine = machine
        self._observers: list[Observer] = []
        self._written: deque[bytes] = deque()

    @property
    def commit_index(self) -> int:
        """Every appended entry is committed."""
        return self.last_index

    known_commit_index = commit_index

    def may_be_deposed(self) -> bool:
        return False

    def peers(self) -> list[PeerStatus]:
        return []

    def announce(self, report: bytes) -> None:
        """Do nothing, as there are no peers."""

    def _refuse_change(self, *_: Any, **__: Any) -> asyncio.Future[Members]:
        refused: asyncio.Future[Members] = asyncio.get_running_loop().create_future()
        reason = "an in-memory cluster has exactly one node; create a real one with `timeball init`"
        refused.set_exception(ChangeRefused(reason))
        return refused

    add_member = remove_member = move_member = transfer_leadership = _refuse_change

    def add_observer(self, observer: Observer) -> None:
        self._observers.append(observer)

    async def start(self) -> None:
        """Become the leader, until `stop`."""
        self.leading_term = TERM
        self.stats.leaderships += 1
        for observer in self._observers:
            observer.on_leadership(TERM)

    async def stop(self) -> None:
        """Step down. Entries that have not been applied are lost."""
        if self.leading_term is not None:
            self.leading_term = None
            self._written.clear()
            for observer in self._observers:
                observer.on_leadership(None)

    def halt(self, reason: str) -> None:
        for observer in self._observers:
            observer.on_halt(reason)

    def append(self, entry: bytes) -> int:
        if self.leading_term is None:
            raise NotLeader(None)
        self.last_index += 1
        self._written.append(entry)
        # As with Raft, the caller must have the index before the entry is applied.
        asyncio.get_running_loop().call_soon(self._apply)
        return self.last_index

    def announce_commit(self) -> None:
        """There is no follower."""

    def _apply(self) -> None:
        # `stop` has discarded the entry of this call.
        if not self._written:
            return
        entry = self._written.popleft()
        self.applied_index += 1
        applied = self._machine.apply(self.applied_index, entry)
        if applied.halt is not None:
            self.halt(applied.halt)
            raise AssertionError(f"the cluster has stopped itself: {applied.halt}")
        self.stats.entries_applied += 1
        for observer in self._observers:
            observer.on_applied(self.applied_index, TERM, entry, applied)

    def read(self, index: int, *, strong: bool) -> asyncio.Future[None]:  # noqa: ARG002
        """Complete at once: every entry is applied before its response is sent."""
        read: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        read.set_result(None)
        return read

    def take_snapshot(self) -> int:
        """Serialize the state and discard the result, as there is no disk."""
        for _ in self._machine.dump():
            pass
        self.stats.snapshots_taken += 1
        return self.applied_index

    def compact(self, index: int) -> bool:  # noqa: ARG002
        """There are no files."""
        return True
