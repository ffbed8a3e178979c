"""Collects a node's problems, and exchanges them with its peers over the Raft connections.

Those connections work where HTTP does not. So every node knows the problems of all nodes, and who
can forward requests to whom. That has three effects:

- A new member gets its vote only when every live voter has reached it.
- A follower that does not reach the leader is not ready.
- A leader that some nodes do not reach hands over to a voter that more of them do reach.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator

import msgspec

from timeball.client.messages import NodeProblem, Severity, clip
from timeball.cluster.archive import room
from timeball.cluster.archive.interface import Archive
from timeball.cluster.derived.failures import MEMBER_LIST, DerivedViews
from timeball.cluster.health.awaited_tasks import AwaitedTasks
from timeball.cluster.health.probes import AddressProbe, Ask, ProbeTarget
from timeball.cluster.raft.errors import ConsensusError
from timeball.cluster.raft.interface import Member, PeerStatus, Replica
from timeball.cluster.raft.members import ClusterMember
from timeball.cluster.runtime.idle import IdlePacer

_log = logging.getLogger(__name__)

Found = tuple[str, Severity, str]
"""A problem's kind, severity and text. A node has at most one of each kind."""

PERIOD_S = 0.25
REPEAT_S = 5.0
"""An unchanged report is sent again this often, because a message may be lost."""
IN_TOUCH_S = 1.5
"""A member that has not responded to the leader for this long counts as unreachable."""
HANDOVER_PAUSE_S = 10.0
"""The time between a node's attempts to hand over, so that leadership cannot go round and round."""
MAX_TEXT = 1_000


class Report(msgspec.Struct, frozen=True):
    """What a node sends to its peers. A later release may add fields with defaults."""

    problems: tuple[NodeProblem, ...] = ()
    reached: dict[str, str] = {}
    """The URL at which it has found each peer."""
    failures: dict[str, str] = {}
    """Why it has not found each of these peers."""
    compacted_index: int = 0
    awaited: tuple[int, ...] = ()
    """See `AwaitedTasks`."""
    copies: tuple[str, ...] = ()
    """The paths of the copies of its data that no erase reaches."""


_decode = msgspec.msgpack.Decoder(Report).decode


