"""What recognises a repeat is not forgotten to make room. New work is refused instead."""

import asyncio
import itertools
import random
from functools import partial

import pytest
from msgspec.structs import replace

from support.clock_nodes import Nodes
from support.raft_harness import virtual
from support.sim.checks.sizes import check_sizes
from support.workflows.state_driver import Driver, steps
from timeball.client import NewStep, Overloaded
from timeball.client.testing import VirtualCluster
from timeball.cluster.runtime.resources import MIB, MemoryPlan
from timeball.cluster.state.indexes.idempotency_keys import key_bytes
from timeball.cluster.state.indexes.memory import NEW_WORK_PCT
from timeball.cluster.state.schema import operations as op
from timeball.cluster.state.schema import workflows
from timeball.cluster.state.schema.bounds import RETRIED_MS
from timeball.cluster.state.schema.create_result import CreateStatus
from timeball.cluster.state.schema.definitions import Debounce, KeyRule, Options
from timeball.cluster.state.schema.results import ChangeStatus, ItemResult
from timeball.cluster.state.schema.settings import Budget

BUDGET = 200_000
HOUR_MS = 3_600_000
CREATED = CreateStatus.CREATED
DUPLICATE = CreateStatus.DUPLICATE


@pytest.fixture
def driver():
    driver = Driver(idempotency_keys=10, request_memory=10, keep_finished=0)
    driver.apply(op.SetBudget(Budget(BUDGET)))
    yield driver
    check_sizes(driver.machine)


def keyed(key, queue="q", **fields):
    return op.NewJob(queue, b"\xc0", idempotency_key=key, fingerprint=queue.encode(), **fields)


def create(driver, job, request_id=""):
    return driver.apply(op.CreateJobs(request_id, [job])).jobs[0]


def create_and_end(driver, job, request_id=""):
    created = create(driver, job, request_id)
    if created.status is CREATED:
        hold = driver.lease(driver.machine.job(created.job).executions)
        driver.apply(op.Succeed([op.Success(*hold)]))
    return created


