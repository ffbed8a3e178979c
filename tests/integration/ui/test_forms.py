"""In Chromium, a form stores what was typed, or says why not in its own labels and units."""

import asyncio
import gzip
import json
import re
from typing import Any
from xml.etree import ElementTree

import pytest
import pytest_asyncio
from playwright.async_api import expect

from support.real_clusters import RealCluster
from timeball.client import Cron, DatesExcluded, Every, Retry, task
from timeball.client.messages import (
    SLACK_TASK,
    CheckpointWrite,
    Failure,
    NotificationJob,
    Success,
    Suspension,
    TaskDeclarations,
)
from timeball.client.tasks.declarations import task_declarations

pytestmark = pytest.mark.asyncio(loop_scope="session")

DAY_MS = 86_400_000
ONCE = Retry(max_attempts=1)
PASTE = """async (text) => { await navigator.clipboard.writeText(text); }"""


@task(name="letter", queue="letters", retry=ONCE, sensitive=["pin"])
def letter(
    text: str, copies: int = 1, pin: str = "", note: str | None = None, data: Any = None
): ...


@task(name="parcel", queue="parcels", priority=8)
def parcel(weight: float = 1.0): ...


@task(name="page", queue="pages")
def page(notification: dict[str, Any], team: int): ...


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def cluster(tmp_path_factory):
    """One node, so that no read lags behind a write."""
    directory = tmp_path_factory.mktemp("forms")
    async with RealCluster.in_directory(directory, names=("a",)) as cluster:
        yield cluster


@pytest_asyncio.fixture(loop_scope="session")
async def tab(open_tab, cluster, client):
    await client.declare_tasks(TaskDeclarations(tuple(task_declarations([letter, parcel, page]))))
    permissions = ["clipboard-read", "clipboard-write"]
    tab = await open_tab(cluster.urls[0], cluster.api_key, permissions=permissions)
    yield tab
    tab.allow_failed_requests("400|412")


def control(tab, label):
    return tab.page.get_by_role("dialog").get_by_label(label, exact=True)


async def fill(tab, entries):
    for label, text in entries.items():
        await control(tab, label).fill(text)


async def paste(tab, label, text):
    await tab.page.evaluate(PASTE, text)
    await control(tab, label).press("ControlOrMeta+v")


async def refused(tab, button, text):
    await tab.click(button)
    await expect(tab.page.get_by_role("dialog").locator("footer")).to_contain_text(text)


async def saved(tab, button):
    await tab.click(button)
    await expect(tab.page.get_by_role("dialog")).to_have_count(0)


async def newest(client, queue):
    job = await anext(aiter(client.jobs(queue=queue)))
    return await client.job(job.job_id, show_sensitive=True)


async def suspended(client, queue, name="approval", **options):
    """Return the id of an execution that waits for the message "approval"."""
    await client.create(queue=queue, **options)
    tags = ["version:shop@1"]
    [held] = (await client.claim(worker=queue, queue=queue, tags=tags, wait_ms=20_000)).executions
    hold = held.execution_id, held.token
    step = CheckpointWrite(*hold, f"before {name}", value={"receipt": name})
    await client.write_checkpoints([step, CheckpointWrite(*hold, name, "receive")])
    await client.suspend([Suspension(*hold, [name])])
    return held.execution_id


@pytest.mark.parametrize("kind", ["queue", "limit"])
async def test_a_rate_needs_its_period(tab, client, kind):
    await client.pause_queue("rated")
    await client.set_limit("rated", max_concurrency=1)
    await tab.go(f"{kind}s/rated")
    await tab.click(f"Edit {kind} rated")
    await fill(tab, {"Burst": "5"})
    await refused(tab, "Save", "Burst: it needs a rate limit.")
    await fill(tab, {"Rate limit": "100", "Per": ""})
    await control(tab, "Per unit").select_option(label="h")
    await refused(tab, "Save", "Per: enter an amount.")
    await fill(tab, {"Per": "1"})
    await saved(tab, "Save")
    rate = (await getattr(client, kind)("rated")).rate_limit
    assert (rate.executions, rate.per_ms, rate.burst) == (100, 3_600_000, 5)


