"""Feature levels in a cluster that is upgraded node by node.

Three virtual nodes run the real state machine, group commit and level upgrader. Patched tables
simulate a newer release with one more operation.
"""

import asyncio
from typing import Any

import msgspec
import pytest

from support.raft_harness import Cluster, Member, Puppet, virtual
from timeball.cluster.maintenance.upgrade import CHECK_INTERVAL_S, FeatureLevelUpgrader, level_check
from timeball.cluster.raft.config import CommitSettings
from timeball.cluster.raft.errors import Halted, LevelTooLow, NotLeader, OutcomeUnknown
from timeball.cluster.raft.group_commit import GroupCommit
from timeball.cluster.raft.observer import Observer
from timeball.cluster.raft.transport.messages import AppendReply
from timeball.cluster.state import machine as machine_module
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema import operations
from timeball.cluster.state.schema.feature_levels import SERVED_LEVEL, SUPPORTED_LEVEL
from timeball.cluster.state.schema.operations import (
    AnyOperation,
    CreateJobs,
    NewJob,
    Operation,
    encode_entry,
)

OLD, NEW = SERVED_LEVEL, SUPPORTED_LEVEL


class Tally(Operation, frozen=True, tag=200):
    """An operation of the newest level, which no release has."""

    LEVEL = NEW

    count: int


class EntryOfNext(msgspec.Struct, frozen=True, array_like=True, gc=False):
    log_time_ms: int
    operations: list[AnyOperation | Tally]


def tally(store: Any, operation: Tally) -> int:
    store.counters.duplicates += operation.count
    return store.counters.duplicates


@pytest.fixture(autouse=True)
def next_release(monkeypatch):
    monkeypatch.setitem(machine_module._RULES, Tally, tally)
    monkeypatch.setattr(operations, "_decoder", msgspec.msgpack.Decoder(EntryOfNext))


class _LeaderWork(Observer):
    """The part of a node's leader work that raises the feature level."""

    def __init__(self, keeper: FeatureLevelUpgrader) -> None:
        self._keeper = keeper

    def on_leadership(self, term):
        self._keeper.stop()
        if term is not None:
            self._keeper.start()

    def on_halt(self, reason):
        self._keeper.stop()


