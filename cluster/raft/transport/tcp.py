"""The network of real clusters: keeps an authenticated `PeerConnection` to each member.

While two nodes have no connection, both dial with a short, jittered backoff, so one blocked
direction does no harm. A connection carries both directions. If there are two, both nodes prefer
the one dialled by the higher name. A new connection from the same dialler replaces the old one,
whose other end must be gone.

A node dials the members that it knows. It also accepts an authenticated node that it does not know,
since it may have missed that node's addition. A certificate from before its name's removal gets a
`RemovalNotice` and nothing else. Unauthenticated connections are limited in number, time and frame
size.
"""

import asyncio
import logging
import random
import secrets
from collections import defaultdict
from collections.abc import Callable, Mapping

from timeball import _names
from timeball.cluster.raft.config import MAX_PING_INTERVAL_S, MIN_SECRET_BYTES, RaftSettings
from timeball.cluster.raft.members import ClusterMember, Members
from timeball.cluster.raft.storage.metadata import foundings_agree, is_restored
from timeball.cluster.raft.transport.connection import PING, PeerConnection, encode
from timeball.cluster.raft.transport.handshake import (
    NONCE_BYTES,
    VERSION,
    Challenge,
    Hello,
    PeerRejected,
    Transcript,
)
from timeball.cluster.raft.transport.interface import Receiver
from timeball.cluster.raft.transport.messages import Message, RemovalNotice
from timeball.cluster.raft.transport.tls import PeerTls
from timeball.cluster.runtime.listeners import close_listeners

_logger = logging.getLogger(__name__)

_REJECTION_LOG_INTERVAL_S = 10.0
_MAX_LOGGED_REASONS = 5
"""Per interval, each reason is logged once, so that one noisy peer does not hide another."""