async def test_errors_have_the_labels_and_units_of_the_form(tab, client):
    job = await client.put_job("labels", queue="labels", schedule=Cron("0 3 * * *"))
    await tab.go(f"schedules/{job.job_id}")
    await tab.click("Edit schedule")
    await fill(tab, {"Jitter": "90000"})
    preview = tab.page.get_by_role("region", name="Preview")
    await expect(preview).to_contain_text("Jitter: enter at most 1 d.")
    await refused(tab, "Save", "Jitter: enter at most 1 d.")
    await expect(control(tab, "Jitter")).to_be_focused()
    await fill(tab, {"Jitter": "90"})
    await expect(preview).to_contain_text("up to 1 min 30 s later")
    await fill(tab, {"Excluded days": "2040-02-30"})
    await refused(tab, "Save", "Excluded days: '2040-02-30' is not a valid date.")
    await fill(tab, {"Excluded days": "", "Expression": "61 * * * *"})
    await refused(tab, "Save", "Expression: ")


async def test_line_breaks_and_a_float_are_stored_as_typed(tab, client):
    await tab.go("schedules")
    await tab.click("New schedule")
    await paste(tab, "Name", "two\nlines")
    await expect(control(tab, "Name")).to_have_value("")
    await fill(tab, {"Name": " typed ", "Task": "letter", "data": "[1.0, 1]"})
    await paste(tab, "text", "Dear Ann,\n\nthanks. ")
    await refused(tab, "Create schedule", "text begins or ends with a space or a line break")
    await control(tab, "Do it anyway").check()
    await saved(tab, "Create schedule")
    job = await newest(client, "letters")
    assert repr(job.payload["args"]) == repr({"text": "Dear Ann,\n\nthanks. ", "data": [1.0, 1]})
    assert job.timetable.name == "typed"


async def test_a_whole_float_is_shown_and_exported_as_stored(tab, client):
    args = {"one": 1.0, "both": [-2.0, 2], "huge": 1e22}
    job = await client.create(queue="floats", payload={"task": "weigh", "args": args})
    [lease] = (await client.claim(queue="floats", worker="w", wait_ms=20_000)).executions
    await client.complete([Success(lease.execution_id, lease.token, result=3.0)])
    await tab.go(f"executions/{job.execution_id}")
    await expect(tab.page.locator(".named-values code")).to_have_text(["1.0", "[-2.0,2]", "1e22"])
    await expect(tab.page.get_by_role("group", name="Result")).to_have_text("3.0")

    async def exported(kind):
        async with tab.page.expect_download() as download:
            await tab.click(f"Export {kind}")
        return (await (await download.value).path()).read_text("utf-8")

    await tab.go("executions?queue=floats")
    row = json.loads(await exported("JSON"))
    assert repr((row["payload"]["args"], row["result"])) == repr((args, 3.0))
    assert '"3.0","1.0","[-2.0,2]"' in await exported("CSV")


async def test_a_key_with_a_trailing_space_is_used_only_on_request(tab, client):
    await tab.go("executions")
    await tab.click("Run a task")
    await tab.page.get_by_text("Send or start").click()
    await fill(tab, {"Task": "account", "Queue": "keys", "Key": "ann ", "Message name": "open"})
    await refused(tab, "Submit job", "Key begins or ends with a space")
    await control(tab, "Do it anyway").check()
    await refused(tab, "Submit job", "Message value: a message needs it.")
    await fill(tab, {"Message value": "1"})
    await refused(tab, "Submit job", "begins or ends with a space")
    assert await tab.serious_findings() == []
    await control(tab, "Do it anyway").check()
    await saved(tab, "Submit job")
    assert (await newest(client, "keys")).idempotency_key == "ann "


