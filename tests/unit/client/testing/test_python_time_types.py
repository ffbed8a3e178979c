"""Python's time types are accepted wherever the client takes a time, a duration or a zone."""

from datetime import UTC, date, datetime, timedelta, timezone
from zoneinfo import ZoneInfo

import pytest

from timeball.client import (
    After,
    At,
    AtRule,
    Cron,
    DatesExcluded,
    Every,
    Failure,
    Idempotency,
    InvalidRequest,
    NewJob,
    RateLimit,
    Retry,
    Union,
    Worker,
)
from timeball.client.testing import SyncVirtualCluster

BERLIN = ZoneInfo("Europe/Berlin")
START = datetime(2030, 1, 1, tzinfo=UTC)
NOON = datetime(2030, 1, 1, 13, tzinfo=BERLIN)
MINUTE = timedelta(minutes=1)
SECONDS = 1_900_000_000


@pytest.fixture
def cluster():
    with SyncVirtualCluster(start=START) as cluster:
        yield cluster


@pytest.fixture
def client(cluster):
    return cluster.client(timeout_ms=MINUTE, attempt_timeout_ms=MINUTE)


@pytest.mark.parametrize(
    ("schedule", "first"),
    [
        (At(NOON), "01T12:00:00.000"),
        (At(NOON.replace(microsecond=1)), "01T12:00:00.001"),
        (After(5 * MINUTE), "01T00:05:00.000"),
        (After(timedelta(microseconds=1)), "01T00:00:00.001"),
        (Every(MINUTE, anchor=NOON, start=NOON, until=NOON + MINUTE), "01T12:00:00.000"),
        (Cron("0 9 * * *", BERLIN, catch_up_window_ms=MINUTE), "01T08:00:00.000"),
        (Cron("0 9 * * *", UTC, exclude=[DatesExcluded([date(2030, 1, 1)])]), "02T09:00:00.000"),
        (Cron("0 9 * * *", timezone(timedelta(hours=2))), "01T07:00:00.000"),
        (Union([AtRule([NOON])]), "01T12:00:00.000"),
    ],
)
def test_schedules_accept_datetime_timedelta_and_zoneinfo_values(client, schedule, first):
    expected = f"2030-01-{first}Z"
    fires = client.preview_schedule(schedule, after=START).fires
    assert next(fire for fire in fires if not fire.excluded).nominal_at == expected
    assert client.create_many([NewJob(schedule=schedule)])[0].next_fires[0] == expected


def test_job_options_filters_and_worker_calls_accept_python_time_types(cluster, client):
    job = client.create(
        retry=Retry(max_attempts=2, backoff="list", delays_ms=(MINUTE,), max_ms=MINUTE),
        timeout_ms=MINUTE,
        expires_at=NOON,
        idempotency_key="k",
        idempotency=Idempotency(window_ms=MINUTE),
    )
    client.update_job(job.job_id, expires_after_ms=9 * MINUTE)
    view = client.job(job.job_id)
    assert (view.timeout_ms, view.retry.delays_ms) == (60_000, (60_000,))
    assert (view.expires_at, view.expires_after_ms) == ("2030-01-01T12:00:00.000Z", 540_000)
    assert len(list(client.jobs(created_after=START, created_before=NOON))) == 1
    assert list(client.executions(due_after=NOON)) == []

    [held] = client.claim(worker="w", wait_ms=MINUTE, lease_ms=MINUTE, timeout_ms=MINUTE).executions
    assert held.lease_ms == 60_000
    client.fail([Failure(held.execution_id, held.token, retry_after_ms=2 * MINUTE)])
    assert client.wait(job.execution_id, wait_ms=MINUTE).due_at.startswith("2030-01-01T00:02:00")
    assert client.purge_matching(died_before=NOON) == 0

    limit = RateLimit(executions=1, per_ms=MINUTE)
    assert client.update_queue("q", rate_limit=limit).rate_limit.per_ms == 60_000
    put = client.put_job("hourly", schedule=Cron("@hourly"), timeout_ms=MINUTE)
    assert len(client.backfill_job(put.job_id, start=START - MINUTE, until=START).created) == 1


def test_aware_datetime_round_trips_in_payload_progress_and_result(cluster, client):
    async def later(context):
        context.progress({"at": NOON})
        return [context.payload["at"] + MINUTE, context.payload["zone"]]

    job = client.create(payload={"at": NOON, "zone": BERLIN})
    with cluster.working(lambda client: Worker(client, "default", later)):
        cluster.run_until_idle()
    assert client.execution(job.execution_id).result == [NOON + MINUTE, "Europe/Berlin"]


@pytest.mark.parametrize(
    ("options", "says"),
    [
        ({"schedule": At(SECONDS)}, f"schedule.time: .*epoch seconds.*use {SECONDS}000"),
        ({"schedule": At(SECONDS + 0.5)}, f"epoch seconds.*use {SECONDS}500"),
        ({"schedule": Union([AtRule([SECONDS])])}, r"schedules\[0\].times\[0\]: .*epoch seconds"),
        ({"schedule": Cron("@daily", until=SECONDS)}, "schedule.until: .*epoch seconds"),
        ({"expires_at": SECONDS}, "expires_at: .*epoch seconds"),
        ({"schedule": At(NOON.replace(tzinfo=None))}, "schedule.time: .*no time zone"),
        ({"schedule": NOON}, "type datetime; use At"),
        ({"schedule": timedelta(1)}, "type timedelta; .*After"),
        ({"schedule": "0 3 * * *"}, "type str; .*Cron"),
        ({"schedule": After(NOON)}, "got a datetime; for a timestamp use At"),
        ({"schedule": At(NOON.date())}, "a date has no time of day"),
        ({"schedule": Cron("@daily", timezone(330 * MINUTE))}, "time_zone: .*use a ZoneInfo"),
        ({"payload": {"a": [object()]}}, r"payload.a\[0\]: a value of type object"),
    ],
)
def test_ambiguous_time_value_is_rejected_with_a_hint(client, options, says):
    with pytest.raises(InvalidRequest, match=says):
        client.create(**options)
    assert list(client.jobs()) == []


def test_time_filters_reject_epoch_seconds(client):
    with pytest.raises(InvalidRequest, match=r"created_after: .*epoch seconds"):
        list(client.jobs(created_after=SECONDS))
    with pytest.raises(InvalidRequest, match=r"died_after: .*epoch seconds"):
        client.purge_matching(died_after=SECONDS)


def test_expression_warning_points_at_the_calling_line(client):
    with pytest.warns(UserWarning, match="a month without day 30") as caught:
        created = client.create(schedule=Cron("0 9 30 * *"))
    assert [warning.filename for warning in caught] == [__file__]
    assert len(created.warnings) == 1


def test_a_job_counts_only_the_runs_that_have_started(cluster, client):
    job = client.create(schedule=Cron("@hourly")).job_id
    assert client.job(job).timetable.runs == 0
    with cluster.working(lambda client: Worker(client, "default", lambda context: None)):
        cluster.advance(150 * MINUTE)
        client.trigger_job(job)
        cluster.run_due()
    client.cancel(job)
    assert client.job(job).timetable.runs == 3