class TcpNetwork:
    """The `Network` of real clusters.

    Args:
        members: The addresses in the configuration file; this node listens on its own.
        on_rival: Called with the name of a peer from a grown cluster with this cluster's id and
            credentials. This node was then probably emptied, and has started a second cluster.
    """

    def __init__(
        self,
        name: str,
        members: Mapping[str, tuple[str, int]],
        cluster_id: str,
        secret: bytes,
        settings: RaftSettings,
        clock: Callable[[], float],
        rng: random.Random,
        founding: Callable[[], str] = lambda: "",
        tls: PeerTls | None = None,
        on_rival: Callable[[str], None] = lambda _peer: None,
    ) -> None:
        uses_secret = tls is None or tls.accepts_plain
        self.can_authenticate = not uses_secret or len(secret) >= MIN_SECRET_BYTES
        # A single node may run without a secret. `transcript` then admits no peer.
        if len(members) > 1 and not self.can_authenticate:
            raise ValueError(f"the cluster's secret must have at least {MIN_SECRET_BYTES} bytes")
        self.name = name
        self.settings = settings
        self.clock = clock
        self.tls = tls
        self.cluster_id = cluster_id
        self._configured = dict(members)
        self._members = Members.first(ClusterMember(*member) for member in members.items())
        self._on_rival = on_rival
        self._secret = secret
        self._founding = founding
        self._rng = rng
        self._receiver: Receiver | None = None
        self._server: asyncio.Server | None = None
        self._unauthenticated: dict[PeerConnection, None] = {}
        """Connections that are still in the handshake, oldest first."""
        self._connections: dict[str, dict[str, PeerConnection]] = defaultdict(dict)
        """Authenticated connections by peer, then by dialler."""
        self._disconnected: dict[str, asyncio.Event] = defaultdict(asyncio.Event)
        self._admitted = asyncio.Event()
        self._diallers: dict[str, asyncio.Task[None]] = {}
        self._message: Message | None = None
        """The last message sent. `_encoded` caches its encoding."""
        self._encoded = PING
        self._tasks: list[asyncio.Task[None]] = []
        self.dropped = 0
        """Messages dropped because there was no connection or its buffer was full."""
        self.refusals = 0
        """Connections closed for failed authentication, a protocol error or a timeout."""
        self._refusals_logged = 0
        self._next_log_at = float("-inf")
        self._logged_reasons: set[str] = set()

    async def start(self, receiver: Receiver) -> None:
        self._receiver = receiver
        host, port = self._configured[self.name]
        loop = asyncio.get_running_loop()
        self._server = await loop.create_server(lambda: PeerConnection(self, None), host, port)
        self._tasks.append(loop.create_task(self._keep_alive()))
        self._dial_members()

    def set_members(self, members: Members) -> None:
        self._members = members
        if self._tasks:
            self._dial_members()
        for connection in self._all():
            if not connection.closed:
                self._rejects(connection)

    def _dial_members(self) -> None:
        """Dial exactly the other members. Connections to former members are left to them."""
        peers = set(self._members.names) - {self.name}
        for peer in self._diallers.keys() - peers:
            self._diallers.pop(peer).cancel()
        self._tasks = [task for task in self._tasks if not task.done()]
        for peer in sorted(peers - self._diallers.keys()):
            self._diallers[peer] = asyncio.create_task(self._keep_dialling(peer))
            self._tasks.append(self._diallers[peer])

    async def stop(self) -> None:
        self._receiver = None
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._tasks.clear()
        self._diallers.clear()
        if self._server is not None:
            await close_listeners([self._server])
        for connection in self._all():
            connection.abort()
        await asyncio.sleep(0)  # aborted connections are closed in the next loop iteration

    def _all(self) -> list[PeerConnection]:
        known = [c for by_dialler in self._connections.values() for c in by_dialler.values()]
        return [*self._unauthenticated, *known]

    def send(self, peer: str, message: Message) -> bool:
        connection = self._preferred(peer)
        if message is not self._message:  # encode a broadcast only once
            self._encoded = encode(message)  # first: if it raises, the pair still matches
            self._message = message
        if connection is None or not connection.send(self._encoded):
            self.dropped += 1
            return False
        return True

    def _preferred(self, peer: str) -> PeerConnection | None:
        by_dialler = self._connections.get(peer)
        if not by_dialler:
            return None
        return by_dialler[max(by_dialler)]

    # Callbacks from connections.

    def admit(self, connection: PeerConnection) -> bool:
        """Return whether a new connection may start its handshake.

        Outgoing connections always may. At the limit of incoming ones, the oldest is closed: a real
        peer authenticates quickly, so idle connections cannot lock it out.
        """
        if self._receiver is None:
            self.refusals += 1
            return False
        if not connection.dials:
            waiting = [stranger for stranger in self._unauthenticated if not stranger.dials]
            if len(waiting) >= self.settings.max_unauthenticated:
                self.refused(waiting[0], "too many unauthenticated connections")
                waiting[0].abort()
                del self._unauthenticated[waiting[0]]
        self._unauthenticated[connection] = None
        self._admitted.set()
        return True

    def hello(self, peer: str) -> Hello:
        nonce = secrets.token_bytes(NONCE_BYTES)
        changed = self._members.index > 0
        return Hello(
            version=VERSION,
            cluster_id=self.cluster_id,
            founding=self._founding(),
            sender=self.name,
            receiver=peer,
            nonce=nonce,
            members_changed=changed,
        )

    def check_hello(self, hello: Hello) -> Hello:
        if hello.version != VERSION:
            raise PeerRejected(f"it uses protocol version {hello.version}, not {VERSION}")
        if hello.cluster_id != self.cluster_id:
            raise PeerRejected("its cluster name or node names differ from this configuration")
        # A rival passes here and is dealt with in `authenticated`. That halts this node, which an
        # unauthenticated `Hello` must not be able to do.
        if not foundings_agree(self._founding(), hello.founding) and not self._is_rival(hello):
            raise PeerRejected(
                f"the data of node {hello.sender!r} is from a different cluster with the same "
                "name, or was restored from a different backup; move aside the data directory "
                "that does not belong to this cluster"
            )
        if hello.receiver != self.name or not self._may_be_member(hello):
            raise PeerRejected("it is not a member, or it dialled the address of another node")
        return hello

    def _may_be_member(self, hello: Hello) -> bool:
        name = hello.sender
        members = self._members
        # A removed node may connect, because that is how it learns of its removal.
        known = name in members or members.removal(name) is not None
        return name != self.name and (known or hello.members_changed)

    def _is_rival(self, hello: Hello) -> bool:
        """Return whether a grown cluster counts this node, which has founded another, as its own.

        A restore founds another cluster on purpose.
        """
        founded_by_itself = not self._members.index and not is_restored(self._founding())
        return founded_by_itself and hello.members_changed and hello.sender not in self._members

    def _rejects(self, connection: PeerConnection) -> bool:
        """Close a connection whose certificate is older than its name's removal."""
        removal = None if connection.peer is None else self._members.removal(connection.peer)
        if removal is None or not connection.certified_before(removal.at_ms):
            return False
        self.refused(connection, "its certificate was issued before the node was removed")
        connection.close_with(RemovalNotice(0, removal.index, added_again=False))
        return True

    def transcript(self, hello: Hello, challenge: Challenge) -> Transcript:
        if len(self._secret) < MIN_SECRET_BYTES:
            raise PeerRejected("this node's configuration has no cluster secret")
        return Transcript(self._secret, hello, challenge.nonce)

    def authenticated(self, connection: PeerConnection, peer: str) -> None:
        if self._rejects(connection):
            return
        # Either the peer is a rival, or this node has learned its founders during the handshake.
        if not foundings_agree(self._founding(), connection.founding):
            connection.abort()
            if not self._members.index and peer not in self._members:
                self._on_rival(peer)
            return
        self._unauthenticated.pop(connection, None)
        by_dialler = self._connections[peer]
        dialler = connection.dialler
        assert dialler is not None
        old = by_dialler.pop(dialler, None)
        if old is not None:
            old.abort()
        if self._receiver is None:
            connection.abort()
            return
        known = bool(by_dialler)
        by_dialler[dialler] = connection
        # The peer may have restarted unnoticed, so the engine must forget what it knew of it.
        if old is not None and not known:
            self._receiver.on_disconnected(peer)
        if not known:
            self._receiver.on_connected(peer)

    def receive(self, peer: str, message: Message) -> None:
        if self._receiver is not None:
            self._receiver.on_message(peer, message)

    def receiving(self, peer: str) -> None:
        if self._receiver is not None:
            self._receiver.on_receiving(peer)

    def refused(self, connection: PeerConnection, reason: str) -> None:
        self.refusals += 1
        now = self.clock()
        if now >= self._next_log_at:
            self._next_log_at = now + _REJECTION_LOG_INTERVAL_S
            self._logged_reasons.clear()
        if reason in self._logged_reasons or len(self._logged_reasons) >= _MAX_LOGGED_REASONS:
            return  # a misconfigured peer redials several times a second
        self._logged_reasons.add(reason)
        others = self.refusals - self._refusals_logged - 1
        self._refusals_logged = self.refusals
        _logger.warning(
            "node %s: closed the Raft connection with %s: %s%s",
            self.name,
            connection,
            reason,
            f" ({others} similar messages suppressed)" if others else "",
        )

    def lost(self, connection: PeerConnection) -> None:
        self._unauthenticated.pop(connection, None)
        peer = connection.peer
        dialler = connection.dialler
        if peer is None or dialler is None:
            return
        by_dialler = self._connections[peer]
        # A connection that was replaced closes later, and must not remove its successor.
        if by_dialler.get(dialler) is connection:
            del by_dialler[dialler]
            self._disconnected[peer].set()
            if not by_dialler and self._receiver is not None:
                self._receiver.on_disconnected(peer)

    # Keeping connections.

    async def _keep_dialling(self, peer: str) -> None:
        """Dial the peer whenever there is no connection, resolving its host name each time.

        If the file gives another address than the members, the two are tried in turn. That lets a
        cluster find itself after a majority has moved while it was down.
        """
        low = wait = self.settings.redial_min_s
        use_file = False
        while True:
            if self._connections[peer]:
                wait = low
                use_file = False
                self._disconnected[peer].clear()
                await self._disconnected[peer].wait()
            else:
                member = self._members.get(peer)
                assert member is not None
                host, port = self._configured.get(peer, member.raft) if use_file else member.raft
                use_file = not use_file
                try:
                    await self._dial(peer, host, port)
                except OSError as error:
                    _logger.debug("node %s: cannot connect to node %s: %s", self.name, peer, error)
                else:
                    # `_dial` returns before the handshake, which gets this time to finish.
                    await asyncio.sleep(low)
                # An emptied first member must be reached before it starts a cluster of its own.
                eager = self._members.index and not member.added_index
                wait = min(2 * low if eager else self.settings.redial_max_s, wait * 2)
            await asyncio.sleep(wait * self._rng.uniform(0.5, 1.0))

    async def _dial(self, peer: str, host: str, port: int) -> None:
        """Connect to the first address of the host that works. Raises OSError."""
        loop = asyncio.get_running_loop()
        limit_s = self.settings.handshake_timeout_s
        addresses = await _names.resolve(host, port, limit_s)
        # Also if connecting succeeds: the address may have passed to another node.
        _names.expire(host, port)
        for info in addresses:
            try:
                async with asyncio.timeout(limit_s):
                    await loop.create_connection(
                        lambda: PeerConnection(self, peer), _names.numeric_host(info), port
                    )
                return
            except OSError:
                if info is addresses[-1]:
                    raise

    async def _keep_alive(self) -> None:
        """Ping idle connections; close dead ones and handshakes that take too long."""
        quiet = min(self.settings.idle_timeout_s / 4, MAX_PING_INTERVAL_S)
        while True:
            # A node without peers then has no timer that wakes it.
            if not self._all():
                self._admitted.clear()
                await self._admitted.wait()
            await asyncio.sleep(min(quiet, self.settings.handshake_timeout_s / 4))
            now = self.clock()
            for connection in self._all():
                if connection.peer is not None:
                    connection.ping_if_quiet(now, quiet)
                    overdue = now - connection.heard_at > self.settings.idle_timeout_s
                else:
                    overdue = now - connection.born_at > self.settings.handshake_timeout_s
                if overdue:
                    self.refused(connection, "timed out")
                    connection.abort()
