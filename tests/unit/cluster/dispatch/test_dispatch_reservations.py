"""Reserved leases and a change of leader."""

from timeball.cluster.dispatch.dispatcher import ClaimRequest
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.attempts import Outcome
from timeball.cluster.state.model.records import ExecutionState
from timeball.cluster.state.schema.definitions import RetryPolicy


async def reserve(world, **options):
    await world.job(**options)
    request = ClaimRequest(
        queue="q", worker="w", request_id="", max_executions=1, wait_ms=1_000, lease_ms=10_000,
        prefetch=True,
    )  # fmt: skip
    claim = world.dispatcher.claim(request)
    await world.settle()
    [lease] = claim.result()
    return lease


def beat(world, lease, *, buffered):
    return world.dispatcher.heartbeat(*lease.name(), None, buffered)


async def test_reserved_lease_survives_a_snapshot_and_a_leader_change(world):
    lease = await reserve(world, timeout_ms=1_000, retry=RetryPolicy(1))
    restored = StateMachine()
    restored.load(world.state.dump())
    assert restored.execution(*lease.name()[:2]).latest.reserved
    await world.lose_leadership()
    await world.lead(2)
    await world.pass_ms(9_000)
    assert beat(world, lease, buffered=True).lease_remaining_ms == 10_000
    await world.pass_ms(9_000)
    assert lease.execution.state is ExecutionState.LEASED
    beat(world, lease, buffered=False)
    await world.settle()
    await world.pass_ms(1_000)
    assert lease.execution.state is ExecutionState.RUNNING
    await world.pass_ms(2)
    assert lease.execution.latest.outcome is Outcome.TIMED_OUT
