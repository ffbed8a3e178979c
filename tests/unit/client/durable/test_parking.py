"""A run whose replay differs is parked: what it does, what operators see, and their remedies."""

import asyncio
from contextlib import AsyncExitStack, suppress
from datetime import timedelta

import pytest

from timeball.client import (
    App,
    CheckpointMismatch,
    Conflict,
    InvalidRequest,
    Retry,
    Worker,
    current_execution,
    messages,
)
from timeball.client.testing import VirtualCluster
from timeball.client.worker.registration import Registration
from timeball.cluster.api.endpoints import workers
from timeball.cluster.background import parked_runs
from timeball.cluster.state.apply.durable_operations import parking
from timeball.cluster.state.machine import StateMachine

CARD = "4111111111111111"
MINUTE = timedelta(minutes=1)


class Shop(AsyncExitStack):
    """Deploys versions of one task, which differ in the name of the step that charges."""

    def __init__(self, cluster):
        super().__init__()
        self.cluster = cluster
        self.client = cluster.client()
        self.effects = []
        self.hooks = []
        self.worker = None

    def code(self, step, **options):
        app = App("shop", queue="shop", version=options.pop("version", None))
        once = Retry(max_attempts=1)

        @app.task(name="order", retry=once, sensitive=["card"], **options)
        async def order(number: int = 0, card: str = "") -> str:
            run = current_execution()
            await run.checkpoint(step.format(card=card), self.effects.append, ("charge", number))
            try:
                await run.receive("paid")
            except asyncio.CancelledError:
                if run.cleaning_up:
                    await run.checkpoint("refund", self.effects.append, ("refund", number))
                raise
            await run.checkpoint("ship", self.effects.append, ("ship", number))
            await run.sleep("delivery", MINUTE)
            return "done"

        @app.task(name="checkout", retry=once)
        async def checkout() -> str:
            return await current_execution().call("order", order.step())

        @app.task(name="ping")
        async def ping() -> None:
            """Another job of the same queue."""

        for register in (app.on_failure, app.on_retry):
            register(lambda run: self.hooks.append(run.error))
        self.order, self.checkout, self.ping = order, checkout, ping
        return [order, checkout, ping]

    async def deploy(self, step, worker_name=None, **options):
        if self.worker is not None:
            await self.worker.stop()
        worker = Worker(self.client, tasks=self.code(step, **options), name=worker_name)
        self.worker = await self.enter_async_context(worker)
        await self.cluster.advance(seconds=1)

    async def park(self, count=1, old="charge", new="bill", **options):
        await self.deploy(old, **options)
        jobs = [await self.order.submit(self.client, number, CARD) for number in range(count)]
        await self.cluster.advance(seconds=1)
        await self.deploy(new, **options)
        for job in jobs:
            await self.client.send_message(job.id, "paid")
        await self.cluster.advance(seconds=1)
        return jobs

    async def view(self, job):
        return await self.client.execution(job.id)

    async def bulk(self, action, **options):
        started = await self.client.start_bulk(action, state="parked", **options)
        ended = await self.client.wait_for_bulk(started.bulk_id)
        return ended.changed, {one.reason: one.count for one in ended.left_alone}

    def count(self, effect):
        return sum(one == effect for one, _ in self.effects)

    @property
    def state(self):
        return self.cluster._parts()[1].group.state


@pytest.fixture
async def shop():
    async with VirtualCluster(check_replays=False) as cluster, Shop(cluster) as shop:
        yield shop


async def test_parked_run_does_nothing_uses_no_attempt_and_calls_no_failure_hook(shop):
    (job,) = await shop.park()
    await shop.cluster.advance(hours=1)
    view = await shop.view(job)
    assert (await job.state(), view.attempts_used) == ("parked", 0)
    assert (shop.effects, shop.hooks) == ([("charge", 0)], [])
    assert "'charge'" in view.parked.stored
    assert "'bill'" in view.parked.new
    # The delay doubles from 5 s to 5 minutes.
    assert 16 <= view.attempts[-1].number <= 22


async def test_rollback_cures_a_run_within_seconds_however_long_its_backoff(shop):
    (job,) = await shop.park()
    await shop.cluster.advance(minutes=11)
    await shop.deploy("charge")
    await shop.cluster.advance(seconds=3)
    assert shop.effects == [("charge", 0), ("ship", 0)]
    assert (await shop.view(job)).parked is None
    assert shop.state.durable.parked == {}


