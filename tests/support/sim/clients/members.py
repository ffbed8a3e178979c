"""An operator who changes the members and the leader through the HTTP API.

Each change of the plan runs by itself, so changes overlap. Some are sent once and then abandoned.
"""

import asyncio
import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from support.sim.clients.base import Client, Environment
from support.sim.faults import Fault
from timeball.client import messages
from timeball.cluster.raft.members import Members

if TYPE_CHECKING:
    from support.sim.run import Simulation

MEMBERS = "/v1/cluster/members"
TIMEOUT_S = 6.0
"""Longer than a leader works on a change."""
IN_DOUBT_S = 15.0
"""How long a request without a response may still take effect."""
SETTLE_S = 30.0
"""How long after the last fault the members have to settle, not counting a saturated link."""


class MembersOperator(Client):
    """Makes the changes of a plan."""

    def __init__(self, run: Simulation, around: Environment) -> None:
        super().__init__(around, "members-operator", random.Random(f"{run.plan.seed}/members"))
        self._run = run
        self._machines = run.machines
        self._checker = run.machines.checker
        self._running = 0
        self._moves = 0

    def begin(self, fault: Fault, target: str | None) -> None:
        """Start a change. Without a `target`, it concerns any member."""

        async def change() -> None:
            self._checker.counts["overlapping requests"] += self._running > 0
            self._running += 1
            name = target or self.rng.choice(self._checker.current.names)
            await getattr(self, f"_{fault.kind}")(fault, name)
            self._running -= 1

        self.process.start(change())

    def _outside(self, delay_s: float, action: Callable[..., None], *arguments: Any) -> None:
        """Act on a machine, which is not a part of this client's process."""
        loop = self.around.loop
        loop.call_at_for(None, loop.time() + delay_s, action, *arguments)

    async def _add(self, fault: Fault, _name: str) -> None:
        machines, rng = self._machines, self.rng
        spare = [one for one in self._run.places.values() if not machines.may_be_member(one.name)]
        if not spare:
            return
        place = rng.choice(spare)
        name, node = place.name, place.settings.node(place.name)
        machines.prepare(place, keep_disk=rng.random() < 0.3)
        self._outside(rng.choice([0.0, 0.1, fault.for_ms / 1000]), machines.start, place)
        new = messages.NewMember(name=name, raft=str(node.raft), http=str(node.http))
        await self._request("POST", MEMBERS, new, lambda members: name in members)

    async def _remove(self, fault: Fault, name: str) -> None:
        machines, counts = self._machines, self._checker.counts
        if not machines.may_remove(name):
            return
        leads, up = self._run.places[name].leads, self._run.places[name].up
        machines.leaving.append(name)
        doubts = self.doubts
        path = f"{MEMBERS}/{name}" + self.rng.choice(["", "?lose_history=true"])
        machines.gave_up_history |= "lose_history" in path
        if await self._request("DELETE", path, None, lambda members: name not in members):
            counts["removed leaders"] += leads
            counts["removed dead nodes"] += not up
        self._outside(IN_DOUBT_S if self.doubts > doubts else 0.0, machines.leaving.remove, name)

    async def _remove_dead(self, fault: Fault, name: str) -> None:
        """The node returns after the fault's duration, whether or not it was removed."""
        crash = Fault(fault.at_ms, self.rng.choice(["kill", "power"]), name, "", fault.for_ms)
        self._outside(0.0, self._run.inject, crash)
        await asyncio.sleep(0.01)
        await self._remove(fault, name)

    async def _move(self, fault: Fault, name: str) -> None:
        self._moves += 1
        port = 8_000 + 2 * self._moves
        move = messages.MemberMove(raft=f"{name}:{port}", http=f"{name}:{port + 1}")

        def is_made(members: Members) -> bool:
            return any(node.raft == (name, port) for node in members.nodes)

        await self._request("PATCH", f"{MEMBERS}/{name}", move, is_made)

    async def _transfer(self, fault: Fault, name: str) -> None:
        transfer = messages.LeadershipTransfer(name)
        made = await self._request(
            "POST", "/v1/cluster/transfer", transfer, lambda members: name in members.voters
        )
        self._checker.counts["transfers"] += made

    async def _request(
        self, method: str, path: str, body: Any, is_made: Callable[[Members], bool]
    ) -> bool:
        """Return whether the request succeeded."""
        since = len(self._checker.sequence)
        retry_for_s = self.rng.choice([0.0, 8.0, 8.0])
        answer = await self.ask(
            method,
            path,
            body,
            kind=messages.Membership,
            retry_for_s=retry_for_s,
            timeout_s=TIMEOUT_S,
        )
        if isinstance(answer, messages.Problem):
            self.around.log("refused", method, path, answer.detail)
            self._checker.counts["refusals"] += 1
        elif answer is not None:
            self._checker.acknowledged(f"{method} {path}", since, is_made)
        return isinstance(answer, messages.Membership)

    async def settle(self) -> None:
        """Wait for the members to settle, and let the newest lead, so that it serves the audit."""
        loop = self.around.loop
        ends = loop.time() + SETTLE_S
        while loop.time() < ends:
            await asyncio.sleep(0.3)
            ends += 0.3 * self._run.network.is_saturated()
            newest = max(self._checker.current.nodes, key=lambda node: node.added_index).name
            if self._running or any(self._machines.unfinished()):
                continue
            if self._run.leader_name() == newest:
                return
            self.begin(Fault(0, "transfer"), newest)
        for violation in list(self._machines.unfinished()) or ["stuck: no transfer succeeds"]:
            self.around.violated(violation)
