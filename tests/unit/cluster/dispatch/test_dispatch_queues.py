"""Queue limits: what they hold back, and that it is delivered as soon as there is capacity."""

import asyncio
import itertools
import random

import pytest

from timeball.cluster.raft.errors import Overloaded
from timeball.cluster.state.model.records import ExecutionState
from timeball.cluster.state.schema.definitions import Options, RetryPolicy
from timeball.cluster.state.schema.operations import (
    CancelJobs,
    Change,
    Claim,
    ConfigureQueue,
    Fail,
    Failure,
    LetThrough,
    NewJob,
    Release,
    Succeed,
    Success,
    UpdateJob,
)
from timeball.cluster.state.schema.settings import DEFAULT_QUEUE_SETTINGS, QueueChange, RateLimit

OPTIONS = [
    *(None, Options("a"), Options("a"), Options("b"), Options("c")),
    *(Options("a", requires=("gpu",)), Options(requires=("gpu",))),
]
HELD = (ExecutionState.LEASED, ExecutionState.RUNNING)
AGAIN = RetryPolicy(9, 0, 100, 0, 0)


async def configure(world, queue="q", **change):
    await world.write(ConfigureQueue(queue, -1, QueueChange(**change)))


async def keyed(world, key, **rest):
    return await create_in_order(world, options=Options(key), **rest)


async def create_in_order(world, **rest):
    """Create a job. All are in one partition, so they are delivered in order."""
    return await world.job(partition_key="p", **rest)


def hold_of(lease):
    return lease.execution.job.id, lease.execution.nominal_ms


def got(task):
    """The executions that a claim has got so far."""
    return [hold_of(lease) for lease in task.result()] if task.done() else None


def flushes(world):
    """Record from now on each time that the log requests operations."""
    asked = []
    (source,) = world.commit._sources

    def counting(log_time_ms, room):
        asked.append(log_time_ms)
        return source(log_time_ms, room)

    world.commit._sources[:] = [counting]
    return asked


# The queue as a whole


async def test_claims_wait_on_a_paused_queue_and_get_work_when_it_is_resumed(
    world,
):
    await configure(world, state="paused")
    task = world.start_claim()
    hold = await create_in_order(world)
    await world.pass_ms(5_000)
    assert not task.done()
    assert world.dispatcher.held_back_by("q") == ["paused"]
    await configure(world, state="active")
    assert got(task) == [hold]


async def test_claim_with_zero_wait_on_a_paused_queue_returns_empty_at_once(world):
    await configure(world, state="paused")
    await create_in_order(world)
    task = world.start_claim(wait_ms=0)
    await world.settle()
    assert task.result() == []


async def test_jobs_in_a_paused_queue_cause_no_log_activity(world):
    await configure(world, state="paused")
    tasks = [world.start_claim() for _ in range(3)]
    await world.settle()
    await create_in_order(world)
    asked = flushes(world)
    await world.pass_ms(30_000)
    for _ in range(10):
        tasks.append(world.start_claim())
        await world.settle()
    assert len(asked) <= 2
    for task in tasks:
        task.cancel()


@pytest.mark.parametrize("end", ["succeed", "fail", "release"])
async def test_max_concurrency_holds_back_a_job_until_another_lease_ends(world, end):
    await configure(world, max_concurrency=2)
    holds = [await create_in_order(world, retry=AGAIN) for _ in range(3)]
    tasks = [world.start_claim(n=5) for _ in range(3)]
    await world.settle()
    assert [got(task) for task in tasks] == [holds[:2], None, None]
    assert world.dispatcher.held_back_by("q") == ["max_concurrency"]
    await getattr(world, end)(tasks[0].result()[0])
    assert len(got(tasks[1])) == 1
    assert world.seen.refused == 0
    tasks[2].cancel()


