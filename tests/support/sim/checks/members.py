"""Checks changes of members: what nodes commit, which node leads, and that removed nodes stop.

What must hold:

- All nodes commit the same changes, each of one member.
- A node is added without a vote, and gets one. Only voters lead.
"""

from collections import Counter
from collections.abc import Callable

from timeball.cluster.raft.members import Members


class MembersChecker:
    """Builds the one sequence of committed members from what every node reports."""

    def __init__(self, first: Members, violated: Callable[[str], None]) -> None:
        self.sequence = [first]
        self.counts: Counter[str] = Counter()
        self._violated = violated
        self._appended: list[Members] = []
        """Changes that were seen in a log, and may still be committed."""

    @property
    def current(self) -> Members:
        return self.sequence[-1]

    @property
    def possible(self) -> list[Members]:
        """The members by which a present or future leader may count."""
        return [self.current, *self._appended]

    def at(self, index: int) -> Members:
        """Return the members as of a committed log index."""
        return next(members for members in reversed(self.sequence) if members.index <= index)

    def appended(self, members: Members) -> bool:
        """Note the latest members in a node's log. Return whether they are a new change."""
        is_new = members.index > self.current.index and members not in self._appended
        if is_new:
            self._appended.append(members)
        return is_new

    def committed(self, node: str, members: Members) -> bool:
        """Check the members that a node takes for committed. Return whether they are new."""
        if members.index <= self.current.index:
            self.holds(node, members.index, members)
            return False
        self._check_step(self.current, members)
        self.sequence.append(members)
        lost = [one for one in self._appended if one.index <= members.index and one != members]
        self.counts["truncated changes"] += len(lost)
        self._appended = [one for one in self._appended if one.index > members.index]
        return True

    def _check_step(self, old: Members, new: Members) -> None:
        """A change adds a non-voter, or promotes, moves or removes one member."""
        changed = {node.name for node in {*old.nodes} ^ {*new.nodes}}
        if len(changed) != 1:
            self._violated(f"members: one change leads from {_show(old)} to {_show(new)}")
            return
        (name,) = changed
        before, after = old.get(name), new.get(name)
        if after is None:
            self.counts["removals"] += 1
        elif before is None:
            self.counts["additions" if old.removal(name) is None else "names added again"] += 1
            if after.votes:
                self._violated(f"members: {name} is added with a vote at {new.index}")
        else:
            self.counts["promotions" if after.votes != before.votes else "moves"] += 1
            if before.votes and not after.votes:
                self._violated(f"members: {name} loses its vote at {new.index}")

    def holds(self, node: str, index: int, members: Members | None) -> None:
        """Check a node's members as of a committed index. Those of a file are not compared."""
        expected = self.at(index)
        stored = members if members is not None and members.index else None
        if stored != (expected if expected.index else None):
            self._violated(
                f"members: {node} has {_show(stored)} at {index}, others {_show(expected)}"
            )

    def leads(self, node: str, index: int) -> None:
        """Check that the leader that wrote a committed entry was a voter at that index."""
        if node not in self.at(index).voters:
            self._violated(f"removed: {node} leads at {index}, among {_show(self.at(index))}")

    def is_removed(self, node: str, added_index: int) -> bool:
        """Return whether a committed removal applies to a disk that was added at an index."""
        removal = self.current.removal(node)
        return removal is not None and removal.index > added_index

    def stops(self, node: str, added_index: int) -> None:
        """Check that a node which stops as removed was removed."""
        self.counts["removed nodes stopped"] += 1
        if not self.is_removed(node, added_index):
            self._violated(f"removed: {node} stops, but the members are {_show(self.current)}")

    def acknowledged(self, what: str, since: int, is_made: Callable[[Members], bool]) -> None:
        """Check a successful request that was sent when `sequence` had the length `since`."""
        if not any(map(is_made, self.sequence[since - 1 :])):
            self._violated(f"members: {what} succeeded, but was not committed")


def _show(members: Members | None) -> str:
    if members is None:
        return "no stored members"
    names = (node.name if node.votes else f"({node.name})" for node in members.nodes)
    return f"[{' '.join(names)}] of index {members.index}"
