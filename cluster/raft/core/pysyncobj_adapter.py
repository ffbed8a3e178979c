"""The only module that imports pysyncobj or uses a private name of it.

Very little of pysyncobj 0.3.17 runs (decision 0002):

- its constructor, which connects the transport's callbacks to the handlers overridden here;
- its attributes, which hold the role, term, vote, leader, commit index and applied index;
- its helpers that set the role and the term;
- `doTick` and `destroy`, as entry points.

Elections, replication, commit, apply, snapshots, storage and transport are implemented in the other
modules of this package, because the library's versions can lose acknowledged writes. A contract
test pins the library's version, the hash of its source, and every private name used below.
"""

import _socket
import socket
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, NoReturn

from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.journal import Journal as LibraryJournal
from pysyncobj.node import Node
from pysyncobj.transport import Transport as LibraryTransport

from timeball.cluster.raft.interface import Role
from timeball.cluster.raft.storage.storage import Storage
from timeball.cluster.raft.transport.interface import Network, Receiver
from timeball.cluster.raft.transport.messages import Message

# Importing pysyncobj replaces these for the whole process, and its `inet_ntop` raises on Unix.
# That would break libraries such as psutil in a user's tests, where the node shares their process.
socket.inet_ntop = _socket.inet_ntop
socket.inet_pton = _socket.inet_pton

if TYPE_CHECKING:

    class _SyncObj:
        """The parts of the untyped base class that are used, so that subclasses are checked."""

        _SyncObj__raftState: int

        def __init__(self, node: Node, others: list[Node], **options: Any) -> None: ...
        def doTick(self) -> None: ...  # noqa: N802
        def destroy(self) -> None: ...
        def _SyncObj__setState(self, state: int) -> None: ...  # noqa: N802
        def _SyncObj__setCurrentTerm(self, term: int, vote: str | None) -> None: ...  # noqa: N802

else:
    _SyncObj = SyncObj

_ROLES: tuple[Role, Role, Role] = ("follower", "candidate", "leader")
"""Indexed by the library's role numbers."""


class _Nodes(dict[str, Node]):
    """The library's handle for each name. The library itself is given no peers."""

    def __missing__(self, name: str) -> Node:
        node = self[name] = Node(name)
        return node


class _Link(LibraryTransport):  # type: ignore[misc]
    """The library's transport interface, implemented on a `Network`."""

    def __init__(
        self, network: Network, nodes: Mapping[str, Node], on_receiving: Callable[[str], None]
    ) -> None:
        super().__init__(None, None, [])
        self.on_receiving = on_receiving
        self._network = network
        self._nodes = nodes

    def send(self, node: Node, message: Message) -> bool:
        return self._network.send(node.id, message)

    def on_message(self, peer: str, message: Message) -> None:
        self._onMessageReceived(self._nodes[peer], message)

    def on_connected(self, peer: str) -> None:
        self._onNodeConnected(self._nodes[peer])

    def on_disconnected(self, peer: str) -> None:
        self._onNodeDisconnected(self._nodes[peer])


class _Log(LibraryJournal):  # type: ignore[misc]
    """The library's journal interface, implemented on `Storage`: reads and votes only."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage

    def __getitem__(self, position: int) -> tuple[bytes, int, int]:
        log = self._storage.log
        index = range(log.base_index, log.last_index + 1)[position]
        term = log.term_at(index)
        assert term is not None
        return b"", index, term  # the library only needs the last index and term

    def __len__(self) -> int:
        return len(self._storage.log)

    def setCurrentTerm(self, term: int, vote: str | None) -> None:  # noqa: N802
        self._storage.save_vote(term, vote)

    def _destroy(self) -> None:
        self._storage.close()


class _NoPoller:
    """Replaces the library's poller: the event loop owns all sockets."""

    def poll(self, _timeout: float) -> None:
        return