async def test_exclusions_follow_the_zone_unless_they_have_another(tab, client):
    exclude = [DatesExcluded(["2040-12-25"]), DatesExcluded(["2040-07-04"], "America/New_York")]
    schedule = Cron("0 8 * * *", exclude=exclude, until="2041-01-01T00:00:00.123Z")
    job = await client.put_job("holidays", queue="holidays", schedule=schedule)
    await tab.go(f"schedules/{job.job_id}")
    await tab.click("Edit schedule")
    await saved(tab, "Save")
    await tab.shows("Nothing was changed.")
    await tab.click("Edit schedule")
    await fill(tab, {"Time zone": "Asia/Tokyo"})
    await saved(tab, "Save")
    stored = (await client.job(job.job_id)).schedule
    assert [one.time_zone for one in stored.exclude] == ["Asia/Tokyo", "America/New_York"]
    [fire, *_] = (await client.preview_schedule(stored, after="2040-12-24T00:00:00Z")).fires
    assert (fire.local[:10], fire.excluded) == ("2040-12-25", True)


async def test_an_end_date_and_exclusions_have_fields(tab, client):
    job = await client.put_job("bounded", queue="bounded", schedule=Cron("0 8 * * *"))
    await tab.go(f"schedules/{job.job_id}")
    await tab.click("Edit schedule")
    entries = {"End date (UTC)": "2041-01-01T12:00", "Excluded times": "* * * * 6,0"}
    entries["Excluded days"] = "2040-12-24/2040-12-26\n2040-12-31"
    await fill(tab, entries)
    assert await tab.serious_findings() == []
    await saved(tab, "Save")
    stored = (await client.job(job.job_id)).schedule
    assert stored.until == "2041-01-01T12:00:00.000Z"
    assert stored.exclude[0].dates == entries["Excluded days"].split()
    assert stored.exclude[1].expression == "* * * * 6,0"
    await tab.shows("2041-01-01 12:00:00")
    await tab.click("Edit schedule")
    await fill(tab, dict.fromkeys(entries, ""))
    await saved(tab, "Save")
    stored = (await client.job(job.job_id)).schedule
    assert (stored.until, stored.exclude) == (None, [])


@pytest.mark.parametrize(
    ("schedule", "kind"),
    [
        (Every(interval_ms=DAY_MS, anchor="2020-01-01T05:06:07Z"), "calendar"),
        (Every(interval_ms=DAY_MS, immediately=True), "every"),
    ],
)
async def test_the_preview_of_an_edit_has_the_stored_times(tab, client, schedule, kind):
    job = await client.put_job(kind, queue="previews", schedule=schedule)
    await tab.go(f"schedules/{job.job_id}")
    await tab.click("Edit schedule")
    await control(tab, "Type").select_option(kind)
    await fill(tab, {"Repeat every": "3"} if kind == "calendar" else {"Every": "3"})
    preview = tab.page.get_by_role("region", name="Preview")
    await expect(preview).to_contain_text("Every 3 ")
    shown = re.findall(r"(\d{4}-\d\d-\d\d) ([\d:]{8})", await preview.inner_text())
    await saved(tab, "Save")
    stored = (await client.job(job.job_id)).next_fires
    assert ["T".join(one) for one in shown] == [at[:19] for at in stored]


async def test_a_rerun_has_the_fields_and_the_check_of_a_new_job(tab, client):
    args = {"text": "a\nb", "pin": "secret-pin", "note": None, "data": 1.0, "copis": 2}
    job = await client.create(queue="letters", payload={"task": "letter", "args": args})
    await client.cancel(job.job_id)
    await tab.go(f"executions/{job.execution_id}")
    await tab.click("Rerun")
    await expect(control(tab, "text")).to_have_value("a\nb")
    assert "secret-pin" not in await tab.page.content()
    await fill(tab, {"copies": "2"})
    await refused(tab, "Submit job", re.compile("Further arguments: .*'copis' was unexpected"))
    await fill(tab, {"Further arguments": "{}"})
    await saved(tab, "Submit job")
    args["copies"] = args.pop("copis")
    assert repr((await newest(client, "letters")).payload["args"]) == repr(args)


