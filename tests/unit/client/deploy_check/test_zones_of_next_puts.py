"""`deploy check` names the users' schedules that their next put may move to another zone."""

from datetime import UTC, datetime, timedelta

import pytest

from timeball import App, Cron, Every
from timeball.client import Worker, messages, use_client
from timeball.client.deploy_check.check import check_jobs
from timeball.client.runtime import django_project
from timeball.client.testing import VirtualCluster
from timeball.client.worker.hosting.discovery import Discovered

START = datetime(2040, 1, 1, 8, tzinfo=UTC)
WEEK = timedelta(weeks=1)
NIGHTS = [messages.WindowExcluded("* 0-5 * * *")]


@pytest.fixture
def bill():
    @App("shop").task(name="bill")
    async def bill(): ...

    return bill


@pytest.mark.parametrize(
    "schedule",
    [
        Cron("0 9 * * *"),
        Cron("0 9 * * *", "Asia/Tokyo"),
        messages.Union([Cron("0 9 * * *", "Asia/Tokyo"), Cron("0 9 * * *")]),
        Every(months=1, start=START),
        Every(WEEK, start=START),
        Every(WEEK, start=START + timedelta(seconds=1)),
        Every(WEEK, start=START, after_end=True),
        Every(timedelta(hours=1), start=START),
        Every(timedelta(hours=1), exclude=NIGHTS),
    ],
)
@pytest.mark.parametrize("zone", ["Europe/Berlin", "UTC", None])
async def test_check_names_exactly_the_schedules_that_the_same_put_changes(
    bill, monkeypatch, schedule, zone
):
    async with VirtualCluster(start=START - timedelta(seconds=90)) as cluster:
        with use_client(client := cluster.client()):
            job_id = (await bill.aput_schedule("ann", schedule)).job_id
            monkeypatch.setattr(django_project, "time_zone", lambda: zone)
            report = await check_jobs(client, Discovered([bill]))
            has_moved = (await bill.aput_schedule("ann", schedule)).status == "changed"
            named = [(x.severity, x.examples, zone in x.detail) for x in report.findings]
            assert named == ([("warning", [job_id], True)] if has_moved else [])
            assert (await check_jobs(client, Discovered([bill]))).findings == []


async def test_stated_utc_is_not_reported_once_the_workers_have_this_release(bill, monkeypatch):
    monkeypatch.setattr(django_project, "time_zone", lambda: "Europe/Berlin")
    async with VirtualCluster() as cluster:
        with use_client(client := cluster.client()):
            await bill.aput_schedule("ann", Cron("0 9 * * *", "UTC"))
        async with Worker(client, tasks=[bill]):
            await cluster.advance(timedelta(seconds=5))
            assert (await check_jobs(client, Discovered([bill]))).findings == []
