"""A suspended execution is delivered at its deadline, or as soon as it is woken."""

import pytest

from timeball.cluster.state.apply.durable_operations import children
from timeball.cluster.state.schema.durable import (
    CheckpointKind,
    CheckpointStatus,
    CheckpointWrite,
    Suspension,
)
from timeball.cluster.state.schema.operations import NewJob, SendMessage, Suspend, WriteCheckpoints


async def claimed_job(world) -> tuple[int, int, int]:
    name = await world.job()
    (grant,) = await world.claim()
    return *name, grant.token


async def suspended_job(world, kind, **fields) -> tuple[int, int]:
    hold = await claimed_job(world)
    write = WriteCheckpoints([CheckpointWrite(*hold, "a", kind, **fields)])
    await world.write(write, Suspend([Suspension(*hold, ("a",))]))
    return hold[:2]


async def test_sleep_is_delivered_at_its_millisecond_without_refused_claims(world):
    name = await suspended_job(world, CheckpointKind.SLEEP, delay_ms=30_000)
    claim = world.start_claim()
    await world.pass_ms(29_999)
    assert (claim.done(), world.dispatcher.live_leases, world.seen.refused) == (False, 0, 0)
    await world.pass_ms(1)
    assert len(claim.result()) == 1
    assert world.execution(name).table.checkpoints["a"].status is CheckpointStatus.DONE


@pytest.mark.parametrize("timeout_ms", [-1, 500, 86_400_000], ids=["never", "wheel", "far"])
async def test_woken_execution_is_delivered_at_once_and_only_once(world, timeout_ms):
    name = await suspended_job(world, CheckpointKind.RECEIVE, message="m", delay_ms=timeout_ms)
    first, second = world.start_claim(), world.start_claim()
    await world.pass_ms(100)
    await world.write(SendMessage(*name, "m", "1"))
    assert len(first.result()) == 1
    await world.pass_ms(1_000)
    assert not second.done()


async def test_execution_without_a_deadline_causes_no_work_also_for_a_new_leader(world):
    name = await suspended_job(world, CheckpointKind.RECEIVE, message="m")
    await world.lose_leadership()
    await world.lead(2)
    claim, entries = world.start_claim(), len(world.commit.entries)
    await world.pass_ms(20_000)
    assert (len(world.commit.entries), world.dispatcher.oldest_due_ms("q")) == (entries, None)
    await world.write(SendMessage(*name, "m", "1"))
    assert len(claim.result()) == 1


async def test_leader_writes_entries_until_all_children_are_cancelled(world, monkeypatch):
    monkeypatch.setattr(children, "CANCELS_PER_ENTRY", 2)
    hold, child = await claimed_job(world), NewJob("other", b"\xc0")
    calls = [CheckpointWrite(*hold, name, CheckpointKind.CALL, child=child) for name in "abcdefg"]
    await world.write(WriteCheckpoints(calls))
    await world.cancel_job(hold[0])
    assert world.state.queues["other"].cancelled == 7


async def test_checkpoints_count_toward_the_size_of_a_claim(world):
    holds = [await claimed_job(world) for _ in range(5)]
    writes = [CheckpointWrite(*hold, "a", value=bytes(600_000)) for hold in holds]
    await world.write(WriteCheckpoints(writes), Suspend([Suspension(*hold) for hold in holds]))
    assert [len(await world.claim(n=100)) for _ in range(3)] == [2, 2, 1]
