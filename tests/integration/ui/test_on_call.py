"""Search, lists, bulk actions and notification rules in Chromium. Each test has its own queue."""

import asyncio
import json
import re
from typing import Any

import pytest
import pytest_asyncio
from msgspec.structs import replace
from playwright.async_api import expect

from support.api_keys import real_worker
from timeball.client import After, Cron, NewJob, Retry, task

pytestmark = pytest.mark.asyncio(loop_scope="session")

CHARGE = "shop.billing.payments.providers.cards.recurring.tasks.charge"
CARD = "4111-1111-1111-1111"
MARKUP = "<img id=x src=x onerror=alert(1)>"
PHONE = {"color_scheme": "dark", "viewport": {"width": 390, "height": 800}}
BULK_BUTTONS = re.compile("^(Cancel|Run now|Retry|Move|Empty|Stop)")


def job(queue, name, **arguments):
    return NewJob(queue, {"task": name, "args": arguments})


def search_box(tab):
    return tab.page.get_by_role("combobox", name="Search executions")


def rows(tab, table="Executions"):
    return tab.page.get_by_role("table", name=table, exact=True).locator("tbody tr")


async def search(tab, text):
    await search_box(tab).fill(text)
    await search_box(tab).press("Enter")


async def run_all(cluster, client, function, jobs):
    async with real_worker(client, tasks=[function]):
        for one in jobs:
            await client.wait(one.execution_id)
    await cluster.caught_up()


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def orders(cluster, client):
    """Charges 15 orders, of which 1042 and 1045 fail. Returns each order's execution id."""

    @task(name=CHARGE, queue="payments", retry=Retry(max_attempts=1))
    async def charge(order: int, card: str, note: str):
        if order in (1042, 1045):
            raise ValueError("declined by the bank" if order == 1042 else "gateway timeout")

    def payload(order):
        arguments = {"order": order, "card": CARD, "note": MARKUP}
        return {"task": CHARGE, "args": arguments, "sensitive": ["card"]}

    numbers = range(1035, 1050)
    once = Retry(max_attempts=1)
    jobs = []
    # Jobs finish in any order, and a queue's page lists only the ten that finished last.
    for batch in (numbers[:-10], numbers[-10:]):
        jobs += await client.create_many(
            [NewJob("payments", payload(n), retry=once) for n in batch]
        )
        await run_all(cluster, client, charge, jobs)
    return {number: one.execution_id for number, one in zip(numbers, jobs, strict=True)}


async def test_the_failed_job_of_an_order_is_one_search_and_one_click_from_the_overview(
    admin, orders
):
    await expect(admin.page.get_by_role("heading", name="Overview")).to_be_visible()
    await search(admin, "order=1042")
    await rows(admin).get_by_role("link").click()  # fails if there is more than one
    await expect(admin.page).to_have_url(f"{admin.base}/ui/#/executions/{orders[1042]}")
    await expect(admin.page.get_by_label("Traceback of attempt 1", exact=True)).to_contain_text(
        "declined by the bank"
    )


async def test_a_search_without_the_equals_sign_suggests_it(admin, orders):
    await search(admin, f'note "{MARKUP}"')
    await admin.shows(f'Did you mean note="{MARKUP}"?')
    await search(admin, "order 1042")
    await admin.page.get_by_role("link", name="order=1042").click()
    await expect(rows(admin)).to_contain_text([orders[1042]])
    await expect(search_box(admin)).to_have_value("order=1042")


async def test_the_box_finds_any_state_from_any_page_and_the_address_repeats_it(
    admin, cluster, client, orders
):
    pending = await client.create(
        queue="parcels", payload={"to": {"city": "Oslo"}}, tags=["gift"], idempotency_key="p-7"
    )
    await cluster.caught_up()
    await admin.go("cluster")
    await admin.page.keyboard.press("/")
    await expect(search_box(admin)).to_be_focused()
    for text, found in {
        "gateway timeout": orders[1045],
        "to.city=Oslo": pending.execution_id,
        orders[1036]: orders[1036],
        "gift": pending.execution_id,
        "1040 state:succeeded": orders[1040],
        "p-7": pending.execution_id,
    }.items():
        await search(admin, text)
        await expect(rows(admin).locator("td.execution")).to_have_text([re.compile(f"{found}$")])
    await admin.page.reload()
    await expect(search_box(admin)).to_have_value("p-7")
    await expect(rows(admin)).to_contain_text(["Oslo"])
    await admin.page.go_back()
    await expect(search_box(admin)).to_have_value("1040 state:succeeded")
    await search(admin, "id:nonsense")
    await expect(admin.page.get_by_role("alert")).to_contain_text("needs the id of an execution")
    await admin.page.close()
    admin.allow_failed_requests("400|422")


