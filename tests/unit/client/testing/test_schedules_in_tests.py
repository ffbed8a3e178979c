"""A schedule behaves in each test cluster as on a real node, or the test gets a warning."""

from datetime import UTC, datetime, timedelta
from functools import partial

import pytest

from timeball import App, Cron, Every, Workflow, current_execution
from timeball.client import UsageWarning
from timeball.testing import ImmediateCluster, RecordingCluster, SyncVirtualCluster

START = datetime(2026, 1, 1, tzinfo=UTC)
HOUR, DAY = timedelta(hours=1), timedelta(days=1)
AT_NINE = Cron("0 9 * * *")

app = App("reminders")
runs: list[datetime] = []


@app.task
def remind(to: str = "ann") -> None:
    runs.append(current_execution().scheduled_at)


@app.task
async def nap() -> None:
    await current_execution().sleep("nap", HOUR)
    remind()


@pytest.fixture(params=[RecordingCluster, ImmediateCluster, SyncVirtualCluster])
def cluster(request):
    runs.clear()
    with request.param(tasks=app, start=START) as started:
        yield started


@pytest.fixture
def recording():
    with RecordingCluster(app, start=START) as started:
        yield started


def test_scheduled_workflow_runs_at_each_of_its_times(cluster):
    nightly = Cron("0 3 * * *", overlap="skip")
    cluster.client().put_job("export", schedule=nightly, steps=Workflow(remind.step()).steps)
    cluster.advance(days=3)
    assert runs == [START + 3 * HOUR + day * DAY for day in range(3)]


@pytest.mark.parametrize(
    ("schedule", "hours"),
    [
        (Every(months=1, start=START + 30 * DAY), [30 * 24, 58 * 24, 89 * 24]),
        (Every(44 * DAY, start=START + HOUR, time_zone="Europe/Berlin"), [1, 1057, 2112]),
        (Every(40 * DAY, immediately=True), [0, 960, 1920]),
    ],
)
def test_intervals_run_at_their_times(cluster, schedule, hours):
    remind.put_schedule("ann", schedule)
    cluster.advance(days=90)
    assert runs == [START + each * HOUR for each in hours]


def test_immediate_run_is_repeated_after_an_end_only_for_another_start(cluster):
    monthly = partial(Every, months=1, immediately=True)
    for until in (None, START + 20 * DAY, None):  # subscribe, give notice, and withdraw it
        remind.put_schedule("ann", monthly(start=START, until=until))
        cluster.advance(days=1)
    cluster.advance(days=30)
    assert runs == [START, START + 31 * DAY]

    remind.put_schedule("ann", monthly(start=START, until=START + 40 * DAY))
    remind.put_schedule("ann", monthly(start=START, until=START + 41 * DAY))
    cluster.advance(days=9)
    remind.put_schedule("ann", monthly(start=cluster.now))
    cluster.run_due()
    assert runs[2:] == [cluster.now]


def test_interval_counts_from_the_end_of_a_run(cluster):
    nap.put_schedule("ann", Every(5 * HOUR, after_end=True))
    cluster.advance(hours=20)
    assert runs == [START + each * HOUR for each in (5, 11, 17)]


def test_schedule_is_managed_through_its_task(cluster):
    remind.put_schedule("ann", AT_NINE, "ann")
    (schedule,) = remind.list_schedules()
    assert (schedule.next_at, schedule.args) == (START + 9 * HOUR, {"to": "ann"})
    schedule.pause()
    cluster.advance(days=1)
    assert remind.get_schedule("ann").paused
    schedule.resume()
    schedule.trigger()
    cluster.advance(days=1)
    assert runs == [START + DAY, START + DAY + 9 * HOUR]
    assert remind.get_schedule("ann").next_at == START + 2 * DAY + 9 * HOUR


def test_run_of_a_schedule_counts_as_enqueued_once_it_is_due(recording):
    remind.put_schedule("ann", AT_NINE, "ann")
    recording.advance(hours=8)
    recording.assert_not_enqueued(remind)

    recording.advance(hours=2)
    assert recording.assert_enqueued(remind, "ann").due == START + 9 * HOUR
    for arguments in ((), (remind,), (remind, "ann")):
        with pytest.raises(AssertionError, match="expected no job"):
            recording.assert_not_enqueued(*arguments)

    recording.clear()
    remind.delete_schedule("ann")
    recording.advance(days=2)
    recording.assert_not_enqueued()


def test_each_run_is_listed_with_the_arguments_that_it_had(recording):
    job = remind.put_schedule("ann", AT_NINE, "ann")
    recording.advance(days=1)
    remind.put_schedule("ann", Cron("0 10 * * *"), "Ann")
    recording.advance(days=1)
    recording.client().trigger_job(job.job_id)
    listed = [(each.args["to"], each.due - START) for each in recording.enqueued()]
    assert listed == [("ann", 9 * HOUR), ("Ann", 34 * HOUR), ("Ann", 48 * HOUR)]


@pytest.mark.filterwarnings("error::timeball.client.UsageWarning")
@pytest.mark.parametrize("kind", [RecordingCluster, ImmediateCluster])
@pytest.mark.parametrize("declared_by", ["decorator", "call", "after_end"])
def test_inline_cluster_says_that_it_runs_no_declared_schedule(kind, declared_by):
    shop = App("shop")
    if declared_by != "call":
        every = Every(9 * HOUR, after_end=declared_by == "after_end")
        tidy = shop.task(name="tidy", schedule=every)(remind.function)
    else:
        tidy = shop.task(name="tidy")(remind.function)
        tidy.declare_schedule("tidy", AT_NINE)

    with kind([shop, app], start=START) as cluster:
        cluster.advance(hours=8)
        cluster.assert_not_enqueued(tidy)
        with pytest.warns(UsageWarning, match="'tidy' has come due.*timeball_sync_cluster"):
            cluster.advance(hours=1)
        with pytest.raises(AssertionError, match="'tidy' has come due"):
            cluster.assert_not_enqueued(tidy)

        remind.with_options(delay=DAY).enqueue()  # a test of something else gets no warning
        cluster.advance(DAY)
        cluster.assert_enqueued(remind)
