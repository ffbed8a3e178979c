"""The interface between consensus and the network that carries its messages."""

from typing import Protocol

from timeball.cluster.raft.members import Members
from timeball.cluster.raft.transport.messages import Message


class Receiver(Protocol):
    """The callbacks of a network. All are called from the event loop."""

    def on_message(self, peer: str, message: Message) -> None: ...

    # One large entry can occupy a slow link for longer than an election timeout. The follower
    # counts its parts as heartbeats.
    def on_receiving(self, peer: str) -> None:
        """Part of a message has arrived, and the rest is still in flight."""

    # The leader then forgets the peer's progress and feature level, and probes its log again.
    def on_connected(self, peer: str) -> None:
        """A connection to the peer is established. The peer may have restarted."""

    # A follower that loses its leader this way starts an election sooner.
    def on_disconnected(self, peer: str) -> None:
        """The last connection to the peer is gone."""


class Network(Protocol):
    """Carries messages between authenticated members.

    A message arrives at most once and may be lost. Order is kept within one connection.
    """

    async def start(self, receiver: Receiver) -> None: ...

    async def stop(self) -> None: ...

    def set_members(self, members: Members) -> None:
        """Connect to `members` from now on. It may be called before `start`."""

    # It never waits or queues for a connection, because Raft repeats whatever matters.
    def send(self, peer: str, message: Message) -> bool:
        """Send a message. Return False if it was dropped."""
