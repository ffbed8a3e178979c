"""A schedule's name stands for all its unfinished runs: those of a timer, and of earlier rounds."""

import asyncio
import threading
from contextlib import suppress
from datetime import UTC, datetime, timedelta

import pytest

from support.old_states import upgraded
from timeball import App, Cron, Every, Retry, RetryLater, Snooze, current_execution
from timeball.client import At, Client, Conflict, InvalidRequest, Worker
from timeball.client.tasks import schedule_lookups
from timeball.client.testing import SyncVirtualCluster, VirtualCluster
from timeball.cluster.state.machine import StateMachine

START = datetime(2026, 1, 1, tzinfo=UTC)
MINUTE, HOUR, DAY = timedelta(minutes=1), timedelta(hours=1), timedelta(days=1)
log: list[str] = []


def release(**options):
    async def remind(text: str, minutes: int = 0) -> None:
        log.append(f"{text} begins")
        if text == "flaky" and current_execution().attempt == 1:
            raise OSError("the mail server is down")
        await asyncio.sleep(minutes * 60)
        log.append(f"{text} ends")

    retry = Retry(max_attempts=2, initial_delay=HOUR, max_delay=HOUR)
    return App("shop").task(name="remind", **{"retry": retry, **options})(remind)


remind = release()


@pytest.fixture
async def cluster():
    log.clear()
    async with VirtualCluster(start=START) as started:
        yield started
        state = started._node.group.state
        (twin := StateMachine()).load(state.dump())
        assert (twin.digest(), twin.memory.used) == (state.digest(), state.memory.used)
        assert rounds_of(twin) == rounds_of(state)


def rounds_of(state):
    return {name: [job.id for job in jobs] for name, jobs in state._store.rounds.by_name.items()}


async def work(cluster, length, task=remind):
    async with Worker(cluster.client(), tasks=[task]):
        await cluster.advance(length)


async def put_due(cluster, text, minutes=0, task=remind):
    """Put a timer, and let its time pass."""
    put = await task.aput_schedule("ann", At(cluster.now + MINUTE), text, minutes)
    await cluster.advance(minutes=1, seconds=1)
    return put


@pytest.mark.parametrize("text", ["waiting", "flaky"])
async def test_delete_cancels_the_run_of_a_timer_that_was_put_again(cluster, text):
    await put_due(cluster, text)
    if text == "flaky":
        await work(cluster, MINUTE)
        log.clear()
    assert await remind.aget_schedule("ann") is None  # no run lies ahead
    await remind.aput_schedule("ann", At(cluster.now + DAY), "snoozed")
    assert await remind.adelete_schedule("ann") is True
    await work(cluster, 2 * DAY)
    assert log == []
    assert await remind.adelete_schedule("ann") is False
    assert rounds_of(cluster._node.group.state) == {}


@pytest.mark.parametrize("bound", [{"max_runs": 1}, {"until": START + HOUR}])
async def test_schedule_exists_for_a_delete_until_its_last_run_has_ended(cluster, bound):
    await remind.aput_schedule("ann", Every(HOUR, **bound), "last")
    await cluster.advance(hours=2)
    assert await remind.adelete_schedule("ann") is True
    await work(cluster, DAY)
    assert log == []


async def test_puts_alone_cancel_no_due_run_and_change_none(cluster):
    for text in "abcd":
        await put_due(cluster, text, 5)
    await work(cluster, HOUR)
    assert log == [f"{text} {event}" for text in "abcd" for event in ("begins", "ends")]


async def test_timer_that_is_put_again_waits_for_the_running_run(cluster):
    async with Worker(cluster.client(), tasks=[remind]):
        await put_due(cluster, "first", 10)
        second = await put_due(cluster, "second")
        assert (second.status, log) == ("created", ["first begins"])
        await cluster.advance(hours=1)
    assert log == ["first begins", "first ends", "second begins", "second ends"]


