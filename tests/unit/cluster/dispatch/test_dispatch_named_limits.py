"""The leader delivers jobs with named limits fairly, and proposes no claim that is refused."""

import asyncio
import random

import pytest

from timeball.cluster.dispatch.claims.gatekeeper import RESERVATION_MS
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema import operations as op
from timeball.cluster.state.schema.definitions import Batch, Every, Options, Timetable
from timeball.cluster.state.schema.durable import CheckpointKind, CheckpointWrite, Suspension
from timeball.cluster.state.schema.named_limits import Allowance, LimitUse
from timeball.cluster.state.schema.settings import QueueChange, RateLimit

TEN_A_SECOND = RateLimit(10, 1_000, 0)


async def declare(world, name="api", places=0, rate=None):
    known = world.state.limits.definitions.get(name)
    await world.write(op.DeclareLimit(name, "", Allowance(places, rate), known and known.declared))


def api(cost=1, key=""):
    return LimitUse("api", key, cost)


def job(*uses, queue="q", task="", key="", **fields):
    return op.NewJob(queue, b"\xc0", options=Options(key, task=task, limits=uses), **fields)


def names(leases):
    return [lease.name()[:2] for lease in leases]


async def work(world, ms, queues=("q",), step_ms=50):
    """Run whatever is delivered for a time, and return (time since the start, execution)."""
    ran = []
    for at_ms in range(0, ms, step_ms):
        for queue in queues:
            for lease in await world.claim(queue, n=100):
                ran.append((at_ms, lease.name()[:2]))
                await world.succeed(lease)
        await world.pass_ms(step_ms)
    return ran


async def test_backlog_of_one_key_does_not_reach_the_ready_queue(world):
    await declare(world, places=2)
    backlog = await world.create(*[job(api(key="a"))] * 3_000)
    other = await world.create(job(api(key="b")))
    assert world.dispatcher._scheduler.ready.unblocked_depth("q") == 2
    assert sorted(names(await world.claim(n=9))) == backlog[:2] + other
    assert world.dispatcher.waiting_by_key("api") == {"a": 2_998}
    assert world.dispatcher.waiting_by_limit() == {"api": 2_998}
    assert world.dispatcher.waiting_for_limits("q") == world.dispatcher.ready_depth("q") == 2_998


async def test_waiting_claim_gets_a_job_as_soon_as_the_window_allows_it(world):
    await declare(world, rate=TEN_A_SECOND)
    await world.create(job(api(6)), job(api(6)))
    await world.claim(n=9)
    claim, entries = world.start_claim(), len(world.commit.entries)
    await world.pass_ms(1_009)
    assert (claim.done(), len(world.commit.entries)) == (False, entries)
    await world.pass_ms(1)
    assert len(claim.result()) == 1


async def test_claims_in_flight_count_against_a_limit(world):
    await declare(world, places=3, rate=TEN_A_SECOND)
    await world.create(*[job(api(key="a"))] * 5, *[job(api(4, "b"))] * 5)
    world.commit.stalled = True
    claims = [world.start_claim() for _ in range(8)]
    await world.settle()
    world.commit.stalled = False
    world.commit.commit()
    await world.settle()
    assert (sum(claim.done() for claim in claims), world.seen.refused) == (5, 0)


async def test_priorities_hold_between_limited_and_other_jobs(world):
    await declare(world, places=3)
    low = await world.create(job(api(), priority=1), *[job(priority=2)] * 3)
    high = await world.create(*[job(api(), priority=9)] * 2)
    assert names(await world.claim(n=2)) == high
    assert names(await world.claim(n=9))[-1] == low[0]


async def test_jobs_of_one_key_keep_their_order_across_tasks(world):
    await declare(world, places=1)
    holds = await world.create(*[job(api(key="a"), task=task) for task in "xxyxyyx"])
    assert [name for _, name in await work(world, 400)] == holds


