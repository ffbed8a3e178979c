"""Pages count waiting, due and dead jobs alike, and show the tenants of jobs."""

import re
from urllib.parse import quote

import pytest
import pytest_asyncio
from playwright.async_api import expect

from support.real_clusters import RealCluster
from support.ui_actions import DAY_MS
from timeball.client import After, Failure, NewJob, Retry

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def cluster(tmp_path_factory):
    """One node, so that no read lags behind a write."""
    async with RealCluster.in_directory(tmp_path_factory.mktemp("counts"), names=("a",)) as cluster:
        yield cluster


async def expect_cells(tab, table, name, **cells):
    rows = tab.page.get_by_role("table", name=table, exact=True).locator("tbody tr")
    row = rows.filter(has=tab.page.get_by_role("link", name=name, exact=True))
    for title, text in cells.items():
        await expect(row.locator(f'[data-title="{title}"]')).to_have_text(str(text))


async def fail_all(client, queue, count, **failure):
    claimed = await client.claim(worker="w", queue=queue, max_executions=count, wait_ms=20_000)
    assert len(claimed.executions) == count
    await client.fail([Failure(x.execution_id, x.token, **failure) for x in claimed.executions])


async def test_tenants_are_counted_as_the_overview_counts_their_queues(admin, client, scene):
    tomorrow = Retry(initial_ms=DAY_MS, max_ms=DAY_MS)
    await client.create_many([NewJob(queue="b", tenant="retries", retry=tomorrow)] * 300)
    await fail_all(client, "b", 300)
    await client.create_many([NewJob(queue="b", tenant="retries")] * 2)
    delayed = NewJob(queue="a", tenant="delays", schedule=After(delay_ms=DAY_MS))
    await client.create_many([delayed] * 500)
    await scene.receiving(tenant="sleeps")
    expected = [("delays", "a", 500, 0), ("retries", "b", 302, 2), ("sleeps", scene.name, 1, 0)]
    await admin.go("tenants")
    for tenant, _, waiting, due in expected:
        await expect_cells(admin, "Tenants", tenant, Waiting=waiting, Due=due, Running=0)
    assert await admin.serious_findings() == []
    await admin.go("")
    for _, queue, waiting, due in expected:
        await expect_cells(admin, "Queues", queue, Waiting=waiting, Due=due, Running=0)


async def test_misspelled_tenant_is_said_to_have_no_jobs(admin, client):
    await client.create_many([NewJob(queue="flood", tenant="Acme")] * 3)
    await admin.go("tenants")
    await admin.page.get_by_label("Find a tenant").fill("ACME")
    await admin.page.keyboard.press("Enter")
    warning = "Tenant 'ACME' has no waiting or running jobs. Names must match exactly, so you may"
    await admin.shows(f"{warning} mean 'Acme'.")
    await expect_cells(admin, "Tenants", "ACME", State="no jobs")
    assert await admin.serious_findings() == []
    await admin.button("Pause tenant ACME").press("Enter")
    await admin.shows(f"Paused tenant ACME. {warning}")

    await admin.go("tenants?tenant=Acme")
    await admin.click("Pause tenant Acme")
    await expect(admin.page.get_by_text("Paused tenant Acme.", exact=True)).to_be_attached()


async def test_longest_tenant_can_be_paused(admin, client):
    tenant = "漢" * 255
    await client.create(queue="long", tenant=tenant)
    await admin.go(f"tenants?tenant={quote(tenant)}")
    await admin.click(f"Pause tenant {tenant}")
    await expect_cells(admin, "Tenants", tenant, State="paused", Waiting=1)


async def test_lists_of_jobs_show_tenants_if_they_have_any(admin, client, scene):
    await scene.due(tenant="ann")
    daily = {"type": "cron", "expression": "0 0 1 1 *"}
    await scene.call("PUT", "jobs/by-name/report", {"schedule": daily, "tenant": "ann"})
    await client.create(queue="shared")
    tenants = admin.page.locator('[data-title="Tenant"]')
    for route in (f"executions?queue={scene.name}", f"queues/{scene.name}", "schedules"):
        await admin.go(route)
        await expect(tenants).to_have_text(["ann"])
        assert await admin.serious_findings() == []
    await tenants.get_by_role("link").press("Enter")
    await expect(tenants).to_have_text(["ann", "ann"])
    await admin.go("executions?queue=shared")
    await expect(admin.page.get_by_role("columnheader", name="State")).to_be_attached()
    await expect(tenants).to_have_count(0)


async def test_column_of_tenants_leaves_a_time_on_one_line(admin, client, scene):
    await client.create(queue=scene.name, tenant="carol", schedule=After(delay_ms=DAY_MS))
    await admin.page.set_viewport_size({"width": 1100, "height": 800})
    await admin.go(f"executions?queue={scene.name}")
    time = admin.page.locator('[data-fit="tight"] [data-title="Due"] time')
    assert await time.evaluate("(element) => element.getClientRects().length") == 1


async def test_schedules_page_names_its_tenant(admin, scene):
    yearly = {"type": "cron", "expression": "0 0 1 1 *"}
    await scene.call("PUT", "jobs/by-name/invoice", {"schedule": yearly, "tenant": "bob"})
    await admin.go("schedules/invoice")
    assert await admin.page.get_by_role("link", name="bob", exact=True).count() == 1


async def test_counts_of_a_search_name_its_parked_and_paused_runs(admin, scene):
    await scene.parked()
    await scene.paused()
    await admin.go(f"executions?queue={scene.name}")
    counts = admin.page.get_by_role("navigation", name="Counts")
    await expect(counts).to_contain_text("Scheduled 2")
    assert await counts.get_by_role("link", name=re.compile("^(Paused|Parked) 1$")).count() == 2
    await counts.get_by_role("link", name="Parked").click()
    await expect(admin.page.locator('[data-title="State"]')).to_have_text(["parked"])


async def test_deaths_of_the_past_are_not_called_dead(admin, client):
    jobs = await client.create_many([NewJob(queue="dying", payload={"task": "charge"})] * 7)
    await fail_all(client, "dying", 7, non_retryable=True)
    await client.replay([job.execution_id for job in jobs[:2]])
    await admin.go("")
    await expect_cells(admin, "Tasks", "charge", Died=7)
    await expect(admin.page.get_by_role("link", name="7", exact=True)).to_have_count(0)
    await admin.go("queues")
    await expect_cells(admin, "Queues", "dying", Dead=5)
    await admin.page.get_by_role("link", name="5", exact=True).click()
    await admin.shows("5 executions failed for good")