async def test_uncommitted_claims_count_toward_max_concurrency(world):
    await configure(world, max_concurrency=2)
    for _ in range(4):
        await create_in_order(world)
    world.commit.stalled = True
    tasks = [world.start_claim() for _ in range(4)]
    for _ in range(4):
        world.commit.wake()
        await world.settle()
    written = [op for entry in world.commit.entries for op in entry if isinstance(op, Claim)]
    assert len(written) == 2
    world.commit.stalled = False
    world.commit.commit()
    await world.settle()
    assert [task.done() for task in tasks] == [True, True, False, False]
    assert world.seen.refused == 0
    for task in tasks:
        task.cancel()


async def test_lowered_concurrency_limit_rejects_a_lease_in_flight_and_delivers_it_later(world):
    holds = [await create_in_order(world) for _ in range(2)]
    world.commit.stalled = True
    verdict = world.commit.propose(ConfigureQueue("q", -1, QueueChange(max_concurrency=1)))
    await world.settle()
    task = world.start_claim(n=2)
    await world.settle()
    world.commit.stalled = False
    world.commit.commit()
    await world.settle()
    assert verdict.done()
    assert got(task) == holds[:1]
    assert world.seen.refused == 1
    other = world.start_claim()
    await world.settle()
    assert not other.done()
    await world.succeed(task.result()[0])
    assert got(other) == holds[1:]


async def test_lifting_concurrency_limits_releases_all_blocked_jobs(world):
    await configure(world, max_concurrency=1, max_concurrency_per_key=1)
    holds = [await keyed(world, "a") for _ in range(3)]
    tasks = [world.start_claim() for _ in range(3)]
    await world.settle()
    assert [got(task) for task in tasks] == [holds[:1], None, None]
    await configure(world, max_concurrency=0, max_concurrency_per_key=9)
    assert sorted(got(tasks[1]) + got(tasks[2])) == holds[1:]


# Keys


async def test_jobs_blocked_on_a_concurrency_key_let_others_pass_and_resume_in_order(world):
    await configure(world, max_concurrency_per_key=1)
    late = [await keyed(world, "a") for _ in range(3)]
    urgent = await keyed(world, "a", priority=9)
    other, none = await keyed(world, "b"), await create_in_order(world)
    first = world.start_claim(n=10)
    await world.settle()
    assert sorted(got(first)) == sorted([urgent, other, none])
    assert world.dispatcher.ready_depth("q") == 3
    assert world.dispatcher.held_back_by("q") == ["max_concurrency_per_key"]
    lease = next(one for one in first.result() if hold_of(one) == urgent)
    for hold in late:
        task = world.start_claim(n=10)
        await world.settle()
        assert not task.done()
        await world.succeed(lease)
        assert got(task) == [hold]
        (lease,) = task.result()
    assert world.seen.refused == 0


async def test_earliest_due_job_of_each_concurrency_key_is_delivered_first(world):
    await configure(world, max_concurrency_per_key=1)
    lanes = [[await world.job(options=Options(key)) for _ in range(8)] for key in "abcd"]
    task = world.start_claim(n=10)
    await world.settle()
    assert sorted(got(task)) == sorted(lane[0] for lane in lanes)


async def test_job_cancelled_while_blocked_on_its_key_is_not_delivered(world):
    await configure(world, max_concurrency_per_key=1)
    holds = [await keyed(world, "a") for _ in range(3)]
    (lease,) = await world.claim(n=5)
    await world.cancel_job(holds[1][0])
    assert world.dispatcher.ready_depth("q") == 1
    await world.succeed(lease)
    assert [hold_of(one) for one in await world.claim(n=5)] == [holds[2]]


async def test_cancelling_an_unblocked_job_unblocks_the_next_of_its_key(world):
    await configure(world, max_concurrency_per_key=1)
    holds = [await keyed(world, "a") for _ in range(3)]
    (lease,) = await world.claim(n=5)
    await world.succeed(lease)  # no claim: the second is ready, the third is blocked
    await world.cancel_job(holds[1][0])
    assert [hold_of(one) for one in await world.claim(n=5)] == [holds[2]]