@pytest.mark.parametrize("lacks", ["sign-off", "announcement"])
async def test_rollback_under_the_same_name_cures_a_run_within_seconds(shop, monkeypatch, lacks):
    if lacks == "sign-off":  # it is killed
        monkeypatch.setattr(Registration, "sign_off", lambda _: asyncio.sleep(0))
    else:  # it is of the previous release
        monkeypatch.setattr(workers, "prefers", lambda *_: False)
    await shop.park(worker_name="shop-0")
    await shop.cluster.advance(minutes=11)
    await shop.deploy("charge", worker_name="shop-0")
    await shop.cluster.advance(seconds=3)
    assert shop.effects == [("charge", 0), ("ship", 0)]


async def test_same_code_wakes_nothing_and_a_rollback_does(shop, monkeypatch):
    async def deploy(step):
        monkeypatch.setattr(Registration, "source", step)
        if shop.worker is not None:
            await shop.worker.stop()
            await shop.cluster.advance(seconds=3)
        await Shop.deploy(shop, step)
        await shop.cluster.advance(seconds=2)  # the leader sees it

    monkeypatch.setattr(shop, "deploy", deploy)
    (job,) = await shop.park()
    await shop.cluster.advance(minutes=11)
    tries = (await shop.view(job)).attempts[-1].number
    for _ in range(10):
        await deploy("bill")
    assert (await shop.view(job)).attempts[-1].number == tries
    await deploy("charge")
    await shop.cluster.advance(seconds=3)
    assert shop.count("ship") == 1


async def test_backoff_cures_a_run_without_a_change_of_workers(shop, monkeypatch):
    monkeypatch.setattr(parked_runs.ParkedRuns, "check", lambda _: None)
    (job,) = await shop.park()
    await shop.cluster.advance(hours=1)
    await shop.deploy("charge")
    await shop.cluster.advance(minutes=6)
    assert await job.state() == "succeeded"


async def test_many_parked_runs_share_their_tries_and_a_rollback_wakes_all(shop, monkeypatch):
    monkeypatch.setattr(parked_runs, "BATCH", 7)
    monkeypatch.setattr(parking, "TRY_INTERVAL_MS", 10_000)
    jobs = await shop.park(30)
    await shop.cluster.advance(seconds=55)
    leases = [(await shop.view(job)).attempts[-1].number for job in jobs]
    assert sum(leases) <= 30 * 2 + 6
    await shop.deploy("charge")
    await shop.cluster.advance(seconds=3)
    assert (shop.count("charge"), shop.count("ship")) == (30, 30)


async def test_parent_keeps_waiting_and_says_why(shop):
    await shop.deploy("charge")
    parent = await shop.checkout.submit(shop.client)
    await shop.cluster.advance(seconds=5)
    child = (await shop.view(parent)).waiting_for[0].child_id
    await shop.deploy("bill")
    await shop.client.send_message(child, "paid")
    await shop.cluster.advance(hours=1)
    assert await parent.state() == "suspended"
    assert (await shop.client.wait_reason(parent.id)).cause == "parked"
    await shop.deploy("charge")
    await shop.cluster.advance(minutes=2)
    assert await parent.result() == "done"


async def test_task_that_catches_the_mismatch_is_parked_all_the_same(shop):
    names = ["old"]

    @App("shop").task(name="stubborn")
    async def stubborn() -> str:
        with suppress(CheckpointMismatch):
            await current_execution().checkpoint(names[0], int)
            await current_execution().sleep("nap", MINUTE)
        return "done"

    async with Worker(shop.client, tasks=[stubborn]):
        job = await stubborn.submit(shop.client)
        await shop.cluster.advance(seconds=1)
        names[0] = "new"
        await shop.cluster.advance(minutes=2)
        assert await job.state() == "parked"


async def test_attention_list_shows_both_calls_at_once_without_sensitive_values(shop):
    (job,) = await shop.park(old="charge {card}", new="bill {card}")
    (finding,) = [one for one in (await shop.client.findings()).findings if one.cause]
    assert (finding.cause, finding.severity) == ("parked", "critical")
    assert "'bill ***' in place of" in finding.detail
    assert "'charge ***'" in finding.detail
    assert CARD not in repr((await shop.view(job)).parked)


