"""Operations that requests propose are written even if their clients disconnect."""

import asyncio

import pytest

from timeball.cluster.api.writes.proposals import Proposals
from timeball.cluster.dev.single_node_consensus import SingleNodeConsensus
from timeball.cluster.raft.config import CommitSettings
from timeball.cluster.raft.errors import NotLeader, Overloaded
from timeball.cluster.raft.group_commit import GroupCommit
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema.operations import CreateJobs, Fail, Failure, NewJob, encode_entry

CREATE = CreateJobs("", [NewJob("mail", b"\xc0")])


class Log:
    """A state that applies each proposal one loop iteration later."""

    def __init__(self) -> None:
        self.state = StateMachine()
        self.consensus = SingleNodeConsensus("a", self.state)
        self.took_ms: list[float] = []
        clock = asyncio.get_running_loop().time
        commit = GroupCommit(
            self.consensus,
            encode_entry,
            lambda: 1_000,
            CommitSettings(max_pending_bytes=1024 * 1024),
            last_log_time=lambda: self.state.log_time_ms,
            clock=clock,
        )
        self.proposals = Proposals(commit, clock, self.took_ms.append)


async def test_proposal_returns_its_result_and_records_its_latency() -> None:
    log = Log()
    await log.consensus.start()
    verdict = await log.proposals.propose(CREATE)
    assert len(verdict.jobs) == 1
    assert len(log.took_ms) == 1


async def test_abandoned_proposal_is_still_written() -> None:
    log = Log()
    await log.consensus.start()
    log.proposals.propose(CREATE).abandon()
    await log.proposals.propose(CreateJobs("", []))  # a later one: the first is applied by then
    assert "mail" in log.state.queues


async def test_failure_texts_count_toward_the_limit_on_pending_proposal_bytes() -> None:
    """A burst of proposals must hit the limit on pending bytes."""
    log = Log()
    await log.consensus.start()
    failures = Fail([Failure(1, 1, 1, "", "x" * 2_000, backtrace="y" * 8_000)] * 60)
    first = log.proposals.propose(failures)
    with pytest.raises(Overloaded):
        await log.proposals.propose(failures)
    assert len(await first) == 60


async def test_proposal_on_a_non_leader_raises_not_leader() -> None:
    with pytest.raises(NotLeader):
        await Log().proposals.propose(CREATE)