async def test_job_that_requires_other_tags_does_not_hold_up_its_concurrency_key(world):
    await configure(world, max_concurrency_per_key=1)
    first = await keyed(world, "a")
    await create_in_order(world, options=Options("a", requires=("gpu",)))
    plain = await keyed(world, "a")
    (lease,) = await world.claim(n=1)
    assert hold_of(lease) == first
    assert await world.claim(n=9, offered=["gpu"]) == []
    ready = world.dispatcher._scheduler.ready
    assert ready.held_in_lanes("q") == 2
    await world.succeed(lease)
    assert ready.held_in_lanes("q") == 0, "one of each tag set is unblocked"
    assert [hold_of(one) for one in await world.claim(n=9)] == [plain]


async def test_blocked_job_whose_required_tags_change_does_not_hold_up_its_key(world):
    await configure(world, max_concurrency_per_key=1)
    holds = [await keyed(world, "a") for _ in range(3)]
    (lease,) = await world.claim(n=9)
    for change in (Change(requires=("gpu",)), Change(requires=())):
        await world.write(UpdateJob(holds[1][0], 0, change))
        assert world.dispatcher.ready_depth("q") == 2
    await world.write(UpdateJob(holds[1][0], 0, Change(requires=("gpu",))))
    await world.succeed(lease)
    (lease,) = await world.claim(n=9)
    assert hold_of(lease) == holds[2]
    await world.succeed(lease)
    (lease,) = await world.claim(n=9, offered=["gpu"])
    assert hold_of(lease) == holds[1]


async def test_jobs_run_under_a_high_key_limit_do_not_count_toward_a_later_one(world):
    await configure(world, max_concurrency_per_key=1)
    for _ in range(4):
        await keyed(world, "a")
    (lease,) = await world.claim(n=9)
    await configure(world, max_concurrency_per_key=9)
    for each in (lease, *await world.claim(n=9)):
        await world.succeed(each)
    await configure(world, max_concurrency_per_key=1)
    first, second = [await keyed(world, "a") for _ in range(2)]
    (lease,) = await world.claim(n=9)
    assert hold_of(lease) == first
    await world.succeed(lease)
    assert [hold_of(one) for one in await world.claim(n=9)] == [second]


@pytest.mark.parametrize("claim_size", [1, 40])
async def test_each_entry_scans_a_bounded_number_of_key_blocked_jobs(world, claim_size):
    await world.lead(2, executions_per_entry=50)
    await configure(world, max_concurrency_per_key=1)
    await world.create(*[NewJob("q", b"\xc0", partition_key="p", options=Options("a"))] * 400)
    other = await keyed(world, "b")
    ready, depths = world.dispatcher._scheduler.ready, [0]
    world.commit.add_source(lambda *_: depths.append(ready.held_in_lanes("q")) or ())
    tasks = [world.start_claim(n=claim_size) for _ in range(2)]
    await world.settle()
    assert other in [hold_of(task.result()[0]) for task in tasks]
    tasks = [world.start_claim()]
    await world.settle()
    assert depths[-1] == 399
    assert max(after - before for before, after in itertools.pairwise(depths)) <= 50


async def test_raising_the_key_limit_lets_one_claim_take_all_blocked_jobs_in_order(world):
    await configure(world, max_concurrency_per_key=1)
    holds = await world.create(*[NewJob("q", b"\xc0", options=Options("a"))] * 90)
    await world.claim(n=99)
    await configure(world, max_concurrency_per_key=99)
    assert [hold_of(one) for one in await world.claim(n=99)] == holds[1:]


# Rates


