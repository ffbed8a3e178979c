"""Keys take turns, and jobs without a key go first in, first out: with many keys and features."""

import gc
import inspect
import tracemalloc
from collections import Counter
from random import Random

import pytest

from support.fair_order import KEYLESS_SHARE, Due, FairOrder
from timeball.cluster.dispatch.claims.gatekeeper import RECHECK_MS, RESERVATION_MS
from timeball.cluster.dispatch.claims.queue_limits import QueueLimits
from timeball.cluster.state.schema import operations as op
from timeball.cluster.state.schema.definitions import Batch, Options
from timeball.cluster.state.schema.named_limits import Allowance, LimitUse
from timeball.cluster.state.schema.settings import QueueChange, RateLimit

API = (LimitUse("api"),)
CUSTOMERS = [f"customer-{number}" for number in range(2, 42)]
LONG_LEASE_MS = 3_600_000


async def declare(world, places=0, rate=None, name="api"):
    await world.write(op.DeclareLimit(name, "", Allowance(places, rate), None))


def job(key="", priority=5, queue="q", **options):
    chosen = Options(**options) if options else None
    return op.NewJob(queue, b"\xc0", partition_key=key, priority=priority, options=chosen)


async def run(world, count, slots=1, **claim):
    """Return the next jobs that a worker with these slots starts."""
    started = []
    while len(started) < count:
        waiting = world.start_claim(n=min(slots, count - len(started)), **claim)
        await world.settle()
        while not waiting.done():
            await world.pass_ms(100)
        assert waiting.result(), "no job came for a minute"
        for lease in waiting.result():
            started.append(lease.execution.job)
            await world.succeed(lease)
    return started


def keys_of(jobs):
    return [one.partition_key or one.options.concurrency_key for one in jobs]


def ids_of(holds):
    return [job_id for job_id, _ in holds]


SHARED = {
    "nothing": ({}, None),
    "places": ({"limits": API}, Allowance(1, None)),
    "few places": ({"limits": API}, Allowance(3, None)),
    "roomy limit": ({"limits": API}, Allowance(1_000, None)),
    "rate": ({"limits": API}, Allowance(0, RateLimit(10, 1_000, 0))),
    "rate with a burst": ({"limits": API}, Allowance(0, RateLimit(10, 1_000, 5))),
    "concurrency key": ({"concurrency_key": "database"}, None),
}


@pytest.mark.parametrize("shared", SHARED)
@pytest.mark.parametrize("tasks", [1, 7])
@pytest.mark.parametrize("slots", [1, 8])
@pytest.mark.parametrize("head_start", [0, 13])
async def test_flood_delays_each_other_customer_by_one_job(world, shared, tasks, slots, head_start):
    options, allowance = SHARED[shared]
    await world.write(op.ConfigureQueue("q", -1, QueueChange(max_concurrency_per_key=1)))
    if allowance is not None:
        await world.write(op.DeclareLimit("api", "", allowance, None))
    flood = await world.create(*[job("flood", task=f"t{n % tasks}", **options) for n in range(300)])
    earlier = await run(world, head_start, slots)
    await world.create(*[job(key, task="t0", **options) for key in CUSTOMERS])
    started = await run(world, len(CUSTOMERS) + 1, slots)
    assert sorted(keys_of(started)) == sorted([*CUSTOMERS, "flood"])
    started = earlier + started + await run(world, 20, slots)
    of_flood = [one.id for one in started if one.partition_key == "flood"]
    assert of_flood == ids_of(flood)[: len(of_flood)]
    assert world.seen.refused == 0


