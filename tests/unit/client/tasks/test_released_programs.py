"""Programs that work on release 0.23.0, and must keep their results."""

from datetime import UTC, datetime, timedelta, tzinfo

import pytest

from timeball import App
from timeball.client import Conflict
from timeball.client.testing import RecordingCluster, VirtualCluster

MARCH_1 = datetime(2030, 3, 1, tzinfo=UTC)
DAY = timedelta(days=1)


@pytest.fixture
async def cluster():
    async with VirtualCluster(start=MARCH_1) as started:
        yield started


@pytest.mark.parametrize("key", ["partition_key", "concurrency_key"])
async def test_quota_holds_as_many_jobs_with_keys_of_their_own(cluster, key):
    @App("shop").task(name="remind")
    def remind(user: int) -> None: ...

    await cluster.client().update_queue("default", max_bytes=1_000_000)
    calls = [
        remind.with_options(delay=30 * DAY, **{key: f"u{user}"}).prepare(user)
        for user in range(800)
    ]
    jobs = await remind.aenqueue_many(calls)
    assert {job.status for job in jobs} == {"created"}


async def test_refused_update_of_a_started_job_has_its_reason_in_errors(cluster):
    client = cluster.client()
    job = await client.create(payload=1)
    await client.claim(worker="w", wait_ms=1_000)
    with pytest.raises(Conflict) as refused:
        await client.update_job(job.job_id, priority=7)
    (error,) = refused.value.errors
    assert error.field == "priority"
    assert "already started" in error.detail


def test_time_zone_of_ones_own_needs_no_name():
    class India(tzinfo):
        def utcoffset(self, _):
            return timedelta(hours=5, minutes=30)

        def dst(self, _):
            return timedelta()

    @App("shop").task
    def greet() -> None: ...

    with RecordingCluster(start=MARCH_1):
        job = greet.with_options(run_at=datetime(2031, 1, 1, tzinfo=India())).enqueue()
        assert job.state() == "scheduled"