async def test_cheap_jobs_do_not_starve_a_costly_one(world):
    await declare(world, rate=RateLimit(10, 1_000, 10))
    await world.create(job(api(5), task="cheap"))
    await world.claim()
    costly = await world.create(job(api(9), queue="other"))
    claim = world.start_claim("other")
    for _ in range(5):  # each would fit as it arrives, and use up what has drained
        await world.create(job(api(), task="cheap"))
        await work(world, 100, step_ms=100)
    assert names(claim.result()) == costly


async def test_keys_take_turns_at_a_limit_that_they_share(world):
    await declare(world, "tenant", places=9)
    await declare(world, rate=RateLimit(1, 100, 1))
    for tenant in "abc":
        await world.create(*[job(LimitUse("tenant", tenant), api())] * 30)
    ran = [world.execution(name).job.options.limits[0].key for _, name in await work(world, 1_200)]
    assert [ran.count(tenant) for tenant in "abc"] == [4, 4, 4]


async def test_job_that_waits_for_one_limit_keeps_nothing_of_another(world):
    await declare(world, places=1)
    await declare(world, "gpu", places=1)
    await world.create(job(LimitUse("gpu")))
    await world.claim()
    await world.create(job(api(), LimitUse("gpu")))
    single = await world.create(job(api()))
    assert names(await world.claim(n=9)) == single


async def test_key_keeps_its_turn_while_its_jobs_without_the_shared_limit_run(world):
    await declare(world, places=1)
    await declare(world, "tenant", places=5)
    mine = LimitUse("tenant", "mine")
    await world.create(*[job(api(), LimitUse("tenant", key)) for key in "abc" * 9])
    (running,) = await world.claim()
    (waiting,) = await world.create(job(api(), mine))
    served = []
    for _ in range(6):
        await world.create(job(mine, queue="light"))
        await world.succeed(*await world.claim("light"))
        await world.succeed(running)
        (running,) = await world.claim()
        served += names([running])
    assert waiting in served


async def test_job_with_two_busy_limits_is_not_starved(world):
    uses = LimitUse("a"), LimitUse("b")
    for use in uses:
        await declare(world, use.limit, places=1)
        await world.create(*[job(use)] * 20)
    running = await world.claim(n=9)
    (both,) = await world.create(job(*uses, priority=6))
    for _ in range(8):  # the two places are never free at the same time by themselves
        await world.succeed(running.pop(0))
        running += await world.claim(n=9)
        if both in names(running):
            break
    assert names(running) == [both]


async def test_queue_without_workers_takes_nothing_from_the_others(world):
    await declare(world, places=1)
    await world.create(job(api()))
    (lease,) = await world.claim()
    await world.create(*[job(api(), queue="idle", task=f"t{n}", priority=9) for n in range(9)])
    waiting = await world.create(job(api()))
    await world.succeed(lease)
    assert names(await world.claim()) == waiting


async def test_paused_queue_takes_nothing_from_the_others(world):
    await declare(world, places=1)
    await world.write(op.ConfigureQueue("paused", -1, QueueChange("paused")))
    await world.create(job(api()))
    (lease,) = await world.claim()
    world.start_claim("paused")
    *_, waiting = await world.create(job(api(), queue="paused"), job(api()))
    await world.succeed(lease)
    assert names(await world.claim()) == [waiting]


async def test_share_is_kept_for_a_worker_that_has_asked_in_vain_but_not_for_ever(world):
    await declare(world, places=1)
    await world.create(*[job(api(), queue="gone", task=task) for task in "xy"])
    (lease,) = await world.claim("gone", n=9)
    (waiting,) = await world.create(job(api()))
    await world.succeed(lease)
    claim = world.start_claim()
    await world.pass_ms(RESERVATION_MS - 1)
    assert [x.reason for x in world.dispatcher.limit_waits(world.execution(waiting))] == [
        "earlier_jobs"
    ]
    await world.pass_ms(1)
    assert names(claim.result()) == [waiting]


async def test_cost_that_no_longer_fits_blocks_no_other_job(world):
    await declare(world, rate=TEN_A_SECOND)
    costly, cheap = await world.create(job(api(11)), job(api()))
    assert names(await world.claim(n=9)) == [cheap]
    assert world.dispatcher.waiting_by_limit() == {"api": 1}
    await declare(world, rate=RateLimit(12, 1_000, 0))
    assert names(await world.claim(n=9)) == [costly]