@pytest.mark.parametrize("shared", SHARED)
async def test_several_floods_get_equal_parts_whatever_their_tasks(world, shared):
    options, allowance = SHARED[shared]
    await world.write(op.ConfigureQueue("q", -1, QueueChange(max_concurrency_per_key=1)))
    if allowance is not None:
        await world.write(op.DeclareLimit("api", "", allowance, None))
    for key, tasks in {"a": 1, "b": 30, "c": 4}.items():
        await world.create(*[job(key, task=f"t{n % tasks}", **options) for n in range(60)])
    started = keys_of(await run(world, 90, slots=5))
    assert all(sorted(started[at : at + 3]) == ["a", "b", "c"] for at in range(0, 90, 3)), started


async def test_flood_that_requires_a_tag_takes_turns_and_keeps_its_order(world):
    flood = await world.create(*[job("flood", requires=("gpu",) * (n % 5 > 0)) for n in range(300)])
    await world.create(*[job(key) for key in CUSTOMERS])
    started = await run(world, 60, offered=["gpu"])
    assert keys_of(started)[:41] == ["flood", *CUSTOMERS]
    assert [one.id for one in started if one.partition_key == "flood"] == ids_of(flood)[:20]


async def test_workers_of_one_task_do_not_starve_a_keys_jobs_of_another(world):
    await world.create(*[job("a", task="fast")] * 50)
    await world.create(*[job(key, task="slow") for key in "ab" * 5])
    started = []
    for _ in range(6):
        await run(world, 3, tasks=["fast"])
        started += keys_of(await run(world, 1, tasks=["slow"]))
    assert started == list("ababab")


async def test_busy_accounts_that_hold_their_keys_do_not_delay_new_ones(world):
    await world.write(op.ConfigureQueue("q", -1, QueueChange(max_concurrency_per_key=1)))
    busy = [job(concurrency_key=f"busy-{n}", hold_key=True) for n in range(20)]
    await world.create(*busy * 30)
    await run(world, 50, slots=30)
    await world.create(*[job(concurrency_key=key, hold_key=True) for key in CUSTOMERS])
    started = Counter(keys_of(await run(world, 60)))
    assert set(started.values()) == {1}


async def test_jobs_that_hold_one_key_keep_their_order_across_partitions(world):
    await world.write(op.ConfigureQueue("q", -1, QueueChange(max_concurrency_per_key=1)))
    holds = await world.create(*[job(key, concurrency_key="k", hold_key=True) for key in "aaabcab"])
    assert [one.id for one in await run(world, 7, slots=3)] == ids_of(holds)


async def test_priority_goes_before_turns(world):
    await world.create(*[job(key) for key in CUSTOMERS], job(), *[job("flood", priority=6)] * 30)
    assert keys_of(await run(world, 30)) == ["flood"] * 30


async def fill_and_free(world, places, waiting):
    """Let jobs wait at a full limit, and then free all of its places in one entry."""
    await declare(world, places=places)
    # The job that is left over keeps a worker expected, without which no lane gets a reservation.
    await world.create(*[job(priority=0, limits=API)] * (places + 1))
    running = await world.claim(n=places)
    await world.create(*waiting)
    await world.write(op.Succeed([op.Success(*lease.name()) for lease in running]))


@pytest.mark.parametrize("size", [1, 20])
async def test_places_that_open_at_once_go_by_priority_and_then_in_turns(world, size):
    ordinary = [job(key, limits=API) for key in CUSTOMERS]
    urgent = [job(key, 9, limits=API) for key in "abcababaa"]
    await fill_and_free(world, 20, [*ordinary, *[job("d", 7, limits=API)] * 4, *urgent])
    leases = [lease for _ in range(30) for lease in await world.claim(n=size)]
    started = keys_of(lease.execution.job for lease in leases)
    assert started == [*"abcababaadddd", *CUSTOMERS[:7]]
    await world.write(op.Succeed([op.Success(*lease.name()) for lease in leases]))
    assert keys_of(await run(world, 33, slots=size)) == CUSTOMERS[7:]
    assert world.seen.refused == 0


