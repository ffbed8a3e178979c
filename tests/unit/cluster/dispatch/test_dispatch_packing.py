"""The leader packs a large backlog, and delivers it as if it had not."""

import random

import pytest
from msgspec.structs import replace

from timeball.cluster.dispatch.config import PackingSettings
from timeball.cluster.health.diagnosis import Diagnosis
from timeball.cluster.health.wait_causes import Cause
from timeball.cluster.state.apply.packing import MIN_OUT
from timeball.cluster.state.schema import operations as op
from timeball.cluster.state.schema.definitions import KeyRule, NewJob, Options, RetryPolicy
from timeball.cluster.state.schema.feature_levels import PACKING
from timeball.cluster.state.schema.named_limits import LimitUse
from timeball.cluster.state.schema.settings import Budget, QueueChange

HOUR_MS = 3_600_000
WINDOW = 40
SMALL = PackingSettings(budget_part=10**15, min_bytes=0, min_line=10, window=WINDOW, key_step=10)
JOB = NewJob("q", b"\xc0")


async def lead(world, term=2, packing=SMALL, **settings):
    await world.lose_leadership()
    await world.lead(term, packing=packing, **settings)


async def add(world, count, **fields):
    holds = await world.create(*[replace(JOB, **fields)] * count)
    await world.pass_ms(200)
    return holds


async def drain(world, n=10, **claim):
    """Run all that is due, and return the job ids in the order of their delivery."""
    ids = []
    while leases := await world.claim(n=n, **claim):
        ids += [one.execution.job.id for one in leases]
        items = [op.Success(x.execution.job.id, x.execution.nominal_ms, x.token) for x in leases]
        await world.write(op.Succeed(items))
    return ids


def delays(world):
    found = Diagnosis(world.state, world.dispatcher, world.now_ms).of_queue("q")
    return {one.cause: one.jobs for one in found}


async def test_a_small_backlog_is_never_packed_and_a_large_one_is(world):
    await lead(world, packing=PackingSettings())
    await world.write(op.SetBudget(Budget(200 * 2**20)))
    for _ in range(4):
        await add(world, 4_000, payload=bytes(50), delay_ms=HOUR_MS)
    await world.pass_ms(3_000)
    assert not world.state.packed.was_used
    await add(world, 2_000, payload=bytes(50), delay_ms=HOUR_MS)
    await world.pass_ms(3_000)
    assert world.state.packed.count == 18_000
    entries = world.commit.index
    await world.pass_ms(60_000)
    assert world.commit.index == entries, "an idle cluster writes nothing"


async def test_jobs_from_before_the_feature_level_are_packed_once_it_is_reached(world):
    world.state._store.level = PACKING - 1
    await lead(world)
    await add(world, 100, delay_ms=HOUR_MS)
    await world.pass_ms(3_000)
    assert not world.state.packed.was_used
    await world.write(op.RaiseLevel(PACKING - 1, PACKING))
    await world.pass_ms(3_000)
    assert world.state.packed.count == 100


async def test_a_tenant_for_each_job_forms_no_line(world):
    await lead(world)
    await world.create(*[replace(JOB, delay_ms=HOUR_MS, tenant=str(n)) for n in range(100)])
    await world.pass_ms(3_000)
    assert not world.state.packed.lines


async def test_packed_jobs_are_delivered_at_their_millisecond_also_by_a_new_leader(world):
    await lead(world)
    rng = random.Random(1)
    delays_ms = rng.sample(range(70_000, 130_000), 60)
    holds = await world.create(*[replace(JOB, delay_ms=one) for one in delays_ms])
    await world.pass_ms(1_000)
    assert world.state.packed.count == 60
    for term, (job_id, due_ms) in enumerate(sorted(holds, key=lambda one: one[1]), 3):
        claim = world.start_claim(wait_ms=HOUR_MS)
        if term % 10 == 0:
            await lead(world, term)
            assert claim.exception()
            claim = world.start_claim(wait_ms=HOUR_MS)
        await world.pass_ms(due_ms - world.now_ms - 1)
        assert not claim.done()
        await world.pass_ms(1)
        (lease,) = claim.result()
        assert lease.execution.job.id == job_id
        await world.succeed(lease)
    assert not world.state.packed.lines


