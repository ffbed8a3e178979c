"""Claims that name tasks: other tasks wait, and delay nothing behind them."""

from random import Random

import pytest

from timeball.cluster.dispatch import worker_registry
from timeball.cluster.dispatch.claims.roster import Profile
from timeball.cluster.dispatch.worker_registry import LISTED_MS, WorkerRegistry
from timeball.cluster.state.schema.definitions import Options
from timeball.cluster.state.schema.operations import (
    Change,
    Claim,
    ConfigureQueue,
    NewJob,
    UpdateJob,
)
from timeball.cluster.state.schema.settings import QueueChange


def job(task, *, key="", requires=(), **rest):
    return NewJob("q", b"\xc0", options=Options(key, requires, task=task), **rest)


def holds(leases):
    return [(lease.execution.job.id, lease.execution.nominal_ms) for lease in leases]


def leased(world):
    claims = [op for entry in world.commit.entries for op in entry if isinstance(op, Claim)]
    return [hold for claim in claims for hold in claim.executions]


async def test_claim_gets_only_its_named_tasks_and_jobs_without_a_task(world):
    new, old, plain = await world.create(job("new", priority=9), job("old"), NewJob("q", b"\xc0"))
    assert sorted(holds(await world.claim(n=9, tasks=["old"]))) == [old, plain]
    waiting = world.start_claim(tasks=["old"])
    await world.pass_ms(5_000)
    assert not waiting.done()
    assert world.execution(new).attempts == ()
    assert holds(await world.claim(n=9)) == [new], "a claim that names no task takes any"


@pytest.mark.slow
async def test_large_backlog_of_an_unknown_task_does_not_delay_other_tasks(world):
    for _ in range(25):
        await world.create(*[job("new", priority=9)] * 4_000)
    waiting = world.start_claim(n=100, tasks=["old"])
    await world.settle()
    entries = len(world.commit.entries)
    (old,) = await world.create(job("old", priority=0))
    assert holds(waiting.result()) == leased(world) == [old]
    assert len(world.commit.entries) == entries + 2, "the create and the claim"
    assert world.dispatcher.waiting_for_worker("q") == {"new": 100_000}


async def test_a_flood_of_one_task_does_not_delay_another_partition(world):
    await world.create(job("unknown"), *[job("bulk", partition_key="big")] * 50)
    (small,) = await world.create(job("mail", partition_key="small"))
    assert small in holds(await world.claim(n=2, tasks=["bulk", "mail"]))


async def test_a_concurrency_key_keeps_its_order_across_tasks(world):
    await world.write(ConfigureQueue("q", -1, QueueChange(max_concurrency_per_key=1)))
    created = await world.create(*[job(task, key="k") for task in "abbab"])
    for expected in created:
        (lease,) = await world.claim(n=9, tasks="ab")
        assert holds([lease]) == [expected]
        await world.succeed(lease)


async def test_an_unknown_task_does_not_hold_a_concurrency_key(world):
    await world.write(ConfigureQueue("q", -1, QueueChange(max_concurrency_per_key=1)))
    *_, last = await world.create(job("old", key="k"), job("new", key="k"), job("old", key="k"))
    (lease,) = await world.claim(n=9)  # blocks the other two; this worker never returns
    await world.succeed(lease)
    assert holds(await world.claim(n=9, tasks=["old"])) == [last]


async def test_only_tasks_named_by_a_claim_are_leased_ahead(world):
    claims = [world.start_claim(n=5, tasks=["old"]) for _ in range(4)]
    at_ms = world.now_ms + 500
    first, new, last = await world.create(
        job("old", first_ms=at_ms), job("new", first_ms=at_ms + 1), job("old", first_ms=at_ms + 2)
    )
    await world.pass_ms(495)
    assert leased(world) == [first]
    await world.pass_ms(7)
    assert [holds(claim.result()) for claim in claims[:2]] == [[first], [last]]
    assert world.execution(new).attempts == ()