@pytest.mark.parametrize("task", ["", "other"])
async def test_urgent_jobs_get_the_places_that_were_reserved_before_they_came(world, task):
    await fill_and_free(world, 5, [job(key, limits=API) for key in CUSTOMERS])
    await world.create(*[job(key, 9, task=task, limits=API) for key in "aba"])
    assert keys_of(await run(world, 6, slots=4)) == [*"aba", *CUSTOMERS[:3]]


async def test_urgent_batches_are_whole_at_a_limit_that_others_wait_for(world):
    urgent = job("", 9, batch=Batch(5), limits=API)
    await fill_and_free(world, 20, [*[job(key, limits=API) for key in CUSTOMERS], *[urgent] * 15])
    for _ in range(3):
        leases = await world.claim(n=1, batches=True)
        assert [lease.execution.job.priority for lease in leases] == [9] * 5


async def test_urgent_job_without_a_worker_leaves_two_busy_limits_to_the_others(world):
    uses = (LimitUse("a"), LimitUse("b"))
    for use in uses:
        await declare(world, places=1, name=use.limit)
        await world.create(*[job(use.limit + key, limits=(use,)) for key in CUSTOMERS])
    running = await world.claim(n=99)
    await world.write(op.Succeed([op.Success(*lease.name()) for lease in running]))
    await world.create(job("urgent", 9, requires=("gpu",), limits=uses))
    assert world.dispatcher._scheduler.ready.unblocked_depth("q") <= 5
    assert len(await world.claim(n=99)) == 2


async def test_costly_job_gets_its_turn_among_the_cheap_ones_of_many_customers(world):
    await declare(world, rate=RateLimit(10, 1_000, 10))
    await world.create(*[job(key, limits=API) for key in CUSTOMERS] * 5)
    await run(world, 15)
    await world.create(job("costly", limits=(LimitUse("api", "", 10),)))
    assert "costly" in keys_of(await run(world, len(CUSTOMERS) + 1))


@pytest.mark.parametrize("tasks", [1, 7])
async def test_jobs_without_a_key_start_by_due_time_and_then_by_creation(world, tasks):
    later = await world.create(op.NewJob("q", b"\xc0", delay_ms=50))
    holds = await world.create(*[job(task=f"t{n % tasks}") for n in range(100)])
    await world.pass_ms(50)
    assert [one.id for one in await run(world, 101)] == ids_of(holds + later)


@pytest.mark.parametrize("options", [{}, {"limits": API}])
async def test_keyless_flood_gets_its_share_and_no_more(world, options):
    await declare(world, places=1_000)
    await world.create(*[job(**options)] * 300)
    await world.create(*[job(key) for key in CUSTOMERS])
    started = keys_of(await run(world, 16 + 2 * len(CUSTOMERS)))
    assert started[:16] == [""] * 16
    assert (started[16::2], set(started[17::2])) == (CUSTOMERS, {""})


@pytest.mark.parametrize("flood", [{"key": "flood"}, {"key": "flood", "limits": API}])
async def test_keyless_traffic_that_needs_most_workers_is_not_held_up_by_a_flood(world, flood):
    """Ten slots finish a job each second, and eight keyless jobs arrive."""
    await declare(world, places=1_000)
    await world.create(*[job(**flood)] * 300)
    for _ in range(30):
        arrived = await world.create(*[job()] * 8)
        started = await run(world, 10, slots=10)
        assert [one.id for one in started if not one.partition_key] == ids_of(arrived)
        await world.pass_ms(1_000)


@pytest.mark.parametrize("options", [{"limits": API}, {"task": "t", "batch": Batch(2)}])
async def test_plain_job_starts_at_once_behind_a_keyless_flood_in_a_lane(world, options):
    await declare(world, places=1_000)
    await world.create(*[job(**options)] * 300)
    await run(world, 10)
    (plain,) = ids_of(await world.create(job()))
    assert plain in [one.id for one in await run(world, 2)]


