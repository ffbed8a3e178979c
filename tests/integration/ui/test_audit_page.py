"""The audit log in Chromium: a job's entries, the search and the export."""

import json

import pytest
from playwright.async_api import expect

from timeball.client import After

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

REASON = "<img src=x onerror=alert(1)>"
CALL = {"task": "charge", "args": {"card": "4242-4242"}, "sensitive": ["card"]}


async def with_dropped_entries(route):
    """The log of the shared cluster is too large to fill."""
    times = {"first_at": "2020-01-01T00:00:00.000Z", "last_at": "2020-01-02T00:00:00.000Z"}
    page = await (await route.fetch()).json()
    page["dropped"] = [{"action": "cancelJob", "count": 7, "actors": ["ci"], **times}]
    await route.fulfill(json=page)


async def test_a_page_shows_audit_entries_as_text_and_reveals_nothing(admin, client):
    job = await client.create(queue="audited", payload=CALL, schedule=After(delay_ms=3_600_000))
    await client.pause_execution(job.execution_id, reason=REASON)
    await admin.go(f"executions/{job.execution_id}")
    entries = admin.page.get_by_role("table", name="Audit log")
    await expect(entries).to_contain_text(f"reason: {REASON}", timeout=30_000)
    await admin.page.route("**/v1/audit?*", with_dropped_entries)
    await admin.page.get_by_role("link", name="All entries").click()
    await expect(admin.page.get_by_label("Job", exact=True)).to_have_value(job.job_id)
    await expect(entries).to_contain_text("Pause execution", timeout=30_000)
    await expect(admin.page.get_by_text("7 of cancelJob by ci, from")).to_be_visible()
    assert await admin.serious_findings() == []
    async with admin.page.expect_download() as download:
        await admin.click("Export JSON of the matching entries")
    lines = (await (await download.value).path()).read_text().splitlines()
    assert [json.loads(line)["action"] for line in lines] == ["pauseExecution"]
    await admin.page.unroute_all(behavior="wait")
    await client.cancel(job.job_id)
