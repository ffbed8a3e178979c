"""The pages say why a time had no run, and what an action will do, as it then happens."""

import asyncio
import re
from datetime import UTC, datetime, timedelta
from urllib.parse import quote

import pytest
import pytest_asyncio
from playwright.async_api import expect

from support.real_clusters import RealCluster
from support.ui_actions import CONFLICT
from timeball.client import Cron, DatesExcluded

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

GRACE = timedelta(seconds=10)
"""Times that are less late than this run normally."""


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def cluster(tmp_path_factory):
    async with RealCluster.in_directory(tmp_path_factory.mktemp("past"), names=("a",)) as cluster:
        yield cluster


async def press(tab, name):
    """Use the keyboard, and prefer the button of an open dialog."""
    await tab.button(name).last.press("Enter")


async def why(tab, job_id, time):
    await tab.go(f"schedules/{job_id}?at={quote(time.isoformat())}")
    return expect(tab.page.get_by_role("region", name="Why did it not run?"))


@pytest.mark.parametrize("undoes", [False, True], ids=["sleeps", "undoes its work"])
async def test_cancel_and_retry_of_a_workflow_say_what_becomes_of_checkpoints(admin, scene, undoes):
    step = {"queue": scene.name, "cleanup_timeout_ms": 600_000}
    workflow = (await scene.post("workflows", steps={"render": step}))["workflow_id"]
    await scene.report("checkpoint", lease := await scene.claim(), name="charge", value=1)
    await scene.wait(lease, "nap", kind="sleep", delay_ms=86_400_000)
    await admin.go(f"workflows/{workflow}")
    await press(admin, "Cancel workflow")
    await admin.shows("a retry resumes them, unless they undo their work in a clean-up")
    assert await admin.serious_findings() == []
    await press(admin, "Cancel workflow")
    lease = await scene.claim()
    for name in ("$cleanup", "refund") if undoes else ("$cleanup",):
        await scene.report("checkpoint", lease, name=name, value=1)
    await scene.report("fail", lease, non_retryable=True)

    await press(admin, "Retry workflow")
    await admin.shows(f"{'without' if undoes else 'keep'} their checkpoints: render")
    assert await admin.serious_findings() == []
    await press(admin, "Retry workflow")
    again = await scene.get(f"executions/{(await scene.claim())['execution_id']}")
    assert bool(again.get("checkpoints")) != undoes


async def test_cancel_of_a_workflow_names_a_paused_step_only_if_it_has_begun(admin, scene):
    steps = {"render": {"queue": scene.name}, "unstarted": {"queue": f"{scene.name}-other"}}
    workflow = (await scene.post("workflows", steps=steps))["workflow_id"]
    await scene.wait(await scene.claim(), "nap", kind="sleep", delay_ms=86_400_000)
    for step in (await scene.get(f"workflows/{workflow}"))["steps"].values():
        await scene.post(f"executions/{step['execution_id']}/pause")
    await admin.go(f"workflows/{workflow}")
    await press(admin, "Cancel workflow")
    dialog = admin.page.get_by_role("dialog")
    await expect(dialog).to_be_visible()
    assert "These steps have begun: render. They keep" in await dialog.inner_text()


async def test_times_of_a_stop_are_explained_after_the_schedule_has_returned(admin, scene):
    async def deploy(*jobs):
        fields = {"modules": ["billing"], "queues": [scene.name], "force": True}
        return (await scene.post("schedules/declare", jobs=jobs, **fields))["results"]

    often = {"type": "every", "interval_ms": 1_000, "catch_up": "none"}
    job = {"queue": scene.name, "schedule": often}
    bill = {"name": f"{scene.name}.bill", "module": "billing", "fingerprint": "1", "job": job}
    [created] = await deploy(bill)
    await deploy()
    stopped = datetime.now(UTC)
    await asyncio.sleep(GRACE.total_seconds() + 2)  # a real node has no other clock
    await deploy(bill)

    answer = await why(admin, created["job_id"], stopped)
    await answer.to_contain_text("It was missed. The schedule had left the code.")
    table = admin.page.get_by_role("table", name="Recent runs")
    await expect(table).to_contain_text("had left the code")
    await expect(admin.page.locator("main")).not_to_contain_text(
        re.compile("no leader|paused|during an outage")
    )
    assert await admin.serious_findings() == []


async def test_why_names_the_exclusion_and_shows_times_in_the_schedules_zone(admin, client):
    now = datetime.now(UTC)
    days = DatesExcluded([f"{now.date() - timedelta(days=1)}/{now.date() + timedelta(days=1)}"])
    schedule = Cron("* * * * * *", "Asia/Tokyo", exclude=[days])
    job_id = (await client.put_job("tokyo", queue="tokyo", schedule=schedule)).job_id
    answer = await why(admin, job_id, datetime.now(UTC))
    await answer.to_contain_text(re.compile(r"excluded by the date [-\d]+ in Asia/Tokyo\."))
    created = datetime.fromisoformat((await client.job(job_id)).created_at) + timedelta(hours=9)
    answer = await why(admin, job_id, now - timedelta(days=9))
    await answer.to_contain_text(f"did not exist until {created:%Y-%m-%d %H:%M:%S} Asia/Tokyo.")


async def test_backfill_counts_its_runs_before_it_starts_them(admin, scene):
    job_id = await scene.backfilled_schedule()
    await admin.go(f"schedules/{job_id}")
    await press(admin, "Backfill")
    dialog = admin.page.get_by_role("dialog")
    await expect(dialog).to_contain_text("This starts 0 runs.")
    await dialog.get_by_label("From").fill("2018-01-01")
    await dialog.get_by_label("Until").fill("2017-01-01")
    await expect(dialog).to_contain_text("must not be earlier than")
    admin.allow_failed_requests("400")
    await dialog.get_by_label("Until").fill("2021-06-01")
    await expect(dialog).to_contain_text("This starts 3 runs. It leaves 1 existing run alone.")
    await dialog.get_by_label("Also run the times").press("Space")
    await expect(dialog).to_contain_text("This starts 4 runs, of which 1 had a run before.")
    assert await admin.serious_findings() == []
    assert len(await scene.executions()) == 1
    await press(admin, "Backfill")
    await admin.shows("Started 4 runs.")


async def test_undo_of_skips_leaves_one_that_a_colleague_has_added_meanwhile(admin, scene):
    async def skips():
        return (await scene.get(f"jobs/{job_id}"))["timetable"]["skips"]

    job_id = await scene.skipping_schedule()
    await admin.go(f"schedules/{job_id}")
    await admin.page.get_by_label("Live updates").uncheck()
    await admin.idle()
    await scene.post(f"jobs/{job_id}/skip")
    await press(admin, "Undo skips")
    await press(admin, "Undo 1 skip")
    await admin.shows(CONFLICT)
    admin.allow_failed_requests("412")
    assert await skips() == 2
    assert await admin.serious_findings() == []
    await press(admin, "Undo 2 skips")
    await admin.shows("no longer skips a run.")
    assert await skips() == 0