async def test_keyless_jobs_with_a_limit_get_their_share_beside_a_key_for_each_order(world):
    await declare(world, places=1_000)
    await world.create(*[job(concurrency_key=f"order-{n}") for n in range(300)])
    await world.create(*[job(limits=API)] * 20)
    assert keys_of(await run(world, 41)).count("") == 20


async def test_batch_mixes_partition_keys_but_its_own_keys_take_turns(world):
    await declare(world, places=10)
    batch = {"task": "t", "limits": API}
    await world.create(*[job(key, batch=Batch(10, 0, "flood"), **batch) for key in CUSTOMERS])
    await world.create(job(batch=Batch(10, 0, "other"), **batch))
    started = await run(world, 11, slots=10)
    assert (keys_of(started)[:10], started[10].options.batch.key) == (CUSTOMERS[:10], "other")


async def test_new_leader_lets_keys_take_turns_once_it_has_loaded_the_backlog(world):
    await world.create(*[job("flood")] * 3_000)
    await world.create(*[job(key) for key in CUSTOMERS])
    await world.lose_leadership()
    await world.lead(2)
    assert keys_of(await run(world, 41)) == ["flood", *CUSTOMERS]


async def test_new_leader_does_not_make_claims_wait_for_the_whole_backlog(world):
    await world.create(*[job(priority=0)] * 3_000)
    await world.pass_ms(1_000)
    await world.create(job(priority=9))
    await world.lose_leadership()
    world.dispatcher = world._new_dispatcher(step=10)
    world.dispatcher.start(2)
    assert [one.priority for one in await run(world, 2)] == [0, 9]


async def loaded_by_new_leader(world, monkeypatch):
    """Return the ids of the due jobs in the order in which it loads them, ten in a step."""
    if not inspect.isfunction(QueueLimits.push):
        pytest.skip("compiled code calls the method directly")
    await world.lose_leadership()
    loaded = []
    push = QueueLimits.push

    def noting(limits, executions):
        loaded.extend(one.job.id for one in executions)
        push(limits, executions)

    world.dispatcher = world._new_dispatcher(step=10)
    monkeypatch.setattr(QueueLimits, "push", noting)
    world.dispatcher.start(2)
    await world.pass_ms(100)
    return loaded


@pytest.mark.parametrize(
    "options", [{}, {"concurrency_key": "k"}, {"concurrency_key": "k", "hold_key": True}]
)
@pytest.mark.parametrize("other", [job(queue="mail"), job(task="mail")], ids=["queue", "task"])
async def test_new_leader_loads_other_work_before_most_of_a_backlog(
    world, other, options, monkeypatch
):
    backlog = ids_of(await world.create(*[job(**options)] * 600))
    await world.pass_ms(1_000)
    (late,) = ids_of(await world.create(other))
    assert await loaded_by_new_leader(world, monkeypatch) == [*backlog[:10], late, *backlog[10:]]


async def test_new_leader_loads_a_small_backlog_beside_a_large_one(world, monkeypatch):
    await world.create(*[job()] * 600)
    await world.pass_ms(1_000)
    small = await world.create(*[job(queue="mail", concurrency_key="k", hold_key=True)] * 30)
    assert set(ids_of(small)) < set((await loaded_by_new_leader(world, monkeypatch))[:70])


async def test_new_leader_starts_no_ordered_job_before_one_that_it_has_set_aside(world):
    await world.create(*[job(task="a", concurrency_key="flood", hold_key=True)] * 600)
    ordered = [job(task=task, concurrency_key="k", hold_key=True) for task in "ab"]
    first, _ = ids_of(await world.create(*ordered))
    await world.lose_leadership()
    world.dispatcher = world._new_dispatcher(step=2)
    world.dispatcher.start(2)
    claims = [world.start_claim(wait_ms=1_000) for _ in range(3)]
    await world.pass_ms(2_000)
    started = [lease.execution.job for claim in claims for lease in claim.result()]
    assert sorted(keys_of(started)) == ["flood", "k"]
    assert first in [one.id for one in started]