async def test_going_on_is_stored_and_lasts_through_later_replays(shop):
    (job,) = await shop.park()
    difference = (await shop.view(job)).parked.difference
    with pytest.raises(Conflict, match="another difference"):
        await shop.client.go_on(job.id, difference="other")
    await shop.client.go_on(job.id, difference=difference)
    await shop.cluster.advance(minutes=2)
    assert await job.state() == "succeeded"
    assert shop.effects == [("charge", 0), ("charge", 0), ("ship", 0)]
    assert f"$accepted-{difference}" in [one.name async for one in shop.client.checkpoints(job.id)]
    entries = [one async for one in shop.client.audit_log()]
    assert "goOn" in [one.action for one in entries]


async def test_going_on_accepts_no_other_difference(shop):
    (job,) = await shop.park()
    first = (await shop.view(job)).parked.difference
    await shop.client.go_on(job.id)
    await shop.cluster.advance(seconds=1)
    with pytest.raises(Conflict, match="it is not parked"):
        await shop.client.go_on(job.id)
    await shop.deploy("invoice")
    await shop.cluster.advance(minutes=2)
    assert (await shop.view(job)).parked.difference != first
    assert shop.count("charge") == 2


async def test_bulk_go_on_takes_only_the_runs_of_its_difference(shop):
    await shop.deploy("pay")
    other = await shop.order.submit(shop.client, 99)
    await shop.cluster.advance(seconds=1)
    jobs = await shop.park(5)
    await shop.client.send_message(other.id, "paid")
    await shop.cluster.advance(seconds=1)
    difference = (await shop.view(jobs[0])).parked.difference
    assert await shop.bulk("go_on", difference=difference) == (5, {"other_difference": 1})
    await shop.cluster.advance(minutes=2)
    assert [await one.state() for one in (*jobs, other)] == ["succeeded"] * 5 + ["parked"]
    (listed,) = await shop.client.bulk_actions()
    # The previous release's client must be able to read the list.
    assert (listed.action, listed.of_parked) == ("run_now", "go_on")


async def test_retry_from_a_checkpoint_needs_a_choice_about_later_messages(shop):
    first, second, third = await shop.park(3)
    with pytest.raises(Conflict, match="no such checkpoint"):
        await shop.client.retry_parked(first.id, "bill")
    with pytest.raises(Conflict, match="--drop-messages"):
        await shop.client.retry_parked(first.id, "charge")
    await shop.client.retry_parked(first.id, "charge", drop_messages=True)
    assert await shop.bulk("retry_parked", from_checkpoint="charge") == (0, {"has_messages": 2})
    assert await shop.bulk("retry_parked", from_checkpoint="charge", keep_messages=True) == (2, {})
    await shop.cluster.advance(minutes=2)
    states = [await one.state() for one in (first, second, third)]
    assert states == ["suspended", "succeeded", "succeeded"]
    assert shop.count("charge") == 6


@pytest.mark.parametrize(
    ("action", "options", "field"),
    [
        ("retry_parked", {"state": "parked"}, "from_checkpoint"),
        ("go_on", {"state": "parked", "from_checkpoint": "a"}, "from_checkpoint"),
        ("go_on", {"state": "parked", "drop_messages": True}, "drop_messages"),
        ("go_on", {"state": "dead"}, "applies only to: parked"),
        ("go_on", {}, "it is empty"),
        ("cancel", {"state": "parked", "difference": "d"}, "difference"),
    ],
)
async def test_bulk_action_with_unsuitable_options_is_refused(shop, action, options, field):
    with pytest.raises(InvalidRequest, match=field):
        await shop.client.start_bulk(action, **options)


async def test_cancel_ends_parked_runs_without_a_clean_up_at_once(shop):
    jobs = await shop.park(3)
    waiting = await shop.order.submit(shop.client)
    await shop.cluster.advance(seconds=1)
    assert await shop.bulk("cancel") == (3, {})
    assert [await one.state() for one in (*jobs, waiting)] == ["cancelled"] * 3 + ["suspended"]
    assert shop.state.durable.parked == {}


async def cancelled_under_other_code(shop):
    await shop.deploy("charge", cleanup_timeout=MINUTE)
    job = await shop.order.submit(shop.client)
    await shop.cluster.advance(seconds=1)
    await shop.deploy("bill", cleanup_timeout=MINUTE)
    await job.cancel()
    await shop.cluster.advance(hours=1)
    assert await job.state() == "parked"
    return job


