"""Named limits in Chromium: why a job waits, and the controls of a limit and its keys."""

import pytest
import pytest_asyncio
from playwright.async_api import expect

from support.real_clusters import RealCluster
from timeball.client import LimitUse

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

KEY = "<img src=x onerror=alert(1)>"


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def cluster(tmp_path_factory):
    """One node, so that no read lags behind a write."""
    directory = tmp_path_factory.mktemp("limits")
    async with RealCluster.in_directory(directory, names=("a",)) as cluster:
        yield cluster


async def test_an_operator_sees_why_a_job_waits_and_changes_its_limit(admin, client):
    await client.set_limit("tenant", max_concurrency=2)
    await client.pause_limit("tenant", key=KEY)
    job = await client.create(queue="limited", limits=[LimitUse("tenant", KEY)])
    await admin.go(f"executions/{job.execution_id}")
    await admin.shows(f"Key '{KEY}' of limit 'tenant' is paused")
    await admin.page.get_by_role("link", name=f"tenant: {KEY}").click()
    subject = f"key {KEY} of limit tenant"
    await admin.click(f"Edit {subject}")
    await admin.page.get_by_label("Rate limit").fill("7")
    await admin.click("Save")
    await admin.shows("2 at once, 7 per s (overridden)")
    assert (await client.limit("tenant", key=KEY)).overridden == ("rate_limit",)
    assert await admin.serious_findings() == []
    for verb, outcome in [("Clear", "Cleared"), ("Resume", "Resumed")]:
        await admin.click(f"{verb} {subject}")
        await admin.shows(f"{outcome} {subject}")
    view = await client.limit("tenant", key=KEY)
    assert (view.paused, view.overridden) == (False, ())
    await admin.go("limits")
    await admin.click("Hold limit tenant")
    await admin.click("Hold")
    await expect(admin.page.get_by_role("row").filter(has_text="tenant")).to_contain_text("held")
