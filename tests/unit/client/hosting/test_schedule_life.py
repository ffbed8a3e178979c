"""What an edit keeps of a schedule. Where two programs want opposite things, both are here."""

import asyncio
from datetime import UTC, datetime, timedelta
from functools import partial

import pytest

from support.old_states import upgraded
from timeball import App, Cron, Every, NonRetryable, current_execution
from timeball.client import At, InvalidRequest, Worker
from timeball.client.runtime.mistakes import warn_of_repeated_put
from timeball.client.testing import VirtualCluster
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema.operations import SetBudget
from timeball.cluster.state.schema.settings import Budget

MARCH_1 = datetime(2027, 3, 1, tzinfo=UTC)
SECOND, HOUR, DAY = timedelta(seconds=1), timedelta(hours=1), timedelta(days=1)
MARCH_31 = MARCH_1 + 30 * DAY
monthly = partial(Every, months=1, immediately=True)
bills: list[str] = []


def release(**options):
    async def bill(card: str = "") -> None:
        bills.append(f"{current_execution().scheduled_at + 10 * SECOND:%m-%d}{card}")

    return App("shop").task(name="bill", **options)(bill)


bill = release()
put = partial(bill.aput_schedule, "ann")


@pytest.fixture
async def idle():
    bills.clear()
    async with VirtualCluster(start=MARCH_1) as started:
        started.state = state = started._node.group.state
        yield started
        (twin := StateMachine()).load(state.dump())
        assert (twin.digest(), twin.memory.used) == (state.digest(), state.memory.used)


@pytest.fixture
async def cluster(idle):
    async with Worker(idle.client(), tasks=[bill]):
        yield idle


@pytest.mark.parametrize("immediately", [True, False])
@pytest.mark.parametrize(("until", "later"), [(None, ["04-01 new"]), (MARCH_31, [])])
async def test_put_after_a_notice_keeps_the_billing_day(cluster, immediately, until, later):
    await put(monthly(immediately=immediately))
    await cluster.advance(days=10)
    assert (await put(monthly(immediately=immediately, until=MARCH_31))).next_fires == []
    await cluster.advance(days=2)
    changed = await put(monthly(immediately=immediately, until=until), " new")
    await cluster.advance(days=40)
    assert bills == ["03-01"] * immediately + later
    assert [x[5:10] for x in changed.next_fires[:1]] == [x[:5] for x in later]


async def test_only_an_edit_may_leave_no_run(cluster):
    notice = Every(months=1, start=MARCH_31, until=MARCH_1 + DAY)
    with pytest.raises(InvalidRequest, match="earlier than start"):
        await put(notice)
    await put(Every(months=1, start=MARCH_31))
    await put(notice)
    await cluster.advance(days=40)
    assert bills == []


@pytest.mark.parametrize("jitter", [0 * HOUR, 20 * HOUR])
async def test_withdrawn_notice_counts_from_the_last_end(cluster, jitter):
    every = partial(Every, 10 * DAY, after_end=True, immediately=True, jitter=jitter)
    for until in (None, MARCH_1 + 8 * DAY, None):
        job = await put(every(until=until))
        await cluster.advance(days=2)
    (ran,) = cluster.state.executions_of(cluster.state.job(int(job.job_id)))
    due = datetime.fromtimestamp(ran.due_ms / 1_000, UTC)
    assert (bills, f"{due:%m-%d}") == (["03-01"], "03-11")


@pytest.mark.parametrize(("days", "max_runs", "more"), [(0, 3, 0), (0, 4, 1), (1, 3, 3)])
async def test_runs_so_far_count_for_the_same_start(cluster, days, max_runs, more):
    await put(monthly(start=MARCH_1, max_runs=3))
    await cluster.advance(days=100)
    await put(monthly(start=MARCH_1 + days * DAY, max_runs=max_runs), " new")
    await cluster.advance(days=200)
    assert len(bills) == 3 + more