@pytest.mark.parametrize(
    ("overlap", "events"),
    [
        ("skip", ["old begins", "old ends", "new begins", "new ends"]),
        ("allow", ["old begins", "new begins", "new ends", "old ends"]),
        ("cancel_running", ["old begins", "new begins", "new ends"]),
    ],
)
async def test_first_run_of_a_new_round_is_never_skipped_for_an_old_one(cluster, overlap, events):
    async with Worker(cluster.client(), tasks=[remind]):
        await put_due(cluster, "old", 10)
        await remind.aput_schedule("ann", Every(DAY, immediately=True, overlap=overlap), "new")
        await cluster.advance(hours=1)
    assert log == events


async def test_deadline_of_a_waiting_round_counts_from_its_turn(cluster):
    async with Worker(cluster.client(), tasks=[remind]):
        await put_due(cluster, "first", 30)
        await put_due(cluster, "second", task=remind.with_options(deadline=5 * MINUTE))
        await cluster.advance(hours=1)
    assert log[-1] == "second ends"


async def test_replayed_dead_letter_waits_for_the_run_of_a_later_round(cluster):
    async with Worker(cluster.client(), tasks=[remind]):
        first = await put_due(cluster, "flaky", task=remind.with_options(retry=Retry(1)))
        await put_due(cluster, "second", 10)
        (dead,) = [x async for x in cluster.client().executions(job=first.job_id)]
        await cluster.client().retry_execution(dead.execution_id)
        await cluster.advance(hours=1)
    assert log[:4] == ["flaky begins", "second begins", "second ends", "flaky begins"]


@pytest.mark.parametrize("delay", [MINUTE, DAY], ids=["due", "ahead"])
async def test_cancel_of_the_whole_name_by_the_id_from_a_lookup_is_a_delete(cluster, delay):
    await put_due(cluster, "first")
    second = await remind.aput_schedule("ann", At(cluster.now + delay), "second")
    await cluster.advance(minutes=2)
    client = cluster.client()
    place = (await client.find_schedules(schedule_lookups.of_task(remind, "ann"))).place
    found_id = place.job_id or place.ended_job_id
    assert found_id == second.job_id
    await client.cancel(found_id, whole_name=True)
    await work(cluster, 2 * DAY)
    assert log == []


async def test_cancel_of_an_earlier_job_leaves_the_later_ones(cluster):
    first = await put_due(cluster, "first")
    await put_due(cluster, "second")
    await cluster.client().cancel(first.job_id)
    await work(cluster, HOUR)
    assert log == ["second begins", "second ends"]


async def test_delete_also_cancels_a_round_that_begins_after_its_lookup(cluster, monkeypatch):
    cancel = Client.cancel

    async def put_and_cancel(client, job_id, **options):
        await remind.aput_schedule("ann", At(cluster.now + HOUR), "next")
        return await cancel(client, job_id, **options)

    await put_due(cluster, "first")
    monkeypatch.setattr(Client, "cancel", put_and_cancel)
    assert await remind.adelete_schedule("ann") is True
    await work(cluster, DAY)
    assert log == []


async def test_all_rounds_follow_their_task_to_another_queue(cluster):
    await work(cluster, MINUTE)
    await put_due(cluster, "first")
    await put_due(cluster, "second")
    await work(cluster, HOUR, release(queue="mail"))
    assert log == ["first begins", "first ends", "second begins", "second ends"]


async def test_poll_puts_its_own_next_time_until_it_is_deleted(cluster):
    @App("shop").task
    async def poll(cursor: int) -> None:
        await poll.aput_schedule("feed", At(cluster.now + MINUTE), cursor + 1)
        await asyncio.sleep(90 * (cursor % 2))  # every other run outlasts the next time
        log.append(cursor)

    await poll.aput_schedule("feed", At(START + MINUTE), 0)
    async with Worker(cluster.client(), tasks=[poll]):
        await cluster.advance(minutes=30)
        assert await poll.adelete_schedule("feed") is True
        count = len(log)
        await cluster.advance(hours=1)
    assert log == list(range(count))
    assert count > 20