class HealthMonitor:
    """One node's knowledge of the health of all nodes."""

    def __init__(self, name: str, replica: Replica, url: Callable[[str], str | None]) -> None:
        """`url` returns a member's base URL."""
        self.sources: list[Callable[[], Iterable[Found]]] = []
        """Each gives some of this node's current problems, and is called every `PERIOD_S`."""
        self.own_compacted_index: Callable[[], int] = lambda: 0
        self.own_copies: Callable[[], list[str]] = list
        self._copies: tuple[str, ...] = ()
        self.awaited_tasks = AwaitedTasks()
        self._name = name
        self._replica = replica
        self._url = url
        self._probes: dict[str, AddressProbe] = {}
        self._reports: dict[str, Report] = {}
        """The latest of each peer. It outlasts the connection: its problem may have stopped it."""
        self._running = False
        self._promotable: list[ClusterMember] = []
        self._announced = Report()
        self._repeat_at_s = self._hand_over_at_s = 0.0
        self._list_copies_at_s = 0.0
        # Peers count only a node that has sent a report, so it starts with an empty one.
        replica.announce(msgspec.msgpack.encode(self._announced))
        # A voter may become the leader, and the others must be able to forward requests to it.
        replica.may_promote = lambda member: member in self._promotable

    # Queries.

    def problems(self) -> list[NodeProblem]:
        found = [*self._own_problems()]
        members = self._replica.members
        for name in members.names:
            found += self._reports.get(name, Report()).problems
            if failure := self.address_failure(name):
                text = (
                    f"{failure}; check the network and the node's certificate, or correct the"
                    " address with `timeball cluster move`"
                )
                severity: Severity = "critical" if name in members.voters else "warning"
                found.append(NodeProblem(name, "http_address", severity, text))
        return found

    def compacted_index(self, name: str) -> int:
        """Return the latest compaction that a member is known to have completed, or 0."""
        if name == self._name:
            return self.own_compacted_index()
        return self._reports.get(name, Report()).compacted_index

    def copies(self) -> list[tuple[str, str]]:
        """Return the node and the path of each known copy of the data that no erase reaches."""
        found = [(self._name, path) for path in self.own_copies()]
        for name in self._replica.members.names:
            found += [(name, path) for path in self._reports.get(name, Report()).copies]
        return found

    def address_failure(self, name: str) -> str | None:
        """Say which nodes cannot reach a member over HTTP, and why; None if none has said so."""
        if not (failures := self._failures(name)):
            return None
        noun = "nodes" if len(failures) > 1 else "node"
        who = f"{noun} {', '.join(sorted(failures))}"
        return f"{who} cannot reach node {name} at {failures[min(failures)]}"

    def is_isolated(self, name: str) -> bool:
        """Whether some nodes have failed to reach a member over HTTP, and none has reached it."""
        reports = self._live_reports().values()
        return bool(self._failures(name)) and not any(name in one.reached for one in reports)

    def promotion_obstacle(self, name: str) -> str | None:
        """Say which voter has not reached a new member; None if all live ones have."""
        reports = self._live_reports()
        for voter in self._replica.members.voters:
            if voter in reports and reports[voter].reached.get(name) != self._url(name):
                waiting = f"node {voter} has not reached node {name} at both addresses yet"
                return self.address_failure(name) or waiting
        return None

    def forwarding_obstacle(self) -> str | None:
        """Say why this node cannot forward requests to the leader that it follows, if it cannot."""
        leader = self._replica.leader
        if not self._running or leader is None or leader == self._name or self.reaches(leader):
            return None
        failure = self._probes[leader].failure if leader in self._probes else None
        why = f"at {failure}" if failure else "until it has checked that node's address"
        return f"this node cannot forward requests to the leader, node {leader}, {why}"

    def reaches(self, name: str) -> bool:
        """Whether this node has found a peer at its HTTP address."""
        return name in self._probes and self._probes[name].reached

    def is_foreign(self, name: str) -> bool:
        """Whether something else responds at a peer's address. It must get no request or key."""
        return name in self._probes and self._probes[name].is_foreign

    def _failures(self, name: str) -> dict[str, str]:
        reports = self._live_reports().items()
        return {by: report.failures[name] for by, report in reports if name in report.failures}

    def _live_reports(self) -> dict[str, Report]:
        """Return what this node and each peer that is in touch have found about addresses."""
        probes = self._probes.items()
        reached = {name: probe.target.url for name, probe in probes if probe.reached}
        failures = {name: probe.failure for name, probe in probes if probe.failure}
        live = [peer for peer in self._replica.peers() if peer.report and _is_in_touch(peer)]
        reports = {peer.name: self._reports.get(peer.name, Report()) for peer in live}
        return {**reports, self._name: Report((), reached, failures)}

    def _own_problems(self) -> Iterator[NodeProblem]:
        for source in self.sources:
            for kind, severity, text in source():
                # An error may quote a path with lone surrogates, which MessagePack cannot encode.
                printable = clip(text, MAX_TEXT).encode(errors="replace").decode()
                yield NodeProblem(self._name, kind, severity, printable)

    # The loop.

    async def run(self, ask: Ask, views: DerivedViews, pacer: IdlePacer) -> None:
        """Probe and report until cancelled. `ask` sends a request to a node."""
        self._running = True
        try:
            while True:
                with views.guard(MEMBER_LIST, self._drop_failed_probes):
                    self._follow_peers(ask)
                    self._announce()
                    await self._hand_over()
                await pacer.sleep(PERIOD_S)
        except asyncio.CancelledError:
            for probe in self._probes.values():
                probe.stop()
            raise

    def _drop_failed_probes(self) -> None:
        self._probes = {name: probe for name, probe in self._probes.items() if not probe.error}

    def _follow_peers(self, ask: Ask) -> None:
        """Read the peers' reports, and keep one probe for each peer that is connected."""
        # A probe's task has no other reader. The caller's guard reports the bug and drops the
        # probe.
        for probe in self._probes.values():
            if probe.error is not None:
                raise probe.error
        peers = self._replica.peers()
        old = self._probes
        self._reports = {
            peer.name: _decode(peer.report) if peer.report else self._reports[peer.name]
            for peer in peers
            if peer.report or (peer.name in self._reports and not peer.connected)
        }
        self.awaited_tasks.of_peers = {x for one in self._reports.values() for x in one.awaited}
        self._probes = {}
        for peer in peers:
            if peer.connected and peer.incarnation and (url := self._url(peer.name)):
                target = ProbeTarget(url, peer.incarnation)
                is_same = peer.name in old and old[peer.name].target == target
                self._probes[peer.name] = (
                    old.pop(peer.name) if is_same else AddressProbe(target, ask)
                )
        for probe in old.values():
            probe.stop()
        new = [member for member in self._replica.members.nodes if not member.votes]
        self._promotable = [member for member in new if not self.promotion_obstacle(member.name)]

    def _announce(self) -> None:
        own = self._live_reports()[self._name]
        now_s = asyncio.get_running_loop().time()
        problems = tuple(self._own_problems())
        compacted = self.own_compacted_index()
        # This reads the disk, so it is done only now and then, and only for peers.
        if now_s >= self._list_copies_at_s and self._replica.peers():
            self._list_copies_at_s = now_s + REPEAT_S
            self._copies = tuple(self.own_copies())
        report = Report(
            problems=problems,
            reached=own.reached,
            failures=own.failures,
            compacted_index=compacted,
            awaited=self.awaited_tasks.own(),
            copies=self._copies,
        )
        if report != self._announced or now_s >= self._repeat_at_s:
            self._announced = report
            self._repeat_at_s = now_s + REPEAT_S
            self._replica.announce(msgspec.msgpack.encode(report))

    async def _hand_over(self) -> None:
        """If this node leads, yield to a voter to which more nodes can forward."""
        replica = self._replica
        now_s = asyncio.get_running_loop().time()
        if replica.role != "leader" or now_s < self._hand_over_at_s:
            return
        failures = self._failures(self._name)
        reports = self._live_reports().values()
        # While other nodes reach this one, the fault may be with those that do not.
        suspects = {} if self.is_isolated(self._name) else failures
        counts = {
            peer.name: sum(peer.name in report.reached for report in reports)
            for peer in replica.peers()
            if peer.name in replica.members.voters and peer.name not in suspects
            if _is_in_touch(peer)
        }
        best = max(counts, key=counts.__getitem__, default=None)
        # The right side counts the nodes that have not failed to reach this one. Only a strictly
        # better voter takes over, so that two nodes do not swap for ever.
        if failures and best and counts[best] > len(reports) - 1 - len(failures):
            self._hand_over_at_s = now_s + HANDOVER_PAUSE_S
            _log.warning("handing over to node %s: %s", best, self.address_failure(self._name))
            try:
                await replica.transfer_leadership(best)
            except ConsensusError as error:
                _log.warning("could not hand over to node %s: %s", best, error)