@pytest.mark.usefixtures("orders")
async def test_names_complete_with_the_keyboard_and_the_mouse(admin):
    page, box = admin.page, search_box(admin)
    await box.fill("order=1045 PAYM")
    await expect(page.get_by_role("listbox").get_by_role("option")).to_have_text(
        [f"{CHARGE} task", "payments queue"]
    )
    await box.press("ArrowDown")
    active = page.get_by_role("listbox").get_by_role("option", selected=True)
    await expect(box).to_have_attribute("aria-activedescendant", await active.get_attribute("id"))
    assert await admin.serious_findings() == []
    await box.press("Enter")
    await expect(box).to_have_value(f"order=1045 task:{CHARGE} ")
    await box.press("Enter")
    await expect(rows(admin)).to_contain_text(["gateway timeout"])

    queue = page.get_by_role("combobox", name="Queue")
    await queue.fill("pay")
    await expect(queue).to_have_attribute("aria-expanded", "true")
    await queue.press("Escape")
    await expect(queue).to_have_attribute("aria-expanded", "false")
    await queue.press("ArrowDown")
    await page.get_by_role("option", name="payments").click()
    await expect(queue).to_have_value("payments")


async def test_an_incomplete_search_says_how_far_it_got_and_continues(admin, cluster, client):
    await client.create_many([job("long", "scan", number=number) for number in range(70)])
    await cluster.caught_up()

    async def end_early(route):  # like a request that reaches the node's limit on its work
        await route.continue_(url=re.sub(r"limit=\d+", "limit=4", route.request.url))

    await admin.page.route("**/v1/history/executions?*", end_early)
    await admin.go("executions?q=queue:long")
    await admin.shows(
        "This search is incomplete. It has searched the unfinished jobs created since"
    )
    await admin.shows("44 executions so far")
    await admin.click("Continue searching")
    await expect(rows(admin)).to_have_count(70)
    await expect(admin.page.locator(".reach")).to_have_count(0)
    await admin.page.unroute_all(behavior="wait")
    await admin.click("Search")
    await admin.shows("There may be more.")
    await admin.click("Show more")
    await expect(rows(admin)).to_have_count(70)


async def test_lists_on_a_phone_tell_rows_apart_and_mask_sensitive_arguments(
    open_tab, cluster, orders
):
    tab = await open_tab(cluster.urls[0], cluster.api_key, **PHONE)
    for route, table in {
        "queues/payments": "Recently finished",
        "dead": "Latest dead letters",
        "executions?queue=payments": "Executions",
    }.items():
        await tab.go(route)
        row = rows(tab, table).filter(has_text="order=1045, card=***")
        await row.scroll_into_view_if_needed()
        for text in (orders[1045], "order=1045", "gateway timeout"):
            await expect(row.get_by_text(text)).to_be_in_viewport(ratio=0.99)
        # The name is cut off at its start, so its end is shown.
        frame, name = [await row.locator(one).bounding_box() for one in (".task-name", "bdi")]
        assert name["x"] < frame["x"]
        assert name["x"] + name["width"] == pytest.approx(frame["x"] + frame["width"], abs=1)
        assert CARD not in await tab.page.content()
        assert await tab.page.locator("img").count() == 0
        assert await tab.page.evaluate("document.documentElement.scrollWidth") <= 390
    assert await tab.serious_findings() == []
    await expect(rows(tab)).to_have_count(len(orders))
    async with tab.page.expect_download() as download:
        await tab.click("Export JSON")
    lines = (await (await download.value).path()).read_text("utf-8").splitlines()
    assert [json.loads(line)["payload"]["args"]["card"] for line in lines] == ["***"] * len(orders)


