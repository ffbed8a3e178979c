"""The page of a durable execution: its waits, checkpoints and messages, and who may act on them."""

import asyncio
import re

import pytest
import pytest_asyncio
from playwright.async_api import expect

from support.real_clusters import RealCluster
from timeball.client import Cron, Failure, Workflow, task
from timeball.client.messages import (
    CheckpointWrite,
    LimitUse,
    StreamAppend,
    StreamItem,
    Success,
    Suspension,
    time_limit_key,
)

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

MARKUP = "<img src=x onerror=alert(1)>"


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def cluster(tmp_path_factory):
    """One node, so that no read lags behind a write."""
    options = {"names": ("a",), "process": {"memory_mib": 512}}
    async with RealCluster.in_directory(tmp_path_factory.mktemp("durable"), **options) as cluster:
        yield cluster


async def test_an_operator_follows_and_drives_a_durable_execution(open_tab, cluster, client):
    async def claim():
        [held] = (
            await client.claim(worker="w", queue="orders", wait_ms=20_000, lease_ms=300_000)
        ).executions
        return held.execution_id, held.token

    run = (await client.create(queue="orders")).execution_id
    hold = await claim()
    writes = [CheckpointWrite(*hold, f"step {n}", value=n) for n in range(30)]
    writes += [
        CheckpointWrite(*hold, MARKUP, value=MARKUP),
        CheckpointWrite(*hold, "pause", "sleep", delay_ms=86_400_000),
        CheckpointWrite(*hold, "approval", "receive"),
    ]
    await client.write_checkpoints(writes)
    await client.suspend([Suspension(*hold, ["approval"])])
    await client.send_message(run, "early", MARKUP)

    reader = await client.create_api_key("watcher", ["read"])
    tab = await open_tab(cluster.urls[0], reader.key)
    await tab.go("executions?state=suspended")
    listed = tab.page.get_by_role("row").filter(has_text=run)
    await expect(listed).to_contain_text("It waits for message 'approval'")
    await expect(listed.locator("time")).to_have_count(0)
    await listed.get_by_role("link").click()
    await tab.shows("It waits for message 'approval'. To send it, use “Send message”")
    result = tab.page.locator(".card", has=tab.page.get_by_role("heading", name="Result"))
    await expect(result).to_contain_text("It has not finished yet.")
    await expect(tab.page.get_by_role("table", name="Unread messages")).to_contain_text(MARKUP)
    rows = tab.page.get_by_role("table", name="Checkpoints").locator("tbody tr")
    await expect(rows.nth(2)).to_contain_text(f'"{MARKUP}"')
    await tab.click("Next page")
    await expect(rows.locator("td:first-child")).to_have_text(
        [f"step {n}" for n in range(7, -1, -1)]
    )
    await tab.page.get_by_label("Filter checkpoints by name").fill("PAUS")
    await expect(rows).to_have_count(1)
    assert await tab.button("Send message").or_(tab.button("End sleep pause")).count() == 0

    address = tab.page.url
    await tab.click("Sign out")
    await tab.sign_in(cluster.api_key)
    await tab.button("Sign out").wait_for()
    await tab.page.goto(address)
    await tab.page.get_by_label("Filter checkpoints by name").fill("pause")
    await tab.click("End sleep pause")
    await tab.click("End now")
    await expect(rows).to_contain_text("done", ignore_case=True)
    await tab.click("Send message")
    await tab.page.get_by_role("textbox", name="Value").fill('{"id": 9007199254740993}')
    await tab.click("Send")
    await client.fail([Failure(*await claim(), non_retryable=True)])
    await tab.click("Retry from pause")
    await tab.click("Discard and retry")
    await tab.shows("No checkpoint matches")
    unread = {
        one.name: one.value async for one in client.unread_messages(run, consistency="strong")
    }
    assert unread == {"early": MARKUP, "approval": {"id": 2**53 + 1}}
    held = await claim()
    await client.write_checkpoints([CheckpointWrite(*held, "pause again", value=1)])
    await client.fail([Failure(*held, non_retryable=True)])
    await tab.click("Continue from pause again")
    await tab.click("Submit job")
    await expect(tab.page).not_to_have_url(re.compile(run))
    continued = tab.page.url.rpartition("/")[2]
    origin = await anext(client.checkpoints(continued, consistency="strong"))
    assert origin.value["from"] == run


async def test_a_run_can_be_continued_from_a_time_limit(admin, client):
    run = (await client.create(queue="limited")).execution_id
    [held] = (await client.claim(worker="w", queue="limited", wait_ms=20_000)).executions
    limit = f"$deadline-{time_limit_key('signing')}"
    await client.write_checkpoints(
        [
            CheckpointWrite(run, held.token, "$order", value=[]),
            CheckpointWrite(run, held.token, "$patch-1-1", value=["p1", 1, True, ""]),
            CheckpointWrite(
                run, held.token, "quote", value={"$raised": "OSError", "message": "no"}
            ),
            CheckpointWrite(run, held.token, "quota", "sleep", limits=(LimitUse("mails", "", 2),)),
            CheckpointWrite(run, held.token, limit, "receive"),
        ]
    )
    await client.fail([Failure(run, held.token, non_retryable=True)])
    await admin.go(f"executions/{run}")
    rows = admin.page.get_by_role("table", name="Checkpoints").locator("tbody tr")
    await expect(rows).to_contain_text(
        ["patch 'p1': new code", "Raised OSError", "acquire", "timeout"]
    )
    await expect(rows).to_have_count(4)
    await admin.click("Continue from time limit 'signing'")
    await admin.click("Submit job")
    await expect(admin.page).not_to_have_url(re.compile(run))
    await expect(admin.page.get_by_role("link", name=run)).to_be_visible()


