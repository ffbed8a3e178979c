"""Creating jobs and schedules in Chromium, and reading workflows and progress."""

import asyncio
import re
from datetime import timedelta
from typing import Literal

import pytest
import pytest_asyncio
from click.testing import CliRunner
from playwright.async_api import expect

from support.api_keys import DEVELOPER, TESTER, key_for, real_worker
from timeball.client import (
    App,
    Cron,
    Every,
    Failure,
    Limit,
    NewStep,
    Retry,
    current_execution,
    task,
)
from timeball.client.cli import main
from timeball.client.messages import TaskDeclarations
from timeball.client.tasks.declarations import task_declarations

pytestmark = pytest.mark.asyncio(loop_scope="session")

ONCE = Retry(max_attempts=1)
BIG = 2**63 + 1
CARRIER = Limit("ui-carrier").per("speed")


@pytest_asyncio.fixture(loop_scope="session")
async def client(shared_cluster):
    async with TESTER.client(shared_cluster.urls) as client:
        yield client


@pytest_asyncio.fixture(loop_scope="session")
async def tab(open_tab, shared_cluster):
    return await open_tab(shared_cluster.urls[0], DEVELOPER.secret)


async def jobs_in(client, queue):
    """Read each job by its id, because a list masks sensitive arguments."""
    listed = client.jobs(queue=queue, consistency="strong")
    return [
        await client.job(job.job_id, show_sensitive=True, consistency="strong")
        async for job in listed
    ]


async def command(cluster, *words):
    variables = key_for(words).variables(cluster.urls)
    result = await asyncio.to_thread(CliRunner().invoke, main, words, env=variables)
    assert result.exit_code == 0, result.output
    return result.output


async def test_user_can_run_a_task_once_with_its_own_options(tab, client, shared_cluster):
    @task(name="ui.refund", queue="ui-refunds", retry=ONCE, timeout_ms=600_000)
    async def refund(order: int):
        current_execution().progress({"done": 3, "total": 10})
        await hold.wait()

    hold, lost = asyncio.Event(), []

    async def lose_first_response(route):
        if lost:
            return await route.continue_()
        lost.append(await route.fetch())
        return await route.abort()

    await client.cancel((await refund.submit(client, 1)).job_id)
    await shared_cluster.caught_up()
    await tab.go("executions")
    await tab.click("Run a task")
    dialog = tab.page.get_by_role("dialog")
    await dialog.get_by_label("Task", exact=True).fill("ui.refund")
    await expect(dialog).to_contain_text("No worker has the task ui.refund in queue ui-refunds")
    arguments = dialog.get_by_label("Arguments")
    await arguments.fill("{order: 2}")
    await tab.click("Submit job")
    await expect(arguments).to_have_accessible_description(re.compile("not valid JSON"))
    assert await tab.serious_findings() == []
    await arguments.fill(f'{{"order": {BIG}}}')
    await tab.page.route("**/v1/jobs", lose_first_response)
    await tab.button("Submit job").dblclick()
    await tab.shows("Submitted a new job.")
    tab.allow_failed_requests("net::ERR_")
    new, _ = await jobs_in(client, "ui-refunds")
    assert (new.payload["args"], new.retry, new.timeout_ms) == ({"order": BIG}, ONCE, 600_000)

    async with real_worker(client, tasks=[refund], name="ui-refunder"):
        try:
            bar = tab.page.get_by_role("progressbar")
            await expect(bar).to_have_attribute("aria-valuetext", "3 of 10")
            assert await tab.serious_findings() == []
            words = ("workers", "running", "ui-refunder", "--consistency=strong")
            assert "3 of 10" in await command(shared_cluster, *words)
            await tab.go("workers")
            row = tab.page.get_by_role("row").filter(has_text="ui-refunder")
            await expect(row.get_by_role("progressbar")).to_be_visible()
            await tab.go("schedules")
            await tab.click("New schedule")
            await expect(dialog.locator("datalist option[value='ui.refund']")).to_be_attached()
        finally:
            hold.set()


