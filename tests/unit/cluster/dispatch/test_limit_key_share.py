"""The keys of named limits stay within their share of the memory budget."""

import pytest

from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema import operations as op
from timeball.cluster.state.schema.definitions import Options
from timeball.cluster.state.schema.named_limits import Allowance, LimitUse
from timeball.cluster.state.schema.results import ChangeStatus
from timeball.cluster.state.schema.settings import Budget, RateLimit

BUDGET, HOUR_MS = 400_000, 3_600_000
DAILY = RateLimit(100, 24 * HOUR_MS, 0)


@pytest.fixture(autouse=True)
async def _small_cluster(world):
    await world.write(op.SetBudget(Budget(BUDGET)))
    for name in "daily", "other":
        await world.write(op.DeclareLimit(name, "", Allowance(0, DAILY), None))


def job(user, limit="daily", queue="q"):
    return op.NewJob(queue, b"\xc0", options=Options(limits=(LimitUse(limit, f"user-{user}"),)))


async def run(world, *jobs):
    """Create jobs, complete all that are delivered, and return how many those are."""
    await world.write(op.CreateJobs("", list(jobs)))
    count = 0
    while leases := await world.claim(n=1_000):
        await world.write(op.Succeed([op.Success(*lease.name()) for lease in leases]))
        count += len(leases)
    return count


async def fill(world):
    """Run jobs of new users until some do not run. Return the number of users that have run."""
    users = 0
    while (ran := await run(world, *map(job, range(users, users + 10)))) == 10:
        users += ran
        assert users < 1_000, "the keys are not bounded"
    return users + ran


def left_waiting(users):
    """Return how many jobs of the last step of `fill` have not run."""
    return 10 - users % 10


async def test_keys_of_a_daily_rate_stop_no_other_work(world):
    users = await fill(world)
    assert world.state.memory.free > BUDGET // 4
    assert 250 < users < 300
    assert await run(world, op.NewJob("q", b""), job(0), job(0, "other")) == 3
    (hold,) = await world.create(job("new"))
    waits = world.dispatcher.limit_waits(world.state.execution(*hold))
    assert [(one.key, one.reason) for one in waits] == [("user-new", "too_many_keys")]
    assert world.dispatcher.waiting_by_limit() == {"daily": left_waiting(users) + 1}
    assert world.seen.refused == 0
    loaded = StateMachine()
    loaded.load(list(world.state.dump()))
    assert (loaded.memory.used, loaded.limits.free_keys("daily")) == (world.state.memory.used, 0)


async def test_new_keys_start_in_order_as_others_run_out_in_an_idle_cluster(world):
    await world.write(op.ConfigureLimit("daily", None, -1, RateLimit(1, 10_000, 0)))
    await run(world, job("first"))
    await world.pass_ms(5_000)
    await fill(world)
    await world.lead(2)
    await world.create(job("unserved", queue="without-workers"))
    waiting = sorted(one.job.id for _, due in world.state.pending.upto(2**60) for one in due)
    await world.pass_ms(5_200)
    assert [lease.execution.job.id for lease in await world.claim(n=99)] == waiting[:1]
    await world.pass_ms(5_000)
    await run(world)
    assert world.dispatcher.ready_depth("q") == 0


@pytest.mark.parametrize(
    "remedy",
    [
        [op.SetBudget(Budget(2 * BUDGET))],
        [op.ConfigureLimit("daily", None, -1, RateLimit(0, 0, 0))],
        [op.DeleteLimit("daily"), op.DeclareLimit("daily", "", Allowance(0, DAILY), None)],
    ],
)
async def test_waiting_keys_start_once_an_operator_has_made_room(world, remedy):
    users = await fill(world)
    for operation in remedy:
        await world.write(operation)
    assert await run(world) == left_waiting(users)


async def test_acquire_of_a_new_key_waits_until_its_key_needs_no_memory(world):
    await fill(world)
    await world.create(op.NewJob("q", b""))
    (lease,) = await world.claim()
    request = lease.execution, "quota", job("new").options.limits
    assert not world.dispatcher.has_turn(*request)
    await world.write(op.ConfigureLimit("daily", "user-new", -1, RateLimit(0, 0, 0)))
    assert world.dispatcher.has_turn(*request)


async def test_upcoming_job_of_a_new_key_is_not_leased_ahead(world):
    await fill(world)
    claim = world.start_claim("later")
    await world.create(op.NewJob("later", b"", delay_ms=50, options=job("new").options))
    for _ in range(10):
        await world.pass_ms(10)
    assert not claim.done()


async def test_known_keys_stop_growing_and_lose_no_start(world):
    await fill(world)
    for _ in range(40):
        await world.pass_ms(1)
        assert await run(world, *map(job, range(30))) == 30
    limits = world.state.limits
    assert limits.counted_bytes < BUDGET // 4 + 9_000
    assert limits.usage("daily", "user-0", world.state.log_time_ms).used == 41


@pytest.mark.parametrize(
    "change",
    [
        lambda key: op.HoldLimit("daily", key, delay_ms=HOUR_MS),
        lambda key: op.ConfigureLimit("daily", key, 5),
        lambda key: op.ConfigureLimit("daily", key, paused=True),
    ],
)
async def test_holds_and_overrides_stop_no_other_work(world, change):
    statuses = await world.write(*[change(f"user-{number}") for number in range(450)])
    assert (statuses[100], statuses[-1]) == (ChangeStatus.CHANGED, ChangeStatus.NO_MEMORY)
    assert await run(world, op.NewJob("q", b""), job(0, "other")) == 2
