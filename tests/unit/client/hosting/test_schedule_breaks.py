"""Skipping a schedule's next run, pausing it for a while, and buffering all of its runs."""

import asyncio
from datetime import UTC, datetime, timedelta

import msgspec
import pytest

from support.auth_nodes import AuthNodes
from support.raft_harness import virtual
from timeball.client import (
    App,
    Conflict,
    Cron,
    Every,
    InvalidRequest,
    Retry,
    Worker,
    current_execution,
    use_client,
)
from timeball.client.messages import SchedulePreviewed
from timeball.client.testing import RecordingCluster, VirtualCluster

NOW = datetime(2030, 1, 1, tzinfo=UTC)
NINE, DAY = Cron("0 9 * * *"), timedelta(days=1)
CALL = {"task": "deliver", "args": {}}


def day(number, hour=9):
    return NOW.replace(day=number, hour=hour)


@pytest.fixture
def deliver():
    @App("shop").task(name="deliver")
    async def deliver(box: str = "small") -> None:
        deliver.times.append(current_execution().scheduled_at)
        if deliver.takes_s:
            await asyncio.sleep(deliver.takes_s)
        assert box != "broken"

    deliver.times, deliver.takes_s = [], 0
    return deliver


@pytest.fixture
def cluster():
    with RecordingCluster(start=NOW) as cluster:
        yield cluster


def put(deliver, schedule, **arguments):
    deliver.put_schedule("ann", schedule, **arguments)
    return deliver.get_schedule("ann")


@pytest.mark.parametrize("jitter", [0, 3_600_000])
def test_each_skip_leaves_out_one_run_and_uses_none_of_max_runs(cluster, deliver, jitter):
    schedule = put(deliver, Cron("0 9 * * *", max_runs=2, jitter_ms=jitter))
    schedule.skip_next()
    assert schedule.next_at == day(2)
    schedule.skip_next()
    assert schedule.next_at == deliver.get_schedule("ann").next_at == day(3)
    cluster.advance(days=6)
    assert deliver.times == [day(3), day(4)]


@pytest.mark.parametrize("hour", [8, 9, 10])
def test_skip_outlasts_an_edit_and_a_short_pause(cluster, deliver, hour):
    put(deliver, NINE).skip_next()
    schedule = put(deliver, Cron(f"0 {hour} * * *"), box="large")
    schedule.pause()
    schedule.resume()
    assert schedule.next_at == day(2, hour)
    schedule.skip_next()
    cluster.advance(days=3)
    assert deliver.times == [day(3, hour)]


def test_skip_is_used_up_by_a_time_within_a_pause(cluster, deliver):
    schedule = put(deliver, NINE)
    schedule.skip_next()
    schedule.pause()
    with pytest.raises(Conflict, match="resume it first"):
        schedule.skip_next()
    cluster.advance(days=2)
    schedule.resume()
    assert schedule.next_at == day(3)
    cluster.advance(days=1)
    assert deliver.times == [day(3)]


def test_last_run_can_be_skipped_once(cluster, deliver):
    schedule = put(deliver, Cron("0 9 * * *", until=day(1, 12)))
    schedule.skip_next()
    assert schedule.next_at is None
    with pytest.raises(Conflict, match="no further run"):
        schedule.skip_next()
    cluster.advance(days=2)
    assert (deliver.times, deliver.get_schedule("ann")) == ([], None)


def test_interval_after_a_run_counts_from_a_skipped_time(cluster, deliver):
    schedule = put(deliver, Every(DAY, after_end=True, start=day(1)))
    schedule.skip_next()
    assert schedule.next_at == day(2)
    cluster.advance(days=2)
    assert deliver.times == [day(2)]


@pytest.mark.parametrize("until", [day(3, 0), day(3)])
def test_pause_ends_by_itself_also_after_an_edit(cluster, deliver, until):
    schedule = put(deliver, NINE)
    schedule.pause(until=until)
    assert schedule.resumes_at == put(deliver, Cron("0 9 * * *", max_runs=9)).resumes_at == until
    cluster.advance(days=4)
    schedule = deliver.get_schedule("ann")
    assert (deliver.times, schedule.paused, schedule.resumes_at) == ([day(3), day(4)], False, None)


@pytest.mark.parametrize(("second", "days"), [(None, []), (day(2), [2, 3, 4]), (day(4), [4])])
def test_second_pause_replaces_the_end_of_the_first(cluster, deliver, second, days):
    schedule = put(deliver, NINE)
    schedule.pause(until=day(3))
    schedule.pause(until=second)
    cluster.advance(days=4)
    assert deliver.times == [day(number) for number in days]


def test_timed_pause_can_be_cut_short_or_deleted(cluster, deliver):
    schedule = put(deliver, NINE)
    with pytest.raises(InvalidRequest, match="in the future"):
        schedule.pause(until=NOW - DAY)
    schedule.pause(until=day(3))
    schedule.resume()
    cluster.advance(days=1)
    schedule.pause(until=day(3))
    deliver.delete_schedule("ann")
    cluster.advance(days=3)
    assert deliver.times == [day(1)]