async def test_stored_values_show_their_size(admin, client, tmp_path, monkeypatch):
    monkeypatch.setenv("TIMEBALL_STORE", str(tmp_path))
    payload = {"task": "read", "args": {"pages": "p" * 2**21, "order": 1}}
    job = await client.create(queue="large", payload=payload)
    [held] = (await client.claim(worker="w", queue="large", wait_ms=20_000)).executions
    hold = held.execution_id, held.token
    await client.write_checkpoints([CheckpointWrite(*hold, "download", value=bytes(3 * 2**20))])
    await client.complete([Success(*hold, bytes(4 * 2**20))])
    await admin.go(f"executions/{job.execution_id}")
    for mib in (2, 3, 4):
        await admin.shows(re.compile(rf"<stored, {mib}(\.0+)?\sMiB>"))


async def test_an_operator_sees_a_warning_and_skips_a_cleanup(admin, client):
    await client.update_queue("machines", max_concurrency_per_key=1)
    job = await client.create(queue="machines", concurrency_key="k", cleanup_timeout_ms=600_000)
    [held] = (await client.claim(worker="w", queue="machines", wait_ms=20_000)).executions
    hold = held.execution_id, held.token
    await client.write_checkpoints([CheckpointWrite(*hold, "rendered", "receive")])
    await client.suspend([Suspension(*hold, ["rendered"])])
    await client.cancel(job.job_id)
    await admin.go(f"executions/{job.execution_id}")
    await admin.shows("it gives up its concurrency key while it waits")
    await admin.shows("It was cancelled, and may clean up until")
    await admin.click("Skip clean-up")
    await admin.click("Skip")
    await admin.shows("a forced cancellation skipped its clean-up")
    assert (await client.execution(job.execution_id)).state == "cancelled"


async def test_a_workflow_shows_its_suspended_step(open_tab, cluster, client):
    @task(queue="steps")
    def approve() -> None:
        pass

    workflow = await Workflow(approve.step()).submit(client)
    [held] = (await client.claim(worker="w", queue="steps", wait_ms=20_000)).executions
    await client.suspend([Suspension(held.execution_id, held.token, delay_ms=86_400_000)])
    tab = await open_tab(cluster.urls[0], cluster.api_key)
    await tab.go(f"workflows/{workflow.workflow_id}")
    steps = tab.page.get_by_role("table", name="Steps")
    await expect(steps).to_contain_text("suspended", ignore_case=True)
    await expect(tab.page.get_by_role("link", name="approve: suspended")).to_be_visible()
    await expect(tab.page.get_by_role("link", name="1 suspended")).to_be_visible()
    await tab.go("queues/steps")
    await tab.shows("due, 1 suspended")


async def test_resumptions_are_not_called_attempts_and_can_be_cancelled_in_bulk(admin, client):
    run = (await client.create(queue="polls")).execution_id
    for delay_ms in (1, 1, 86_400_000):
        [held] = (await client.claim(worker="w", queue="polls", wait_ms=20_000)).executions
        await client.suspend([Suspension(run, held.token, delay_ms=delay_ms)])
    await admin.go(f"executions/{run}")
    await expect(admin.page.locator(".attempt summary strong")).to_have_text(
        ["Resumption 2", "Resumption 1", "Attempt 1"]
    )
    await admin.shows("1 of 5, 2 resumptions")
    await admin.go("executions?queue=polls&state=suspended")
    await admin.shows("1 of 5")
    await admin.click("Cancel…")
    await admin.click("Cancel 1 execution")
    await admin.shows("1 cancelled")


async def test_a_queue_without_a_worker_is_shown_as_stuck(admin, client):
    job = await client.create(queue="abandoned")
    await admin.go(f"executions/{job.execution_id}")
    await admin.shows("Stuck. No worker is claiming. Start a worker for this queue.")
    for route, place in {"": "row", "queues": "row", "queues/abandoned": "main"}.items():
        await admin.go(route)
        badge = admin.page.get_by_role(place).filter(has_text="abandoned").locator(".badge").first
        await expect(badge).to_have_text("stuck", ignore_case=True)
        await expect(badge).to_have_class("badge bad")
    await client.update_queue("abandoned", max_pending=1)
    await admin.shows("near quota")


async def test_the_cluster_page_shows_the_memory_budget_and_its_use(admin):
    await admin.go("cluster")
    memory = admin.page.locator(".facts > div").filter(has_text="Memory budget")
    await expect(memory).to_contain_text(re.compile(r"\d \w*B of [\d.]+ MiB\s*0%"))
    assert await admin.serious_findings() == []


