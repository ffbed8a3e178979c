"""What group commit holds: proposals that wait for an entry, and entries in flight."""

# Compiled with mypyc.

from __future__ import annotations

import math
from collections import deque
from typing import Any

from timeball.cluster.raft.interface import Proposer


class Proposal:
    """A proposed operation and the waiter for its verdict."""

    __slots__ = ("deadline", "is_new_work", "op", "size", "slots", "waiter")

    def __init__(
        self, op: Any, slots: int, size: int, waiter: Proposer, deadline: float, is_new_work: bool
    ) -> None:
        self.op = op
        self.slots = slots
        """What it takes of an entry."""
        self.size = size
        self.waiter = waiter
        self.deadline = deadline
        self.is_new_work = is_new_work
        """Whether it is new work."""


class ProposalQueue:
    """Proposals that wait, first come first served."""

    __slots__ = ("bytes", "proposals", "slots")

    def __init__(self) -> None:
        self.proposals: deque[Proposal] = deque()
        self.bytes = 0
        self.slots = 0

    def __len__(self) -> int:
        return len(self.proposals)

    @property
    def oldest(self) -> float:
        """The deadline of what has waited longest."""
        return self.proposals[0].deadline if self.proposals else math.inf

    def join(self, proposal: Proposal, *, in_front: bool = False) -> None:
        if in_front:
            self.proposals.appendleft(proposal)
        else:
            self.proposals.append(proposal)
        self.bytes += proposal.size
        self.slots += proposal.slots

    def leave(self) -> Proposal:
        proposal = self.proposals.popleft()
        self.bytes -= proposal.size
        self.slots -= proposal.slots
        return proposal

    def reserved(self, slots: int, free_bytes: int, *, whole: bool) -> tuple[int, int]:
        """What is kept for it of an entry, if its share is so much room and so many bytes;
        `whole`: at least what has waited longest goes."""
        if not self.proposals:
            return 0, 0
        first = self.proposals[0]
        min_slots, min_bytes = (first.slots, first.size) if whole else (0, 0)
        return max(min(self.slots, slots), min_slots), max(min(self.bytes, free_bytes), min_bytes)


class WrittenEntry:
    """An entry in flight."""

    __slots__ = ("backlogged", "index", "oldest", "proposals", "slots", "term", "weight")

    def __init__(
        self, index: int, term: int, proposals: list[Proposal], slots: int, backlogged: bool
    ) -> None:
        """`slots` is what it took out of the queue of new work, and `backlogged` tells whether more
        was left there: the next entry follows as soon as it can."""
        self.index = index
        self.term = term
        self.proposals = proposals
        self.weight = sum([proposal.slots for proposal in proposals])
        """What it holds."""
        self.slots = slots
        self.backlogged = backlogged
        self.oldest = min([proposal.deadline for proposal in proposals])
        """The earliest deadline of what it holds."""
