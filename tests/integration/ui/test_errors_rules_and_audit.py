"""What the pages show of a webhook's error, of an edited rule, and of a limit's audit entries."""

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer as Server
from playwright.async_api import expect

from support.api_keys import real_worker
from timeball.client import Failure, NotificationCondition, NotificationJob, Retry
from timeball.client.runners import WebhookRunner

pytestmark = pytest.mark.asyncio(loop_scope="session")

TOKEN = "s3cr3t-of-the-hook"


async def test_token_that_a_webhook_echoes_is_stored_and_logged_nowhere(admin, client, caplog):
    async def echo(request):
        return web.Response(status=500, text=f"no handler for {request.url}")

    app = web.Application()
    app.router.add_post("/hook", echo)
    rule = NotificationCondition("job_died", queues=["hooks"])
    await client.put_notification_rule("hooks", rule, NotificationJob("tell", queue="told"))
    server = Server(app)
    await server.start_server(access_log=None)
    async with (
        server,
        WebhookRunner(f"{server.make_url('/hook')}?token={TOKEN}", most=1) as runner,
        real_worker(client, "hooks", runner),
    ):
        job = await client.create(queue="hooks", retry=Retry(max_attempts=1))
        [told] = (await client.claim(worker="w", queue="told", wait_ms=20_000)).executions
    await admin.go(f"executions/{job.execution_id}")
    await admin.shows("no handler for")
    stored = await client.execution(job.execution_id, consistency="strong")
    for text in (await admin.page.content(), repr(stored), repr(told.payload), caplog.text):
        assert "no handler for" in text
        assert TOKEN not in text


async def test_rule_that_is_moved_to_another_queue_stops_firing(admin, client):
    rule = NotificationCondition("job_died", queues=["old"])
    await client.put_notification_rule("moved", rule, NotificationJob("tell"))
    await client.create(queue="old")
    [lease] = (await client.claim(worker="w", queue="old", wait_ms=20_000)).executions
    await client.fail([Failure(lease.execution_id, lease.token, non_retryable=True)])
    await admin.go("notifications")
    row = admin.page.get_by_role("row").filter(has_text="moved")
    await expect(row).to_contain_text("firing", ignore_case=True)
    await admin.click("Edit rule moved")
    await admin.page.get_by_label("Queues", exact=True).fill("new")
    await admin.click("Save")
    await expect(row).to_contain_text("queue new")
    await expect(row).not_to_contain_text("firing", ignore_case=True)


async def test_audit_log_is_searched_for_the_key_of_a_limit(admin, client):
    await client.set_limit("api", max_concurrency=5)
    for key in ("acme", "acme-2"):
        await client.pause_limit("api", key=key)
    await admin.go("audit")
    rows = admin.page.get_by_role("table", name="Audit log").locator("tbody tr")
    await expect(rows.first).to_contain_text("key: acme-2")
    await admin.page.get_by_label("Target").fill("acme")
    await admin.page.get_by_label("Target").press("Enter")
    await expect(rows).to_have_count(1)
    await expect(rows).to_contain_text("key: acme ·")
    assert await admin.serious_findings() == []
