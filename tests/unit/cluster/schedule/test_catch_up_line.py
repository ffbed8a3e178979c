"""What runs after a node was off: catch-up runs in line, by priority, and under new zone rules."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest

from support.auth_nodes import AuthNodes
from support.raft_harness import virtual
from timeball.client import App, Cron, Every, Worker, current_execution
from timeball.cluster.dispatch.recurring import catchup
from timeball.cluster.schedule import zones

HOUR, DAY = timedelta(hours=1), timedelta(days=1)
START = datetime(2030, 3, 1, 12, tzinfo=UTC)
FIRST = datetime(2030, 3, 2, 4, tzinfo=UTC)


class Shop(AuthNodes):
    """One node, and a task that records the scheduled time of each run that gets to its end."""

    def __init__(self, takes_s=0.05, **options):
        super().__init__()
        self.api, self.times, self.users, self.running, self.most = self.client(), [], [], 0, 0

        @App("shop").task(name="bill", **options)
        async def bill(user: int = 0) -> None:
            self.running += 1
            self.most = max(self.most, self.running)
            try:
                await asyncio.sleep(takes_s)
            finally:
                self.running -= 1
            self.times.append(current_execution().scheduled_at)
            self.users.append(user)

        self.bill = bill

    async def boot(self, at):
        if self.nodes:
            self.kill("a")
        self.set_all(round(at.timestamp() * 1_000) - self.true_ms())
        await self.start()
        await self.serving()
        return self

    async def put(self, schedule, user=0, **options):
        call = {"task": "bill", "args": {"user": user}}
        put = await self.api.put_job(f"u{user}", schedule=schedule, payload=call, **options)
        return put.job_id

    async def work(self, seconds):
        async with Worker(self.client(), tasks=[self.bill], concurrency=8):
            await asyncio.sleep(seconds)


@pytest.mark.parametrize(
    "rule", [{}, *({"overlap": one} for one in ("buffer_one", "buffer_all", "cancel_running"))]
)
@virtual
async def test_thirty_missed_days_run_in_order(rule):
    schedule = Cron("0 4 * * *", catch_up="all", **rule)
    shop = await Shop(schedule=schedule, deadline=timedelta(seconds=1)).boot(START)
    await shop.work(1)
    await shop.boot(START + 30 * DAY)
    await shop.work(5)
    assert (shop.times, shop.most) == ([FIRST + day * DAY for day in range(30)], 1)


@virtual
async def test_catch_up_runs_start_together_if_overlap_is_allowed():
    shop = await Shop().boot(START)
    await shop.put(Cron("0 4 * * *", catch_up="all"))
    await shop.boot(START + 8 * DAY)
    await shop.work(2)
    assert (len(shop.times), shop.most) == (8, 8)


@pytest.mark.parametrize(
    ("overlap", "days"),
    [("skip", [0, 1, 2]), ("buffer_one", [0, 1, 2, 3]), ("cancel_running", [1, 2, 3])],
)
@virtual
async def test_regular_time_meets_the_line_by_the_overlap_rule(overlap, days):
    shop = await Shop(takes_s=30).boot(START)
    await shop.put(Cron("0 4 * * *", catch_up="all", overlap=overlap))
    await shop.boot(FIRST + 3 * DAY - timedelta(seconds=4))
    await shop.work(140)
    assert shop.times == [FIRST + day * DAY for day in days]


@pytest.mark.parametrize(("given", "runs"), [({}, 120), ({"catch_up": "one"}, 1)])
@virtual
async def test_buffer_all_catches_up_with_every_time_unless_told_otherwise(given, runs):
    shop = await Shop().boot(START)
    await shop.put(Cron("30 * * * *", overlap="buffer_all", **given))
    await shop.boot(START + 5 * DAY)
    await shop.work(15)
    assert shop.times == [START + (hour + 0.5) * HOUR for hour in range(120)][-runs:]


@virtual
async def test_skips_and_the_end_of_a_pause_hold_across_an_outage():
    shop = await Shop().boot(START)
    job = await shop.put(Cron("0 4 * * *", overlap="buffer_all"))
    await shop.api.skip_next(job)
    await shop.api.skip_next(job)
    await shop.snapshot("a")
    await shop.boot(START + 3 * DAY)
    await shop.work(2)
    await shop.api.pause_job(job, until=FIRST + 5 * DAY)
    await shop.snapshot("a")
    await shop.boot(START + 7 * DAY)
    await shop.work(2)
    assert shop.times == [FIRST + day * DAY for day in (2, 5, 6)]


@virtual
async def test_urgent_schedule_catches_up_first_and_the_others_name_the_limit():
    shop = Shop()
    shop._config += "[limits]\ncatch_up_per_s = 1\n"
    await shop.boot(START)
    jobs = [await shop.put(Cron("0 4 * * *"), user) for user in range(40)]
    await shop.put(Cron("0 5 * * *"), 99, priority=9)
    await shop.boot(START + DAY)
    async with Worker(shop.client(), tasks=[shop.bill], concurrency=1):
        await asyncio.sleep(3)
        assert shop.users[0] == 99
        assert "catch-up limit of 1 " in (await shop.api.explain_job(jobs[-1])).health.cause
        attention = str(await shop.admin("GET", "/v1/attention"))
        assert "catch_up_per_s" in attention
        assert "add workers" not in attention
        await asyncio.sleep(35)
    assert len(shop.users) == 41


@pytest.fixture
def almaty_at(monkeypatch):
    """Replaces the zone's data, as another version of tzdata does."""

    def change(hours):
        for name, value in vars(zones.Zone(f"Etc/GMT-{hours}")).items():
            monkeypatch.setattr(zones.zone("Asia/Almaty"), name, value)
        catchup._shared_first_after.cache_clear()

    yield change
    catchup._shared_first_after.cache_clear()


