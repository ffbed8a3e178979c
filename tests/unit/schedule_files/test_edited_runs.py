"""Reruns, backfills and updates of a schedule, and what an export keeps."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from support.commands_on_files import timeball
from timeball.client import App, Conflict, Cron, Every, Retry, Worker, messages

URL = ("--url", "http://127.0.0.1:1")
HOUR = timedelta(hours=1)
MONTHLY = Every(months=1, immediately=True)


def bill(client, plan, **options):
    payload = {"task": "bill", "args": {"plan": plan}}
    return client.put_job("ann", schedule=MONTHLY, payload=payload, retry=Retry(1), **options)


def fail(client):
    (run,) = client.claim(worker="w").executions
    client.fail([messages.Failure(run.execution_id, run.token, "OSError")])
    return run.execution_id


@pytest.mark.parametrize("is_archived", [False, True])
def test_rerun_of_a_run_has_its_arguments_and_that_of_the_schedule_the_present(
    cluster, is_archived
):
    client = cluster.client()
    put = bill(client, "basic", tags=["on-basic"], priority=2)
    run_id = fail(client)
    bill(client, "pro", tags=["on-pro"], priority=8)
    if is_archived:
        client.compact()
    timeball("job", "rerun", run_id, *URL)
    (run,) = client.claim(worker="w").executions
    copy = client.job(run.execution_id)
    assert (copy.payload["args"], copy.tags, copy.priority) == ({"plan": "basic"}, ("on-basic",), 2)
    edited = client.job(client.rerun(run_id, {"month": 4}).job_id)
    assert edited.payload["args"] == {"plan": "basic", "month": 4}
    copy = client.job(client.rerun(put.job_id).job_id)
    assert (copy.payload["args"], copy.tags, copy.priority) == ({"plan": "pro"}, ("on-pro",), 8)


@pytest.mark.parametrize("marked_from", ["4111111111111111", "5500000000000004"])
def test_rerun_of_a_run_shows_no_sensitive_value(cluster, marked_from):
    client = cluster.client()
    cards = ["4111111111111111", "5500000000000004"]
    for card in cards:
        payload = {"task": "bill", "args": {"card": card}}
        payload |= {"sensitive": ["card"]} if card >= marked_from else {}
        options = {"tags": [f"card:{card}"], "concurrency_key": cards[0], "retry": Retry(1)}
        client.put_job("ann", schedule=MONTHLY, payload=payload, **options)
        if card == cards[0]:
            run_id = fail(client)
    copy_id = client.rerun(run_id).job_id
    assert client.job(copy_id, show_sensitive=True).payload["args"] == {"card": cards[0]}
    assert not any(card in repr(client.job(copy_id)) for card in cards)
    if marked_from == cards[0]:
        other_id = client.rerun(run_id, {"card": "340000000000009"}).job_id
        assert not any(card in repr(client.job(other_id)) for card in cards)


@pytest.mark.parametrize("is_archived", [False, True])
def test_backfill_runs_the_times_that_were_skipped_once(cluster, is_archived):
    client = cluster.client()
    start = cluster.now
    job_id = client.put_job("sync", schedule=Every(HOUR, overlap="skip")).job_id

    def work():
        times = []
        while runs := client.claim(worker="w").executions:
            client.complete([messages.Success(run.execution_id, run.token) for run in runs])
            times += [(run.nominal_ms / 1000 - start.timestamp()) // 3600 for run in runs]
        return times

    cluster.advance(hours=3, minutes=1)
    assert work() == [1]
    for created in (2, 0):
        if is_archived:
            client.compact()
        filled = client.backfill_job(job_id, start=start + HOUR / 2, until=cluster.now)
        assert (len(filled.created), filled.warnings) == (created, [])
        assert work() == [2, 3][:created]
        cluster.advance(seconds=5)
    assert [client.execution(run_id).state for run_id in filled.existing] == ["succeeded"] * 3
    listed = [run.state for run in client.search_executions(job=job_id)]
    assert listed == ["succeeded"] * 3 + ["skipped"] * 2


def test_update_keeps_the_zone_and_the_overlap_that_it_does_not_state(cluster):
    client = cluster.client()
    job_id = client.put_job("x", schedule=Cron("0 3 * * *", "Asia/Tokyo", overlap="skip")).job_id
    assert client.update_job(job_id, schedule=Cron("0 4 * * *")).warnings == []
    assert client.job(job_id).schedule == Cron("0 4 * * *", "Asia/Tokyo", overlap="skip")
    client.update_job(job_id, schedule=Cron("0 4 * * *", "UTC", overlap="allow"))
    assert client.job(job_id).schedule == Cron("0 4 * * *")


def subscription(client):
    """Return the id and the stored form of a schedule that has every option."""
    schedule = Cron(
        "0 3 * * *",
        "Asia/Tokyo",
        start="2040-01-01T00:00:00Z",
        until="2041-01-01T00:00:00Z",
        max_runs=12,
        jitter=HOUR,
        exclude=[messages.DatesExcluded(["2040-12-24"])],
        catch_up="all",
        catch_up_window=HOUR,
        catch_up_limit=3,
        overlap="skip",
        pause_on_failure=True,
    )
    job_id = client.put_job("ann", schedule=schedule).job_id
    return job_id, client.job(job_id).schedule


def test_update_keeps_every_option_that_it_does_not_name(cluster):
    job_id, before = subscription(client := cluster.client())
    assert client.update_job(job_id, schedule=Cron("0 4 * * *")).reset == {}
    assert client.job(job_id).schedule == replace(before, expression="0 4 * * *")
    client.update_job(job_id, schedule=Cron("0 4 * * *", "Europe/Berlin"))
    assert client.job(job_id).schedule.exclude[0].time_zone == "Europe/Berlin"
    client.update_job(job_id, schedule=Every(2 * HOUR, after_end=True))
    after = client.job(job_id).schedule
    assert (after.until, after.max_runs, after.catch_up) == (before.until, 12, "one")


@pytest.mark.parametrize("name", messages.Recurring.__struct_fields__)
@pytest.mark.parametrize("is_read", [False, True], ids=["written", "read and changed"])
def test_update_removes_the_option_that_it_gives_its_default(cluster, name, is_read):
    job_id, before = subscription(client := cluster.client())
    defaults = {"overlap": "allow", "catch_up": "one"}
    removal = {name: defaults.get(name, getattr(messages.Recurring(), name))}
    expected = replace(before, **removal)
    client.update_job(job_id, schedule=expected if is_read else Cron("0 3 * * *", **removal))
    assert client.job(job_id).schedule == expected


def test_update_of_whole_days_keeps_their_zone_and_time_of_day(cluster):
    client = cluster.client()
    daily = Every(24 * HOUR, "2040-01-01T08:00:00Z", time_zone="Europe/Berlin")
    job_id = client.put_job("x", schedule=daily).job_id
    before = client.job(job_id).schedule
    client.update_job(job_id, schedule=Every(48 * HOUR))
    assert client.job(job_id).schedule == replace(before, interval_ms=2 * before.interval_ms)
    client.update_job(job_id, schedule=Every(HOUR))
    assert type(client.job(job_id).schedule) is Every


def succeed(client):
    """Return the names and previous successes of the runs that were due."""
    runs = client.claim(worker="w", max_executions=100).executions
    if runs:
        client.complete([messages.Success(run.execution_id, run.token) for run in runs])
    return {client.job(run.execution_id).timetable.name: run.previous_success_ms for run in runs}


def test_exported_schedules_go_on_in_another_cluster(cluster, schedule, jobs):
    client = cluster.client()
    daily = Cron("@daily")
    bill(client, "basic")
    client.put_job("twice", schedule=Cron("@daily", max_runs=2))
    for name in ("paused", "resting", "skipped", "plain"):
        client.put_job(name, schedule=daily)
    cluster.advance(days=1, minutes=1)
    assert len(succeed(client)) == 6
    client.put_job("imported", schedule=Every(months=1))
    client.put_job("imported", schedule=MONTHLY)
    client.put_job("owed", schedule=Every(months=1, immediately=True, jitter=HOUR))
    before = jobs()
    client.pause_job(before["paused"].job_id, reason="the card has failed")
    client.skip_next(before["resting"].job_id)
    client.pause_job(before["resting"].job_id, until=25 * HOUR)
    client.skip_next(before["skipped"].job_id)
    exported = schedule("export")
    assert exported.stderr == ""
    assert "8 unchanged" in schedule("apply s.toml", exported.stdout).stdout
    for job in before.values():  # which leaves a cluster that knows nothing of them
        client.cancel(job.job_id)

    assert "8 created" in schedule("apply s.toml").stdout
    assert jobs()["paused"].timetable.paused.reason == "the card has failed"
    assert jobs()["ann"].next_fires == before["ann"].next_fires
    cluster.advance(hours=2)
    assert succeed(client).keys() == {"owed"}
    cluster.advance(hours=22)
    second = succeed(client)
    assert second.keys() == {"twice", "plain"}
    assert None not in second.values()
    cluster.advance(days=1)
    assert succeed(client).keys() == {"resting", "skipped", "plain"}


def test_record_changes_no_job_that_exists_and_can_be_left_out(cluster, schedule, jobs):
    client = cluster.client()
    put = bill(client, "basic")
    client.pause_job(put.job_id)
    text = schedule("export").stdout
    client.resume_job(put.job_id)
    schedule("apply s.toml", text.replace("basic", "pro"))
    assert jobs()["ann"].timetable.paused is None
    assert (
        "ann: record.runs"
        in schedule("apply s.toml", text.replace("runs = 1", "runs = -1"), code=1).stderr
    )
    client.cancel(put.job_id)
    schedule("apply s.toml", text.replace("record =", "# record ="))
    assert succeed(client).keys() == {"ann"}


def test_update_of_a_job_that_waits_for_a_retry_gives_the_true_reason(cluster):
    client = cluster.client()
    job = client.create()
    fail(client)
    text = timeball("job", "update", job.job_id, "--priority", "7", *URL, code=1)
    assert "keeps its definition through all its retries" in text
    assert "schedule" not in text
    with pytest.raises(Conflict, match=r"schedule: .* has already started"):
        client.update_job(job.job_id, schedule=messages.After(delay_ms=60_000))


@pytest.mark.parametrize("way", ["put_job", "apply_schedules"])
def test_step_of_a_schedule_takes_timedeltas(cluster, way):
    client, minute = cluster.client(), timedelta(minutes=1)
    steps = {"a": messages.NewStep(timeout_ms=minute, retry=Retry(initial_ms=minute))}
    if way == "put_job":
        client.put_job("flow", schedule=Cron("@daily"), steps=steps)
    else:
        job = messages.NamedJob("flow", messages.JobPut(schedule=Cron("@daily"), steps=steps))
        client.apply_schedules(messages.ScheduleApply((job,)))
    step = client.job_by_name("flow").steps["a"]
    assert (step["timeout_ms"], step["retry"]["initial_ms"]) == (60_000, 60_000)


def test_schedule_that_has_left_the_code_is_exported_as_paused(cluster, schedule):
    for options in ({"schedule": Cron("@daily")}, {}):
        app = App("shop")
        app.task(name="report", **options)(lambda: None)
        with cluster.working(lambda client, app=app: Worker(client, tasks=app)):
            cluster.advance(minutes=5)
    assert "paused = true" in schedule("export").stdout