async def test_the_arguments_of_a_schedule_can_be_edited(tab, client):
    payload = {"task": "letter", "args": {"text": "old", "pin": "secret-pin", "copies": 2}}
    job = await client.put_job("mail", queue="letters", payload=payload, schedule=Cron("@yearly"))
    await tab.go(f"schedules/{job.job_id}")
    await tab.click("Edit arguments")
    await fill(tab, {"text": "new", "copies": ""})
    assert await tab.serious_findings() == []
    payload["args"]["note"] = "of a colleague"
    await client.update_job(job.job_id, payload=payload)
    await refused(tab, "Save", "of a colleague")
    await expect(control(tab, "copies")).to_have_value("")
    await saved(tab, "Save")
    stored = (await client.job(job.job_id, show_sensitive=True)).payload["args"]
    assert stored == {"text": "new", "pin": "secret-pin", "note": "of a colleague"}


async def test_a_message_has_no_default_value_and_its_name_is_checked(tab, client):
    run = await suspended(client, "messages")
    await tab.go(f"executions/{run}")
    await tab.click("Send message")
    await tab.click("Send")
    await expect(control(tab, "Value")).to_have_attribute("aria-invalid", "true")
    await fill(tab, {"Name": "aproval", "Value": "true"})
    await refused(tab, "Send", "It waits for approval, and may never receive aproval.")
    assert (await client.execution(run)).unread_messages == 0
    await fill(tab, {"Name": "approval"})
    await saved(tab, "Send")


async def test_a_move_to_a_queue_or_version_without_workers_is_checked_first(tab, client):
    run = await suspended(client, "pinned", pin="shop")
    await client.claim(worker="new", queue="served", tags=["version:shop@2"], wait_ms=0)
    await tab.go(f"executions/{run}")
    await tab.click("Move to version")
    await fill(tab, {"To version": "shop@22"})
    await refused(tab, "Move", re.compile("No worker has the version shop@22.* shop@2"))
    assert (await client.execution(run)).pinned_to == "shop@1"
    await fill(tab, {"To version": "shop@2"})
    await saved(tab, "Move")

    job = await client.create(queue="moving")
    await tab.go("executions?queue=moving")
    await tab.click("Move…")
    await fill(tab, {"To queue": "servd"})
    await refused(tab, "Move 1 execution", "No worker serves the queue servd")
    assert (await client.job(job.job_id)).queue == "moving"
    await client.claim(worker="new", queue="served", wait_ms=0)
    await fill(tab, {"To queue": "served"})
    await saved(tab, "Move 1 execution")


async def test_a_task_keeps_its_declaration_whatever_queue_was_typed(tab, client):
    await client.create(queue="other", payload={"task": "parcel"}, priority=1)
    for queue in ("parcels", "express"):
        await tab.go("executions")
        await tab.click("Run a task")
        await fill(tab, {"Task": "letter", "text": "x", "Queue": "slow-letters"})
        await fill(tab, {"Task": "parcel", "weight": "2"})
        await expect(control(tab, "Queue")).to_have_value("parcels")
        await fill(tab, {"Queue": queue})
        await saved(tab, "Submit job")
        job = await newest(client, queue)
        assert (job.priority, repr(job.payload["args"])) == (8, "{'weight': 2.0}")


async def test_a_rule_for_a_runner_or_a_task_gets_its_own_queue(tab, client):
    await client.put_notification_rule("chat", "job_died", NotificationJob(SLACK_TASK))
    queue = "Queue of the notifications"
    await tab.go("notifications")
    await tab.click("New rule")
    await control(tab, "Deliver by").select_option("task")
    await expect(control(tab, queue)).to_have_value("")
    await fill(tab, {"Name": "runner", queue: "notifications"})
    await refused(tab, "Save", f"{queue}: a runner takes every job of its queue")
    await fill(tab, {queue: "pager"})
    await saved(tab, "Save")

    await tab.click("New rule")
    await control(tab, "Deliver by").select_option("task")
    await fill(tab, {"Name": "task", "Task": "page", "team": "7"})
    await saved(tab, "Save")
    jobs = [rule.job for rule in await client.notification_rules()]
    assert [job.queue for job in jobs] == ["notifications", "pager", "pages"]
    assert jobs[-1].args == {"team": 7}