def _is_in_touch(peer: PeerStatus) -> bool:
    # Only the leader knows the age. On a follower, the connection alone decides.
    return peer.connected and (peer.last_response_age_s or 0) < IN_TOUCH_S


def storage_problems(member: Member, archive: Archive) -> Iterator[Found]:
    """Report a disk that is filling up, and what can no longer be written to it."""
    if member.room == "full":
        yield "disk_full", "critical", "its disk is full, so its journal has stopped: free space"
    elif member.room == "low":
        yield "disk_low", "warning", "it is low on disk space, so it does not lead: free space"
    if error := member.stats.snapshot_error:
        yield "snapshot", "warning", f"its latest snapshot failed, so its journal grows: {error}"
    if (status := archive.status()).state == "degraded":
        yield "archive", "warning", status.detail
    elif status.damaged_copy:
        yield "archive", "warning", status.damaged_copy
    if archive.fullness_pct >= room.WARNING_PCT:
        severity: Severity = "critical" if archive.full_queues else "warning"
        detail = room.describe(archive.fullness_pct, archive.largest_queue, archive.full_queues)
        yield "archive_full", severity, detail


def view_problems(views: DerivedViews) -> Iterator[Found]:
    """Report the derived views that have failed recently."""
    if texts := views.problems():
        yield "derived_view", "warning", "; ".join(texts)