class Fleet(Cluster):
    """Nodes that each run a release, identified by its highest feature level."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        self.supports = dict.fromkeys("abc", OLD)
        self.commits: dict[str, GroupCommit] = {}

    def new_machine(self, name):
        return StateMachine(self.supports[name])

    def joined(self, member: Member) -> None:
        state, replica = member.machine, member.consensus
        commit = GroupCommit(
            replica,
            operations.encode_entry,
            lambda: 1_000 + round(self.loop.time() * 1000),
            CommitSettings(),
            last_log_time=lambda: state.log_time_ms,
            clock=self.loop.time,
            objection=level_check(state, replica),
        )
        self.commits[member.name] = commit
        keeper = FeatureLevelUpgrader(state, replica, commit.propose)
        replica.add_observer(_LeaderWork(keeper))

    async def restart(self, name: str, supports: int) -> None:
        """Restart a node with another release."""
        if self[name].up:
            self.kill(name)
        self.supports[name] = supports
        await self.start(name)
        await self.caught_up()

    async def caught_up(self) -> None:
        await self.settled()
        await asyncio.sleep(3 * CHECK_INTERVAL_S)
        await self.settled()

    async def ask(self, operation: Operation) -> Any:
        """Propose at the current leader, and retry if its leadership ends."""
        while True:
            leader = await self.elected()
            try:
                return await self.commits[leader.name].propose(operation)
            except NotLeader, OutcomeUnknown:
                await asyncio.sleep(0.1)

    def levels(self) -> set[int]:
        return {member.machine.level for member in self.members.values() if member.up}


def work(number: int) -> CreateJobs:
    return CreateJobs(f"r{number}", [NewJob("q", b"x" * 20)])


async def a_fleet(**settings: Any) -> Fleet:
    fleet = Fleet(**settings)
    await fleet.start(*"abc")
    await fleet.caught_up()
    return fleet


@virtual
async def test_feature_level_rises_only_when_the_last_member_is_upgraded():
    fleet = await a_fleet()
    for number, name in enumerate("abc"):
        assert fleet.levels() == {OLD}
        with pytest.raises(LevelTooLow):
            await fleet.ask(Tally(1))
        await fleet.ask(work(number))
        await fleet.restart(name, supports=NEW)
    assert fleet.levels() == {NEW}
    assert await fleet.ask(Tally(5)) == 5
    await fleet.settled()
    assert {member.machine.counters.created for member in fleet.members.values()} == {3}


@virtual
async def test_offline_member_keeps_the_feature_level_from_rising():
    fleet = await a_fleet()
    fleet.kill("c")
    await fleet.restart("a", supports=NEW)
    await fleet.restart("b", supports=NEW)
    assert fleet.levels() == {OLD}
    await fleet.restart("c", supports=NEW)
    assert fleet.levels() == {NEW}


@virtual
async def test_nodes_can_be_downgraded_and_fail_over_before_the_feature_level_rises():
    fleet = await a_fleet()
    await fleet.restart("a", supports=NEW)
    await fleet.restart("b", supports=NEW)
    for number, name in enumerate("abcabc"):
        await fleet.ask(work(number))
        await fleet.restart(name, supports=fleet.supports[name])  # leaders of either release
    for name in "ab":
        await fleet.restart(name, supports=OLD)
    await fleet.ask(work(99))
    await fleet.caught_up()
    assert fleet.levels() == {OLD}
    assert {member.machine.counters.created for member in fleet.members.values()} == {7}


async def upgraded(**settings: Any) -> Fleet:
    fleet = await a_fleet(**settings)
    for name in "abc":
        await fleet.restart(name, supports=NEW)
    assert fleet.levels() == {NEW}
    return fleet


@virtual
async def test_old_release_halts_when_it_replays_a_feature_level_raise():
    fleet = await upgraded()
    fleet.kill("c")
    await fleet.ask(Tally(1))
    fleet.supports["c"] = OLD
    await fleet.start("c")
    await fleet.wait(lambda: fleet["c"].consensus.halted)
    assert f"raises the cluster to feature level {NEW}; this release supports level {OLD}" in (
        fleet["c"].consensus.halted
    )
    assert fleet["c"].recorder.halts == [fleet["c"].consensus.halted]
    fleet.kill("c")
    await fleet.restart("c", supports=NEW)
    assert fleet.levels() == {NEW}


@virtual
async def test_old_release_does_not_start_from_a_snapshot_of_a_higher_feature_level():
    fleet = await upgraded()
    await fleet.snapshot("c")
    fleet.kill("c")
    fleet.supports["c"] = OLD
    with pytest.raises(
        Halted,
        match=f"cannot be loaded: the state is at feature level {NEW}; .* level {OLD}",
    ):
        await fleet.start("c")
    fleet["c"].disk.locked = False
    await fleet.restart("c", supports=NEW)
    assert fleet.levels() == {NEW}, "nothing was set aside as damaged"


@virtual
async def test_old_release_halts_on_receiving_a_snapshot_of_a_higher_feature_level():
    fleet = await upgraded(trailing_entries=5)
    fleet.kill("c")
    fleet["c"].disk.wipe()
    for number in range(20):
        await fleet.ask(work(number))
    await fleet.snapshot("a")
    await fleet.snapshot("b")
    fleet.supports["c"] = OLD
    await fleet.start("c")
    await fleet.wait(lambda: fleet["c"].consensus.halted)
    assert f"the leader's snapshot cannot be loaded: the state is at feature level {NEW};" in (
        fleet["c"].consensus.halted
    )


@virtual
async def test_leader_learns_feature_levels_from_replies_and_forgets_them_on_reconnect():
    puppet = await Puppet.start()
    term = await puppet.lead()
    reported = lambda: [peer.level for peer in puppet.consensus.peers()]  # noqa: E731
    assert reported() == [None, None]
    puppet.say("b", AppendReply(term, True, 1, level=3))
    puppet.say("c", AppendReply(term, False, 1, 1))
    assert reported() == [3, 1], "who tells no level is of the first"
    puppet.node.endpoint.receiver.on_disconnected("b")
    assert reported() == [None, 1]
    puppet.node.endpoint.receiver.on_connected("b")
    assert reported() == [None, 1]


@virtual
async def test_next_release_replays_an_old_journal_to_the_same_state():
    fleet = await a_fleet()
    for number in range(30):
        await fleet.ask(work(number))
    await fleet.settled()
    digest = fleet["a"].machine.digest()
    replayed = StateMachine(supported_level=NEW)
    for index, _, entry in fleet["a"].recorder.applied:
        assert replayed.apply(index, entry).halt is None
    assert replayed.digest() == digest
    assert replayed.apply(10_000, encode_entry(0, [])).halt is None
