"""The errands of someone in support, on a list of schedules that has several pages."""

from datetime import UTC, datetime, timedelta

import pytest
import pytest_asyncio
from playwright.async_api import expect

from support.api_keys import DEVELOPER, READER
from timeball.client import App, Cron, Every, messages, use_client

pytestmark = pytest.mark.asyncio(loop_scope="session")


@pytest_asyncio.fixture(scope="module", loop_scope="session", autouse=True)
async def remind(client):
    """No schedule of the first page runs today."""

    @App("shop").task(name="remind")
    def remind() -> None: ...

    def daily(hours):
        return Every(timedelta(days=1), start=now + timedelta(hours=hours))

    now = datetime.now(UTC)
    with use_client(client):
        for number in range(51):
            await remind.aput_schedule(f"a{number}", daily(50))
        for name, hours in {"bob": 5, "user:1": 5, "user:2": 5, "zoe@example.com": 2}.items():
            await remind.aput_schedule(name, daily(hours))
    return remind


def names(tab):
    return tab.page.get_by_role("table", name="Schedules").get_by_role("link")


async def test_reader_finds_the_peak_the_next_run_and_a_user(open_tab, cluster):
    tab = await open_tab(cluster.urls[0], READER.secret)
    page = tab.page
    await tab.go("schedules?task=remind")
    await tab.shows("4 runs in the next day, from 55 schedules.")
    await expect(page.get_by_role("region", name="Next 24 hours")).to_have_count(0)
    await page.get_by_role("link", name="with 3 runs").click()
    await expect(names(tab)).to_have_text(["default.bob", "user:1", "user:2"])
    await expect(page.get_by_role("table").get_by_role("checkbox")).to_have_count(0)
    assert await tab.serious_findings() == []

    await page.get_by_role("link", name="Show all").click()
    await expect(names(tab)).to_have_count(50)
    await page.get_by_label("Sort by").select_option("next_run")
    await expect(names(tab).first).to_have_text("zoe@example.com")

    await page.get_by_label("Name").fill("Zoe@example.com ")
    await tab.click("Search")
    await expect(names(tab)).to_have_text(["zoe@example.com"])
    await page.get_by_role("region", name="Next 24 hours").get_by_role("link").click()
    await expect(page.get_by_role("heading", level=1)).to_have_text("zoe@example.com")
    await tab.go("schedules?search=nobody")
    await tab.shows("No schedules match")
    await tab.go("")
    await expect(page.get_by_role("region", name="Backlog").locator("strong")).to_have_text("0")


async def test_list_continues_after_a_page_without_a_match(admin):
    async def stop_early(route):
        await route.fulfill(json={"schedules": [], "cursor": "default.b", "applied_index": 1})

    await admin.page.route(lambda url: "/v1/schedules?" in url and "cursor" not in url, stop_early)
    await admin.go("schedules?search=zoe")
    await expect(names(admin)).to_have_text(["zoe@example.com"])


async def test_selected_schedules_are_paused_resumed_and_triggered(open_tab, cluster, client):
    tab = await open_tab(cluster.urls[0], DEVELOPER.secret)
    await tab.go("schedules?search=user:")
    await tab.click("Select all rows")

    async def act(verb, message):
        await tab.click(f"{verb} selected schedules")
        await tab.click(verb)
        await tab.shows(message)
        return [view async for view in client.schedules(search="user:", consistency="strong")]

    assert [view.state for view in await act("Pause", "Paused 2 schedules.")] == ["paused"] * 2
    assert [view.state for view in await act("Resume", "Resumed 2 schedules.")] == ["active"] * 2
    await tab.click("Trigger schedule user:1")
    await tab.shows("Started a run of user:1.")
    views = await act("Trigger", "Started a run of 1 of 2 schedules. user:1: Not started")
    assert [(each.fate, each.state) for each in views[1].recent] == [("triggered", "scheduled")]


async def test_new_schedule_does_not_double_one_that_the_program_has_put(admin):
    await admin.go("schedules")
    await admin.click("New schedule")
    for label, text in {"Name": "bob", "Task": "remind", "Queue": "default"}.items():
        await admin.page.get_by_role("dialog").get_by_label(label, exact=True).fill(text)
    await admin.click("Create schedule")
    await admin.shows("The program has put a schedule bob for this task")


async def test_declared_schedule_has_one_zone_and_says_how_long_an_edit_lasts(admin, client):
    in_tokyo = Cron("0 12 29 2 *", "Asia/Tokyo")
    job = await client.put_job("report", schedule=in_tokyo, tags=["managed-by:code"])
    await admin.go(f"schedules/{job.job_id}")
    await expect(admin.page.get_by_role("region", name="Next runs")).to_contain_text("03:00:00")
    await admin.click("Edit schedule")
    await admin.shows("Your change stays until a deploy changes this schedule's code.")


async def test_days_are_backfilled_shown_and_run_again_in_the_schedules_zone(
    open_tab, cluster, client
):
    nightly = Cron("30 0 * * *", "Asia/Tokyo", overlap="skip")
    job = (await client.put_job("nightly", queue="etl", schedule=nightly)).job_id
    tab = await open_tab(cluster.urls[0], DEVELOPER.secret)
    await tab.go(f"schedules/{job}")
    await tab.click("Backfill")
    dialog = tab.page.get_by_role("dialog")
    for label, value in {"From": "2020-01-05", "Until": "2020-01-07", "Runs at once": "2"}.items():
        await dialog.get_by_label(label, exact=True).fill(value)
    await dialog.get_by_role("button", name="Backfill").click()
    await tab.shows("Started 3 runs.")
    claimed = await client.claim(queue="etl", worker="w", max_executions=3, wait_ms=5_000)
    first, second = sorted(claimed.executions, key=lambda one: one.nominal_ms)
    await client.complete([messages.Success(first.execution_id, first.token)])
    await client.fail([messages.Failure(second.execution_id, second.token, non_retryable=True)])
    rows = tab.page.get_by_role("table", name="Recent runs").get_by_role("row")
    await expect(rows.filter(has_text="2020-01-06 00:30:00")).to_contain_text("dead")
    await tab.click("Run again 2020-01-06 00:30:00")
    await dialog.get_by_role("button", name="Run again").click()
    await expect(rows.filter(has_text="2020-01-06 00:30:00")).to_contain_text("scheduled")
    await client.cancel(job)