async def test_a_declared_task_gets_a_form_from_its_schema(tab, client, shared_cluster):
    @task(name="ui.ship", queue="ui-ships", retry=ONCE, sensitive=["card"], limits=[CARRIER])
    def ship(
        order: int,
        card: str,
        items: list[str],
        speed: Literal["slow", "fast"] = "slow",
        gift: bool = False,
        note: str | None = None,
    ):
        """Ship an order."""

    async def fill(items):
        await dialog.get_by_label("Task", exact=True).fill("ui.ship")
        await expect(dialog).to_contain_text("Ship an order.")
        await dialog.get_by_label("order", exact=True).fill(str(BIG))
        await dialog.get_by_label("card", exact=True).fill("secret-card")
        await dialog.get_by_label("items", exact=True).fill(items)
        await dialog.get_by_label("speed", exact=True).select_option("fast")

    await client.declare_tasks(TaskDeclarations(tuple(task_declarations([ship]))))
    await shared_cluster.caught_up()
    dialog = tab.page.get_by_role("dialog")
    await tab.go("executions")
    await tab.click("Run a task")
    await fill("[1]")
    await expect(dialog.get_by_label("card", exact=True)).to_have_class("secret")
    await tab.click("Submit job")
    await expect(dialog).to_contain_text("items, at 0: ")
    assert await tab.serious_findings() == []
    await fill('["tea"]')
    await tab.click("Submit job")
    await tab.shows("Submitted a new job.")
    await tab.go("schedules")
    await tab.click("New schedule")
    await dialog.get_by_label("Name", exact=True).fill("ui.shipping")
    await fill('["tea"]')
    await tab.click("Create schedule")
    await tab.shows("Created schedule ui.shipping.")
    tab.allow_failed_requests("400")
    args = {"order": BIG, "card": "secret-card", "items": ["tea"], "speed": "fast"}
    recurring, once = await jobs_in(client, "ui-ships")
    for job in (recurring, once):
        assert (job.payload["args"], job.retry, job.limits[0].key) == (args, ONCE, "fast")
        await client.cancel(job.job_id)


async def test_the_form_and_the_job_show_the_batch_option(tab, client, shared_cluster):
    @App("ui-search").batch(
        name="ui.index", queue="ui-index", size=500, wait=timedelta(seconds=2), per="index"
    )
    def index(documents: list[dict[str, str]]) -> None: ...

    await client.declare_tasks(TaskDeclarations(tuple(task_declarations([index]))))
    await shared_cluster.caught_up()
    dialog = tab.page.get_by_role("dialog")
    await tab.go("executions")
    await tab.click("Run a task")
    await dialog.get_by_label("Task", exact=True).fill("ui.index")
    await expect(dialog).to_contain_text("up to 500 jobs within 2 s, per documents.index")
    await dialog.get_by_label("documents", exact=True).fill('{"index": "books"}')
    await tab.click("Submit job")
    await tab.shows("Submitted a new job.")
    for term, text in (("Batch", "up to 500 jobs within 2 s"), ("Batch key", "books")):
        await expect(tab.page.locator(f"dt:text-is('{term}') + dd")).to_have_text(text)
    [job] = await jobs_in(client, "ui-index")
    await client.cancel(job.job_id)


async def test_user_can_edit_arguments_without_seeing_sensitive_ones(tab, client, shared_cluster):
    args = {"order": 1, "card": "secret-card", "big": BIG, "more": {"raw": b"\xff", "n": 1.0}}
    payload = {"task": "ui.charge", "args": args, "sensitive": ["card"], "headers": {"a": "acme"}}
    job = await client.create(queue="ui-charges", payload=payload)
    await client.cancel(job.job_id)
    await shared_cluster.caught_up()
    await tab.go(f"executions/{job.execution_id}")
    card = tab.page.get_by_role("region", name="Arguments")
    await expect(card).to_contain_text(re.compile(f"order1.*sensitive.*{BIG}.*acme"))
    await tab.click("Rerun")
    field = tab.page.get_by_role("dialog").get_by_label("Arguments")
    text = await field.input_value()
    assert "secret-card" not in text + await tab.page.content()
    assert await tab.serious_findings() == []
    await field.fill(text.replace('"order": 1', '"order": 2').replace("1.0", '1.0, "m": 3'))
    await tab.click("Submit job")
    await tab.shows("Submitted a new job.")
    await command(shared_cluster, "job", "rerun", job.job_id, "--arg=card=new", "--arg=order=3")
    by_command, by_page, _ = await jobs_in(client, "ui-charges")
    expected = {**args, "order": 2, "more": {**args["more"], "m": 3}}
    assert repr(by_page.payload) == repr({**payload, "args": expected})
    assert by_command.payload["args"] == {**args, "order": 3, "card": "new"}