@pytest.mark.parametrize("options", [{}, {"limits": API}, {"concurrency_key": "k"}])
@pytest.mark.parametrize("ending", ["run", "cancel"])
async def test_emptied_queue_keeps_nothing_of_its_keys(world, options, ending):
    await declare(world, places=3)
    await world.write(op.ConfigureQueue("q", -1, QueueChange(max_concurrency_per_key=2)))
    holds = await world.create(
        *[job(key, task=task, **options) for key in CUSTOMERS for task in "xyz"]
    )
    await run(world, 120 if ending == "run" else 60, slots=5)
    await world.write(op.CancelJobs(ids_of(holds)))
    scheduler = world.dispatcher._scheduler
    assert not texts_in(scheduler.ready.sets_of("q")) & set(CUSTOMERS)
    assert not texts_in(scheduler.limits.gates.table._partitions)
    assert not scheduler.limits.gates._lanes


@pytest.mark.slow
@pytest.mark.parametrize(
    "new",
    [
        job,
        lambda key: job(concurrency_key=key),
        lambda key: job(key, limits=API),
        lambda key: job(limits=(LimitUse("api", key),)),
        lambda key: job(task="t", batch=Batch(10, 0, key)),
    ],
    ids=["partition", "concurrency", "partition at a limit", "limit", "batch"],
)
async def test_due_jobs_with_a_key_each_take_no_more_memory_than_the_budget_counts(world, new):
    await declare(world, places=5)
    tracemalloc.start()
    try:
        for first in range(0, 5_000, 1_000):
            await world.create(*[new(f"customer-{n}") for n in range(first, first + 1_000)])
            world.commit.entries.clear()
        taken, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert taken <= world.state.memory.used


def texts_in(root):
    """Return the strings that an object refers to, also through others."""
    seen, stack = {}, [root]
    while stack:
        one = stack.pop()
        if id(one) not in seen and not isinstance(one, type):
            seen[id(one)] = one
            stack += [*gc.get_referents(one), *(one if isinstance(one, dict) else ())]
    return {one for one in seen.values() if isinstance(one, str)}


class RandomTraffic:
    """Draws jobs and claims. `due` has the jobs that wait, as the model knows them."""

    def __init__(self, world, rng, limits, priorities):
        self.world, self.rng, self.limits, self.priorities = world, rng, limits, priorities
        self.keys = ["", "", *CUSTOMERS[: rng.choice([2, 8, 40])]]
        self.due = {}

    async def create(self):
        rng, key = self.rng, self.rng.choice(self.keys)
        new = [
            job(
                key,
                rng.choice(self.priorities),
                task=rng.choice(["", "x", "y", "z"]),
                requires=rng.choice([(), (), ("gpu",)]),
                limits=self.limits(key),
            )
            for _ in range(rng.choice([1, 1, 2, 15]))
        ]
        return [self.note(self.world.execution(hold)) for hold in await self.world.create(*new)]

    def note(self, execution):
        one, options = execution.job, execution.job.options
        key = one.partition_key or ("api" if options.limits else "")
        self.due[one.id] = Due(
            due_ms=execution.due_ms,
            sequence=one.id,
            key=key,
            is_keyless=not one.partition_key,
            priority=one.priority,
            task=options.task,
            requires=options.requires,
        )
        return self.due[one.id]

    async def cancel(self):
        job_id = self.rng.choice(list(self.due))
        await self.world.cancel_job(job_id)
        return self.due.pop(job_id)

    async def claim(self, offered, tasks):
        size = self.rng.choice([1, 1, 2, 6])
        leases = await self.world.claim(
            n=size, offered=offered, tasks=tasks, lease_ms=LONG_LEASE_MS
        )
        return size, leases, [self.due.pop(lease.execution.job.id) for lease in leases]