@pytest.mark.parametrize("lead_s", [0, 0.02, 4, -4])
@pytest.mark.parametrize("later", [SECOND, 2 * DAY])
@pytest.mark.parametrize(
    "step", [{"months": 1}, {"interval": 30 * DAY}, {"months": 1, "jitter": HOUR}]
)
async def test_start_by_the_callers_clock_repeats_no_immediate_run(cluster, lead_s, later, step):
    for wait in (later, 20 * DAY):
        await put(Every(start=cluster.now + lead_s * SECOND, immediately=True, **step))
        await cluster.advance(wait)
    assert bills == ["03-01"]


async def test_start_by_a_leading_clock_keeps_a_run_that_is_about_to_come(cluster):
    every = partial(Every, 10 * DAY, immediately=True)
    await put(every())
    await cluster.advance(days=10, seconds=-2)
    await put(every(start=cluster.now + 4 * SECOND))
    await cluster.advance(days=1)
    assert bills == ["03-01", "03-11"]


@pytest.mark.parametrize("puts", [1, 2], ids=["new", "put again with a later start"])
async def test_immediate_run_is_the_only_one_before_the_start(cluster, puts):
    for _ in range(puts):
        start = cluster.now + 9 * SECOND
        await put(Every(DAY, immediately=True, start=start, anchor=MARCH_1 + 6 * SECOND))
        await cluster.advance(SECOND)
    await cluster.advance(days=1, hours=1)
    assert bills == ["03-01", "03-02"]


async def test_start_by_a_leading_clock_is_shown_and_repeated_as_it_was_given(cluster):
    schedule = monthly(start=MARCH_1 + SECOND, max_runs=2)
    await put(schedule)
    assert (await bill.aget_schedule("ann")).schedule.start == "2027-03-01T00:00:01.000Z"
    await cluster.advance(days=40)
    assert (await put(schedule)).status == "unchanged"


@pytest.mark.parametrize("first", [MARCH_1, MARCH_1 + 31 * DAY])
async def test_put_just_before_a_planned_start_keeps_its_run(cluster, first):
    await put(monthly(start=first))
    await cluster.advance(days=31, seconds=-2)
    await put(monthly(start=MARCH_1 + 31 * DAY), " new")
    await cluster.advance(days=1)
    assert bills == ["03-01", "04-01 new"]


async def test_notice_outlasts_a_lack_of_memory(cluster):
    await put(monthly(until=MARCH_31))
    await bill.aput_schedule("bob", monthly(max_runs=1))
    await cluster.advance(days=1)
    await cluster._node.group.commit.propose(SetBudget(Budget(100)))
    await cluster._node.group.commit.propose(SetBudget(Budget(100)))
    assert list(cluster.state.ended_schedules.by_name) == ["default.ann"]


async def test_records_without_an_owner_do_not_pile_up(idle):
    for number in range(5):
        await idle.client().put_job(f"order-{number}", schedule=monthly(until=idle.now + HOUR))
        await idle.advance(days=1)
    assert list(idle.state.ended_schedules.by_name) == ["order-4"]


# --- opposite programs -------------------------------------------------------------------------


async def test_sync_runs_nothing_and_a_second_series_is_told_to_delete(cluster, caplog):
    warn_of_repeated_put.cache_clear()
    for _ in range(2):  # this one has not ended
        await bill.aput_schedule("bob", monthly(until=MARCH_31), " bob")
        await cluster.advance(hours=1)
    assert "delete_schedule" not in caplog.text
    for _ in range(3):
        await put(Every(DAY, max_runs=1))
        await cluster.advance(days=2)
    assert (bills[1:], caplog.text.count("delete_schedule")) == (["03-02"], 1)
    await bill.adelete_schedule("ann")
    await put(Every(DAY, max_runs=1))
    await cluster.advance(days=2)
    assert bills[1:] == ["03-02", "03-08"]


@pytest.mark.parametrize("moves", [True, False], ids=["new billing day", "new plan"])
async def test_start_of_now_moves_a_calendar_interval_with_a_warning(cluster, caplog, moves):
    await put(monthly(start=cluster.now))
    await cluster.advance(days=10)
    await put(monthly(start=cluster.now if moves else None), " new")
    await cluster.advance(days=35)
    assert bills == ["03-01", "04-11 new" if moves else "04-01 new"]
    assert ("from 2027-04-01T00:00:00.000Z to 2027-04-11T" in caplog.text) == moves


