"""What the commands say about the runs of an edited schedule, and about what an export loses."""

from datetime import timedelta

import pytest

from support.commands_on_files import timeball
from timeball.client import Conflict, Cron, Every, Retry, messages

URL = ("--url", "http://127.0.0.1:1")
MONTHLY = Every(months=1, immediately=True)


def bill(client, plan):
    payload = {"task": "bill", "args": {"plan": plan}}
    return client.put_job("ann", schedule=MONTHLY, payload=payload, retry=Retry(max_attempts=1))


def fail(client):
    (run,) = client.claim(worker="w").executions
    client.fail([messages.Failure(run.execution_id, run.token, "OSError")])
    return run.execution_id


def next_plan(client):
    (run,) = client.claim(worker="w").executions
    return run.payload["args"]["plan"]


def test_rerun_says_that_it_takes_the_present_arguments(cluster, caplog):
    client = cluster.client()
    put = bill(client, "basic")
    run_id = fail(client)
    bill(client, "pro")
    assert "basic" in timeball("execution", "get", run_id, *URL)
    timeball("job", "rerun", run_id, *URL)
    (warning,) = [text for text in caplog.messages if "present arguments" in text]
    assert f"timeball job retry {run_id}" in warning
    assert next_plan(client) == "pro"
    assert client.rerun(put.job_id).warnings == []
    assert next_plan(client) == "pro"
    timeball("job", "retry", run_id, *URL)
    assert next_plan(client) == "basic"


def test_rerun_is_quiet_if_the_run_had_the_present_arguments(cluster):
    client = cluster.client()
    bill(client, "trial")
    bill(client, "basic")
    assert client.rerun(fail(client)).warnings == []


def test_export_names_what_the_file_leaves_out(cluster, schedule):
    client = cluster.client()
    bill(client, "basic")
    client.put_job("thrice", schedule=Cron("@daily", max_runs=3))
    paused = client.put_job("paused", schedule=Cron("@daily"))
    skipped = client.put_job("skipped", schedule=Cron("@daily"))
    before = schedule("export").stdout
    client.pause_job(paused.job_id)
    client.skip_next(skipped.job_id)
    exported = schedule("export")
    assert exported.stdout == before
    for part in (
        "`immediately` runs again (ann)",
        "`max_runs` counts from zero (thrice)",
        "a pause ends (paused)",
        "a skip is lost (skipped)",
        "`timeball cluster backup` and `timeball restore`",
    ):
        assert part in exported.stderr


def test_export_that_loses_nothing_is_quiet(cluster, schedule):
    cluster.client().put_job("nightly", schedule=Cron("@daily"))
    cluster.advance(days=2)
    assert schedule("export").stderr == ""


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
