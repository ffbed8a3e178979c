"""A skip names its time, is shown, and can be undone. A pause may last for a duration."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest

from support.auth_nodes import ADMIN, AuthNodes
from support.raft_harness import virtual
from timeball import App, Cron, Every, current_execution
from timeball.client import At, Conflict, InvalidRequest, Worker
from timeball.client.testing import RecordingCluster, VirtualCluster
from timeball.cluster.state.schema import operations
from timeball.cluster.state.schema.results import ChangeStatus

NOW = datetime(2030, 1, 1, tzinfo=UTC)
NINE = Cron("0 9 * * *")
HOUR, DAY = timedelta(hours=1), timedelta(days=1)
days: list[int] = []


@App("shop").task(name="deliver")
async def deliver() -> None:
    days.append(current_execution().scheduled_at.day)


def day(number):
    return NOW.replace(day=number, hour=9)


@pytest.fixture(autouse=True)
def _nothing_has_run():
    days.clear()


@pytest.fixture
def cluster():
    with RecordingCluster(start=NOW) as cluster:
        yield cluster


def put(schedule):
    deliver.put_schedule("ann", schedule)
    return deliver.get_schedule("ann")


async def test_requests_that_saw_the_same_time_skip_it_once():
    async with VirtualCluster(start=NOW) as cluster, Worker(cluster.client(), tasks=[deliver]):
        await deliver.aput_schedule("ann", NINE)
        handles = [await deliver.aget_schedule("ann") for _ in range(4)]
        await asyncio.gather(*(each.skip(each.next_at) for each in handles[:3]))
        await handles[3].skip(handles[3].next_at)
        assert [(each.skipped, each.next_at) for each in handles] == [([day(1)], day(2))] * 4
        await cluster.advance(days=3)
    assert days == [2, 3]


def test_two_calls_of_skip_next_skip_two_runs_and_show_them(cluster):
    first, second = put(NINE), deliver.get_schedule("ann")
    first.skip_next()
    second.skip_next()
    assert second.skipped == deliver.list_schedules()[0].skipped == [day(1), day(2)]
    cluster.advance(days=1)
    assert deliver.get_schedule("ann").skipped == [day(2)]
    cluster.advance(days=2)
    assert (days, deliver.get_schedule("ann").skipped) == ([3], [])


def test_skip_refuses_a_time_that_is_neither_next_nor_skipped(cluster):
    schedule = put(NINE)
    for at in (day(2), day(1) - DAY, day(1) + HOUR):
        with pytest.raises(Conflict, match="next run, which is at 2030-01-01T09:00"):
            schedule.skip(at)
    with pytest.raises(InvalidRequest, match="no time zone"):
        schedule.skip(day(1).replace(tzinfo=None))
    schedule.skip(day(1))
    schedule.pause()
    schedule.skip(day(1))
    with pytest.raises(TypeError, match="no next time"):
        schedule.skip(schedule.next_at)
    with pytest.raises(Conflict, match="resume it first"):
        schedule.skip(day(2))
    assert schedule.skipped == [day(1)]


@pytest.mark.parametrize("is_paused", [False, True])
@pytest.mark.parametrize(
    "timetable",
    [
        Cron("0 9 * * *", max_runs=2),
        Cron("0 9 * * *", until=day(2), jitter=HOUR),
        Every(DAY, after_end=True, start=day(1), max_runs=2),
        Every(DAY, immediately=True, jitter=HOUR, max_runs=2),
    ],
)
def test_unskip_gives_each_skipped_time_its_run(cluster, timetable, is_paused):
    schedule = put(timetable)
    first = schedule.next_at
    for _ in range(2):
        schedule.skip(schedule.next_at)
    assert schedule.skipped == [first, first + DAY]
    if is_paused:
        schedule.pause()
    for _ in range(2):
        schedule.unskip()
    schedule.resume()
    assert (schedule.skipped, schedule.next_at) == ([], first)
    cluster.advance(days=5)
    assert days == [1, 2]


def test_unskip_brings_back_no_time_that_has_passed(cluster):
    schedule = put(NINE)
    schedule.skip(day(1))
    schedule.skip(day(2))
    cluster.advance(days=1)
    schedule.unskip()
    cluster.advance(days=2)
    assert days == [2, 3]


def test_skipped_timer_can_be_undone(cluster):
    schedule = put(At(day(2)))
    schedule.skip(day(2))
    schedule.skip(day(2))
    schedule.unskip()
    cluster.advance(days=3)
    assert days == [2]
    with pytest.raises(Conflict, match="ended"):
        schedule.unskip()


@virtual
async def test_skip_never_falls_on_the_time_after_a_run_that_is_leased_ahead():
    nodes = await AuthNodes().start()
    api, group = nodes.client(), (await nodes.serving()).group
    job = group.state.job(int((await api.put_job("ann", schedule=Every(interval_ms=2_000))).job_id))
    at_ms = job.planned_ms
    claim = asyncio.create_task(api.claim(worker="w", wait_ms=5_000))
    while not job.recurrence.live[at_ms].token:  # noqa: ASYNC110
        await asyncio.sleep(0.001)
    changed = await group.commit.propose(operations.SkipNext(job.id, (job.version, at_ms, 0)))
    assert changed.status is ChangeStatus.OUTDATED
    with pytest.raises(Conflict, match="too late"):
        await api.skip(str(job.id), at_ms)
    assert (len((await claim).executions), job.recurrence.skips) == (1, 0)


@virtual
async def test_skip_and_unskip_over_http():
    nodes = await AuthNodes().start()
    job = await nodes.client().put_job("report", schedule=Cron("@yearly"))
    path, at = f"/v1/jobs/{job.job_id}", job.next_fires[0]
    for status in ("changed", "unchanged"):
        changed = await nodes.admin("POST", f"{path}/skip", {"at": at})
        assert (changed["status"], changed["skipped_times"]) == (status, [at])
    assert (await nodes.admin("GET", path))["timetable"]["skipped_times"] == [at]
    assert (await nodes.ask(ADMIN, "POST", f"{path}/skip", {"at": None})).status == 400
    for status in ("changed", "unchanged"):
        changed = await nodes.admin("POST", f"{path}/unskip")
        assert (changed["status"], changed["next_fires"][0]) == (status, at)
    both = {"until": at, "for_ms": 1_000}
    assert (await nodes.ask(ADMIN, "POST", f"{path}/pause", both)).status == 400


def test_pause_takes_a_duration_as_until_and_not_as_its_reason(cluster):
    schedule = put(NINE)
    for mistake in (7 * DAY, day(8), 7):
        with pytest.raises(TypeError, match="`until`"):
            schedule.pause(mistake)
    with pytest.raises(InvalidRequest, match="until: must be in the future"):
        schedule.pause(until=-DAY)
    assert not deliver.get_schedule("ann").paused
    schedule.pause("holiday", until=7 * DAY)
    assert schedule.resumes_at == NOW + 7 * DAY
    cluster.advance(days=9)
    assert days == [8, 9]


def test_duration_in_place_of_a_time_gets_a_hint_that_works(cluster):
    with pytest.raises(InvalidRequest, match=r"add it to datetime\.now"):
        put(Cron("@daily", until=DAY))
    with pytest.raises(InvalidRequest, match="for a delay use After"):
        cluster.client().create(schedule=At(DAY))