async def test_clean_up_of_a_cancelled_run_waits_for_code_that_reaches_it(shop):
    job = await cancelled_under_other_code(shop)
    await shop.deploy("charge", cleanup_timeout=MINUTE)
    await shop.cluster.advance(seconds=10)
    assert (await job.state(), shop.effects) == ("cancelled", [("charge", 0), ("refund", 0)])


@pytest.mark.parametrize("remedy", ["go_on", "force"])
async def test_operator_can_end_a_parked_clean_up_and_nothing_new_runs(shop, remedy):
    job = await cancelled_under_other_code(shop)
    with pytest.raises(Conflict, match="it is cancelled"):
        await shop.client.retry_parked(job.id, "charge")
    if remedy == "force":
        await shop.client.cancel_execution(job.id, force=True)
    else:
        await shop.client.go_on(job.id)
    await shop.cluster.advance(minutes=1)
    assert (await job.state(), shop.effects) == ("cancelled", [("charge", 0)])


async def test_version_that_parks_a_run_does_not_pin_it(shop):
    await shop.deploy("charge")  # this code has no version, so it pins nothing
    app_with_pins = shop.code("charge", version="1", pinned=True)
    job = await app_with_pins[0].submit(shop.client)
    await shop.cluster.advance(seconds=1)
    await shop.deploy("bill", version="2", pinned=True)
    await shop.client.send_message(job.id, "paid")
    await shop.cluster.advance(seconds=1)
    view = await shop.view(job)
    assert (view.shown_state, view.pinned_to) == ("parked", None)


async def park_by_hand(client, **fields):
    """Park a run as a worker in another language would, and return the cluster's report."""
    (lease,) = (await client.claim(worker="go", queue="raw", wait_ms=0)).executions
    mismatch = messages.Mismatch(message="it differs", **fields)
    item = messages.Suspension(lease.execution_id, lease.token, parked=mismatch)
    return (await client.suspend([item]))[0]


async def test_run_without_a_difference_cannot_go_on(shop):
    job = await shop.client.create(queue="raw")
    await park_by_hand(shop.client)
    with pytest.raises(Conflict, match="cannot be accepted"):
        await shop.client.go_on(job.execution_id)


async def test_going_on_during_a_try_repeats_that_try_at_once_and_only_that(shop):
    client = shop.client
    job = await client.create(queue="raw")
    await park_by_hand(client, difference="d")
    await shop.cluster.advance(seconds=6)
    (lease,) = (await client.claim(worker="go", queue="raw", wait_ms=0)).executions
    with pytest.raises(Conflict, match="running"):
        await client.retry_parked(job.execution_id, "a")
    await client.go_on(job.execution_id)
    await shop.cluster.advance(seconds=1)
    mismatch = messages.Mismatch(message="it differs", difference="d")
    await client.suspend([messages.Suspension(lease.execution_id, lease.token, parked=mismatch)])
    view = await client.execution(job.execution_id)
    assert (view.parked, view.due) == (None, True)
    # A worker that ignores what was accepted must not be sent the run in a tight loop.
    await park_by_hand(client, difference="d")
    assert not (await client.execution(job.execution_id)).due


async def test_try_that_fails_has_ended_the_parking(shop):
    job = await shop.client.create(queue="raw")
    await park_by_hand(shop.client)
    await shop.cluster.advance(seconds=6)
    (lease,) = (await shop.client.claim(worker="go", queue="raw", wait_ms=0)).executions
    await shop.client.fail([messages.Failure(lease.execution_id, lease.token)])
    view = await shop.client.execution(job.execution_id)
    assert (view.shown_state, view.parked) == ("retry", None)


async def test_parked_runs_are_in_snapshots_and_follow_a_move(shop):
    await shop.park(2)
    await shop.bulk("go_on", difference="other")
    assert await shop.bulk("move", to_queue="elsewhere") == (2, {})
    loaded = StateMachine()
    loaded.load(list(shop.state.dump()))
    for state in (shop.state, loaded):
        assert {queue: len(runs) for queue, runs in state.durable.parked.items()} == {
            "elsewhere": 2
        }
    assert list(loaded.dump()) == list(shop.state.dump())
    assert loaded.memory.used == shop.state.memory.used
