"""What pages say of a schedule's past, workers, graphs, attempts and nodes is so."""

import asyncio
from datetime import UTC, datetime, timedelta
from urllib.parse import quote

import pytest
from playwright.async_api import expect

from support.api_keys import real_worker
from timeball.client import Cron, NewJob, NewStep, Retry, messages

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

STEPS_BEHIND_EDGES = """(graph) => {
  const path = graph.querySelector("path");
  const origin = graph.querySelector("svg").getBoundingClientRect();
  const points = Array.from({ length: path.getTotalLength() }, (_, n) => path.getPointAtLength(n));
  return [...graph.querySelectorAll(".step")].filter((step) => {
    const { left, right, top, bottom } = step.getBoundingClientRect();
    return points.some(({ x, y }) => x + origin.x > left + 1 && x + origin.x < right - 1
      && y + origin.y > top && y + origin.y < bottom);
  }).map((step) => step.textContent);
}"""
SHOWS_LAST_LETTER = """(step) => {
  const text = document.createTreeWalker(step, NodeFilter.SHOW_TEXT).nextNode();
  const letter = new Range();
  letter.setStart(text, text.length - 1);
  letter.setEnd(text, text.length);
  return letter.getBoundingClientRect().right < step.getBoundingClientRect().right;
}"""


async def complete(client, queue, count):
    while count > 0:
        claimed = await client.claim(worker="w", queue=queue, max_executions=1_000, wait_ms=10_000)
        if runs := claimed.executions:
            await client.complete([messages.Success(x.execution_id, x.token) for x in runs])
        count -= len(runs)


async def test_why_names_the_cause_after_the_runs_have_left_memory(admin, client):
    def cron(seconds):
        return Cron(f"{seconds} * * * * *", overlap="allow")

    async def answer(time):
        await admin.go(f"schedules/{job_id}?at={quote(time.isoformat())}")
        return expect(admin.page.get_by_role("region", name="Why did it not run?"))

    job_id = (await client.put_job("often", queue="often", schedule=cron("*/2"))).job_id
    await complete(client, "often", 1)
    skipped = datetime.fromisoformat((await client.skip_next(job_id)).skipped_times[0])
    await complete(client, "often", 2)
    await asyncio.sleep((skipped - datetime.now(UTC)).total_seconds() + 0.5)
    await client.pause_job(job_id)
    paused = datetime.now(UTC)
    await asyncio.sleep(4)
    await client.update_job(job_id, schedule=Cron("0 3 1 1 *"))
    await client.resume_job(job_id)
    edited = datetime.now(UTC)
    for _ in range(11):
        await client.create_many([NewJob(queue="others")] * 1_000)
        await complete(client, "others", 1_000)

    await (await answer(skipped)).to_contain_text("Skipped on request.")
    await (await answer(skipped - timedelta(seconds=2))).to_contain_text("It did run")
    await (await answer(paused + timedelta(seconds=1))).to_contain_text("The schedule was paused")
    await (await answer(edited)).to_contain_text("It had no run at that time.")
    assert await admin.serious_findings() == []


async def test_schedule_that_is_paused_until_a_date_shows_its_runs_from_then(admin, client):
    job = await client.put_job("daily", queue="daily", schedule=Cron("0 3 * * *"))
    await client.pause_job(job.job_id, until="2096-04-05T00:00Z")
    await admin.go(f"schedules/{job.job_id}")
    await expect(admin.page.get_by_role("region", name="Next runs")).to_contain_text("2096-04-05")
    assert await admin.serious_findings() == []


async def test_terminated_worker_is_shown_until_it_ends_and_its_name_can_be_unblocked(
    admin, client
):
    may_end = asyncio.Event()

    async def slow(_context):
        await may_end.wait()

    await client.create(queue="slow", payload=None)
    row = admin.page.get_by_role("table", name="Workers").get_by_role("row", name="box-1")
    blocked = admin.page.get_by_role("region", name="Blocked names")
    worker = real_worker(client, "slow", slow, name="box-1")
    running = asyncio.create_task(worker.run(grace_ms=120_000))
    await admin.go("workers")
    await expect(row).not_to_contain_text("Idle")
    await admin.click("Terminate worker box-1")
    await admin.shows("Jobs that outlast its grace period are cut off")
    assert await admin.serious_findings() == []
    await admin.click("Terminate")
    while not [one async for one in client.workers(name="box-1") if one.stopping]:  # noqa: ASYNC110
        await asyncio.sleep(0.1)
    await admin.click("Unblock worker box-1")
    await admin.shows("has begun to exit, and still does")
    await expect(row.get_by_role("button")).to_have_count(0)
    await expect(row).to_contain_text("terminating", ignore_case=True)

    await client.terminate_worker("box-1")
    may_end.set()
    await running
    await expect(blocked).to_contain_text("box-1")
    assert await admin.serious_findings() == []
    await blocked.get_by_role("button").click()
    await expect(blocked).to_have_count(0)
    assert (await client.worker("box-1", consistency="strong")).instruction is None


async def test_no_edge_passes_behind_a_step_and_a_long_name_keeps_its_end(admin, client):
    long = "shop.fulfilment.notifications.tasks.email"
    after = {"order": [], "charge": ["order"], long: ["order"], "ship": ["order", "charge"]}
    after |= {"label": ["order"], "close": ["order", "ship"]}
    after |= {f"part-{number}": ["close"] for number in range(30)}
    steps = {name: NewStep(queue="graph", after=parents) for name, parents in after.items()}
    workflow = await client.create_workflow(steps)
    await admin.go(f"workflows/{workflow.workflow_id}")
    graph = admin.page.get_by_role("group", name="Graph of the steps")
    await expect(graph.get_by_role("link")).to_have_count(6)
    assert await graph.evaluate(STEPS_BEHIND_EDGES) == []
    assert await graph.get_by_role("link", name=long).evaluate(SHOWS_LAST_LETTER)
    assert await admin.serious_findings() == []


async def test_job_with_40_attempts_says_that_only_25_are_kept(admin, client):
    job = await client.create(queue="stubborn", payload=None, retry=Retry(max_attempts=40))
    for _ in range(40):
        (run,) = (await client.claim(worker="w", queue="stubborn", wait_ms=10_000)).executions
        await client.fail([messages.Failure(run.execution_id, run.token, retry_after_ms=0)])
    await admin.go(f"executions/{job.execution_id}")
    await admin.shows("Only 25 of its 40 attempts are kept.")
    assert await admin.serious_findings() == []


async def test_killed_leader_is_not_said_to_lack_the_whole_log(open_tab, cluster):
    leader = await cluster.leader()
    other = next(name for name in cluster.names if name != leader)
    await cluster.kill(leader)
    try:
        await cluster.leader()
        tab = await open_tab(cluster.url(other), cluster.api_key)
        await tab.go("cluster")
        rows = tab.page.get_by_role("table", name="Nodes").get_by_role("row")
        await expect(rows.filter(has_text="leader")).to_have_count(1)
        killed = rows.filter(has_text="unreachable")
        await expect(killed.get_by_role("cell").nth(2)).to_have_text("–")
        assert await tab.serious_findings() == []
    finally:
        await cluster.restart(leader)
