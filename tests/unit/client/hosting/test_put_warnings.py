"""A put says so if the schedule's record keeps its definition from running as written."""

import asyncio
from datetime import UTC, datetime, timedelta
from functools import partial

import pytest

from support.auth_nodes import ADMIN, AuthNodes
from support.raft_harness import virtual
from timeball import App, Cron, Every, NonRetryable, current_execution
from timeball.client import At, Worker
from timeball.client.messages import JobPut
from timeball.client.testing import VirtualCluster

MARCH_1 = datetime(2027, 3, 1, tzinfo=UTC)
HOUR, DAY = timedelta(hours=1), timedelta(days=1)
MARCH_31 = MARCH_1 + 30 * DAY
monthly = partial(Every, months=1, immediately=True)
bills: list[str] = []


@App("shop").task(name="bill")
async def bill(card: str = "") -> None:
    if card == "expired":
        raise NonRetryable("the card was declined")
    bills.append(f"{current_execution().scheduled_at:%m-%d}{card}")


put = partial(bill.aput_schedule, "ann")


@pytest.fixture
async def idle():
    bills.clear()
    async with VirtualCluster(start=MARCH_1) as started:
        yield started


@pytest.fixture
async def cluster(idle):
    async with Worker(idle.client(), tasks=[bill]):
        yield idle


async def test_return_after_a_failed_card_and_a_notice_is_billed(cluster):
    plan = partial(monthly, pause_on_failure=True)
    await put(plan(), "expired")
    await cluster.advance(days=10)
    await put(plan(until=MARCH_31), "expired")
    await cluster.advance(days=100)
    changed = await put(plan())
    assert (changed.status, changed.warnings) == ("created", [])
    await cluster.advance(days=40)
    assert bills == ["06-19", "07-19"]


async def test_pause_that_outlasts_until_can_still_be_caught_up(cluster):
    changed = await put(Every(10 * DAY, until=MARCH_31))
    await cluster.client().pause_job(changed.job_id)
    await cluster.advance(days=40)
    await cluster.client().resume_job(changed.job_id, missed="catch_up")
    await cluster.advance(minutes=1)
    assert len(bills) == 1


@pytest.mark.parametrize("until", [None, MARCH_31 + 60 * DAY])
async def test_edit_during_a_live_pause_keeps_it_quietly(cluster, until):
    await put(monthly(until=until, pause_on_failure=True), "expired")
    await cluster.advance(days=40)
    assert (await put(monthly(), " new")).warnings == []
    assert (await bill.aget_schedule("ann")).paused


async def test_timer_that_passed_in_a_pause_does_not_hold_the_next(cluster):
    await put(At(MARCH_1 + DAY))
    await (await bill.aget_schedule("ann")).pause(until=MARCH_31)
    await cluster.advance(days=2)
    await put(At(MARCH_1 + 3 * DAY))
    await cluster.advance(days=2)
    assert bills == ["03-04"]


@pytest.mark.parametrize("until", [None, MARCH_31 + HOUR])
async def test_put_before_the_old_until_says_that_it_starts_no_run(cluster, until):
    await put(monthly(until=MARCH_31))
    await cluster.advance(days=29)
    changed = await put(monthly(until=until))
    (warning,) = changed.warnings
    assert "before its `until`, so `immediately` starts no run" in warning
    assert "`delete_schedule`" in warning
    await cluster.advance(days=1)
    assert (changed.status, bills) == ("created", ["03-01"])


async def test_notice_is_withdrawn_quietly_without_immediately(cluster):
    await put(monthly(until=MARCH_31))
    await cluster.advance(days=29)
    assert (await put(Every(months=1))).warnings == []
    await cluster.advance(days=5)
    assert bills == ["03-01", "04-01"]


@pytest.mark.parametrize("immediately", [True, False])
async def test_second_round_with_the_same_start_is_told_to_delete(cluster, immediately):
    three = monthly(start=MARCH_1, max_runs=3, immediately=immediately)
    await put(three)
    await cluster.advance(days=100)
    assert (await put(three)).warnings == []  # as at each start of the program
    (warning,) = (await put(three, " new")).warnings
    assert "earlier runs (3) count towards `max_runs` (3)" in warning
    assert "`delete_schedule`" in warning
    await cluster.advance(days=100)
    assert len(bills) == 3