async def test_worker_runs_after_a_long_pause_and_explain_shows_the_skip(deliver):
    async with VirtualCluster(start=NOW) as cluster, Worker(cluster.client(), tasks=[deliver]):
        api = cluster.client()
        job = (await api.put_job("ann", schedule=NINE, payload=CALL)).job_id
        await api.skip_next(job)
        coming = (await api.explain_job(job, fires=1)).next
        assert [(one.excluded, one.why) for one in coming] == [
            (True, ["skipped on request"]),
            (False, []),
        ]
        await cluster.advance(days=2)
        await api.pause_job(job, until=day(20))
        await cluster.advance(days=19)
        assert deliver.times == [day(2), day(20), day(21)]
        past = (await api.explain_job(job)).past
        skipped = [(one.reason, one.count) for one in past if one.fate == "skipped"]
        assert skipped == [("paused", 17), ("requested", 1)]
        once = (await api.create(payload=CALL, queue="idle")).job_id
        with pytest.raises(InvalidRequest, match="recurring"):
            await api.pause_job(once, until=day(30))
        with pytest.raises(Conflict):
            await api.skip_next(once)


async def test_failure_makes_a_timed_pause_last(deliver):
    async with VirtualCluster(start=NOW) as cluster, Worker(cluster.client(), tasks=[deliver]):
        api, broken = cluster.client(), {"task": "deliver", "args": {"box": "broken"}}
        schedule = Cron("0 9 * * *", pause_on_failure=True)
        job = (await api.put_job("ann", schedule=schedule, payload=broken, retry=Retry(1))).job_id
        await api.pause_job(job, until=day(2))
        await api.trigger_job(job)
        await cluster.advance(days=3)
        assert ((await api.job(job)).timetable.paused.reason, len(deliver.times)) == ("failure", 1)


@pytest.mark.parametrize(("overlap", "days"), [("skip", [1]), ("buffer_all", [1, 2, 3])])
async def test_times_without_a_worker_use_up_max_runs_unless_all_are_buffered(
    deliver, overlap, days
):
    async with VirtualCluster(start=NOW) as cluster:
        schedule = Cron("0 9 * * *", max_runs=3, overlap=overlap)
        await cluster.client().put_job("ann", schedule=schedule, payload=CALL)
        await cluster.advance(days=4)
        deliver.takes_s = 10
        async with Worker(cluster.client(), tasks=[deliver]):
            await cluster.advance(seconds=5)
            assert deliver.times == [day(1)]
            await cluster.advance(days=3)
    assert deliver.times == [day(number) for number in days]


async def test_full_buffer_skips_further_times_and_says_so():
    async with VirtualCluster(start=NOW) as cluster:
        api = cluster.client()
        job = (
            await api.put_job("ann", schedule=Every(interval_ms=100, overlap="buffer_all"))
        ).job_id
        await cluster.advance(seconds=101)
        explained = await api.explain_job(job)
        assert explained.past[1].reason == "buffer_full"
        assert "buffer of 1,000 waiting runs is full" in explained.health.cause
        assert explained.timetable.fired == 1_002  # the first in line, the buffer and the next time
        assert (await api.trigger_job(job)).status == "skipped"


@pytest.mark.parametrize(
    "schedule", [Cron("@daily", overlap="buffer_all"), Every(months=1, overlap="buffer_all")]
)
@virtual
async def test_buffer_all_is_shown_as_it_is(deliver, schedule):
    nodes = await AuthNodes().start()
    with use_client(api := nodes.client()):
        await deliver.aput_schedule("ann", schedule)
        found = await deliver.aget_schedule("ann")
    job = found.job_id
    views = found, await api.job(job), await api.explain_job(job)
    views += (await api.preview_schedule(schedule),)
    assert {view.schedule.overlap for view in views} == {"buffer_all"}
    for request in (
        ("GET", "/v1/schedules"),
        ("GET", f"/v1/jobs/{job}/explain"),
        ("POST", "/v1/schedules/find", {"of_task": {"task": "deliver", "app": "shop"}}),
    ):
        text = str(await nodes.admin(*request))
        assert "'overlap': 'buffer_all'" in text
        assert "buffer_one" not in text


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"schedule": Every(months=1)}, Every(months=1)),
        (
            {"schedule": Every(interval_ms=86_400_000), "exact_schedule": Every(months=1)},
            Every(months=1),
        ),
    ],
    ids=["exact", "nearest interval from 0.25"],
)
def test_client_reads_the_exact_schedule_from_each_form_of_a_response(fields, expected):
    body = msgspec.json.encode({"fires": [], "exhausted": False, **fields})
    view = msgspec.json.decode(body, type=SchedulePreviewed)
    assert msgspec.json.encode(view.schedule) == msgspec.json.encode(expected)