CLAIMS = [(("gpu",), None), ((), None), (("gpu",), "xy"), ((), "z")]


@pytest.mark.parametrize("seed", range(30))
async def test_dispatcher_delivers_the_jobs_that_the_model_names(world, seed):
    rng, model, held = Random(seed), FairOrder(), []
    traffic = RandomTraffic(world, rng, lambda key: (), rng.choice([[5], [5, 5, 5, 9, 0]]))
    claims = CLAIMS[: rng.choice([1, 2, 4])]
    for _ in range(150):
        action = rng.random()
        if action < 0.3:
            await world.pass_ms(rng.choice([0, 1]))
            for due in await traffic.create():
                model.push(due)
        elif action < 0.4 and traffic.due:
            model.remove(await traffic.cancel())
        elif action < 0.5 and held:
            lease = held.pop(rng.randrange(len(held)))
            await world.release(lease)
            model.push(traffic.note(lease.execution))
        else:
            claim = rng.choice(claims)
            size, leases, taken = await traffic.claim(*claim)
            assert taken == list(filter(None, [model.take(*claim) for _ in range(size)]))
            held += leases


@pytest.mark.parametrize("seed", range(40))
async def test_keys_take_the_models_turns_at_limits(world, seed):
    """A limit decides when a job starts. Which key goes next must still be as in the model."""
    rng, held = Random(seed), []
    places = rng.choice([1, 3, 1_000])
    await declare(world, places=places)
    await declare(world, places=1_000, name="tenant")
    own = rng.choice([0, 1])
    traffic = RandomTraffic(world, rng, lambda key: API + (LimitUse("tenant", key),) * own, [5])
    traffic.keys = traffic.keys[2:]
    model = FairOrder()
    for _ in range(150):
        action = rng.random()
        if action < 0.2:
            await world.pass_ms(rng.choice([0, 1]))
            for due in await traffic.create():
                model.push(of_key(due))
        elif action < 0.25 and traffic.due:
            model.remove(of_key(await traffic.cancel()))
        elif action < 0.3 and held:
            lease = held.pop(rng.randrange(len(held)))
            await world.release(lease)
            model.push(of_key(traffic.note(lease.execution)))
        elif action < 0.6 and held:
            await world.succeed(held.pop(rng.randrange(len(held))))
        else:
            size, leases, taken = await traffic.claim(*CLAIMS[0])
            count = min(size, places - len(held))
            expected = list(filter(None, [model.take() for _ in range(count)]))
            assert [of_key(due) for due in taken] == expected
            held += leases


@pytest.mark.parametrize("seed", range(20))
async def test_no_job_passes_a_higher_priority_at_a_limit(world, seed):
    rng = Random(seed)
    places = rng.choice([1, 3, 20])
    await declare(world, places=places)
    await declare(world, places=1_000, name="tenant")
    own = rng.choice([0, 1])
    traffic = RandomTraffic(
        world, rng, lambda key: API + (LimitUse("tenant", key),) * own, [0, 5, 5, 5, 7, 9]
    )
    held = []
    for _ in range(150):
        action = rng.random()
        if action < 0.3:
            await traffic.create()
        elif action < 0.35 and traffic.due:
            await traffic.cancel()
        elif action < 0.4:
            await world.pass_ms(rng.choice([1, 1_100]))
        elif action < 0.55 and held:
            ended = held[: rng.choice([1, places])]
            del held[: len(ended)]
            await world.write(op.Succeed([op.Success(*lease.name()) for lease in ended]))
        else:
            priorities = sorted([due.priority for due in traffic.due.values()], reverse=True)
            size, leases, taken = await traffic.claim(*CLAIMS[0])
            assert [due.priority for due in taken] == priorities[: min(size, places - len(held))]
            held += leases
    assert world.seen.refused == 0


