"""The machines of a run while its members change: their files, and what they may suffer.

This is the part of an operator's work that needs no API. It sees the committed members directly.
"""

import random
from collections.abc import Iterator
from typing import TYPE_CHECKING

from msgspec.structs import replace

from support.sim.checks.members import MembersChecker
from support.sim.faults import Fault
from timeball.cluster.config import Address, NodeSettings
from timeball.cluster.config.address import parse_address
from timeball.cluster.raft.members import Members
from timeball.cluster.raft.observer import Applied, Observer
from timeball.cluster.raft.storage.metadata import VOTER, cluster_id

if TYPE_CHECKING:
    from support.sim.node import Place
    from support.sim.run import Simulation

TOLERANT = 3
"""The fewest voters that tolerate one emptied disk, or one clock that is wrong by years."""


class Machines:
    """Follows the members, and keeps the machines in line with them."""

    def __init__(self, run: Simulation) -> None:
        self._run = run
        self._rng = random.Random(f"{run.plan.seed}/machines")
        settings = run.places["n1"].settings
        self.checker = MembersChecker(settings.members(), run.violated)
        self.urls = self.checker.current.names
        """The nodes that clients try. It follows the members, like a DNS name."""
        self.leaving: list[str] = []
        """One name for each request for a removal that may still take effect."""
        self.interruptions: list[Fault] = []
        """Faults that wait for a leader to append a change."""
        self.gave_up_history = False
        """Whether a removal was allowed to lose history."""
        self._cluster_id = cluster_id(settings.name, self.urls)

    def pick(self, fault: Fault, other_than: str = "") -> str:
        """Choose a member or another running node, independently of all other faults."""
        places, members = self._run.places.values(), self.checker.current
        names = [place.name for place in places if place.up or place.name in members]
        names = [name for name in names if name != other_than] or names
        return random.Random(fault.at_ms).choice(names)

    # --- fault budgets -------------------------------------------------------------------------

    def tolerates_a_fault(self, *without: str) -> bool:
        """Whether enough voters stay, whichever of the changes in progress are committed."""
        gone = {*self.leaving, *without}
        return all(len({*one.voters} - gone) >= TOLERANT for one in self.checker.possible)

    def may_lose_disk(self, place: Place) -> bool:
        """Whether the other members have their data, and remain a majority."""
        others = [other for other in self._run.places.values() if other is not place]
        members = [other for other in others if self.may_be_member(other.name)]
        intact = not any(one.disk.rotten for one in others)
        return self.tolerates_a_fault() and intact and not any(m.disk.emptied for m in members)

    def may_remove(self, name: str) -> bool:
        """Whether the voters that stay tolerate the faults that have already happened."""
        voters = {voter for members in self.checker.possible for voter in members.voters}
        return self.tolerates_a_fault(name) or not any(
            place.jump_ms or place.disk.rotten or (place.disk.emptied and place.name in voters)
            for place in self._run.places.values()
        )

    def may_be_member(self, name: str) -> bool:
        return any(name in members for members in self.checker.possible)

    # --- files and processes -------------------------------------------------------------------

    def prepare(self, place: Place, *, keep_disk: bool = False) -> None:
        """Stop a machine, and make it ready to join. `keep_disk` is an operator's mistake."""
        self._run.kill(place)
        place.in_service = False
        if not keep_disk or place.disk.rotten:
            place.wipe(in_use=self.may_be_member(place.name))
        place.removed = False
        self._write_file(place)

    def start(self, place: Place) -> None:
        place.in_service = True
        place.start()

    def _write_file(self, place: Place) -> None:
        nodes = {place.name: place.settings.node(place.name)}
        for member in self.checker.current.nodes:
            addresses = Address(*member.raft), parse_address(member.http)
            nodes[member.name] = NodeSettings(member.name, *addresses)
        place.settings = replace(place.settings, nodes=tuple(nodes.values()))
        self._set_join(place)

    def _set_join(self, place: Place) -> None:
        place.settings = replace(place.settings, join=True, cluster_id=self._cluster_id)

    def _tend_soon(self) -> None:
        loop = self._run.loop
        loop.call_at_for(None, loop.time() + self._rng.choice([0.01, 0.3, 3.0]), self._tend)

    def _tend(self) -> None:
        """Restart the members that have moved, and replace disks that were turned away."""
        for member in self.checker.current.nodes:
            place = self._run.places[member.name]
            if place.removed:
                self._run.log("replaces disk", place.name)
                self.prepare(place)
                self.start(place)
            elif place.settings.members().get(place.name).raft != member.raft:
                self._run.log("moves", place.name, member.raft)
                self._write_file(place)
                if place.up:
                    self._run.kill(place)
                    place.start()

    # --- what the nodes report -----------------------------------------------------------------

    def on_members(self, name: str, latest: Members, committed: Members) -> None:
        run = self._run
        run.network.transfers.keep_only(name, latest.names)
        if self.checker.committed(name, committed):
            run.log("members", committed.index, *committed.names, "voters", *committed.voters)
            self.urls[:] = committed.names
            self._tend_soon()
            # A file without `join` is safe only if it lists a node that has its data.
            for place in list(run.places.values())[1 if run.plan.nodes > 1 else 0 :]:
                self._set_join(place)
        if self.checker.appended(latest):
            run.log("appends", name, latest.index, *latest.names, "voters", *latest.voters)
            if self.interruptions:
                fault = self.interruptions.pop()
                self.checker.counts["interrupted changes"] += 1
                fault = Fault(fault.at_ms, fault.other, name, "", fault.for_ms, fault.amount)
                run.loop.call_at_for(None, run.loop.time() + fault.amount, run.inject, fault)

    def on_installed(self, name: str, index: int, members: Members | None) -> None:
        self.checker.holds(name, index, members)
        self.checker.counts["snapshots with members installed"] += members is not None

    def on_removed(self, name: str, added_index: int) -> None:
        self.checker.stops(name, added_index)
        self._run.places[name].removed = True
        self._tend_soon()

    def unfinished(self) -> Iterator[str]:
        """Yield what must not last once all faults have ended, each as a violation."""
        current = self.checker.current
        self._tend()
        for place in self._run.places.values():
            member, node = current.get(place.name), place.joined
            if member is not None and not member.votes:
                yield f"promotion: {place.name} has no vote"
            if node is None:
                continue
            engine = node.group.consensus._engine
            own = engine.storage.metadata
            if member is not None and current.index and engine.members != current:
                yield f"members: {place.name} has not got the change at {current.index}"
            # A node learns of its removal from a member that it knows and reaches.
            reaches = any(peer in current and engine.connected(peer) for peer in engine.others)
            was_member = own.standing == VOTER or own.added_index
            if reaches and was_member and self.checker.is_removed(place.name, own.added_index):
                yield f"removed: {place.name} keeps running"


class MembersWitness(Observer):
    """Reports what one node process knows of the members."""

    def __init__(self, machines: Machines, place: Place) -> None:
        self._machines = machines
        self._place = place
        self._report = place.process.call_now

    @property
    def _engine(self):
        return self._place.node.group.consensus._engine

    def on_members(self, members: Members) -> None:
        committed = self._engine.member_tracker.committed
        self._report(self._machines.on_members, self._place.name, members, committed)

    def on_applied(self, index: int, term: int, entry: bytes, applied: Applied) -> None:
        disk = self._place.disk
        if disk.emptied and self._engine.membership.votes:
            self._report(setattr, disk, "emptied", False)
        if self._machines.checker.current.index:
            members = self._engine.storage.members_at(index)
            self._report(self._machines.checker.holds, self._place.name, index, members)
            if self._engine.leadership is not None and term == self._engine.term:
                self._report(self._machines.checker.leads, self._place.name, index)

    def on_installed(self, index: int) -> None:
        members = self._engine.storage.members_at(index)
        self._report(self._machines.on_installed, self._place.name, index, members)

    def on_removed(self, reason: str) -> None:
        added_index = self._engine.storage.metadata.added_index
        self._report(self._machines.on_removed, self._place.name, added_index)