@pytest.mark.parametrize(
    ("field", "day", "next_day", "warns"),
    [
        ("start", 3, 8, False),
        ("start", -7, 8, False),
        ("start", 1, 8, True),
        ("anchor", 1, 9, False),
    ],
    ids=["now in each deploy", "same weekday", "corrected weekday", "its remedy"],
)
async def test_past_start_keeps_a_fixed_intervals_anchor(cluster, field, day, next_day, warns):
    await put(Every(7 * DAY, start=MARCH_1))
    await cluster.advance(days=3, seconds=30)
    changed = await put(Every(7 * DAY, **{field: MARCH_1 + day * DAY}))
    assert (await bill.aget_schedule("ann")).next_at.day == next_day
    assert ["`anchor`" in text for text in changed.warnings] == [True] * warns


@pytest.mark.parametrize("immediately", [True, False], ids=["refresh", "import"])
async def test_start_long_ago_does_not_prevent_an_immediate_run(cluster, immediately):
    start = datetime(2020, 1, 15, tzinfo=UTC)
    await put(monthly(start=start, immediately=immediately))
    await cluster.advance(days=1)
    await put(monthly(start=start), " new")
    await cluster.advance(days=20)
    assert bills == ["03-01"] * immediately + ["03-15 new"]


@pytest.mark.parametrize("has_moved", [False, True])
@pytest.mark.parametrize("is_put", [True, False], ids=["move", "unsubscribe"])
async def test_delete_in_the_old_queue_spares_what_was_put_in_the_new_one(idle, has_moved, is_put):
    new = release(queue="mail")
    await put(Cron("@daily"))
    for task in [bill, new][: 1 + has_moved]:
        async with Worker(idle.client(), tasks=[task]):
            await asyncio.sleep(1)
    if is_put:
        await new.aput_schedule("ann", Cron("@daily"))
    await new.with_options(queue="default").adelete_schedule("ann")
    async with Worker(idle.client(), tasks=[new]):
        await idle.advance(days=1)
    assert bills == ["03-02"] * is_put
    assert await new.with_options(queue="mail").adelete_schedule("ann") == is_put


@pytest.mark.parametrize(("error", "attempts"), [(OSError, 5), (NonRetryable, 1)])
async def test_run_that_deletes_its_schedule_and_raises_fails_like_any_other(idle, error, attempts):
    @App("shop").task(name="farewell")
    async def farewell() -> None:
        bills.append("attempt")
        await farewell.adelete_schedule("ann")
        raise error("the last mail was not sent")

    await farewell.aput_schedule("ann", Every(HOUR))
    async with Worker(idle.client(), tasks=[farewell]):
        await idle.advance(days=1)
    assert (len(bills), len([x async for x in idle.client().dead()])) == (attempts, 1)


# --- timers ------------------------------------------------------------------------------------


async def test_timer_is_moved_fires_once_and_can_be_set_again(cluster, caplog):
    for day in (5, 9, 3, 3, 3, 7):
        await put(At(MARCH_1 + day * DAY))
        await cluster.advance(days=1)
    await cluster.advance(days=9)
    assert (bills, caplog.text) == (["03-04", "03-08"], "")
    with pytest.raises(InvalidRequest, match="no future run time"):
        await put(At(MARCH_1))


# --- records from before feature level 19 ------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "before", "after", "expected"),
    [
        ("leading-clock", {"start": MARCH_1 + 65 * SECOND}, {}, ["04-01"]),
        ("ended", {"start": MARCH_1 + 65 * SECOND, "max_runs": 1}, {}, []),
        ("notice", {"until": MARCH_31}, {"until": None}, ["04-01"]),
        ("owed", {"start": MARCH_1 + 9 * DAY, "jitter": DAY}, {"max_runs": 5}, ["03-01", "03-10"]),
    ],
)
async def test_schedule_of_level_18_keeps_its_times(name, before, after, expected):
    """`before` was put at 00:01 on March 1, a second ago. All but the last have billed since."""
    bills.clear()
    async with upgraded(f"monthly-{name}") as cluster, Worker(cluster.client(), tasks=[bill]):
        assert ((await put(monthly(**before | after))).status == "unchanged") == (not after)
        await cluster.advance(days=35)
    assert bills == expected