@pytest.mark.parametrize("slots", [1, 8])
@pytest.mark.parametrize("flood", ["flood", ""])
@pytest.mark.parametrize("blocked", [{"limits": API}, {"concurrency_key": "k"}])
async def test_jobs_that_cannot_start_cost_their_key_no_turn(world, blocked, flood, slots):
    await declare(world, places=1)
    await world.write(op.ConfigureQueue("q", -1, QueueChange(max_concurrency_per_key=1)))
    await world.create(*[job(flood)] * 100)
    await world.create(*[job("ann", task=f"t{n}", **blocked) for n in range(13)])
    (free,) = ids_of(await world.create(job("ann")))
    started = []
    while free not in [one.id for one in started]:
        started += [lease.execution.job for lease in await world.claim(n=slots)]
    keys = keys_of(started)
    between = [flood] * (1 if flood else KEYLESS_SHARE)
    assert keys[keys.index("ann") :][: len(between) + 2] == ["ann", *between, "ann"]


class Fleet:
    """A worker that keeps a claim open for its free slots."""

    def __init__(self, world, slots, queue="q", task="x"):
        self.world, self.slots, self.queue, self.task = world, slots, queue, task
        self.held, self.started, self.claim = [], [], None

    def job(self, key="", limits=API, **options):
        return job(key, queue=self.queue, task=self.task, limits=limits, **options)

    def poll(self):
        """Collect the claim's jobs, and claim again. Return whether anything happened."""
        if self.claim is not None and self.claim.done():
            self.held += self.claim.result()
            self.started += [lease.execution.job for lease in self.claim.result()]
            self.claim = None
            return True
        if self.claim is None and len(self.held) < self.slots:
            self.claim = self.world.start_claim(
                self.queue,
                n=self.slots - len(self.held),
                tasks=[self.task],
                worker=self.queue + self.task,
                lease_ms=LONG_LEASE_MS,
            )
            return True
        return False

    async def finish(self, count=1):
        ended, self.held = self.held[:count], self.held[count:]
        await self.world.write(op.Succeed([op.Success(*lease.name()) for lease in ended]))


async def come_to_rest(world, *fleets):
    while True:
        await world.pass_ms(RECHECK_MS)
        if not [fleet for fleet in fleets if fleet.poll()]:
            return


APART = [{"queue": "other"}, {"task": "y"}]


async def crowd_a_limit(world, apart, places, slots):
    """Return a narrow worker whose 500 keys are first in line at a limit, and a wide worker."""
    await declare(world, places=places)
    narrow, wide = Fleet(world, slots), Fleet(world, 50, **apart)
    await world.create(*[wide.job()] * 200)
    await come_to_rest(world, wide)
    await world.create(*[narrow.job(f"key-{n}") for n in range(500)])
    for _ in range(places + 1):
        await come_to_rest(world, narrow, wide)
        await wide.finish()
    await come_to_rest(world, narrow, wide)
    return narrow, wide


@pytest.mark.parametrize("apart", APART)
@pytest.mark.parametrize(("places", "slots"), [(10, 4), (2, 1)])
async def test_places_that_a_narrow_worker_cannot_use_go_to_another(world, apart, places, slots):
    narrow, wide = await crowd_a_limit(world, apart, places, slots)
    for fleet in [wide, narrow] * 3:
        assert (len(narrow.held), len(wide.held)) == (slots, places - slots)
        await fleet.finish()
        await come_to_rest(world, narrow, wide)
        await wide.finish(places)
        await come_to_rest(world, narrow, wide)
    assert keys_of(narrow.started) == [f"key-{n}" for n in range(slots + 3)]
    assert world.dispatcher._scheduler.ready.unblocked_depth("q") < 50, "the line has not moved"
    assert world.seen.refused == 0


