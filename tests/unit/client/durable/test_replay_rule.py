"""A replay repeats its stored calls before it does anything new, or its run is parked."""

import asyncio
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from datetime import UTC, date, datetime, timedelta
from random import Random
from types import SimpleNamespace

import pytest

from support.tasks.replays import HOUR, started
from timeball.client import App, NotFound, Retry, Snooze, current_execution, current_sync_client
from timeball.client.testing import RecordingCluster


class Shop:
    """One run of a task. `world` is what it reads outside its checkpoints, and what it does."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.app = App("shop", retry=Retry(initial_ms=60_000, max_ms=60_000))
        self.is_later = False
        """Stands for a deploy, or for data that has changed."""
        self.effects = []

    def do(self, *effect):
        self.effects.append(" ".join(map(str, effect)))

    def start(self, function):
        self.job = self.app.task(function, name="order").enqueue()
        self.cluster.run_due()
        self.is_later = True

    def resume(self, message="go", value=None):
        """Send a message, and return what has parked the run: "" if nothing has."""
        self.job.send_message(message, value)
        self.cluster.run_due()
        return self.difference()

    def view(self):
        return current_sync_client().execution(self.job.execution_id)

    def difference(self):
        parked = self.view().parked
        return f"{parked.new} for {parked.stored}" if parked else ""

    def go_on(self):
        current_sync_client().go_on(self.job.execution_id)
        self.cluster.run_due()
        return self.difference()

    def roll_back(self):
        self.is_later = False
        self.cluster.advance(hours=1)
        return self.job.state()


@pytest.fixture
def shop():
    with RecordingCluster(raise_errors=False, check_replays=False) as cluster:
        yield Shop(cluster)


def step(shop, name, *arguments):
    return current_execution().checkpoint(name, shop.do, *arguments or [name])


def receive(name="go"):
    return current_execution().receive(name)


# --- deploys ---------------------------------------------------------------------------------


def renamed_async(shop):
    async def order():
        await step(shop, "payment" if shop.is_later else "charge", "charge")
        await receive()
        await step(shop, "ship")
        await receive("arrived")
        await step(shop, "thank")

    return order


def renamed_plain(shop):
    def order():
        run = current_execution().sync
        run.checkpoint("payment" if shop.is_later else "charge", shop.do, "charge")
        run.receive("go")
        run.checkpoint("ship", shop.do, "ship")
        run.receive("arrived")
        run.checkpoint("thank", shop.do, "thank")

    return order


@pytest.mark.parametrize("order", [renamed_async, renamed_plain])
def test_a_renamed_step_is_parked_before_it_runs_and_a_rollback_cures_it(shop, order):
    shop.start(order(shop))
    assert shop.resume() == "step 'payment' for step 'charge'"
    message = shop.view().parked.message
    assert message.startswith(f"{__file__}:")
    assert "run.patched" in message
    assert shop.effects == ["charge"]
    shop.job.send_message("arrived")
    assert shop.roll_back() == "succeeded"
    assert shop.effects == ["charge", "ship", "thank"]


@pytest.mark.parametrize("order", [renamed_async, renamed_plain])
def test_going_on_once_carries_a_run_past_a_renamed_step_in_all_later_replays(shop, order):
    shop.start(order(shop))
    shop.resume()
    assert shop.go_on() == shop.resume("arrived") == ""
    assert shop.effects == ["charge", "charge", "ship", "thank"]


def test_going_on_accepts_only_the_difference_that_was_shown(shop):
    async def order():
        for name in "charge", "ship":
            await step(shop, name + " now" * shop.is_later, name)
        await receive()

    shop.start(order)
    assert shop.resume() == "step 'charge now' for step 'charge'"
    assert shop.go_on() == "step 'ship now' for step 'ship'"
    assert shop.effects == ["charge", "ship", "charge"]


def test_going_on_once_accepts_all_the_steps_that_the_task_has_passed_over(shop):
    async def order():
        for name in () if shop.is_later else "abc":
            await step(shop, name)
        await receive()
        await step(shop, "d")
        await receive("more")
        await step(shop, "e")

    shop.start(order)
    assert shop.resume() == "step 'd' for step 'a'"
    assert shop.go_on() == shop.resume("more") == ""
    assert shop.effects == [*"abcde"]


def test_a_deploy_may_rename_functions_reorder_steps_and_change_those_ahead(shop):
    def charge(customer):
        shop.do("charge", customer)

    def bill(customer):
        shop.do("bill", customer)

    async def order():
        run = current_execution()
        if shop.is_later:
            await step(shop, "pack")
        for customer in "ann", "bob":
            await run.checkpoint("charge", bill if shop.is_later else charge, customer)
        await run.checkpoint("fee", bill if shop.is_later else charge, "eve")
        if not shop.is_later:
            await step(shop, "pack")
        await receive()
        await step(shop, "send" if shop.is_later else "ship")

    shop.start(order)
    assert shop.resume() == ""
    assert shop.effects == ["charge ann", "charge bob", "charge eve", "pack", "send"]


def test_the_functions_of_a_repeated_name_must_not_change_places(shop):
    def mail():
        shop.do("mail")

    def text():
        shop.do("text")

    async def order():
        for send in (text, mail) if shop.is_later else (mail, text):
            await current_execution().checkpoint("notify", send)
        await receive()

    shop.start(order)
    assert shop.resume() == "step 'notify' with other arguments for step 'notify'"


@pytest.mark.parametrize("guard", ["patched", "unchecked", ""])
def test_a_step_that_is_added_before_stored_ones_needs_a_guard(shop, guard):
    async def order():
        run = current_execution()
        if shop.is_later and (guard != "patched" or await run.patched("check")):
            with run.unchecked() if guard == "unchecked" else nullcontext():
                await step(shop, "check")
        await receive()

    shop.start(order)
    assert shop.resume() == ("" if guard else "step 'check' for receive 'go'")
    assert shop.effects == (["check"] if guard == "unchecked" else [])


def test_an_unchecked_call_may_be_left_out(shop):
    async def order():
        if not shop.is_later:
            with current_execution().unchecked():
                await step(shop, "alert")
        await receive()

    shop.start(order)
    shop.resume()
    assert shop.job.state() == "succeeded"


@pytest.mark.parametrize("is_async", [True, False])
def test_a_replay_that_makes_no_durable_call_at_all_is_parked(shop, is_async):
    async def order():
        if not shop.is_later:
            await receive()

    def plain_order():
        if not shop.is_later:
            current_execution().sync.receive("go")

    shop.start(order if is_async else plain_order)
    assert shop.resume() == "the end of the task for receive 'go'"


def test_a_restart_waits_for_the_stored_calls_too(shop):
    async def order():
        if shop.is_later:
            current_execution().restart()
        await receive()

    shop.start(order)
    assert shop.resume() == "a restart for receive 'go'"


@pytest.mark.parametrize("pause_s", [0, 1])
def test_a_branch_that_is_added_beside_a_stored_receive_does_not_get_its_approval(shop, pause_s):
    async def draft():
        await asyncio.sleep(pause_s)
        await step(shop, "draft")

    async def order():
        await (asyncio.gather(draft(), receive()) if shop.is_later else receive())
        await step(shop, "publish")

    shop.start(order)
    assert shop.resume() == "step 'draft' for receive 'go'"
    assert shop.effects == []


def test_a_branch_may_begin_after_a_stored_receive(shop):
    async def order():
        await receive()
        await asyncio.gather(step(shop, "a"), step(shop, "b"))

    shop.start(order)
    assert shop.resume() == ""
    assert sorted(shop.effects) == ["a", "b"]


# --- live data -------------------------------------------------------------------------------


@pytest.mark.parametrize("later", ["cab", "bc"], ids=["another order", "a shorter list"])
def test_a_loop_whose_items_have_moved_is_parked(shop, later):
    async def order():
        for position, customer in enumerate(later if shop.is_later else "abc"):
            await step(shop, f"charge {position}", customer)
            if position == 0:
                await receive()

    shop.start(order)
    assert shop.resume() == "step 'charge 0' with other arguments for step 'charge 0'"
    assert shop.effects == ["a"]


def test_times_floats_and_todays_date_may_differ(shop):
    async def order():
        today = date(2030, 1, 1 + shop.is_later)
        for _ in range(2):
            await step(shop, "log", datetime.now(UTC), time.time(), today)
        await receive()

    shop.start(order)
    shop.resume()
    assert (shop.job.state(), len(shop.effects), shop.view().warnings) == ("succeeded", 2, ())


@pytest.mark.parametrize(("first", "difference"), [(1, ""), (2, "another date")])
def test_a_date_counts_if_it_is_the_item_of_a_loop(shop, first, difference):
    async def order():
        for day in range(3):
            since = first if shop.is_later else 1
            await step(shop, "report", date(2030, 1, since + day), datetime.now(UTC))
        await receive()

    shop.start(order)
    assert difference in (found := shop.resume())
    assert bool(found) == bool(difference)


def test_a_condition_that_is_read_live_does_not_both_ship_and_refund(shop):
    async def order():
        await step(shop, "refund" if shop.is_later else "ship")
        await receive()

    shop.start(order)
    assert shop.resume() == "step 'refund' for step 'ship'"
    assert shop.effects == ["ship"]


def test_bob_is_not_paid_with_anns_approval(shop):
    async def order():
        who = "bob" if shop.is_later else "ann"
        await step(shop, f"{who} asked")
        await receive()
        await step(shop, f"{who} paid")

    shop.start(order)
    assert shop.resume() == "step 'bob asked' for step 'ann asked'"
    assert shop.effects == ["ann asked"]


def test_an_enqueue_with_a_fresh_token_is_not_repeated(shop):
    notify = shop.app.task(lambda token: shop.do("mail"), name="notify")

    async def order():
        await notify.aenqueue(str(uuid.uuid4()))
        await receive()

    shop.start(order)
    assert shop.resume() == "a new enqueue, message or other change for receive 'go'"
    assert shop.effects == ["mail"]
    assert shop.go_on() == ""
    assert shop.job.state() == "succeeded"


def test_a_retry_does_not_ship_an_order_that_its_handler_has_refunded(shop):
    async def order():
        await step(shop, "charge")
        try:
            if not shop.is_later:
                raise ConnectionError("outside any step")
            await step(shop, "ship")
        except ConnectionError:
            await step(shop, "refund")
            raise

    shop.start(order)
    shop.cluster.advance(minutes=2)
    assert shop.difference() == "step 'ship' for step 'refund'"
    assert shop.effects == ["charge", "refund"]


async def test_a_step_that_races_a_plain_sleep_does_not_take_effect_on_both_sides():
    world = SimpleNamespace(effects=[], runs=0)

    async def quote():
        await asyncio.sleep(5)

    async def body(run):
        world.runs += 1
        racers = [*map(asyncio.ensure_future, (run.checkpoint("quote", quote), asyncio.sleep(1)))]
        await asyncio.wait(racers, return_when=asyncio.FIRST_COMPLETED)
        side = "accept" if racers[0].done() else "give up"
        await racers[0]
        await run.checkpoint(side, world.effects.append, side)
        await run.sleep("wait", HOUR)

    async with started(body, check_replays=False) as execution:
        await asyncio.sleep(2 * 3_600)
        assert (await execution.view()).parked.new == "step 'accept'"
    assert world.effects == ["give up"]


# --- healthy programs ------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(5))
async def test_branches_catch_up_with_any_timing(seed):
    rng = Random(seed)
    effects = []

    async def branch(run, name):
        for number in range(3):
            await asyncio.sleep(rng.choice([0, 2, 20]))
            await run.checkpoint(f"{name} {number}", effects.append, f"{name} {number}")
            await run.sleep(f"{name} rests {number}", rng.choice([1, 2]) * HOUR)

    async def body(run):
        unawaited = asyncio.create_task(branch(run, "c"))
        await asyncio.gather(branch(run, "a"), branch(run, "b"))
        await unawaited

    async with started(body, check_replays=False) as execution:
        await execution.result()
        assert all(each.outcome != "failed" for each in (await execution.view()).attempts)
    assert len(effects) == len(set(effects)) == 9


def test_a_new_call_in_a_thread_waits_for_the_stored_call_of_a_slower_one(shop):
    def branch(run, name, waits):
        if waits:
            time.sleep(0.1 * shop.is_later)
            run.sync.checkpoint(name, shop.do, name)
        elif shop.is_later:
            run.sync.checkpoint(name, shop.do, name)

    def order():
        run = current_execution()
        with ThreadPoolExecutor() as pool:
            for work in [pool.submit(branch, run, *each) for each in (("new", 0), ("old", 1))]:
                work.result()
        if not shop.is_later:
            raise ConnectionError

    shop.start(order)
    shop.cluster.advance(minutes=2)
    assert (shop.job.state(), shop.effects) == ("succeeded", ["old", "new"])


@pytest.mark.parametrize("is_renamed", [False, True])
async def test_a_new_call_may_hold_the_semaphore_that_a_stored_call_needs(is_renamed):
    world = SimpleNamespace(effects=[], runs=0)

    async def body(run):
        world.runs += 1
        semaphore = asyncio.Semaphore()

        async def branch(name, pause_s):
            await asyncio.sleep(pause_s)
            async with semaphore:
                suffix = " again" if is_renamed and world.runs > 1 else ""
                await run.checkpoint(name + suffix, world.effects.append, name)
                await run.sleep(f"{name} rests", HOUR)

        is_first = world.runs == 1
        await asyncio.gather(branch("a", 0 if is_first or is_renamed else 2), branch("b", 1))

    async with started(body, check_replays=False) as execution:
        await asyncio.sleep(4 * 3_600)
        view = await execution.view()
    assert world.effects == (["a"] if is_renamed else ["a", "b"])
    assert bool(view.parked) if is_renamed else view.state == "succeeded"


async def test_a_parked_run_does_nothing_new_whichever_branch_gets_the_lock():
    world = SimpleNamespace(effects=[], runs=0)

    async def body(run):
        world.runs += 1
        lock = asyncio.Lock()
        user = "ann" if world.runs == 1 else "joe"

        async def branch(name, pause_s):
            await asyncio.sleep(pause_s)
            async with lock:
                await run.checkpoint(f"{name} {user}", world.effects.append, f"{name} {user}")
                await run.sleep(f"{name} rests", HOUR)

        await asyncio.gather(branch("a", 0 if world.runs < 3 else 2), branch("b", 1))

    async with started(body, check_replays=False) as execution:
        await asyncio.sleep(2 * 3_600)
        assert (await execution.view()).parked
    assert world.runs > 3
    assert world.effects == ["a ann"]


async def test_a_run_that_only_its_lock_keeps_parked_names_the_remedy():
    world = SimpleNamespace(effects=[], runs=0, step="list")

    async def body(run):
        world.runs += 1
        semaphore = asyncio.Semaphore(2)

        async def branch(item):
            await asyncio.sleep(item if world.runs == 1 else 5 - item)
            async with semaphore:
                await run.checkpoint(f"send {item}", world.effects.append, item)
                await run.sleep(f"rest {item}", HOUR)

        await asyncio.gather(*map(branch, await run.checkpoint(world.step, lambda: [1, 2, 3, 4])))

    async with started(body, check_replays=False) as execution:
        await asyncio.sleep(60)
        world.step = "renamed"
        await asyncio.sleep(3_600)
        assert "go-on" not in (await execution.view()).parked.message
        world.step = "list"
        await asyncio.sleep(600)
        assert "`timeball parked go-on`" in (await execution.view()).parked.message
        await execution.client.go_on(execution.job.execution_id)
        await execution.result()
    assert sorted(world.effects) == [1, 2, 3, 4]


@pytest.mark.parametrize("is_removed", [False, True])
async def test_a_retried_step_waits_for_a_branch_that_is_slow_outside_its_steps(is_removed):
    world = SimpleNamespace(effects=[], runs=0)

    async def upload():
        await asyncio.sleep(200)
        if world.runs == 1:
            raise ConnectionError
        world.effects.append("upload")

    async def body(run):
        async def slow():
            await asyncio.sleep(150)
            if is_removed and world.runs > 1:
                await asyncio.sleep(10**6)
            await run.checkpoint("mail", world.effects.append, "mail")

        world.runs += 1
        await asyncio.gather(slow(), run.checkpoint("upload", upload))

    async with started(body, check_replays=False) as execution:
        await asyncio.sleep(1_300)
        view = await execution.view()
    assert world.effects == (["mail"] if is_removed else ["mail", "upload"])
    assert bool(view.parked) if is_removed else view.state == "succeeded"


@pytest.mark.parametrize("is_renamed", [False, True])
def test_a_poll_may_take_another_path_but_not_rename_a_step(shop, is_renamed):
    async def order():
        await step(shop, "bill" if is_renamed and shop.is_later else "charge", "charge")
        if not shop.is_later:
            await step(shop, "remind")
            raise Snooze(timedelta(minutes=1))
        await step(shop, "ship")

    shop.start(order)
    shop.cluster.advance(minutes=2)
    assert shop.difference() == ("step 'bill' for step 'charge'" if is_renamed else "")
    assert shop.effects == ["charge", "remind"] + ["ship"] * (not is_renamed)


def test_a_poll_does_not_repeat_the_enqueue_before_its_stored_calls(shop):
    notify = shop.app.task(lambda: shop.do("mail"), name="notify")

    async def order():
        await notify.aenqueue()
        await step(shop, "charge")
        if not shop.is_later:
            raise Snooze(timedelta(minutes=1))

    shop.start(order)
    shop.cluster.advance(minutes=2)
    assert (shop.job.state(), sorted(shop.effects)) == ("succeeded", ["charge", "mail"])


def test_hooks_and_middleware_may_enqueue_in_each_resumption(shop):
    audit = App("audit").task(lambda what, token: shop.do(what), name="audit")

    def note(what):
        audit.enqueue(what, str(uuid.uuid4()))

    async def middleware(context, call_next):
        await audit.aenqueue("middleware", str(uuid.uuid4()))
        return await call_next(context)

    def around(_run):
        note("around")
        yield

    shop.app = App("shop", middleware=[middleware])
    shop.app.before_run(lambda _run: note("before"))
    shop.app.around_run(around)

    async def order():
        await step(shop, "charge")
        await receive()

    shop.start(order)
    shop.resume()
    assert shop.job.state() == "succeeded", shop.view().attempts
    assert sorted(shop.effects) == sorted(["charge", *2 * ["around", "before", "middleware"]])


def test_a_caught_error_of_a_message_is_raised_again_in_the_replay(shop):
    async def order():
        run = current_execution()
        try:
            await run.client.send_message(None, "note", idempotency_key="gone", queue="default")
        except NotFound:
            await step(shop, "write a letter")
        await receive()

    shop.start(order)
    shop.resume()
    assert (shop.job.state(), shop.effects) == ("succeeded", ["write a letter"])