async def test_declaring_a_limit_releases_its_keys_in_bounded_steps(world):
    await world.lead(2, step=10)
    await world.create(*[job(api(key=str(key))) for key in range(100)])
    assert world.dispatcher.waiting_by_limit() == {"api": 100}
    world.commit.propose(op.DeclareLimit("api", "", Allowance(1), None))
    world.commit._flush()
    assert world.dispatcher.waiting_for_limits("q") >= 90
    await world.settle()
    assert len(await world.claim(n=200)) == 100


async def test_jobs_are_leased_ahead_only_if_all_of_their_due_time_fit(world):
    await declare(world, rate=TEN_A_SECOND)
    claims = [world.start_claim() for _ in range(4)]
    early, _, urgent = await world.create(
        job(api(4), delay_ms=90), job(api(4), delay_ms=99), job(api(4), priority=9, delay_ms=99)
    )
    await world.pass_ms(89)
    assert [one.job.id for one in world.state.leased.values()] == [early[0]]
    await world.pass_ms(10)
    assert [names(claim.result()) for claim in claims if claim.done()] == [[early], [urgent]]
    assert world.seen.refused == 0
    await world.pass_ms(1_000)
    assert len(world.state.leased) == 2, "a cost counts from the due time"
    await world.pass_ms(1)
    assert len(world.state.leased) == 3


async def test_undelivered_lease_gives_its_cost_back(world):
    await declare(world, rate=TEN_A_SECOND)
    holds = await world.create(job(api(10)))
    world.dispatcher.release_unused(await world.claim())
    await world.settle()
    assert names(await world.claim()) == holds


async def acquire(world, lease, *uses):
    turn = world.dispatcher.has_turn(lease.execution, "q", uses)
    write = CheckpointWrite(*lease.name(), "q", CheckpointKind.ACQUIRE, uses=uses, has_turn=turn)
    return (await world.write(op.WriteCheckpoints([write])))[0][0].checkpoint.finished_ms > 0


async def test_running_lease_acquires_in_its_turn_between_other_jobs(world):
    await declare(world, places=1)
    _, earlier, _ = await world.create(job(api()), job(api()), job())
    running = await world.claim(n=9)
    holder, lease = sorted(running, key=lambda one: one.name())
    assert not await acquire(world, lease, api())
    await world.pass_ms(1)
    await world.create(job(api()))
    await world.succeed(holder)
    assert not await acquire(world, lease, api())
    (holder,) = await world.claim(n=9)
    assert names([holder]) == [earlier]
    await world.succeed(holder)
    assert await world.claim(n=9) == []
    assert await acquire(world, lease, api())
    await world.succeed(lease)
    assert len(await world.claim(n=9)) == 1


async def test_job_that_a_claim_waits_for_goes_before_a_later_acquire(world):
    await declare(world, rate=RateLimit(1, 1_000, 0))
    await world.create(job(api()))
    (lease,) = await world.claim()
    earlier = await world.create(job(api()))
    await world.pass_ms(1)
    assert not await acquire(world, lease, api())
    claim = world.start_claim()
    await world.pass_ms(1_100)
    assert names(claim.result()) == earlier


@pytest.mark.parametrize("timeout_ms", [300, 5_000])
async def test_suspended_acquire_is_delivered_when_it_fits_or_at_its_deadline(world, timeout_ms):
    await declare(world)
    await world.write(op.HoldLimit("api", "", delay_ms=700))
    await world.create(job())
    (lease,) = await world.claim()
    assert not await acquire(world, lease, api())
    sleep = CheckpointWrite(*lease.name(), "t", CheckpointKind.SLEEP, delay_ms=timeout_ms)
    await world.write(
        op.WriteCheckpoints([sleep]), op.Suspend([Suspension(*lease.name(), ("q", "t"))])
    )
    claim = world.start_claim()
    await world.pass_ms(min(timeout_ms, 700) - 1)
    assert not claim.done()
    await world.pass_ms(1)
    assert names(claim.result()) == names([lease])