async def test_poll_that_first_puts_its_next_time_outlasts_one_slow_run(cluster):
    polled = []

    @App("shop").task
    async def poll(number: int) -> None:
        if number < 5:
            await poll.aput_schedule(
                "feed", At(current_execution().scheduled_at + MINUTE), number + 1
            )
        polled.append(number)
        if number == 1:
            await asyncio.sleep(150)

    async with Worker(cluster.client(), tasks=[poll]):
        await poll.aput_schedule("feed", At(START + MINUTE), 0)
        await cluster.advance(hours=1)
    assert polled == [0, 1, 2, 3, 4, 5]


async def test_sign_up_after_until_is_billed_at_once_while_the_last_bill_retries(cluster):
    billed = []

    @App("shop").task(retry=Retry(max_attempts=3))
    async def bill(card: str) -> None:
        if card == "expired":
            raise RetryLater(7 * DAY)
        billed.append(cluster.now.day)

    async with Worker(cluster.client(), tasks=[bill]):
        ending = Every(months=1, immediately=True, until=START + 2 * DAY)
        await bill.aput_schedule("ann", ending, "expired")
        await cluster.advance(days=3)
        await bill.aput_schedule("ann", Every(months=1, immediately=True), "new")
        await cluster.advance(days=20)
    assert billed == [4]


async def test_sign_up_after_a_run_has_deleted_its_schedule_gets_every_bill(cluster):
    billed = []

    @App("shop").task
    async def bill(plan: str) -> None:
        if plan == "lapsed":
            await bill.adelete_schedule("ann")
            await current_execution().sleep("before the last mail", 20 * DAY)
        else:
            billed.append(cluster.now.day)

    weekly = Every(7 * DAY, immediately=True)
    async with Worker(cluster.client(), tasks=[bill]):
        await bill.aput_schedule("ann", weekly, "lapsed")
        await cluster.advance(days=2)
        await bill.aput_schedule("ann", weekly, "pro")
        await cluster.advance(days=25)
    assert billed == [3, 10, 17, 24]


async def test_cancel_of_the_next_timer_by_its_id_spares_the_running_one(cluster):
    sent = []

    @App("shop").task
    async def remind(text: str) -> None:
        await asyncio.sleep(60)
        sent.append(text)

    client = cluster.client()
    async with Worker(client, tasks=[remind]):
        await remind.aput_schedule("ann", At(START + MINUTE), "first")
        await cluster.advance(seconds=70)
        second = await remind.aput_schedule("ann", At(START + DAY), "second")
        await client.cancel(second.job_id)
        await cluster.advance(days=2)
    assert sent == ["first"]


def waiting_task(how):
    """Return a task whose run with the text "first" waits for a day, and then takes an hour."""

    @App("shop").task(retry=Retry(initial_delay=DAY, max_delay=DAY, jitter_pct=0))
    async def call(text: str, minutes: int = 0) -> None:
        run = current_execution()
        if text == "first" and how == "message":
            with suppress(TimeoutError):
                await run.receive("answer", timeout=DAY)
        elif text == "first" and how not in log:
            log.append(how)
            raise Snooze(DAY) if how == "snooze" else OSError("nobody answers")
        log.append(f"{text} begins")
        await asyncio.sleep(minutes * 60)
        log.append(f"{text} ends")

    return call


@pytest.mark.parametrize("how", ["message", "snooze", "retry"])
@pytest.mark.parametrize("deletes", [False, True])
async def test_timer_is_on_time_while_an_earlier_one_waits(cluster, how, deletes):
    call = waiting_task(how)
    async with Worker(cluster.client(), tasks=[call]):
        await put_due(cluster, "first", task=call)
        await put_due(cluster, "second", task=call)
        assert log[-2:] == ["second begins", "second ends"]
        await call.aput_schedule("ann", At(cluster.now + DAY - HOUR), "third", 120)
        if deletes:
            assert await call.adelete_schedule("ann") is True
        await cluster.advance(days=2)
    # The first is due again while the third runs, and waits for it.
    later = ["third begins", "third ends", "first begins", "first ends"]
    assert log[log.index("second ends") + 1 :] == ([] if deletes else later)