async def test_rerun_of_a_run_shows_its_day_in_the_schedules_zone(tab, client, shared_cluster):
    yearly = Cron("30 0 1 1 *", "Europe/Berlin")
    job = await client.put_job("ui.new-year", queue="ui-new-year", schedule=yearly)
    day = {"start": "2024-12-31T00:00:00Z", "until": "2025-01-02T00:00:00Z"}
    (run,) = (await client.backfill_job(job.job_id, **day)).created
    await client.cancel_execution(run)
    await shared_cluster.caught_up()
    await tab.go(f"executions/{run}")
    await tab.click("Rerun")
    await tab.click("Submit job")
    await tab.shows("Submitted a new job.")
    await tab.shows("2025-01-01 00:30:00 Europe/Berlin")
    copy = tab.page.url.rpartition("/")[2]
    assert copy != run
    shown = await command(shared_cluster, "execution", "get", copy)
    assert re.search(r"run for +2025-01-01 00:30", shown)


async def test_user_can_create_a_schedule_but_not_replace_one(tab, client, shared_cluster):
    payload = {"task": "ui.digest", "args": {"token": "old"}, "sensitive": ["token"]}
    yearly = Cron("0 3 1 1 *")
    await client.put_job("ui.taken", queue="ui-digests", schedule=yearly, payload=payload)
    await shared_cluster.caught_up()
    await tab.go("schedules")
    await tab.click("New schedule")
    dialog = tab.page.get_by_role("dialog")
    await dialog.get_by_label("Name", exact=True).fill("ui.taken")
    await dialog.get_by_label("Task", exact=True).fill("ui.digest")
    await expect(dialog.get_by_label("Queue", exact=True)).to_have_value("ui-digests")
    await dialog.get_by_label("Arguments").fill('{"token": "secret-token"}')
    await dialog.get_by_text("Options", exact=True).click()
    await dialog.get_by_label("Job options").fill('{"priority": 9}')
    await dialog.get_by_label("Expression").fill("30 2 1 1 *")
    await expect(dialog).to_contain_text("At 02:30")
    await tab.click("Create schedule")
    await expect(dialog).to_contain_text("A schedule named ui.taken exists")
    assert await tab.serious_findings() == []
    await dialog.get_by_label("Name", exact=True).fill("ui.new")
    await tab.click("Create schedule")
    await expect(tab.page.get_by_role("region", name="Arguments")).to_contain_text("sensitive")
    assert "secret-token" not in await tab.page.content()
    new, old = await jobs_in(client, "ui-digests")
    assert (new.schedule.expression, new.priority, old.schedule) == ("30 2 1 1 *", 9, yearly)
    assert new.payload["args"] == {"token": "secret-token"}
    tab.allow_failed_requests("412")


