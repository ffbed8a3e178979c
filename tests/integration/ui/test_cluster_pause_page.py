"""An admin pauses and resumes the whole cluster in the browser, and everyone sees the pause."""

import pytest
from playwright.async_api import expect

from support.api_keys import READER
from timeball.client import Success

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]


async def test_admin_pauses_and_resumes_the_cluster(admin, open_tab, cluster, client):
    await client.create(queue="mail")
    (running,) = (await client.claim(worker="w", queue="mail", lease_ms=600_000)).executions
    await admin.go("queues")
    await admin.click("Pause cluster")
    await admin.click("Pause")
    await admin.shows("1 job is still running.")
    await expect(admin.button("Pause cluster")).to_have_count(0)
    await client.complete([Success(running.execution_id, running.token)])
    waiting = await client.create(queue="mail")
    await admin.shows("No job is running.")
    await admin.go("")
    await admin.shows("No jobs are delivered")
    assert await admin.serious_findings() == []

    reader = await open_tab(cluster.urls[1], READER.secret)
    await reader.go(f"executions/{waiting.execution_id}")
    await reader.shows("The cluster is paused. Resume it with “Resume cluster”.")
    await expect(reader.button("Resume cluster")).to_have_count(0)

    await admin.click("Resume cluster")
    await admin.go("cluster")
    await expect(admin.button("Pause cluster")).to_be_visible()
    assert (await client.cluster()).pause is None
    await reader.go("queues")
    await expect(reader.page.get_by_text("The cluster is paused")).to_have_count(0)
    await expect(reader.button("Pause cluster")).to_have_count(0)