async def test_a_stream_is_followed_live_and_loses_its_discarded_items(open_tab, cluster, client):
    run = (await client.create(queue="streams")).execution_id
    claimed = await client.claim(worker="w", queue="streams", wait_ms=20_000, lease_ms=300_000)

    async def append(sequence, value, source, discard=()):
        batch = StreamAppend(sequence, [StreamItem("out", value, source)], list(discard))
        hold = run, claimed.executions[0].token
        await client.write_checkpoints([CheckpointWrite(*hold, "$streams", append=batch)])

    await append(1, MARKUP, "$")
    reader = await client.create_api_key("stream-reader", ["read"])
    tab = await open_tab(cluster.urls[0], reader.key)
    await tab.go(f"executions/{run}")
    await append(2, " wrong", "ask")
    await tab.shows(f"{MARKUP} wrong")
    await append(3, " right", "ask", discard=["ask"])
    await tab.shows(f"{MARKUP} right")


CUT_TABLES = """() => [...document.querySelectorAll(".table")]
    .filter((frame) => frame.scrollWidth > frame.clientWidth).map((frame) => frame.ariaLabel)"""
NEXT_FRAMES = "async () => { for (const _ of [1, 2, 3]) await new Promise(requestAnimationFrame) }"


async def test_no_table_is_cut_off_at_any_width(admin, client):
    for queue in ("approvals", "customer-notifications-europe-west"):
        await client.create(queue=queue, payload={"task": "shop.approve", "args": {"order": 7}})
        [held] = (await client.claim(worker="w", queue=queue, wait_ms=20_000)).executions
        hold = held.execution_id, held.token
        await client.write_checkpoints([CheckpointWrite(*hold, "approval", "receive")])
        await client.suspend([Suspension(*hold, ["approval"])])
        await client.create(queue=queue)
    await client.update_queue("approvals", state="paused", max_pending=2, max_concurrency=1_000)
    await client.put_job("reports.monthly-closing", queue="reports", schedule=Cron("0 3 1 * *"))
    cut, heights = [], []
    # A stacked table has no headings. The width at which it stacks depends on the ages in it.
    running = admin.page.get_by_role("columnheader", name="Running", exact=True)
    for route in ("", "queues", "schedules", "executions?state=unfinished", "workers", "cluster"):
        await admin.go(route)
        await expect(admin.page.get_by_role("table").first).to_be_visible()
        for width in (1920, 1300, 1250, 1000, 770, 320):
            await admin.page.set_viewport_size({"width": width, "height": 800})
            await admin.page.evaluate(NEXT_FRAMES)
            cut += [(route, width, name) for name in await admin.page.evaluate(CUT_TABLES)]
            if not route and width >= 1300:
                heights += await running.evaluate_all("all => all.map(x => x.offsetHeight)")
    assert cut == []
    assert max(heights) < 60, "no word is broken to make room"


async def test_an_operator_pauses_finds_and_resumes_an_execution(open_tab, cluster, client):
    run = (await client.create(queue="held", deadline_ms=3_600_000)).execution_id
    submitter = await client.create_api_key("pauser", ["read", "submit"])
    tab = await open_tab(cluster.urls[0], submitter.key)
    await tab.go(f"executions/{run}")
    await tab.shows("Deadline")
    await tab.click("Pause")
    await tab.shows("Paused since")
    await tab.go("executions?state=paused")
    await tab.page.get_by_role("row").filter(has_text=run).get_by_role("link").first.click()
    await tab.click("Resume")
    await tab.shows("Resumed.")
    assert (await client.execution(run)).paused is None


async def test_an_operator_starts_a_job_with_a_message_and_asks_it(admin, client):
    await admin.go("executions")
    await admin.click("Run a task")
    dialog = admin.page.get_by_role("dialog")
    await dialog.get_by_text("Send or start").click()
    entries = {"Task": "account", "Queue": "asked", "Key": "ann", "Message name": "open"}
    for label, text in entries.items():
        await dialog.get_by_label(label, exact=True).fill(text)
    await dialog.get_by_label("Message value").fill("null")
    await admin.click("Submit job")
    await admin.click("Ask")
    await dialog.get_by_label("Name").fill("balance")
    await dialog.get_by_label("Value").fill("null")
    await admin.click("Send request")

    [held] = (await client.claim(worker="w", queue="asked", wait_ms=20_000)).executions
    hold = held.execution_id, held.token
    receives = [CheckpointWrite(*hold, name, "receive") for name in ("open", "balance")]
    async with asyncio.timeout(60):
        while not (written := await client.write_checkpoints(receives))[1].checkpoint.message_id:
            pass  # each write waits for its commit
    assert written[0].checkpoint.status == "done"
    request_id = written[1].checkpoint.message_id
    await client.write_checkpoints([CheckpointWrite(*hold, "r", value=MARKUP, reply_to=request_id)])
    await expect(admin.page.get_by_role("dialog", name="Reply to balance")).to_contain_text(MARKUP)