@pytest.mark.parametrize("delay_ms", [0, 8_000])
async def test_priorities_and_turns_are_the_same_as_without_packing(world, delay_ms):
    rng = random.Random(2)
    jobs = [
        replace(
            JOB,
            delay_ms=delay_ms and delay_ms + rng.randrange(50),
            priority=rng.choice([5, 5, 7]),
            tenant=rng.choice(["", "ann", "ann", "bob"]),
        )
        for _ in range(1_500)
    ]
    orders = []
    for packs in (False, True):
        await lead(world, packing=replace(SMALL, far_ms=6_000), packs=packs)
        first, _ = (await world.create(*jobs))[0]
        await world.pass_ms(1_000)
        await world.pass_ms(delay_ms)
        assert (world.state.packed.count > 800) is packs
        assert world.dispatcher.ready_depth("q") == world.dispatcher.usable_slots("q") == 1_500
        orders.append([job_id - first for job_id in await drain(world)])
    assert len(orders[0]) == 1_500
    assert orders[1] == orders[0]


async def test_a_new_leader_fills_no_window_twice(world):
    await lead(world)
    await add(world, 500, delay_ms=70_000)
    await world.pass_ms(71_000)
    for term in (3, 4):
        await lead(world, term)
        assert len(world.state.pending) == WINDOW


async def test_a_new_leader_finds_a_window_without_examining_every_retry(world, monkeypatch):
    await lead(world)
    retry = RetryPolicy(initial_ms=HOUR_MS, max_ms=HOUR_MS, jitter_pct=0)
    await add(world, 400, delay_ms=70_000, retry=retry)
    await world.pass_ms(71_000)
    for _ in range(200):
        await world.fail(*await world.claim())
    examined = []
    may_pack = world.state.may_pack
    monkeypatch.setattr(world.state, "may_pack", lambda x: examined.append(x) or may_pack(x))
    waiting = len(world.state.pending)
    await lead(world, 3, packing=replace(SMALL, all_windows=100), packs=False)
    assert len(examined) <= 100
    assert len(world.state.pending) == waiting


async def test_a_job_that_is_made_due_passes_a_window_that_is_not_due_yet(world):
    await lead(world)
    holds = await add(world, 200, delay_ms=70_000)
    await world.pass_ms(68_000)
    assert len(world.state.pending) == WINDOW
    await world.write(op.UpdateJob(holds[-1][0], 0, op.Change(delay_ms=0)))
    assert await drain(world) == [holds[-1][0]]


async def test_a_job_that_is_packed_while_a_claim_has_it_is_delivered_once(world):
    await lead(world)
    job_id, _ = await world.job()
    world.commit.stalled = True
    packing = world.commit.propose(op.PackJobs([job_id]))
    await world.settle()
    claim = world.start_claim()
    await world.settle()
    world.commit.stalled = False
    world.commit.commit()
    await world.settle()
    assert packing.result() == 1
    (lease,) = claim.result()
    assert lease.execution is world.state.leased[lease.token]
    assert world.dispatcher.ready_depth("q") == 0


async def test_a_copy_of_a_packed_job_is_never_made_ready(world):
    await lead(world)
    holds = await add(world, 200)
    copy = world.execution(holds[-1])
    world.dispatcher.restore(world.dispatcher.withhold([copy]))
    assert world.dispatcher.ready_depth("q") == 200


async def test_a_packed_job_that_is_about_to_move_reaches_no_claim_when_it_is_unpacked(world):
    await lead(world)
    holds = await add(world, 200)
    withheld = world.dispatcher.withhold([world.execution(holds[-1])])
    assert await drain(world) == [job_id for job_id, _ in holds[:-1]]
    world.dispatcher.restore(withheld)
    assert await drain(world) == [holds[-1][0]]