async def test_editor_keeps_and_changes_the_options_of_an_interval(tab, client, shared_cluster):
    monthly = Every(months=1, start="2040-01-31T08:00:00Z", time_zone="Europe/Berlin")
    job = await client.put_job("ui.billing", queue="ui-billing", schedule=monthly)
    await shared_cluster.caught_up()
    await tab.go(f"schedules/{job.job_id}")
    await tab.shows("this month has no day 31")
    await tab.click("Edit schedule")
    dialog = tab.page.get_by_role("dialog")
    await expect(dialog).to_contain_text("Every month on day 31 (or the last day) at 09:00")
    assert await tab.serious_findings() == []
    await tab.click("Save")
    await tab.shows("Nothing was changed.")
    await tab.click("Edit schedule")
    await dialog.get_by_label("Type").select_option("after_end")
    await dialog.get_by_label("Also run when the schedule is created").check()
    await expect(dialog).to_contain_text("1 hour after the previous run ends")
    await expect(dialog.get_by_label("Runs missed in an outage")).to_be_hidden()
    await tab.click("Save")
    await tab.shows("later times count from the end of the previous run")
    await expect(tab.button("Backfill")).to_have_count(0)
    saved = (await client.job(job.job_id, consistency="strong")).schedule
    assert (saved.after_end, saved.immediately, saved.months) == (True, True, 0)


async def test_a_failed_step_beyond_the_first_page_is_listed_first(tab, client, shared_cluster):
    steps = {f"idle-{number}": NewStep(queue="ui-idle") for number in range(120)}
    steps["last"] = NewStep(queue="ui-failing", retry=ONCE)
    workflow = (await client.create_workflow(steps)).workflow_id
    [held] = (await client.claim(worker="w", queue="ui-failing", wait_ms=30_000)).executions
    await client.fail([Failure(held.execution_id, held.token, "OSError", "no disk")])
    await shared_cluster.caught_up()
    await tab.go(f"workflows/{workflow}")
    first = tab.page.get_by_role("table", name="Steps").get_by_role("row").nth(1)
    await expect(first).to_contain_text(re.compile(r"lastdead[\d.]+ m?sOSError: no disk"))
    timeline = tab.page.get_by_role("region", name="Timeline")
    await expect(timeline.get_by_role("img", name=re.compile("^dead, "))).to_be_visible()
    assert await tab.serious_findings() == []
    words = ("workflow", "get", workflow, "--consistency=strong")
    listed = await command(shared_cluster, *words)
    assert re.search(r"DETAIL\nlast +dead +[\d.]+ m?s .*\n +OSError: no disk\nidle-0 ", listed)
    assert re.search(r"\nlast +dead .* #", await command(shared_cluster, *words, "--timeline"))
    await client.cancel_workflow(workflow)


async def test_large_argument_is_shown_in_part_and_kept_by_a_rerun(tab, shared_cluster, client):
    args = {"order": 1, "rows": [[1, 2, 3]] * 250_000}
    job = await client.create(queue="ui-large", payload={"task": "ui.large", "args": args})
    await client.cancel(job.job_id)
    await shared_cluster.caught_up()
    await tab.go(f"executions/{job.execution_id}")
    await tab.shows("characters in all")
    assert len(await tab.page.content()) < 100_000
    shown = await command(shared_cluster, "job", "get", job.job_id)
    assert len(shown) < 5_000
    await tab.click("Rerun")
    field = tab.page.get_by_role("dialog").get_by_label("Arguments")
    await field.fill((await field.input_value()).replace('"order": 1', '"order": 2'))
    await tab.click("Submit job")
    await tab.shows("Submitted a new job.")
    copy, _ = await jobs_in(client, "ui-large")
    assert copy.payload["args"] == {**args, "order": 2}


async def test_masked_key_of_an_earlier_job_is_not_submitted(tab, client, shared_cluster):
    payload = {"task": "ui.keyed", "args": {"token": "old-token"}, "sensitive": ["token"]}
    await client.create(queue="ui-keyed", payload=payload, concurrency_key="of:old-token")
    await shared_cluster.caught_up()
    await tab.go("schedules")
    await tab.click("New schedule")
    dialog = tab.page.get_by_role("dialog")
    await dialog.get_by_label("Name", exact=True).fill("ui.keyed")
    await dialog.get_by_label("Task", exact=True).fill("ui.keyed")
    await expect(dialog.get_by_label("Queue", exact=True)).to_have_value("ui-keyed")
    await dialog.get_by_label("Expression").fill("30 2 1 1 *")
    await expect(dialog).to_contain_text("At 02:30")
    await tab.click("Create schedule")
    await expect(dialog).to_contain_text("Enter concurrency_key under Options")
