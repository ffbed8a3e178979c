"""Parked runs, quiet workers and a paused cluster, in the UI of a follower of three real nodes."""

import asyncio
import re
from datetime import date, timedelta

import pytest
import pytest_asyncio
from playwright.async_api import expect

from support import waits
from timeball.client import After
from timeball.client.messages import NewStep, ServedQueue, Suspension

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

PARKED = re.compile(
    r"Replays that differ have parked 1 job \(job \d+: step 'bill' in place of step 'charge'\)"
    r".*Roll the deploy back, or decide on each difference that a parked run's page shows"
)


@pytest_asyncio.fixture(loop_scope="session")
async def tab(open_tab, cluster):
    leader = await cluster.leader()
    follower = next(name for name in "abc" if name != leader)
    return await open_tab(cluster.url(follower), cluster.api_key)


def row_with(tab, text):
    return tab.page.get_by_role("row").filter(has_text=text).first


async def test_parked_run_and_step_are_parked_on_every_page(tab, cluster, client):
    run, step = [await client.execution(x, consistency="strong") for x in await waits.park(client)]
    await client.backfill_job(run.job_id, start=date(2025, 7, 1), until=date(2025, 7, 1))
    holds = await waits.claim(client, count=1)
    await client.suspend([Suspension(*holds[0], parked=waits.MISMATCH)])
    await cluster.caught_up()
    main = tab.page.get_by_role("main")
    for route in (
        f"schedules/{run.job_id}",
        f"workflows/{step.workflow_id}?step=load",
        f"queues/{run.queue}",
        "executions?state=parked",
        "schedules",
    ):
        await tab.go(route)
        await expect(row_with(tab, "parked")).to_contain_text(PARKED)
        await expect(main).not_to_contain_text(
            re.compile("snooze|is suspended|None of these steps")
        )
        assert await tab.serious_findings() == []
    await tab.go(f"schedules/{run.job_id}?at=2025-07-01T00:00:00Z")
    await expect(main.locator(".title .badge")).to_have_text("blocked")
    await expect(tab.page.get_by_label("Why did it not run?")).to_contain_text(PARKED)
    await row_with(tab, "parked").get_by_role("link", name="a parked run's page").press("Enter")
    await expect(tab.button("Go on")).to_be_visible()
    await expect(main).to_contain_text(PARKED)
    assert await tab.serious_findings() == []


async def test_parked_step_of_a_large_workflow_is_listed_first(tab, cluster, client):
    steps = {f"part-{n}": NewStep(queue="wide") for n in range(300)} | {
        "last": NewStep(queue="end")
    }
    workflow = await client.create_workflow(steps)
    (hold,) = await waits.claim(client, "end", 1)
    await client.suspend([Suspension(*hold, parked=waits.MISMATCH)])
    await cluster.caught_up()
    await tab.go(f"workflows/{workflow.workflow_id}")
    await expect(tab.page.get_by_role("row").nth(1)).to_contain_text(PARKED)
    await expect(tab.page.get_by_role("link", name="1 parked")).to_be_visible()
    await tab.go("workflows")
    await expect(row_with(tab, workflow.workflow_id)).to_contain_text("running 1 parked")
    await tab.page.set_viewport_size({"width": 390, "height": 800})
    await tab.idle()
    state = row_with(tab, workflow.workflow_id).locator('[data-title="State"]')
    assert await state.evaluate("(cell) => cell.scrollWidth <= cell.clientWidth")
    await client.cancel_workflow(workflow.workflow_id, force=True)


async def test_queue_of_quiet_workers_leads_to_resuming_one(tab, client):
    async def stay_listed():
        while True:
            await client.describe_worker("calm", [ServedQueue(queue="hushed", tasks=["send"])])
            await asyncio.sleep(1)

    await client.quiet_worker("calm")
    worker = asyncio.create_task(stay_listed())
    try:
        await client.create(queue="hushed", task="send")
        await tab.go("executions")
        await tab.click("Run a task")
        dialog = tab.page.get_by_role("dialog")
        await dialog.get_by_label("Task", exact=True).fill("send")
        await expect(dialog).to_contain_text("The options are those of its latest job")
        await tab.idle()
        assert "Only quiet workers have the task send" in await dialog.inner_text()
        await tab.go("queues/hushed")
        await tab.shows("Stuck. Only quiet workers could take 1 job. Resume one with")
        await expect(tab.page.get_by_role("main")).not_to_contain_text("No worker has the task")
        assert await tab.serious_findings() == []
        await tab.page.get_by_role("link", name="“Resume” on the Workers page").first.press("Enter")
        await tab.button("Resume worker calm").press("Enter")
        await tab.shows("Worker calm may claim again.")
    finally:
        worker.cancel()


async def test_refusal_names_the_control_and_not_the_command(tab, cluster, client):
    job = await client.create(queue="later", schedule=After(timedelta(days=1)))
    await cluster.caught_up()
    await tab.go(f"executions/{job.execution_id}")
    await tab.page.get_by_label("Live updates").uncheck()
    await tab.idle()
    await client.pause_execution(job.execution_id)
    await tab.click("Run now")
    await expect(tab.page.locator(".toasts")).to_contain_text("“Resume” on the execution's page")
    tab.allow_failed_requests("409")


async def test_idle_queue_is_not_green_in_a_paused_cluster(tab, client):
    await client.update_queue("idle", max_concurrency=1)
    await tab.go("queues")
    await expect(row_with(tab, "idle").locator(".badge")).to_have_class("badge good")
    await client.pause_cluster()
    try:
        await expect(row_with(tab, "idle").locator(".badge")).to_have_text("cluster paused")
        assert await tab.serious_findings() == []
    finally:
        await client.resume_cluster()