async def test_longer_second_round_with_the_same_start_is_told_what_is_left(cluster):
    plan = partial(Every, months=1, start=MARCH_1 + DAY)
    await put(plan(max_runs=3))
    await cluster.advance(days=100)
    (warning,) = (await put(plan(max_runs=5))).warnings
    assert (
        "has only 2 of its runs left, because its earlier runs (3) count towards `max_runs` (5)"
        in warning
    )
    assert "`delete_schedule`" in warning
    assert (await put(plan(max_runs=5))).warnings == []
    await cluster.advance(days=200)
    assert len(bills) == 5


@pytest.mark.parametrize(("max_runs", "warns"), [(2, True), (3, False)])
async def test_live_edit_warns_only_if_its_runs_are_used_up(cluster, max_runs, warns):
    await put(monthly())
    await cluster.advance(days=40)
    assert len((await put(monthly(max_runs=max_runs))).warnings) == warns
    await cluster.advance(days=100)
    assert len(bills) == max_runs


async def test_ordinary_edits_of_a_live_schedule_are_quiet(cluster):
    edits = monthly(), monthly(), monthly(max_runs=9), monthly(months=12), monthly(until=MARCH_31)
    for schedule in edits:
        assert (await put(schedule, " new")).warnings == []
        await cluster.advance(days=1)
    assert bills == ["03-01 new"]


async def test_skip_that_falls_on_a_yearly_bill_is_named_and_can_be_undone(cluster):
    await put(monthly())
    schedule = await bill.aget_schedule("ann")
    await schedule.skip(schedule.next_at)
    (warning,) = (await put(monthly(months=12))).warnings
    assert "now leave out 2028-03-01T00:00:00.000Z" in warning
    assert "`unskip`" in warning
    assert (await put(monthly(months=12))).warnings == []
    await schedule.unskip()
    assert schedule.next_at == MARCH_1.replace(year=2028)


async def test_skip_that_keeps_its_time_but_now_costs_a_year_is_named(cluster):
    await put(Cron("0 9 1 * *"))
    await (await bill.aget_schedule("ann")).skip_next()
    (warning,) = (await put(Cron("0 9 1 3 *"))).warnings
    assert "now leave out 2027-03-01T09" in warning


@pytest.mark.parametrize("after_end", [True, False])
async def test_warning_names_the_skip_of_an_interval_that_counted_from_an_end(cluster, after_end):
    await put(Every(7 * DAY, after_end=True))
    await cluster.advance(days=9)
    await (await bill.aget_schedule("ann")).skip_next()
    (warning,) = (await put(Every(DAY * (70 if after_end else 7), after_end=after_end))).warnings
    await cluster.advance(seconds=1)
    (skipped,) = (await bill.aget_schedule("ann")).skipped
    assert f"now leave out {skipped:%Y-%m-%dT%H:%M}" in warning


@pytest.mark.parametrize("hour", [0, 23])
async def test_skip_survives_a_change_of_the_hour_quietly(cluster, hour):
    await put(Cron("0 9 15 * *", "Asia/Tokyo"))
    await (await bill.aget_schedule("ann")).skip_next()
    assert (await put(Cron(f"0 {hour} 15 * *", "Asia/Tokyo"))).warnings == []
    await cluster.advance(days=50)
    assert [time[:2] for time in bills] == ["04"]


async def test_worker_logs_the_warning_of_a_declared_schedule_once(idle, caplog):
    for max_runs in (None, 2, 2):
        app = App("reports")

        @app.task(name="report", schedule=Every(DAY, max_runs=max_runs))
        async def report() -> None: ...

        async with Worker(idle.client(), tasks=app):
            await idle.advance(days=3)
    assert caplog.text.count("give the schedule another name") == 1


@virtual
async def test_identical_put_that_must_create_is_warned_of():
    nodes = await AuthNodes().start()
    client = nodes.client()
    until = (await client.preview_schedule(Every(DAY))).fires[0].nominal_at
    body = JobPut(schedule=monthly(until=until))
    request = (ADMIN, "PUT", "/v1/jobs/by-name/pass", body)
    await nodes.ask(*request)
    await asyncio.sleep(1)
    assert "warnings" not in (await nodes.ask(*request)).body
    (warning,) = (await nodes.ask(*request, if_none_match="*")).body["warnings"]
    assert "`immediately` starts no run" in warning


async def test_buffered_runs_get_the_new_arguments_and_keep_their_times(idle):
    await put(monthly(overlap="buffer_all"), " basic")
    await idle.advance(days=40)
    await put(monthly(overlap="buffer_all"), " pro")
    async with Worker(idle.client(), tasks=[bill]):
        await idle.advance(days=1)
    assert bills == ["03-01 pro", "04-01 pro"]