async def test_bulk_actions_count_confirm_and_change_only_the_matches(admin, cluster, client):
    later = [
        NewJob("mail", {"task": "send", "args": {"list": name}}, schedule=After(delay_ms=3_600_000))
        for name in ("news", "news", "news", "bills")
    ]
    jobs = await client.create_many(later)
    await client.put_job(
        "yearly", queue="mail", payload={"list": "news"}, schedule=Cron("0 3 1 1 *")
    )
    await cluster.caught_up()
    dialog = admin.page.get_by_role("dialog")

    async def current(field):
        views = [await client.execution(one.execution_id, consistency="strong") for one in jobs]
        return [getattr(view, field) for view in views]

    await admin.go("executions?q=list%3Dnews")
    await admin.click("Move…")
    await dialog.get_by_label("To queue").fill("slow-mail")
    await expect(dialog).to_contain_text("4 matched, 3 will be moved.")
    await expect(dialog).to_contain_text("1 left alone. They are runs of a schedule.")
    assert await admin.serious_findings() == []
    assert await current("queue") == ["mail"] * 4
    await admin.click("Move 3 executions")
    await dialog.get_by_label("Do it anyway").check()
    await admin.click("Move 3 executions")
    await admin.shows("3 moved, 1 left alone")
    await admin.shows("They are runs of a schedule.")
    assert await current("queue") == ["slow-mail"] * 3 + ["mail"]

    await admin.go("executions?queue=slow-mail")
    await admin.click("Run now…")
    await admin.click("Run 3 executions now")
    await admin.shows("3 made due")
    assert await current("due") == [True] * 3 + [False]

    await admin.go("executions?q=bills&state=scheduled")
    await expect(admin.button("Retry…")).to_have_count(0)
    await admin.click("Cancel…")
    await admin.click("Cancel 1 execution")
    await admin.shows(re.compile("^1 cancelled$"))
    assert await current("state") == ["scheduled"] * 3 + ["cancelled"]

    await admin.go("queues/slow-mail")
    await admin.click("Empty queue slow-mail")
    await admin.click("Cancel 3 executions")
    await admin.shows(re.compile("^3 cancelled$"))
    assert await current("state") == ["cancelled"] * 4
    await admin.go("bulk")
    await expect(rows(admin, "Bulk actions")).to_contain_text(
        ["Empty queue slow-mail", "search: bills", "Run now", "Move to slow-mail"]
    )
    assert await admin.serious_findings() == []


async def test_an_admin_erases_the_matches_or_one_execution(admin, cluster, client):
    @task(queue="exports")
    async def export(customer: int):
        pass

    jobs = [await export.submit(client, customer) for customer in (7, 7, 8, 9, 10)]
    await run_all(cluster, client, export, jobs)
    payload = {"customer": 7}
    await client.put_job("digest", queue="exports", payload=payload, schedule=Cron("0 3 1 1 *"))
    await cluster.caught_up()
    dialog = admin.page.get_by_role("dialog")

    await admin.go("executions?q=customer%3D7+queue%3Aexports")
    await admin.click("Erase…")
    await expect(dialog).to_contain_text("2 executions will be erased.")
    await expect(dialog).to_contain_text("schedule digest, active")
    assert await admin.serious_findings() == []
    await dialog.get_by_role("button", name="Erase").click()
    await admin.shows("Erased 2 executions.")

    await admin.go(f"executions/{jobs[2].id}")
    await admin.click("Erase…")
    await expect(dialog).to_contain_text("1 execution will be erased.")
    await dialog.get_by_role("button", name="Erase").click()
    await admin.shows("Erased 1 execution.")

    await admin.go("executions?queue=exports")
    await admin.page.get_by_role("checkbox", name=f"Select {jobs[3].id}").check()
    await admin.click("Erase…")
    await dialog.get_by_role("button", name="Erase").click()
    await expect(rows(admin)).to_have_count(2)
    left = client.search_executions(queue="exports", consistency="strong")
    assert [one.execution_id async for one in left] == [jobs[4].id]
    # The erased execution's page may refresh once more before it is left.
    admin.allow_failed_requests(f"404.*/{jobs[2].id.split('-')[0]}")


async def test_a_running_action_survives_a_reload_and_can_be_stopped(admin, cluster, client):
    @task(queue="refunds", retry=Retry(max_attempts=1))
    async def refund():
        raise OSError

    async def still_running(route):  # the real action ends within milliseconds
        response = await route.fetch()
        action = await response.json() | {"state": "running", "expected": 4}
        await route.fulfill(response=response, json=action)

    await run_all(cluster, client, refund, [await refund.submit(client)])
    page = admin.page
    await page.route(re.compile(r"/v1/bulk/\d+(\?|$)"), still_running)
    await admin.go("executions?queue=refunds&state=dead")
    await admin.click("Retry…")
    await admin.click("Retry 1 execution")
    await expect(page).to_have_url(re.compile(r"#/bulk/\d+$"))
    action = await client.wait_for_bulk(page.url.rpartition("/")[2])
    await page.reload()
    await expect(page.get_by_role("progressbar")).to_have_attribute("aria-valuetext", "1 of 4")
    assert await admin.serious_findings() == []
    await admin.click(f"Stop bulk action {action.bulk_id}")
    await admin.shows("It had already finished.")
    await page.unroute_all(behavior="wait")
    await expect(page.get_by_role("region", name="Result")).to_contain_text("1 retried")


async def test_a_workers_running_jobs_show_their_arguments_and_ids(admin, client):
    release = asyncio.Event()

    @task(queue="videos")
    async def encode(video: int):
        await release.wait()

    jobs = {video: await encode.submit(client, video) for video in (7, 8)}
    async with real_worker(client, tasks=[encode]):
        await admin.go("workers")
        for video, one in jobs.items():
            shown = admin.page.locator(".held").filter(has_text=one.execution_id)
            await expect(shown).to_contain_text(f"video={video}")
        release.set()