async def test_packed_jobs_count_for_whatever_their_line_waits_for(world):
    await lead(world)
    await world.write(op.ConfigureLimit("api", None, 1))
    await add(world, 300, tenant="ann", options=Options(task="a", limits=(LimitUse("api", "k"),)))
    await add(world, 400, tenant="bob", options=Options(task="b"))
    await world.claim(tasks=["a"], lease_ms=HOUR_MS)
    await world.pass_ms(2_000)
    dispatcher = world.dispatcher
    assert world.state.packed.count > 400
    assert dispatcher.waiting_for_worker("q") == {"b": 400}
    assert (dispatcher.waiting_for_limits("q"), dispatcher.waiting_by_limit()) == (
        299,
        {"api": 299},
    )
    assert delays(world) == {Cause.UNKNOWN_TASK: 400, Cause.NAMED_LIMIT: 299}
    await world.write(op.SetTenantPaused("bob", True))
    assert dispatcher.ready_depth("q") == 299
    assert delays(world) == {Cause.TENANT_PAUSED: 400, Cause.NAMED_LIMIT: 299}


async def test_jobs_wait_packed_and_say_why_while_their_retries_have_no_room(world):
    await lead(world)
    retry = RetryPolicy(initial_ms=HOUR_MS, max_ms=HOUR_MS, jitter_pct=0)
    holds = await add(world, 300, delay_ms=70_000, retry=retry, options=Options(task="failing"))
    others = await add(world, 300, delay_ms=70_000, options=Options(task="other"))
    await world.write(op.ConfigureQueue("q", -1, QueueChange(max_bytes=1)))
    await world.pass_ms(71_000)
    while leases := await world.claim(tasks=["failing"]):
        await world.fail(*leases)
    assert await drain(world, tasks=["other"]) == [job_id for job_id, _ in others]
    assert delays(world) == {Cause.QUEUE_FULL: 300 - MIN_OUT}
    assert world.dispatcher.usable_slots("q") == 0
    diagnosis = Diagnosis(world.state, world.dispatcher, world.now_ms)
    reason = diagnosis.of_execution(world.execution(holds[-1])).describe()
    assert "the memory for started jobs of failing" in reason
    world.wall_offset_ms += HOUR_MS
    await world.pass_ms(1_000)
    assert sorted(await drain(world)) == [job_id for job_id, _ in holds]


async def test_a_line_without_room_lets_a_few_jobs_through_at_ever_longer_intervals(
    world,
):
    await lead(world)
    holds = await add(world, 300, delay_ms=70_000)
    await world.write(op.ConfigureQueue("q", -1, QueueChange(max_bytes=1)))
    await world.pass_ms(70_000)
    started = []  # none of them ends, as if each waited for a message from a later one
    beyond = []
    for wait_ms in (0, 6_000, 6_000, 12_000, 24_000, 12_000):
        await world.pass_ms(wait_ms)
        while leases := await world.claim(n=100, lease_ms=HOUR_MS):
            started += leases
        beyond.append(len(started) - MIN_OUT)
    assert beyond == [0, 4, 8, 12, 16, 16]
    items = [op.Success(x.execution.job.id, x.execution.nominal_ms, x.token) for x in started]
    await world.write(op.Succeed(items[-1:]))
    (following,) = await world.claim(n=100, lease_ms=HOUR_MS)
    assert following.execution.job.id == holds[len(started)][0]
    await world.write(op.Succeed(items[:1]))  # the line is beyond its room, and so shrinks
    assert not await world.claim()


async def test_packed_jobs_that_expire_are_skipped_without_a_worker(world):
    await lead(world)
    await add(world, 300, options=Options(expires_after_ms=5_000))
    assert world.state.packed.count
    await world.pass_ms(5_000)
    assert world.state.counters.skipped_expired == 300


async def test_keys_are_packed_and_an_idle_leader_sweeps_them_after_their_window(world):
    await lead(world)
    rule = KeyRule(60_000)
    await world.create(*[replace(JOB, idempotency_key=str(n), key_rule=rule) for n in range(3_000)])
    await world.pass_ms(59_000)
    keys = world.state.keys
    assert (keys.windowed, keys.packed.by_digest.count) == (0, 3_000)
    await world.pass_ms(4_000)
    assert keys.size == 0


async def test_a_packer_that_is_behind_hurries_long_before_memory_is_short(world):
    """A process keeps the memory of the objects that have piled up."""
    await lead(world, packing=replace(SMALL, step=50))
    await world.write(op.SetBudget(Budget(200 * 2**20)))
    await world.create(*[replace(JOB, delay_ms=HOUR_MS)] * 4_000)
    entries = world.commit.index
    await world.pass_ms(3_000)
    assert world.state.packed.count == 4_000
    assert world.commit.index - entries < 30