async def test_batches_are_whole_beside_the_reservations_of_a_narrow_worker(world):
    _, wide = await crowd_a_limit(world, APART[0], 10, 4)
    wide.claim.cancel()
    await wide.finish(10)
    await world.create(*[job(queue="bulk", batch=Batch(5), limits=API)] * 5)
    assert len(await world.claim("bulk", batches=True)) == 5


@pytest.mark.parametrize("apart", APART)
@pytest.mark.parametrize("cost", [0, 8])
async def test_worker_that_is_always_busy_gets_its_share_of_a_limit(world, apart, cost):
    """It has no claim open when a share comes free, and the other worker always has."""
    await declare(world, places=0 if cost else 1, rate=RateLimit(10, 1_000, 10) if cost else None)
    busy, wide = Fleet(world, 1), Fleet(world, 50, **apart)
    await world.create(*[wide.job()] * 200, *[busy.job("flood", limits=())] * 200)
    await come_to_rest(world, busy, wide)
    await world.create(busy.job("ann", limits=(LimitUse("api", "", cost or 1),)))
    for _ in range(15):
        for fleet in (busy, wide):
            await fleet.finish(50)
            await come_to_rest(world, busy, wide)
    assert "ann" in keys_of(busy.started)


async def test_place_goes_to_another_worker_if_the_awaited_one_takes_another_job(world):
    await declare(world, places=1)
    narrow, wide = Fleet(world, 1), Fleet(world, 50, "other")
    await world.create(wide.job())
    await come_to_rest(world, narrow, wide)
    await world.create(narrow.job("a"), wide.job("b"))
    urgent = op.CreateJobs("", [narrow.job(priority=9, limits=())])
    await world.write(op.Succeed([op.Success(*wide.held.pop().name())]), urgent)
    await come_to_rest(world, narrow, wide)
    assert (keys_of(narrow.started), keys_of(wide.started)) == ([""], ["", "b"])


@pytest.mark.parametrize("seed", range(12))
async def test_no_place_is_idle_while_a_job_and_a_worker_wait_for_it(world, seed):
    """Workers of two queues and two tasks share a limit. Each also keeps the model's order."""
    rng = Random(seed)
    places, own = rng.choice([2, 10]), rng.choice([0, 1])
    await declare(world, places=places)
    await declare(world, places=1_000, name="tenant")
    fleets = [Fleet(world, rng.choice([1, 4, 20]), *each) for each in ("qx", "qy", "rx")]
    await come_to_rest(world, *fleets)
    models = {fleet: FairOrder() for fleet in fleets}
    waiting = dict.fromkeys(fleets, 0)
    for step in range(120):
        fleet = fleets[0] if step == 3 else rng.choice(fleets)
        action = rng.random()
        if step == 3 or action < 0.2:
            numbers = range(500) if step == 3 else rng.choices(range(5), k=rng.choice([1, 15]))
            keys = [f"{fleet.queue}{fleet.task}-{number}" for number in numbers]
            new = [fleet.job(key, API + (LimitUse("tenant", key),) * own) for key in keys]
            for key, (job_id, due_ms) in zip(keys, await world.create(*new), strict=True):
                models[fleet].push(Due(due_ms, job_id, key, is_keyless=False, priority=5))
            waiting[fleet] += len(keys)
        elif action < 0.25:
            await world.pass_ms(RESERVATION_MS)
        elif fleet.held:
            await fleet.finish(rng.choice([1, 1, 20]))
        await come_to_rest(world, *fleets)
        for fleet in fleets:
            expected = [models[fleet].take().sequence for _ in fleet.started]
            assert [one.id for one in fleet.started] == expected
            waiting[fleet] -= len(expected)
            fleet.started.clear()
        wanted = sum(min(fleet.slots, len(fleet.held) + waiting[fleet]) for fleet in fleets)
        assert len(world.state.leased) == min(places, wanted)
    assert world.seen.refused == 0


def of_key(due):
    """At a limit, a key has one turn for all of its tasks and tags."""
    return due._replace(task="", requires=())