async def test_rate_limited_queue_wakes_only_when_a_token_is_available(world):
    await configure(world, rate_limit=RateLimit(1, 10_000, 1))
    holds = [await create_in_order(world) for _ in range(3)]
    tasks = [world.start_claim() for _ in range(3)]
    await world.settle()
    assert [got(task) for task in tasks] == [holds[:1], None, None]
    asked = flushes(world)
    await world.pass_ms(9_999)
    assert not tasks[1].done()
    assert len(asked) == 0
    await world.pass_ms(1)
    assert got(tasks[1]) == holds[1:2]
    await world.pass_ms(10_000)
    assert got(tasks[2]) == holds[2:]
    assert world.seen.refused == 0


async def test_rate_window_survives_a_leader_change(world):
    await configure(world, rate_limit=RateLimit(2, 10_000, 0))
    for _ in range(5):
        await create_in_order(world)
    assert len(await world.claim(n=9)) == 2
    await world.lose_leadership()
    await world.lead(2)
    task = world.start_claim(n=9)
    await world.pass_ms(9_900)
    assert not task.done()
    await world.pass_ms(200)
    assert (len(got(task)), world.seen.refused) == (2, 0)


async def test_rate_limit_bucket_survives_a_leader_change(world):
    await configure(world, rate_limit=RateLimit(1, 10_000, 2))
    for _ in range(4):
        await create_in_order(world)
    assert len(await world.claim(n=9)) == 2
    await world.lose_leadership()
    await world.lead(2)
    task = world.start_claim(n=9)
    await world.pass_ms(9_500)
    assert not task.done()
    await world.pass_ms(500)
    assert len(got(task)) == 1


# Lease-ahead


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"state": "paused"}, 0),
        ({"max_concurrency": 1}, 1),
        ({"rate_limit": RateLimit(1, 60_000, 1)}, 1),
        ({"max_concurrency_per_key": 1}, 1),
        ({"max_concurrency": 3, "max_concurrency_per_key": 2}, 2),
        ({}, 1),
    ],
)
async def test_lease_ahead_respects_queue_limits(world, change, expected):
    await configure(world, **change)
    at_ms = world.now_ms + 500
    for later_ms in (0, 5):
        await keyed(world, "a", first_ms=at_ms + later_ms)
    tasks = [world.start_claim() for _ in range(4)]
    await world.settle()
    await world.pass_ms(499)
    leased = len(world.state.leased)
    await world.pass_ms(200)
    assert sum(task.done() for task in tasks) == len(world.state.leased) == expected
    assert leased == min(expected, 1) or expected == 2, "the first was leased ahead of time"
    assert world.seen.refused == 0
    for task in tasks:
        task.cancel()


# Random operations against a simple model


