"""What does not park a run: a sleep that is left out, a retry loop, another spelling, a set."""

import asyncio
import pickle
import time
import uuid
from contextlib import suppress
from dataclasses import dataclass
from datetime import date, timedelta
from functools import partial

import pytest

from support.tasks.replays import HOUR, MINUTE, started
from support.tasks.salted import Salted, set_salt
from timeball.client import App, BlockTimeout, Retry, current_execution
from timeball.client.testing import RecordingCluster


class Desk:
    def __init__(self, cluster):
        self.cluster = cluster
        self.app = App("desk")
        self.began = cluster.now
        self.effects = []

    @property
    def hours(self):
        return (self.cluster.now - self.began) // HOUR

    def do(self, what="done"):
        self.effects.append((what, self.hours))

    def start(self, function, *args, **options):
        self.job = self.app.task(function, name="work", **options).enqueue(*args)
        self.cluster.run_due()

    def state_after(self, hours):
        for _ in range(hours):
            self.cluster.advance(hours=1)
        return self.job.state()


@pytest.fixture
def desk():
    with RecordingCluster(raise_errors=False, check_replays=False) as cluster:
        yield Desk(cluster)


# --- sleeps ----------------------------------------------------------------------------------


def test_a_poll_goes_on_once_its_condition_holds(desk):
    def work():
        run = current_execution().sync
        while desk.hours < 3:
            run.sleep("poll", HOUR)
        run.checkpoint("remind", desk.do)
        run.sleep("later", HOUR)

    desk.start(work)
    assert (desk.state_after(5), desk.effects) == ("succeeded", [("done", 3)])


@pytest.mark.parametrize("between", ["step", "gather", "enqueue"])
def test_guarded_sleeps_of_one_name_are_neither_parked_nor_early(desk, between):
    remind = desk.app.task(lambda what: desk.do(what), name="remind")

    async def work():
        run = current_execution()
        for hour in 2, 4, 6:
            if desk.hours < hour:
                await run.sleep("wait", desk.began + hour * HOUR)
            if between == "enqueue":
                await remind.aenqueue(hour)
            else:
                step = run.checkpoint("remind", desk.do, hour)
                await (asyncio.gather(step) if between == "gather" else step)

    desk.start(work)
    assert (desk.state_after(7), desk.effects) == ("succeeded", [(2, 2), (4, 4), (6, 6)])


def test_a_guard_that_skips_a_stored_step_parks(desk):
    def work():
        run = current_execution().sync
        while desk.hours < 1:
            run.checkpoint("nudge", desk.do, "nudge")
            run.sleep("poll", HOUR)
        run.checkpoint("remind", desk.do)

    desk.start(work)
    assert (desk.state_after(2), desk.effects) == ("parked", [("nudge", 0)])


def test_the_tries_of_a_parked_run_do_not_repeat_an_unchecked_enqueue(desk):
    alert = desk.app.task(lambda: desk.do("alert"), name="alert")

    def work():
        run = current_execution()
        if desk.hours:
            with run.unchecked():
                alert.enqueue()
        run.sync.checkpoint("bill" if desk.hours else "charge", int)
        run.sync.sleep("later", HOUR)

    desk.start(work)
    assert (desk.state_after(3), desk.effects) == ("parked", [("alert", 1)])


def test_a_deploy_may_move_a_sleep_behind_a_stored_step(desk):
    def work():
        run = current_execution().sync
        calls = [partial(run.sleep, "wait", HOUR), partial(run.checkpoint, "pack", desk.do)]
        for call in calls[:: -1 if desk.hours > 1 else 1]:
            call()
        run.receive("go")

    desk.start(work)
    desk.state_after(2)
    desk.job.send_message("go")
    desk.cluster.run_due()
    assert desk.job.state() == "succeeded"


def test_an_enqueue_with_a_fresh_token_is_not_taken_for_one_after_a_poll(desk):
    notify = desk.app.task(lambda token: desk.do(), name="notify")

    def work():
        notify.enqueue(str(uuid.uuid4()))
        current_execution().sync.sleep("wait", HOUR)

    desk.start(work)
    assert (desk.state_after(2), desk.effects) == ("parked", [("done", 0)])


@pytest.mark.parametrize("has_step", [True, False])
def test_a_poll_does_not_give_a_new_run_the_old_code_of_a_patch(desk, has_step):
    async def work():
        run = current_execution()
        while desk.hours < 1:
            await run.sleep("poll", HOUR)
        if has_step:
            await run.checkpoint("pack", int)
        await run.checkpoint("tax", desk.do, await run.patched("tax"))

    desk.start(work)
    assert (desk.state_after(2), desk.effects) == ("succeeded", [(True, 1)])


def test_a_cancelled_poll_cleans_up_and_enqueues_nothing(desk):
    ship = desk.app.task(lambda: desk.do("ship"), name="ship")
    ready = []

    async def work():
        run = current_execution()
        try:
            while not ready:
                await run.sleep("poll", HOUR)
            await ship.aenqueue()
        finally:
            await run.checkpoint("release", desk.do, "release")

    desk.start(work, cleanup_timeout=MINUTE)
    ready.append(True)
    desk.job.cancel()
    desk.cluster.run_due()
    assert (desk.job.state(), desk.effects) == ("cancelled", [("release", 0)])