async def test_job_is_not_leased_if_its_task_changes_before_the_claim_commits(world):
    (hold,) = await world.create(job("old"))
    world.commit.stalled = True
    world.commit.propose(UpdateJob(hold[0], 0, Change(task="new")))
    claim = world.start_claim(tasks=["old"])
    await world.settle()
    assert leased(world) == [hold]
    world.commit.stalled = False
    world.commit.commit()
    await world.pass_ms(100)
    assert not claim.done()
    assert holds(await world.claim(tasks=["new"])) == [hold]


async def test_prefetched_execution_is_wanted_only_by_a_worker_that_has_its_task(world):
    (hold,) = await world.create(job("new"))
    (lease,) = await world.claim(worker="holder")
    for tasks, wanted in ((["old"], False), (["new"], True)):
        world.start_claim(tasks=tasks)
        await world.settle()
        assert world.dispatcher.heartbeat(*hold, lease.token, None, True).wanted is wanted


@pytest.mark.parametrize("offers_scanned", [0, 100])
@pytest.mark.parametrize("seed", range(8))
async def test_task_and_tag_matching_agrees_with_a_list_model(
    world, seed, offers_scanned, monkeypatch
):
    monkeypatch.setattr(
        "timeball.cluster.dispatch.claims.waiter_queue.OFFERS_SCANNED", offers_scanned
    )
    rng = Random(seed)
    await world.lead(2, lookahead_ms=0, lookahead_span_ms=0)
    claims, work = [], []
    for _ in range(120):
        tags = rng.choice([(), (), ("gpu",)])
        if rng.random() < 0.55:
            tasks = rng.choice([None, "a", "a", "b", "b", "ab", "c", "z"])
            claims.append((world.start_claim(offered=tags, tasks=tasks), tags, tasks))
        else:
            task, priority = rng.choice(["", *"aabbcd"]), rng.choice([1, 9])
            new = job(task, requires=tags, priority=priority, partition_key="p")
            work.append((-priority, *await world.create(new), tags, task))
        await world.pass_ms(1)
        for claim in list(claims):
            future, tags, tasks = claim
            fitting = [w for w in work if set(w[2]) <= set(tags) and w[3] in (tasks or "abcd")]
            assert future.done() is bool(fitting)
            if fitting:
                assert holds(future.result()) == [min(fitting)[1]]
                work.remove(min(fitting))
                claims.remove(claim)


async def test_task_is_reported_as_waiting_for_a_worker_while_no_worker_has_it(world):
    await world.create(job("a"), job("b"), job("b"))
    assert world.dispatcher.waiting_for_worker("q") == {"a": 1, "b": 2}
    await world.claim(tasks=["b"], lease_ms=10 * LISTED_MS)
    assert world.dispatcher.waiting_for_worker("q") == {"a": 1}
    await world.pass_ms(LISTED_MS + 1)
    assert world.dispatcher.waiting_for_worker("q") == {"a": 1, "b": 1}


def test_worker_registry_is_bounded_and_keeps_the_most_recent_workers(monkeypatch):
    monkeypatch.setattr(worker_registry, "CAPACITY", 1_000)
    now_ms = [0]
    registry = WorkerRegistry(lambda: now_ms[0])
    tasks = frozenset(map(str, range(80)))
    for number in range(500):
        now_ms[0] += 1
        registry.set_profile(registry.heard("steady", "q", 0), Profile(tasks))
        registry.set_profile(registry.heard(f"w{number}", f"q{number}", 0), Profile(tasks))
    assert len(registry) == len(registry.names()) == 10
    assert {"steady", "w499"} <= set(registry.names())
    now_ms[0] += LISTED_MS
    assert registry.of_worker("steady") == []
    for name in "ab":
        registry.heard(name, "q", 0)
    assert registry.names() == ["a", "b"]