class RandomWorkload:
    """Random operations, and the invariants that must hold after each."""

    QUEUES = ("q", "r")

    def __init__(self, world, seed):
        self.world = world
        self.rng = random.Random(seed)
        self.tasks = []
        self.term = 1
        self.refused = 0
        self.changed = False
        """Whether an entry has since invalidated something that claims were bound to."""
        self.buckets = {}
        self.granted = 0
        self.watch()

    def watch(self):
        """Check each entry as it is applied."""
        apply = self.world.state.apply

        def watched(index, entry):
            applied = apply(index, entry)
            self.check_limits(index, set(applied.queues))
            return applied

        self.world.state.apply = watched

    def check_limits(self, index, reconfigured):
        """Check that the leases never exceed the limits."""
        state = self.world.state
        for name in self.QUEUES:
            configured = state.configured.get(name)
            held = [one for one in state.leased.values() if one.job.queue == name]
            new = [one for one in held if one.token // 4096 == index]
            self.granted += len(new)
            if name in reconfigured:
                self.changed = True
                self.buckets[name] = []
            if not new or name in reconfigured:
                continue
            settings = configured.settings if configured else DEFAULT_QUEUE_SETTINGS
            assert settings.state != "paused"
            assert len(held) <= (settings.max_concurrency or len(held))
            for one in new:
                key = one.job.options.concurrency_key
                of_key = sum(other.job.options.concurrency_key == key for other in held)
                assert not key or of_key <= (settings.max_concurrency_per_key or 1)
            if settings.rate_limit is not None:
                times = self.buckets.setdefault(name, [])
                times += [state.log_time_ms] * len(new)
                rate = settings.rate_limit
                for at, since_ms in enumerate(times):
                    grown = (state.log_time_ms - since_ms) * rate.executions / rate.per_ms
                    assert len(times) - at <= rate.burst + grown

    def check_no_lost_wakeup(self):
        """Check that no waiting claim could get an execution."""
        world, state = self.world, self.world.state
        assert self.changed or world.seen.refused == self.refused
        self.changed, self.refused = False, world.seen.refused
        for name in self.QUEUES:
            create_in_order = world.dispatcher._scheduler.claims.waiters
            offers = [one.request.offered for one in create_in_order if one.request.queue == name]
            if not offers:
                continue
            due = [
                one
                for _, items in state.pending.upto(world.now_ms)
                for one in items
                if one.job.queue == name and one.due_ms <= world.now_ms
            ]
            assert len(due) == world.dispatcher.ready_depth(name)
            configured = state.configured.get(name)
            settings = configured.settings if configured else DEFAULT_QUEUE_SETTINGS
            may = []
            for one in due:
                held = [e for e in state.leased.values() if e.job.queue == name]
                key = one.job.options.concurrency_key
                of_key = sum(other.job.options.concurrency_key == key for other in held)
                if not any(tags.issuperset(one.job.options.requires) for tags in offers):
                    continue
                if (
                    settings.state != "paused"
                    and not 0 < settings.max_concurrency <= len(held)
                    and not (key and (settings.max_concurrency_per_key or 1) <= of_key)
                    and (settings.rate_limit is None or configured.meter.capacity(world.now_ms))
                ):
                    may.append(one)
            assert not may, (name, settings, len(due), world.dispatcher.held_back_by(name))

    async def step(self):
        if self.world.commit.stalled and self.rng.random() < 0.3:
            await self.stall()
        await self.rng.choice(self.STEPS)(self)
        await self.world.settle()
        if not self.world.commit.stalled:
            self.check_no_lost_wakeup()

    async def create(self):
        rng = self.rng
        jobs = [
            NewJob(
                rng.choice(self.QUEUES),
                b"\xc0",
                delay_ms=rng.choice([0, 0, 0, 7, 30, 400]),
                priority=rng.choice([5, 5, 1, 9]),
                partition_key=rng.choice(["", "x", "y"]),
                retry=AGAIN,
                options=rng.choice(OPTIONS),
            )
            for _ in range(rng.randint(1, 6))
        ]
        await self.world.create(*jobs) if not self.world.commit.stalled else None

    async def claim(self):
        rng = self.rng
        for _ in range(rng.randint(1, 3)):
            wait_ms = rng.choice([0, 500, 60_000])
            queue, offered = rng.choice(self.QUEUES), rng.choice([(), (), ("gpu",)])
            number = rng.randint(1, 4)
            task = self.world.start_claim(queue, n=number, wait_ms=wait_ms, offered=offered)
            self.tasks.append(task)
            task.add_done_callback(lambda task: task.cancelled() or task.exception())
            if rng.random() < 0.1:
                task.cancel()

    async def hang_up(self):
        if self.tasks:
            self.rng.choice(self.tasks).cancel()

    async def end(self):
        rng, world = self.rng, self.world
        held = list(world.state.leased.values())
        for one in rng.sample(held, min(len(held), rng.randint(1, 4))):
            hold = (one.job.id, one.nominal_ms, one.token)
            operation = rng.choice(
                [
                    Succeed([Success(*hold)]),
                    Succeed([Success(*hold)]),
                    Fail([Failure(*hold, retry_after_ms=rng.choice([0, 40]))]),
                    Fail([Failure(*hold, non_retryable=True)]),
                    Release([hold]),
                    CancelJobs([one.job.id]),
                ]
            )
            self.changed |= isinstance(operation, CancelJobs)
            world.commit.propose(operation)

    async def cancel(self):
        self.changed = True
        jobs = self.world.state.list_jobs(limit=30).items
        if jobs:
            self.world.commit.propose(CancelJobs([self.rng.choice(jobs).id]))

    async def configure(self):
        rng = self.rng
        change = QueueChange(
            rng.choice(["active", "active", "active", "active", "paused", "draining"]),
            rng.choice([-1, 0, 0, 1, 3]),
            rng.choice([-1, 0, 1, 1, 2]),
            rng.choice([None, None, RateLimit(0, 0, 0), RateLimit(2, 100, 2), RateLimit(1, 9, 1)]),
        )
        self.world.commit.propose(ConfigureQueue(rng.choice(self.QUEUES), -1, change))

    async def wait(self):
        if not self.world.commit.stalled:
            await self.world.pass_ms(self.rng.choice([1, 5, 20, 100, 300, 11_000]))

    async def stall(self):
        commit = self.world.commit
        commit.stalled = not commit.stalled
        if not commit.stalled:
            commit.commit()

    async def congest(self):
        commit = self.world.commit
        if not commit.stalled:
            await self.claim()
            await asyncio.sleep(0)
            commit.error = Overloaded()
            commit._flush()
            commit.error = None

    async def change_leader(self):
        self.world.commit.stalled = False
        self.changed = True
        await self.world.lose_leadership(applied_elsewhere=self.rng.random() < 0.5)
        self.term += 1
        await self.world.lead(self.term)

    STEPS = (
        *(create, create, create, claim, claim, claim, end, end, end, end),
        *(cancel, configure, configure, wait, wait, wait, stall, congest, hang_up, change_leader),
    )


@pytest.mark.parametrize("seed", range(25))
async def test_random_operations_never_exceed_queue_limits_or_lose_a_wakeup(world, seed):
    workload = RandomWorkload(world, seed)
    for _ in range(300):
        await workload.step()
    assert workload.granted > 20
    for task in workload.tasks:
        task.cancel()


async def test_a_new_leader_starts_no_ordered_job_before_it_has_loaded_the_earlier_ones(world):
    ordered = Options("a", hold_key=True)
    for _ in range(60):
        await world.job(options=ordered, delay_ms=20)
    first = await world.job(options=ordered)
    await world.lose_leadership()
    await world.pass_ms(30)
    world.dispatcher = world._new_dispatcher(step=2)
    world.dispatcher.start(2)
    claim = world.start_claim(wait_ms=1_000)
    await world.pass_ms(10)
    assert got(claim) == [first]


async def test_a_job_that_comes_due_is_not_leased_ahead_of_an_earlier_one(world):
    first = await world.job(options=Options("a", requires=("gpu",), hold_key=True))
    second = await world.job(options=Options("a", hold_key=True), delay_ms=100)
    claim, _spare = world.start_claim(), world.start_claim()
    await world.pass_ms(200)
    assert got(claim) is None
    await world.cancel_job(first[0])
    assert got(claim) == [second]


async def test_a_job_that_waits_at_a_held_key_goes_on_when_it_gets_the_overdraft(world):
    await configure(world, max_concurrency_per_key=1)
    begun = await keyed(world, "a")
    await create_in_order(world, options=Options("a", hold_key=True))
    for delay_ms in (100, 9_000):
        claim = world.start_claim()
        await world.pass_ms(10)
        (lease,) = claim.result()
        await world.write(Fail([Failure(*hold_of(lease), lease.token, retry_after_ms=delay_ms)]))
    claim = world.start_claim(wait_ms=1_000)
    await world.pass_ms(200)
    assert got(claim) is None
    await world.write(LetThrough([begun], []))
    await world.pass_ms(10)
    assert got(claim) == [begun]
