"""Dispatch with many queues, offers, sets of requirements and keys."""

from timeball.cluster.state.schema.definitions import Options
from timeball.cluster.state.schema.operations import Claim, ConfigureQueue, NewJob
from timeball.cluster.state.schema.settings import QueueChange


def job(queue="q", *, priority=5, **options):
    return NewJob(queue, b"\xc0", priority=priority, options=Options(**options))


async def test_empty_ready_queues_are_evicted_and_nonempty_ones_are_kept(world):
    await world.create(*(job(f"q{number}") for number in range(400)))
    claims = [world.start_claim(f"q{number}") for number in range(1, 400)]
    await world.settle()
    assert all(len(claim.result()) == 1 for claim in claims)
    assert len(world.dispatcher._scheduler.ready._queues) <= 256
    assert len(await world.claim("q0")) == 1


async def test_jobs_with_the_same_requirements_reach_every_waiting_capable_claim(world):
    others = [world.start_claim(offered=(f"host-{number}",)) for number in range(20)]
    capable = [world.start_claim(offered=("gpu", f"host-{number}")) for number in range(4)]
    await world.settle()
    await world.create(job(requires=("nobody",)))  # every claim is found to have no work
    holds = await world.create(*[job(requires=("gpu",))] * 3)
    granted = [claim.result()[0].execution.job.id for claim in capable[:3]]
    assert sorted(granted) == [job_id for job_id, _ in holds]
    assert not any(claim.done() for claim in (*others, capable[3]))


async def test_claims_that_match_many_requirement_sets_are_spread_over_entries(world):
    tags = [f"t{bit}" for bit in range(10)]
    sets = [tuple(tag for bit, tag in enumerate(tags) if n >> bit & 1) for n in range(1, 1_000)]
    # Claims that differ only in tags that no job requires would share one search.
    sets[:100] = [(f"worker-{number}",) for number in range(100)]
    claims = [world.start_claim(offered=(*tags, f"worker-{number}")) for number in range(100)]
    await world.settle()
    await world.create(*(job(requires=requires) for requires in sets))
    assert all(len(claim.result()) == 1 for claim in claims)
    assert max(sum(type(op) is Claim for op in entry) for entry in world.commit.entries) < 60


async def test_raising_the_per_key_limit_unblocks_keys_in_bounded_steps(world):
    await world.lead(2, step=10)
    await world.write(ConfigureQueue("q", -1, QueueChange(max_concurrency_per_key=1)))
    keys = [job(concurrency_key=f"k{number}") for number in range(100)]
    await world.create(*keys, *keys, job(priority=0))
    assert len(await world.claim(n=200)) == 101
    scheduler = world.dispatcher._scheduler
    assert scheduler.ready.held_in_lanes("q") == 100

    world.commit.propose(ConfigureQueue("q", -1, QueueChange(max_concurrency_per_key=2)))
    world.commit._flush()
    assert scheduler.ready.held_in_lanes("q") >= 90
    await world.settle()
    assert scheduler.ready.held_in_lanes("q") == 0
    assert len(await world.claim(n=200)) == 100


async def test_waiter_index_finds_another_worker_that_could_take_a_leased_execution(world):
    for number in range(20):
        world.start_claim(worker=f"w{number}", offered=("gpu", f"host-{number}"))
    await world.settle()
    line = world.dispatcher._scheduler.claims.waiters
    assert line.wants("q", (), "w0")
    assert line.wants("q", ("gpu", "host-7"), "w0")
    assert not line.wants("q", ("gpu", "host-7"), "w7")
    assert not line.wants("q", ("host-7", "host-8"), "w0")