def test_a_poll_whose_time_limit_has_expired_does_not_go_on_in_a_replay(desk):
    ship = desk.app.task(lambda: desk.do("ship"), name="ship")

    async def work():
        run = current_execution()
        with suppress(BlockTimeout):
            async with run.timeout("patience", 90 * MINUTE):
                while desk.hours < 3:
                    await run.sleep("poll", HOUR)
                await ship.aenqueue()
        await run.sleep("later", 2 * HOUR)

    desk.start(work)
    began_s = time.monotonic()
    assert (desk.state_after(5), desk.effects) == ("succeeded", [])
    assert time.monotonic() - began_s < 30  # the limit has not waited a minute for the sleeps


# --- retry loops -----------------------------------------------------------------------------


def test_a_loop_retries_a_failing_checkpoint_as_often_as_it_says_under_one_key(desk):
    def charge():
        desk.do(current_execution().checkpoint_key)
        raise ConnectionError

    def work():
        run = current_execution().sync
        for _ in range(3):
            with suppress(ConnectionError):
                return run.checkpoint("charge", charge)
        run.sleep("later", HOUR)
        return "given up"

    desk.start(work, retry=Retry(max_attempts=1))
    assert (desk.state_after(2), desk.job.result()) == ("succeeded", "given up")
    assert (len(desk.effects), len(set(desk.effects))) == (3, 1)


async def test_an_endless_loop_around_a_failing_checkpoint_ends_as_a_dead_letter(monkeypatch):
    monkeypatch.setattr("timeball.cluster.state.schema.durable.MAX_CHECKPOINTS", 20)

    async def body(run):
        while True:
            with suppress(Exception):
                return await run.checkpoint("charge", divmod, 1, 0)

    async with started(body) as execution:
        await asyncio.sleep(60)
        view = await execution.view()
    assert (view.state, view.attempts[-1].error_type) == ("dead", "CheckpointError")


# --- spellings -------------------------------------------------------------------------------

SPELLINGS = [
    ((7, "EUR"), {}),
    ((7,), {}),
    ((), {"order": 7}),
    ((7,), {"currency": "EUR", "note": None}),
]


@pytest.mark.parametrize("is_child", [False, True])
@pytest.mark.parametrize(
    ("old", "new"),
    [
        *zip(SPELLINGS, [*SPELLINGS[1:], SPELLINGS[0]], strict=True),
        (SPELLINGS[1], ((), {"order": 8})),
        (SPELLINGS[1], ((7,), {"currency": "USD"})),
    ],
)
def test_another_spelling_is_the_same_call_and_another_value_is_not(desk, old, new, is_child):
    def charge(order: int, currency: str = "EUR", *, note: str | None = None):
        desk.do()

    child = desk.app.task(charge, name="charge")

    def work():
        run = current_execution().sync
        args, kwargs = new if desk.hours else old
        if is_child:
            run.call("charge", child.step(*args, **kwargs))
        else:
            run.checkpoint("charge", charge, *args, **kwargs)
        run.sleep("later", HOUR)

    desk.start(work)
    assert desk.state_after(2) == ("succeeded" if new in SPELLINGS else "parked")
    assert len(desk.effects) == 1


def test_a_step_may_take_the_fencing_token(desk):
    def work():
        run = current_execution()
        run.sync.checkpoint("save", desk.do, run.token)
        run.sync.checkpoint("save", desk.do, what=run.token)
        run.sync.sleep("later", HOUR)

    desk.start(work)
    assert (desk.state_after(2), len(desk.effects)) == ("succeeded", 2)


def test_the_dates_of_a_loop_are_compared_in_their_stored_spelling(desk):
    def report(since, end):
        desk.do()

    def work():
        run = current_execution().sync
        for since in date(2030, 1, 1), date(2030, 2, 1):
            end = since + timedelta(days=7)
            call = partial(report, since=since, end=end)
            run.checkpoint("report", call if desk.hours else partial(report, since, end))
        run.sleep("later", HOUR)

    desk.start(work)
    assert (desk.state_after(2), len(desk.effects)) == ("succeeded", 2)


# --- sets ------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Party:
    guests: frozenset[Salted]


GUESTS = [Salted(name) for name in ("ann", "bob", "eve", "joe", "kim")]


def guests_and_hosts() -> tuple[set[Salted], int]:
    return set(GUESTS), 1


def popped(items):
    while items:
        yield items.pop()


@pytest.mark.parametrize("source", ["argument", "popped", "field", "step"])
def test_a_set_keeps_its_order_in_another_process(desk, source):
    @desk.app.task(name="size")
    def size(guests: set[Salted]) -> int:
        return len(guests)

    def work(guests: set[Salted], party: Party) -> frozenset[Salted]:
        run = current_execution().sync
        if source == "step":
            guests, _ = run.checkpoint("guests", guests_and_hosts)
        for guest in {"field": party.guests, "popped": popped(guests)}.get(source, guests):
            run.checkpoint("invite", desk.do, guest.name)
            run.checkpoint("log", str, f"{guests} {party}")
            run.sleep("pause", HOUR)
        assert run.call("size", size.step(guests)) == len(guests)
        assert pickle.loads(pickle.dumps(guests)) == guests
        return party.guests

    set_salt(0)
    desk.start(work, set(GUESTS), Party(frozenset(GUESTS)))
    for salt in range(1, 7):
        set_salt(salt)
        desk.cluster.advance(hours=1)
    assert desk.job.state() == "succeeded"
    assert sorted(name for name, _ in desk.effects) == [each.name for each in GUESTS]
    assert desk.job.result() == set(GUESTS)


def test_a_first_run_gets_an_ordinary_set(desk):
    def work(guests: set[str]):
        desk.do(type(guests))
        desk.do(type(current_execution().sync.checkpoint("more", set, ["a", "b"])))

    desk.start(work, {"ann", "bob"})
    assert {kind for kind, _ in desk.effects} == {set}