async def test_a_version_is_drained_and_its_stuck_runs_are_moved(admin, client):
    job = await client.create(queue="pinned", pin="shop")
    await client.claim(worker="old", queue="pinned", tags=["version:shop@1"], wait_ms=20_000)
    await client.remove_worker("old")
    await admin.go("workers")
    await admin.shows("1 without a worker")
    await admin.click("Drain version shop@1")
    await admin.shows("Version shop@1 gets only the jobs that need it.")
    await admin.click("Move runs version shop@1")
    await admin.page.get_by_label("To version").fill("shop@2")
    await admin.click("Move")
    await admin.page.get_by_label("Do it anyway").check()
    await admin.click("Move")
    await admin.shows("Moved 1 to shop@2.")
    assert await admin.serious_findings() == []
    await admin.go(f"executions/{job.execution_id}")
    await admin.click("Move to version")
    await admin.shows("Move this run and its children from shop@2?")


async def test_a_key_without_the_admin_role_has_no_bulk_actions(open_tab, cluster, client):
    await client.create_many([job("team", "build")])
    key = await client.create_api_key("ann", ["read", "submit"])
    await cluster.caught_up()
    tab = await open_tab(cluster.urls[0], key.key)
    for route in ("executions?queue=team", "queues/team"):
        await tab.go(route)
        await expect(tab.page.get_by_role("link", name="build")).to_be_visible()
        assert await tab.page.get_by_role("button", name=BULK_BUTTONS).count() == 0


async def test_user_can_create_test_edit_and_delete_a_notification_rule(admin, client):
    received = asyncio.Queue()

    @task(queue="pager")
    async def page_someone(notification: dict[str, Any], team: int):
        received.put_nowait((notification["status"], team))

    async def saved():
        await admin.click("Save")
        await expect(dialog).to_have_count(0)
        (rule,) = await client.notification_rules(consistency="strong")
        return rule

    dialog = admin.page.get_by_role("dialog")
    await admin.go("notifications")
    await admin.shows("timeball notify worker")
    await admin.click("New rule")
    await dialog.get_by_label("Name", exact=True).fill("on-call")
    await dialog.get_by_label("Tasks").fill(f"audit.*, {MARKUP}")
    await dialog.get_by_label("To", exact=True).fill("nobody at all")
    await admin.click("Save")
    await expect(dialog.get_by_role("alert")).to_contain_text("To: expected a plain address")
    admin.allow_failed_requests("400|422")
    assert await admin.serious_findings() == []
    await dialog.get_by_label("To", exact=True).fill("ops@example.com")
    rule = await saved()
    assert (rule.job.task, rule.job.args) == ("timeball.notify.mail", {"to": ["ops@example.com"]})
    await expect(rows(admin, "Rules")).to_contain_text([MARKUP])

    await admin.click("New rule")
    await dialog.get_by_label("Name", exact=True).fill("on-call")
    await dialog.get_by_label("Deliver by").select_option("slack")
    await admin.click("Save")
    await expect(dialog.get_by_role("alert")).to_contain_text("A rule named on-call exists")
    admin.allow_failed_requests("412")
    await admin.click("Close")

    await admin.click("Edit rule on-call")
    await dialog.get_by_label("Notify when").select_option("schedule_overdue")
    await dialog.get_by_label("Deliver by").select_option("task")
    await dialog.get_by_label("Task", exact=True).fill(page_someone.name)
    await dialog.get_by_label("Arguments").fill(f'{{"team": {2**60 + 1}}}')
    await dialog.get_by_label("Queue of the notifications").fill("pager")
    edited = await saved()
    assert edited.condition == replace(rule.condition, kind="schedule_overdue", for_ms=3_600_000)
    await admin.shows("in queue pager")
    await admin.click("Edit rule on-call")
    assert await saved() == edited
    await admin.click("Edit rule on-call")
    await dialog.get_by_label("Not done by").fill("06:00")
    edited = await saved()
    assert (edited.by, edited.condition.for_ms) == ("06:00", None)
    await admin.shows("A schedule is not done by 06:00")
    await admin.click("Edit rule on-call")
    assert await saved() == edited

    async with real_worker(client, tasks=[page_someone]):
        await admin.click("Test rule on-call")
        assert await received.get() == ("test", 2**60 + 1)
        await admin.shows("Test delivered")
    assert await admin.serious_findings() == []
    await admin.click("Delete rule on-call")
    await admin.click("Delete")
    await admin.shows("No notification rules")