async def test_due_timer_starts_when_the_running_one_goes_to_sleep(cluster):
    @App("shop").task
    async def call(text: str, minutes: int) -> None:
        log.append(text)
        await asyncio.sleep(minutes * 60)
        await current_execution().sleep("until she answers", DAY)

    async with Worker(cluster.client(), tasks=[call]):
        for text in "abcd":
            await put_due(cluster, text, 5, task=call)
        await cluster.advance(hours=1)
        assert log == list("abcd")


@pytest.mark.parametrize(
    ("times", "at"),
    [
        (At(START + DAY), START + DAY),
        (Cron("0 0 1 6 *"), START.replace(month=6)),
        (Every(HOUR, start=START + DAY, max_runs=2), START + DAY),
    ],
    ids=["timer", "cron", "start"],
)
@pytest.mark.parametrize("in_two_edits", [False, True])
async def test_due_run_keeps_its_arguments_when_its_schedule_gets_other_times(
    cluster, times, at, in_two_edits
):
    await remind.aput_schedule("ann", Every(HOUR), "hourly")
    await cluster.advance(minutes=61)
    if in_two_edits:
        await remind.aput_schedule("ann", times, "hourly")
    await remind.aput_schedule("ann", times, "later")
    async with Worker(cluster.client(), tasks=[remind]):
        await cluster.advance_to(at - MINUTE)
        assert log == ["hourly begins", "hourly ends"]
        await cluster.advance(hours=2)
    assert log[2:] == ["later begins", "later ends"]


@pytest.mark.parametrize("options", [{}, {"until": START + DAY, "overlap": "buffer_one"}])
async def test_due_run_takes_new_arguments_if_its_times_stay(cluster, options):
    await remind.aput_schedule("ann", Every(HOUR), "typo")
    await cluster.advance(minutes=61)
    await remind.aput_schedule("ann", Every(HOUR, **options), "corrected")
    await work(cluster, MINUTE)
    assert log == ["corrected begins", "corrected ends"]


async def test_due_run_that_keeps_its_arguments_can_be_withdrawn(cluster):
    """The fixture loads a snapshot, which must not refer to the withdrawn run."""
    put = await remind.aput_schedule("ann", Every(HOUR, after_end=True), "flaky")
    await cluster.client().trigger_job(put.job_id)
    await work(cluster, MINUTE)
    await cluster.advance(hours=2)
    await remind.aput_schedule("ann", Every(DAY, after_end=True), "daily")
    await work(cluster, MINUTE)
    assert "daily begins" not in log


async def test_retry_of_an_ended_schedule_waits_while_the_new_round_runs(cluster):
    async with Worker(cluster.client(), tasks=[remind]):
        await remind.aput_schedule("ann", Every(DAY, immediately=True, max_runs=1), "flaky")
        await cluster.advance(minutes=1)
        await remind.aput_schedule("ann", Every(DAY, immediately=True), "new", 90)
        await cluster.advance(hours=2)
    assert log == ["flaky begins", "new begins", "new ends", "flaky begins", "flaky ends"]


async def test_new_round_starts_when_the_running_run_of_the_old_one_goes_to_sleep(cluster):
    @App("shop").task(deadline=2 * DAY)
    async def bill(plan: str) -> None:
        log.append(plan)
        if plan == "old":
            await asyncio.sleep(600)
            await current_execution().sleep("before the last mail", DAY)

    async with Worker(cluster.client(), tasks=[bill]):
        await bill.aput_schedule("ann", Every(DAY, immediately=True, max_runs=1), "old")
        await cluster.advance(minutes=1)
        hurried = bill.with_options(deadline=MINUTE)
        await hurried.aput_schedule("ann", Every(DAY, immediately=True), "new")
        await cluster.advance(minutes=8)
        assert log == ["old"]
        await cluster.advance(minutes=2)
        assert log == ["old", "new"]


async def test_past_timer_is_accepted_only_during_a_run_and_after_its_time(cluster):
    async with Worker(cluster.client(), tasks=[remind]):
        await put_due(cluster, "first", 10)
        await cluster.advance(minutes=5)
        with pytest.raises(InvalidRequest, match="no future run time"):
            await remind.aput_schedule("ann", At(START), "too early")
        # Like the check before an outbox row, these puts do not name the run.
        for status in ("created", "unchanged"):
            put = await remind.aput_schedule("ann", At(START + 2 * MINUTE), "second")
            assert put.status == status
            await cluster.advance(seconds=1)
        await cluster.advance(hours=1)
        with pytest.raises(InvalidRequest, match="no future run time"):
            await remind.aput_schedule("ann", At(START + 3 * MINUTE), "too late")
    assert log == ["first begins", "first ends", "second begins", "second ends"]