@pytest.mark.parametrize("seed", range(6))
async def test_random_work_with_limits_drains_without_refusals_and_leaves_nothing(world, seed):
    rng, leases, term = random.Random(seed), [], 1
    waiting = []
    rates = [None, TEN_A_SECOND, RateLimit(20, 1_000, 5), RateLimit(3, 200, 0)]

    def uses():
        limits = rng.sample("abc", rng.choice([0, 1, 1, 2, 3]))
        return [LimitUse(name, rng.choice(["", "x", "y"]), rng.randrange(5)) for name in limits]

    await world.write(op.ConfigureQueue("q", -1, QueueChange(max_concurrency_per_key=1)))
    for _ in range(250):
        name, key, queue = rng.choice("abc"), rng.choice([None, "", "x"]), rng.choice("qr")
        leases += [x for one in waiting if one.done() and not one.exception() for x in one.result()]
        waiting = [one for one in waiting if not one.done()]
        leases = [one for one in leases if one.token in world.state.leased]
        match rng.choices(range(10), [6, 8, 6, 2, 1, 1, 1, 2, 3, 0.2])[0]:
            case 0:
                fields = {"task": rng.choice("st"), "key": rng.choice(["", "k"])}
                fields["delay_ms"] = rng.choice([0, 0, 30])
                waiting += [
                    world.start_claim(queue, n=2, wait_ms=50) for _ in range(rng.randrange(3))
                ]
                new = job(*uses(), queue=queue, priority=rng.choice([5, 5, 6]), **fields)
                await world.create(*[new] * rng.randint(1, 3))
            case 1:
                leases += await world.claim(
                    queue, n=rng.randint(1, 4), tasks=rng.choice(["s", None])
                )
            case 2 if leases:
                await rng.choice([world.succeed, world.succeed, world.release])(rng.choice(leases))
            case 3:
                await declare(world, name, rng.choice([0, 1, 3]), rng.choice(rates))
            case 4:
                await world.write(op.ConfigureLimit(name, key, paused=rng.random() < 0.3))
            case 5:
                await world.write(op.HoldLimit(name, key, delay_ms=300))
            case 6:
                pending = [
                    x for _, bucket in world.state.pending.upto(world.now_ms) for x in bucket
                ]
                await world.write(op.CancelJobs([x.job.id for x in pending if rng.random() < 0.1]))
            case 7 if leases and (wanted := uses()):
                lease = rng.choice(leases)
                if not await acquire(world, lease, *wanted) and rng.random() < 0.5:
                    await world.write(op.Suspend([Suspension(*lease.name(), ("q",))]))
            case 8:
                await world.pass_ms(rng.choice([1, 150, 1_100]))
            case 9:
                await world.lose_leadership()
                await world.lead(term := term + 1, step=rng.choice([3, 1_000]))
        pending = [one for _, bucket in world.state.pending.upto(world.now_ms) for one in bucket]
        due = [one for one in pending if one.due_ms <= world.now_ms]
        assert sum(map(world.dispatcher.ready_depth, "qr")) == len(due)
    await world.pass_ms(100)
    held = [(one.job.id, one.nominal_ms, token) for token, one in world.state.leased.items()]
    await world.write(op.Release(held))
    await asyncio.gather(*waiting, return_exceptions=True)
    for name in "abc":
        await declare(world, name, 2, RateLimit(40, 100, 0))
        await world.write(*[op.ConfigureLimit(name, key, reset=True) for key in (None, "", "x")])
    for _ in range(100):
        if world.state.pending:
            await work(world, 250, "qr", 250)
    assert (len(world.state.pending), world.seen.refused) == (0, 0)
    gates = world.dispatcher._scheduler.limits.gates
    assert not any(
        [gates.table.named, gates.table.keyed, gates._lanes, gates.tickets, gates.waiting]
    )
    assert gates.timers.next_expiry() is None
    assert world.dispatcher._scheduler.limits.limiter("r") is None