async def test_a_spreadsheet_reads_the_exported_text_as_text(tab, client, tmp_path):
    texts = [
        "=1+1",
        "+1",
        "-2",
        "@A1",
        "007",
        "1e3",
        "TRUE",
        "Mar 5",
        "'a",
        'a,=1+1,"b"\n2',
        "Zoë",
    ]
    args = {f"text{place}": text for place, text in enumerate(texts)}
    args |= {"number": -1.5, "big": 2**63 + 1, "=A1": 1, "pin": "secret-pin"}
    payload = {"task": "=2+2", "args": args, "sensitive": ["pin"]}
    await client.create(queue="export", payload=payload)
    await tab.go("executions?queue=export")
    async with tab.page.expect_download() as download:
        await tab.click("Export CSV")
    await (await download.value).save_as(tmp_path / "export.csv")
    convert = await asyncio.create_subprocess_exec(
        "ssconvert", "export.csv", "export.gnumeric", cwd=tmp_path
    )
    assert await convert.wait() == 0
    sheet = ElementTree.fromstring(gzip.decompress((tmp_path / "export.gnumeric").read_bytes()))
    cells = {(one.get("Row"), one.get("Col")): one for one in sheet.iterfind(".//{*}Cell")}
    assert {row for row, _ in cells} == {"0", "1"}
    # A formula has no type, a number has 40, and a text 60.
    found = {
        cells["0", column].text: (cell.get("ValueType"), cell.text)
        for (row, column), cell in cells.items()
        if row == "1"
    }
    expected = {f"args.text{place}": ("60", text) for place, text in enumerate(texts)}
    expected |= {"task": ("60", "=2+2"), "args.big": ("60", str(2**63 + 1))}
    expected |= {"args.number": ("40", "-1.5"), "args.=A1": ("40", "1"), "args.pin": ("60", "***")}
    assert {name: found.get(name) for name in expected} == expected


async def test_the_audit_filters_take_what_the_table_shows(tab, client):
    await client.set_limit("audited", max_concurrency=1)
    await client.create(queue="audited")
    [held] = (await client.claim(worker="w", queue="audited", wait_ms=20_000)).executions
    await client.fail([Failure(held.execution_id, held.token, non_retryable=True)])
    await client.replay([held.execution_id])  # its entry has no target, so the table shows the job
    rows = tab.page.get_by_role("table", name="Audit log").locator("tbody tr")
    for queue in ("audited", "limit:audited"):
        await tab.go("audit")
        row = rows.filter(has=tab.page.locator(f".tag:text-is('{queue}')"))
        await expect(row).to_have_count(1)
        shown = await row.get_by_role("cell").all_inner_texts()
        labels = [re.compile("^From"), "Actor", "Action", "Target", "Queue"]
        for label, text in zip(labels, shown, strict=False):
            await tab.page.locator(".filters").get_by_label(label).fill(text)
        async with tab.page.expect_response(re.compile(r"/v1/audit\?.*queue=")) as response:
            await tab.click("Search")
        assert len((await (await response.value).json())["entries"]) == 1
        await expect(rows).to_have_count(1)


async def test_a_search_takes_a_task_and_a_state_in_any_case(tab, client):
    job = await client.create(queue="cases", payload={"task": "sendInvoice"})
    for search in ("task=SENDINVOICE", "q=Task:sendinvoice+State:Scheduled"):
        await tab.go(f"executions?{search}")
        await expect(tab.page.get_by_role("table")).to_contain_text(job.execution_id)


async def test_copied_commands_name_the_ca(tab):
    await tab.go("notifications")
    await expect(tab.page.get_by_role("group", name="Commands")).to_contain_text("TIMEBALL_CA_FILE")


async def test_the_page_of_a_durable_task_fits_a_phone(tab, client):
    name = "approval_of_the_regional_manager_for_orders_above_the_limit"
    payload = {"task": "shop.orders.fulfilment.approve_and_ship_an_order", "args": {"order": 1}}
    run = await suspended(client, "phone", name, payload=payload, pin="shop")
    await client.send_message(run, f"early_{name}", name)
    await tab.page.set_viewport_size({"width": 375, "height": 800})
    await tab.go(f"executions/{run}")
    await tab.shows(f"before {name}")
    await tab.shows(f"early_{name}")
    assert await tab.page.evaluate("document.documentElement.scrollWidth") == 375