class PySyncObjAdapter(_SyncObj, ABC):
    """Base class of `Engine`: a typed view of the Raft state that pysyncobj holds.

    The library's constructor reads every attribute and property of the object, so a subclass must
    set its own attributes before it calls `__init__`.
    """

    def __init__(
        self,
        name: str,
        storage: Storage,
        network: Network,
        on_receiving: Callable[[str], None],
    ) -> None:
        self._nodes = _Nodes()
        self._link = _Link(network, self._nodes, on_receiving)
        # With `autoTick` the library would start a thread, and with file names it would write
        # files.
        conf = SyncObjConf(
            autoTick=False, dynamicMembershipChange=False, fullDumpFile=None, journalFile=None
        )
        # The library takes no poller or journal as an argument, so its own are replaced afterwards.
        super().__init__(self._nodes[name], [], conf=conf, transport=self._link)
        self._poller = _NoPoller()
        self._SyncObj__needLoadDumpFile = False
        self._SyncObj__raftLog = _Log(storage)
        self._SyncObj__raftCurrentTerm = storage.metadata.term
        self._SyncObj__votedForNodeId = storage.metadata.vote

    # State.

    @property
    def role(self) -> Role:
        return _ROLES[self._SyncObj__raftState]

    @property
    def term(self) -> int:
        return self._SyncObj__raftCurrentTerm

    @property
    def vote(self) -> str | None:
        return self._SyncObj__votedForNodeId

    @property
    def leader(self) -> str | None:
        node = self._SyncObj__raftLeader
        return None if node is None else str(node.id)

    @property
    def commit_index(self) -> int:
        return self._SyncObj__raftCommitIndex

    @property
    def applied_index(self) -> int:
        return self._SyncObj__raftLastApplied

    def _set_role(self, role: Role, *, leader: str | None) -> None:
        self._SyncObj__setState(_ROLES.index(role))
        self._set_leader(leader)

    def _set_leader(self, leader: str | None) -> None:
        self._SyncObj__raftLeader: Node | None = None if leader is None else self._nodes[leader]

    def _set_term(self, term: int, vote: str | None) -> None:
        # The library stores this through `_Log`. That writes nothing, because `Engine.save_term`
        # has stored it first, so that a full disk leaves the term in memory unchanged.
        self._SyncObj__setCurrentTerm(term, vote)

    def _set_commit_index(self, index: int) -> None:
        self._SyncObj__raftCommitIndex: int = index

    def _set_applied_index(self, index: int) -> None:
        self._SyncObj__raftLastApplied: int = index

    # Entry points.

    @property
    def receiver(self) -> Receiver:
        """The object to pass to `Network.start`."""
        return self._link

    def send(self, peer: str, message: Message) -> None:
        """Send a message. It may be lost; the protocol retries."""
        self._link.send(self._nodes[peer], message)

    def tick(self) -> None:
        """Run the periodic work. Call it again after `Engine.next_tick_s`."""
        self.doTick()

    def close(self) -> None:
        """Release the library's resources and close the storage."""
        self.destroy()

    # Events, handled by the subclass.

    @abstractmethod
    def _on_tick(self) -> None: ...

    @abstractmethod
    def _on_message(self, peer: str, message: Message) -> None: ...

    @abstractmethod
    def _on_connected(self, peer: str) -> None: ...

    @abstractmethod
    def _on_disconnected(self, peer: str) -> None: ...

    def _onTick(self, timeToWait: float = 0.0) -> None:  # noqa: ARG002, N802, N803
        self._on_tick()

    # The library's handlers are private, so only their mangled names override them.
    def _SyncObj__onMessageReceived(self, node: Node, message: Message) -> None:  # noqa: N802
        self._on_message(node.id, message)

    def _SyncObj__onNodeConnected(self, node: Node) -> None:  # noqa: N802
        self._on_connected(node.id)

    def _SyncObj__onNodeDisconnected(self, node: Node) -> None:  # noqa: N802
        self._on_disconnected(node.id)

    # The library's own replication, apply and snapshot code must never run.

    def _disabled(self, *_arguments: object, **_keywords: object) -> NoReturn:
        raise AssertionError("this part of pysyncobj is replaced by Engine")

    _SyncObj__sendAppendEntries = _disabled
    _SyncObj__applyLogEntries = _disabled
    _SyncObj__tryLogCompaction = _disabled
    _SyncObj__loadDumpFile = _disabled
    _checkCommandsToApply = _disabled  # noqa: N815
    _applyCommand = _disabled  # noqa: N815
