"""The data structures of group commit: waiting proposals and entries in flight."""

# Compiled with mypyc.

import math
from collections import deque
from typing import Any

from timeball.cluster.raft.interface import Proposer


class Proposal:
    """A proposed operation and the waiter for its result."""

    __slots__ = ("deadline", "is_new_work", "is_rider", "op", "size", "slots", "waiter")

    def __init__(
        self, op: Any, slots: int, size: int, waiter: Proposer, deadline: float, is_new_work: bool
    ) -> None:
        self.op = op
        self.slots = slots
        self.size = size
        self.waiter = waiter
        self.deadline = deadline
        self.is_new_work = is_new_work
        self.is_rider = False
        """It only follows from another operation of its entry, and so is no sign of load."""


class ProposalQueue:
    """A FIFO queue of proposals that tracks their total slots and bytes."""

    def __init__(self) -> None:
        self.proposals: deque[Proposal] = deque()
        self.bytes = 0
        self.slots = 0

    def __len__(self) -> int:
        return len(self.proposals)

    @property
    def oldest(self) -> float:
        """The deadline of the oldest proposal."""
        return self.proposals[0].deadline if self.proposals else math.inf

    def join(self, proposal: Proposal, *, in_front: bool = False) -> None:
        if in_front:
            # Group commit returns what it took and could not write, and the order must be kept.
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

    def take(self, slots: int, free_bytes: int, *, alone: bool) -> tuple[list[Proposal], int]:
        """Dequeue the proposals that fit. Return them and the bytes that are still free.

        If the entry holds nothing else (`alone`), the first proposal is taken whatever its size.
        """
        chosen: list[Proposal] = []
        while self.proposals:
            proposal = self.proposals[0]
            # Nothing overtakes a proposal that does not fit, or small ones could starve it.
            if proposal.slots > slots and (chosen or not alone):
                break
            if proposal.size > free_bytes and (chosen or not alone):
                break  # encoding what cannot be written would only block the loop
            self.leave()
            if proposal.waiter.done():
                continue  # cancelled before it was written
            slots -= proposal.slots
            free_bytes -= proposal.size
            chosen.append(proposal)
        return chosen, free_bytes

    def reserved(self, slots: int, free_bytes: int, *, whole: bool) -> tuple[int, int]:
        """Return the slots and bytes to reserve in an entry, given this queue's share of each.

        With `whole`, reserve at least enough for the oldest proposal.
        """
        if not self.proposals:
            return 0, 0
        first = self.proposals[0]
        # A proposal cannot be split, so one that exceeds the share would never fit beside a busy
        # queue.
        min_slots, min_bytes = (first.slots, first.size) if whole else (0, 0)
        return max(min(self.slots, slots), min_slots), max(min(self.bytes, free_bytes), min_bytes)


class WrittenEntry:
    """An entry in flight."""

    def __init__(
        self, index: int, term: int, proposals: list[Proposal], slots: int, backlogged: bool
    ) -> None:
        """`slots` counts only new work; `backlogged` says whether more of it is waiting."""
        self.index = index
        self.term = term
        self.proposals = proposals
        # Group commit sizes later entries by the time that this weight took to apply.
        self.weight = sum([one.slots for one in proposals if not one.is_rider]) or 1
        """The slots of its proposals, without riders."""
        self.slots = slots
        self.backlogged = backlogged
        # Group commit detects congestion by how long the oldest write has waited.
        self.oldest = min([proposal.deadline for proposal in proposals])
        """The earliest deadline of its proposals."""