async def test_run_that_deletes_its_own_timer_finishes_and_ends_the_later_rounds(cluster):
    @App("shop").task(retry=Retry(initial_delay=HOUR, max_delay=HOUR))
    async def farewell(text: str) -> None:
        if current_execution().attempt == 1:
            await farewell.aput_schedule("ann", At(cluster.now + MINUTE), "next")
            log.append(await farewell.adelete_schedule("ann"))
            raise OSError("the mail server is down")
        log.append(text)

    await farewell.aput_schedule("ann", At(START + MINUTE), "last")
    await work(cluster, 2 * MINUTE, farewell)
    assert await farewell.adelete_schedule("ann") is False
    await work(cluster, DAY, farewell)
    assert log == [True, "last"]


async def test_run_may_delete_its_own_schedule_and_put_it_again(cluster):
    @App("shop").task
    async def restart(number: int) -> None:
        log.append(number)
        await restart.adelete_schedule("ann")
        if number < 2:
            await restart.aput_schedule("ann", Every(HOUR), number + 1)

    await restart.aput_schedule("ann", Every(HOUR), 0)
    await work(cluster, DAY, restart)
    assert log == [0, 1, 2]


@pytest.mark.parametrize("schedule", [At(START + MINUTE), Every(MINUTE)], ids=["timer", "every"])
def test_plain_task_cannot_put_back_the_schedule_whose_delete_has_cancelled_it(schedule):
    began, deleted, done = threading.Event(), threading.Event(), threading.Event()
    seen = []

    @App("shop").task
    def poll(user: str) -> None:
        if user != "ann":
            seen.append(user)
            return
        began.set()
        deleted.wait(30)
        try:
            poll.put_schedule("ann", At(START + HOUR), "ann again")
        except Conflict as error:
            seen.append(str(error))
        finally:
            poll.put_schedule("bob", At(START + HOUR), "bob")
            done.set()

    with SyncVirtualCluster(tasks=[poll], start=START, patience_s=0.05) as cluster:
        poll.put_schedule("ann", schedule, "ann")
        cluster.advance(seconds=61)
        assert began.wait(30)
        assert poll.delete_schedule("ann") is True
        deleted.set()
        while not done.wait(0.01):
            cluster.advance(seconds=0.01)
        assert poll.get_schedule("ann") is None
        assert poll.put_schedule("ann", At(START + 2 * HOUR), "signed up").status == "created"
        cluster.advance(days=1)
    assert "the schedule was deleted while this run of it was unfinished" in seen[0]
    assert seen[1:] == ["bob", "signed up"]


@pytest.mark.parametrize("left", ["due", "retrying", "doubled", "deleted-in-vain"])
async def test_timers_of_level_21_can_be_deleted_after_an_upgrade(left):
    """The last two have two due timers and a third one ahead, which was all that a delete ended."""
    log.clear()
    async with upgraded(f"timers-{left}") as cluster:
        assert await remind.adelete_schedule("ann") is True
        await work(cluster, DAY)
    assert log == []


async def test_doubled_timers_of_level_21_take_turns_after_an_upgrade():
    """Both are due, and take five minutes."""
    log.clear()
    async with upgraded("timers-slow") as cluster:
        await work(cluster, HOUR)
    assert log == ["first begins", "first ends", "second begins", "second ends"]


async def test_audit_log_has_a_delete_of_several_rounds_under_the_id_of_its_job(cluster):
    await put_due(cluster, "first")
    second = await remind.aput_schedule("ann", At(cluster.now + DAY), "second")
    await remind.adelete_schedule("ann")
    entries = [entry async for entry in cluster.client().audit_log(action="cancel")]
    assert [entry.target for entry in entries] == [second.job_id]