async def edit_during_a_retry(world, before, after):
    """Fail a run of a schedule, edit the schedule, and return the job's id."""
    hourly = Timetable((Every(3_600_000, world.now_ms),))
    new = op.NewJob("q", b"\x01", world.now_ms, timetable=hourly, options=before)
    ((job_id, _),) = await world.create(new)
    await world.pass_ms(10)
    (lease,) = await world.claim()
    await world.fail(lease, retry_after_ms=1_000)
    await world.write(op.UpdateJob(job_id, 0, op.Change(options=after)))
    return job_id


@pytest.mark.parametrize("uses", [(api(key="new"),), ()])
async def test_started_run_keeps_its_limits_when_its_schedule_is_edited(world, uses):
    await declare(world, places=1)
    job_id = await edit_during_a_retry(
        world, Options(limits=(api(key="old"),)), Options(limits=uses)
    )
    await world.create(job(api(key="old")))
    (rival,) = await world.claim()
    await world.pass_ms(2_000)
    assert (await world.claim(), world.dispatcher.waiting_by_key("api")) == ([], {"old": 1})
    await world.write(op.TriggerJob(job_id, ""))
    assert [lease.attempt for lease in await world.claim()] == [1]
    await world.succeed(rival)
    assert [lease.attempt for lease in await world.claim()] == [2]
    await world.create(job(api(key="old")))
    assert await world.claim() == []
    twin = StateMachine()
    twin.load(world.state.dump())
    assert (twin.digest(), twin.memory.used) == (world.state.digest(), world.state.memory.used)


async def test_started_run_keeps_its_batch_key_when_its_schedule_is_edited(world):
    old, new = (Options(task="t", batch=Batch(2, 60_000, key)) for key in ("old", "new"))
    await edit_during_a_retry(world, Options(task="t", batch=Batch(2, 0, "old")), new)
    await world.pass_ms(2_000)
    await world.create(op.NewJob("q", b"\x02", options=new))
    assert await world.claim(n=2) == []
    await world.create(op.NewJob("q", b"\x03", options=old))
    assert sorted(lease.attempt for lease in await world.claim(n=2)) == [1, 2]


@pytest.mark.parametrize("places", [1, 3])
async def test_free_concurrency_key_wakes_only_as_many_lanes_as_fit(world, places):
    await declare(world, places=9)
    await world.write(op.ConfigureQueue("q", -1, QueueChange(max_concurrency_per_key=places)))
    holds = await world.create(*[job(api(key=str(n % 20)), key="k") for n in range(30)])
    for first in range(0, 30, places):
        leases = await world.claim(n=99)
        assert names(leases) == holds[first : first + places]
        await world.write(op.Succeed([op.Success(*lease.name()) for lease in leases]))
        assert world.dispatcher._scheduler.ready.unblocked_depth("q") <= places


async def test_concurrency_key_passes_over_lanes_that_cannot_use_it(world):
    await declare(world, places=9)
    await world.write(op.ConfigureQueue("q", -1, QueueChange(max_concurrency_per_key=1)))
    holds = await world.create(*[job(api(key=key), key="k") for key in "abcde"])
    (first,) = await world.claim(n=9)
    await world.write(op.HoldLimit("api", "b", delay_ms=60_000))
    await world.succeed(first)
    await world.write(op.HoldLimit("api", "c", delay_ms=60_000))  # it is already offered
    assert names(await world.claim(n=9)) == [holds[3]]


async def test_lanes_stay_at_their_concurrency_key_while_a_shared_limit_is_closed(world):
    await declare(world, places=9)
    await declare(world, "shared", rate=RateLimit(1, 100, 0))
    await world.write(op.ConfigureQueue("q", -1, QueueChange(max_concurrency_per_key=1)))
    holds = await world.create(*[job(api(key=n), LimitUse("shared"), key="k") for n in "abcde"])
    await world.succeed(*await world.claim(n=9))
    assert world.dispatcher.waiting_by_limit() == {"shared": 1}
    assert [name for _, name in await work(world, 800)] == holds[1:]