def fill_with_keys(driver):
    for number in range(BUDGET // 100):
        status = create_and_end(driver, keyed(f"key-{number}")).status
        if status is not CREATED:
            assert status is CreateStatus.WINDOWS_FULL
            return number
    raise AssertionError("nothing is refused")


def test_keys_fill_the_budget_and_every_repeat_is_still_known(driver):
    count = fill_with_keys(driver)
    assert 0.7 * BUDGET < driver.machine.keys.size <= 0.72 * BUDGET
    assert {create(driver, keyed(f"key-{n}")).status for n in range(count)} == {DUPLICATE}


def test_jobs_without_a_window_go_on_when_keys_have_filled_the_budget(driver):
    fill_with_keys(driver)
    for number in range(200):
        held = keyed(f"held-{number}", key_rule=KeyRule(until_ended=True))
        for job in (op.NewJob("q", b"\xc0"), held):
            assert create_and_end(driver, job).status is CREATED


@pytest.mark.parametrize("seed", range(3))
def test_a_key_makes_one_job_in_its_window_and_a_new_one_after_it(driver, seed):
    rng = random.Random(seed)
    held = {}
    seen = set()
    for _ in range(4_000):
        driver.now_ms += rng.randrange(6_000)
        key = f"key-{rng.randrange(3_000)}"
        window_ms = rng.choice([1, 3, 10]) * HOUR_MS // 2
        created = create_and_end(driver, keyed(key, key_rule=KeyRule(window_ms)))
        seen.add(created.status)
        job, until_ms = held.get(key, (0, 0))
        if driver.now_ms < until_ms:
            assert (created.status, created.job) == (DUPLICATE, job)
        elif created.status is CREATED:
            held[key] = created.job, driver.now_ms + window_ms
        assert driver.machine.memory.used * 100 <= BUDGET * NEW_WORK_PCT
    assert seen == {CREATED, DUPLICATE, CreateStatus.WINDOWS_FULL}


def test_a_shorter_default_frees_no_key_that_has_stated_its_window(driver):
    def set_default(window_ms):
        driver.apply(
            op.Lead("a", replace(driver.machine.settings, idempotency_window_ms=window_ms))
        )

    day_ms = 24 * HOUR_MS
    stated = keyed("stated", "billing", key_rule=KeyRule(day_ms))
    for job in (stated, keyed("default")):
        create_and_end(driver, job)
    driver.now_ms += 2 * HOUR_MS
    set_default(HOUR_MS)
    assert create(driver, keyed("default")).status is DUPLICATE, "memory suffices"

    set_default(day_ms)
    count = fill_with_keys(driver)
    driver.now_ms += 2 * HOUR_MS
    set_default(HOUR_MS)
    for _ in range(20):
        driver.apply()
    assert create_and_end(driver, keyed("new")).status is CREATED
    assert create(driver, stated).status is DUPLICATE
    assert create(driver, keyed(f"key-{count - 1}")).status is DUPLICATE, "the oldest leave first"


def test_keys_of_merged_submits_are_bounded(driver):
    options = Options(debounce=Debounce(b"d" * 8, HOUR_MS, HOUR_MS))
    statuses = [create(driver, keyed(f"key-{n}", options=options)).status for n in range(1_000)]
    order = [status for status, _ in itertools.groupby(statuses)]
    assert order == [CREATED, CreateStatus.MERGED, CreateStatus.WINDOWS_FULL]


def test_workflow_with_a_new_key_is_refused_when_keys_have_filled_the_budget(driver):
    fill_with_keys(driver)
    while driver.machine.keys.size < 0.73 * BUDGET:  # as keyed follow-ups may
        driver.apply(op.SetBudget(Budget()))
        create_and_end(driver, keyed(f"more-{driver.machine.keys.windowed}"))
    driver.apply(op.SetBudget(Budget(BUDGET)))
    refused = driver.apply(op.CreateWorkflow(driver.upload(steps("a")), "", "key", "", b"f"))
    assert (refused.status, refused.subject) == (ChangeStatus.FULL, workflows.KEY_WINDOWS)
    assert driver.apply(op.CreateWorkflow(driver.upload(steps("a")))).status is ChangeStatus.CREATED


def test_endless_chain_of_keyed_follow_ups_leaves_room_for_other_queues(driver):
    create(driver, keyed("link-0000"))
    for number in range(1, BUDGET // 100):
        ((_, (execution,)),) = driver.machine.pending.upto(driver.now_ms)
        success = op.Success(*driver.lease(execution), b"\xc0")
        result = driver.apply(op.SucceedWithFollowUps(success, [keyed(f"link-{number:04}")]))
        if result is not ItemResult.ACCEPTED:
            break
    assert result.subject == workflows.KEY_WINDOWS
    assert driver.machine.keys.size > 0.75 * BUDGET
    assert create(driver, keyed("order-7", "other")).status is CREATED


def test_a_million_keys_fit_the_budget_of_a_node_with_2_gib():
    budget = MemoryPlan.of(2_048 * MIB, "").state
    assert 1_000_000 * key_bytes("0" * 36) < budget // 2


@pytest.mark.parametrize("first_within_queue", [False, True])
def test_identical_request_is_a_repeat_in_either_scope(driver, first_within_queue):
    first_rule = KeyRule(within_queue=first_within_queue)
    other_rule = KeyRule(within_queue=not first_within_queue)
    first = create(driver, keyed("order-7", key_rule=first_rule))
    repeat = create(driver, keyed("order-7", key_rule=other_rule))
    assert (repeat.status, repeat.job) == (DUPLICATE, first.job)
    assert create(driver, keyed("order-7", "other", key_rule=other_rule)).status is CREATED


def test_identical_workflow_is_a_repeat_for_a_limited_api_key(driver):
    def create_as(scope, fingerprint):
        part = driver.upload(steps("a"))
        return driver.apply(op.CreateWorkflow(part, "", "order-7", scope, fingerprint))

    first = create_as("", b"f")
    assert create_as("shop", b"f").id == first.id
    assert create_as("blog", b"g").status is ChangeStatus.CREATED


def test_request_ids_outlast_their_limits_while_a_client_may_retry(driver):
    job = op.NewJob("q", b"\xc0")
    first = [create_and_end(driver, job, f"request-{number}") for number in range(500)]
    cancel = op.Idempotent("cancel", b"f", op.CancelJobs([create(driver, job).job]))
    driver.apply(cancel)
    for number in range(20):
        driver.apply(op.Idempotent(f"other-{number}", b"f", op.CancelJobs([1])))
    assert driver.machine.memory.used > BUDGET // 2
    driver.now_ms += RETRIED_MS - 1
    assert [create(driver, job, f"request-{number}") for number in range(500)] == first
    assert driver.machine.receipt("cancel") is not None
    driver.now_ms += 1
    driver.apply()
    driver.apply()
    assert driver.machine.memory.used < BUDGET // 10


def test_receipts_of_writes_that_cannot_be_refused_stay_within_the_budget(driver):
    for number in range(2_000):
        driver.apply(op.Idempotent(f"cancel-{number}", b"f", op.CancelJobs([1])))
        assert driver.machine.memory.used <= BUDGET


async def test_attention_list_warns_long_before_the_refusal_that_names_the_queue():
    async with VirtualCluster() as cluster:
        client = cluster.client()
        await cluster._node.group.commit.propose(op.SetBudget(Budget(BUDGET)))
        create_expiring = partial(client.create, queue="q", expires_after_ms=1)
        warnings = []
        with pytest.raises(Overloaded, match="'q' has no room for another idem"):  # noqa: PT012
            for number in range(1_000):
                await create_expiring(idempotency_key=f"{number:0255}")
                await cluster.advance(seconds=10)
                if number % 10 == 0:
                    found = (await client.findings()).findings
                    warnings += [(number, x.detail) for x in found if "keys" in x.title]
        assert 0 < warnings[0][0] < 0.6 * number
        assert "24 hours" in warnings[0][1]
        assert "Queue 'q' has the most" in warnings[0][1]
        large = {"a": NewStep(queue="q", payload="x" * 50_000)}
        with pytest.raises(Overloaded, match="its window"):
            await client.create_workflow(large)
        assert (await create_expiring(idempotency_key=f"{0:0255}")).status == "duplicate"


@virtual
async def test_idle_cluster_frees_the_expired_keys_that_take_much_of_its_budget():
    nodes = Nodes()
    plan = MemoryPlan.of(512 * MIB, "")._replace(state=5 * BUDGET)
    nodes.memory = dict.fromkeys("abc", plan)
    await nodes.start()
    group = (await nodes.serving()).group
    for batch in range(30):
        jobs = [keyed(f"{batch}-{n}", key_rule=KeyRule(60_000)) for n in range(100)]
        created = await group.commit.propose(op.CreateJobs("", jobs))
        holds = [(one.job, one.nominal_ms) for one in created.jobs]
        tokens = await group.commit.propose(op.Claim("w", "", 10_000, holds))
        successes = [op.Success(*hold, token) for hold, token in zip(holds, tokens, strict=True)]
        await group.commit.propose(op.Succeed(successes))
    assert group.state.keys.size > plan.state // 2
    await asyncio.sleep(65)
    assert not group.state.memory.are_many_keys(group.state.keys.size)
    index = group.state.applied_index
    await asyncio.sleep(10)
    assert group.state.applied_index == index