@pytest.mark.parametrize(
    ("offset", "is_up", "hour"), [(5, True, 4), (7, True, 2), (5, False, 4), (7, False, 3)]
)
@virtual
async def test_planned_run_happens_once_after_the_rules_of_its_zone_change(
    almaty_at, offset, hour, is_up
):
    almaty_at(6)
    shop, april = await Shop().boot(START), datetime(2030, 4, 1, tzinfo=UTC)
    job = await shop.put(Cron("0 9 1 * *", "Asia/Almaty", catch_up="all", max_runs=2))
    almaty_at(offset)
    for each in (2, 3, 4) if is_up else (12,):
        await shop.boot(april + each * HOUR - timedelta(seconds=8))
        await shop.work(10)
    assert shop.times == [april + hour * HOUR]
    assert (await shop.api.job(job)).next_fires == [f"2030-05-01T0{9 - offset}:00:00.000Z"]


@pytest.mark.parametrize(
    ("hours", "offset", "restart", "expected"),
    [
        ("23", 7, 10, [23.5, 47.5]),  # at its old offset, the first would fall on the next day
        ("23", 5, 10, [23.5, 47.5]),
        ("11,12", 7, 9, [11.5, 12.5, 35.5, 36.5]),  # the old time of the first names the second
        ("11,13", 7, 9, [11.5, 13.5, 35.5, 37.5]),
        ("11,13", 5, 12, [10.5, 13.5, 35.5, 37.5]),  # the first has run under the old rules
    ],
)
@virtual
async def test_restart_with_new_zone_rules_plans_the_next_run_again(
    almaty_at, hours, offset, restart, expected
):
    """`restart` is an hour in the old zone, and `expected` has hours in the new one."""
    almaty_at(6)
    midnight = datetime(2030, 3, 2, tzinfo=UTC)
    shop = await Shop().boot(midnight + 2 * HOUR)
    job = await shop.put(Cron(f"30 {hours} * * *", "Asia/Almaty", catch_up="all"))
    await shop.boot(midnight + (restart - 6) * HOUR)
    await shop.work(1)
    almaty_at(offset)
    await shop.boot(midnight + (restart - 6) * HOUR + timedelta(minutes=1))
    await shop.work(1)
    times = [midnight + (hour - offset) * HOUR for hour in expected]
    planned = [x.nominal_at async for x in shop.api.search_executions(state="unfinished")]
    assert list(map(datetime.fromisoformat, planned)) == [times[len(shop.times)]]
    assert (await shop.api.job(job)).version == 1
    await shop.boot(times[-1] + HOUR / 4)
    await shop.work(2)
    assert shop.times == times


@virtual
async def test_run_that_was_due_before_an_edit_is_not_taken_for_one_of_an_old_zone():
    shop = Shop()
    shop._config += "[limits]\ncatch_up_per_s = 1\n"
    await shop.boot(START)
    for user in range(20):
        await shop.put(Cron("0 9 * * *", "Asia/Almaty"), user)
    await shop.boot(FIRST + HOUR / 2)
    await shop.put(Every(DAY, anchor=FIRST + HOUR, time_zone="Asia/Almaty"), 19)
    await shop.work(15)
    assert shop.times == [FIRST] * 20


@virtual
async def test_skip_waits_for_a_catch_up_and_takes_a_future_time():
    shop = Shop()
    shop._config += "[limits]\ncatch_up_per_s = 1\n"
    await shop.boot(START)
    job = await shop.put(Cron("0 4 * * *", catch_up="all"))
    await shop.boot(START + 14 * DAY)
    assert (await shop.api.skip_next(job)).next_fires[0] == "2030-03-17T04:00:00.000Z"
    await shop.work(2)
    assert len(shop.times) == 14
