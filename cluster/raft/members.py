"""The members of a cluster, as one immutable value.

The first members come from the configuration file. Every change is a log entry that holds the whole
new value, and a snapshot holds the value at its index. `core.changes` has the rules.

A cluster that never changes stores no members. Its id is derived from the first members' names
once, and then read from the disk.
"""

from collections.abc import Iterable
from functools import cached_property

import msgspec

MEMBERS_PREFIX = b"\xc1members"
"""Starts an encoded `Members`. No MessagePack value, so no other entry, starts with 0xC1."""


# These structs are stored and sent by position: add new fields at the end, with a default.
class ClusterMember(msgspec.Struct, frozen=True, array_like=True):
    """One member. Its addresses are those that others connect to."""

    name: str
    raft: tuple[str, int]
    http: str = ""
    """`HOST:PORT` of its API. Consensus only stores it."""
    votes: bool = True
    """False from its addition until the leader promotes it."""
    added_index: int = 0
    """The log index of the change that added it; 0 for one of the first members."""


class Removal(msgspec.Struct, frozen=True, array_like=True):
    """The latest removal of a name. It is kept when the name is added again."""

    name: str
    index: int
    at_ms: int
    """Epoch time. A certificate for the name is refused if it was issued before this."""


# `dict=True` gives `cached_property` a place to store `quorum`, which every commit reads.
class Members(msgspec.Struct, frozen=True, array_like=True, dict=True):
    """The members in name order, and the names that were removed."""

    nodes: tuple[ClusterMember, ...]
    removed: tuple[Removal, ...] = ()
    index: int = 0
    """The log index of the change that made this value; 0 if it comes from the file."""

    @classmethod
    def first(cls, nodes: Iterable[ClusterMember]) -> Members:
        """Return the members that a configuration file lists."""
        return cls(_by_name(nodes))

    def __contains__(self, name: object) -> bool:
        return any(node.name == name for node in self.nodes)

    def get(self, name: str) -> ClusterMember | None:
        return next((node for node in self.nodes if node.name == name), None)

    def removal(self, name: str) -> Removal | None:
        """Return the latest removal of this name, if any."""
        return next((removal for removal in self.removed if removal.name == name), None)

    @property
    def names(self) -> list[str]:
        return [node.name for node in self.nodes]

    @property
    def voters(self) -> list[str]:
        return [node.name for node in self.nodes if node.votes]

    @cached_property
    def quorum(self) -> int:
        """The size of a majority of the voters."""
        return len(self.voters) // 2 + 1

    def with_member(self, member: ClusterMember, index: int) -> Members:
        """Return the members after the change at `index` has added or replaced `member`."""
        others = [node for node in self.nodes if node.name != member.name]
        # A removal outlasts its name's return, so that the old disk and certificate stay refused.
        return Members(_by_name([*others, member]), self.removed, index)

    def without(self, name: str, index: int, at_ms: int) -> Members:
        """Return the members after the change at `index` has removed `name`."""
        nodes = tuple(node for node in self.nodes if node.name != name)
        earlier = [removal for removal in self.removed if removal.name != name]
        return Members(nodes, (*earlier, Removal(name, index, at_ms)), index)

    def encode(self) -> bytes:
        """Return the log entry, or the snapshot chunk, that holds this value."""
        return MEMBERS_PREFIX + msgspec.msgpack.encode(self)

    @classmethod
    def decode(cls, data: bytes) -> Members:
        return msgspec.msgpack.decode(data[len(MEMBERS_PREFIX) :], type=cls)


def _by_name(nodes: Iterable[ClusterMember]) -> tuple[ClusterMember, ...]:
    # Files may list the nodes in any order, but each node times its snapshots by its position.
    return tuple(sorted(nodes, key=lambda node: node.name))
