"""The checker of snapshot transfers: data is sent again only if the follower lacks it."""

from collections.abc import Callable, Collection
from typing import Any

import msgspec

from timeball.cluster.raft.transport.messages import AppendReply, SnapshotChunk, SnapshotReply


class _Transfer(msgspec.Struct):
    identity: tuple[int, ...]
    sent: int = 0
    received: int = 0
    stalled: bool = False
    """Whether the follower has responded without progress, which may mean a loss."""


class TransferChecker:
    """Sees the consensus messages of a network."""

    def __init__(self, violated: Callable[[str], None]) -> None:
        self._violated = violated
        self._transfers: dict[tuple[str, str], _Transfer] = {}
        self._disks: dict[tuple[str, str], int] = {}

    def sent(self, source: str, target: str, connection: int, message: Any) -> None:
        if type(message) is not SnapshotChunk or not message.data:
            return
        identity = (connection, message.term, message.index)
        transfer = self._transfers.get((source, target))
        if transfer is None or transfer.identity != identity:
            transfer = self._transfers[source, target] = _Transfer(identity)
        if message.offset < transfer.sent and not transfer.stalled:
            self._violated(
                f"flow: {source} sends byte {message.offset} of snapshot {message.index} again,"
                f" which {target} has not reported missing"
            )
        transfer.sent = message.offset + len(message.data)

    def keep_only(self, source: str, members: Collection[str]) -> None:
        """A node that is removed and added again is a new member, even on the same connection."""
        for pair in [x for x in self._transfers if x[0] == source and x[1] not in members]:
            del self._transfers[pair]

    def arrived(self, source: str, target: str, message: Any) -> None:
        pair = target, source
        if type(message) in (AppendReply, SnapshotReply):
            if self._disks.get(pair, message.incarnation) != message.incarnation:
                self._transfers.pop(pair, None)  # progress never carries over to a new disk
            self._disks[pair] = message.incarnation
        transfer = self._transfers.get(pair)
        if transfer is not None and type(message) is SnapshotReply:
            transfer.stalled |= message.installed or message.received <= transfer.received
            transfer.received = message.received
