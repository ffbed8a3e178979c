"""The web UI in Chromium, against three nodes. The tests share them, with a queue each."""

import asyncio
import logging
import re
from urllib.parse import quote

import aiohttp
import pytest
import pytest_asyncio
from aiohttp import web
from playwright.async_api import expect
from yarl import URL

from support.api_keys import real_worker
from support.real_clusters import RealCluster
from timeball.client import (
    Client,
    Cron,
    NewJob,
    Retry,
    Workflow,
    current_execution,
    messages,
    task,
    use_client,
)

pytestmark = pytest.mark.asyncio(loop_scope="session")

ONCE = Retry(max_attempts=1)
YEARLY = Cron("0 3 1 1 *")
SECTIONS = ("", "queues", "schedules", "executions", "workflows", "dead", "workers", "cluster")
SECTIONS += ("bulk", "notifications", "limits", "tenants", "audit")


def markup(field):
    """Text that would add an element, break out of an attribute and run a script."""
    return f"\"'><img id=x src=x onerror=alert(1)>{field}"


async def eventually(read, expected):
    async with asyncio.timeout(30):
        while await read() != expected:  # noqa: ASYNC110 (another process)
            await asyncio.sleep(0.05)


async def run(client, function, *arguments):
    """Run one job of a task for each argument, and return the ids of their executions."""
    jobs = [await function.submit(client, each) for each in arguments]
    async with real_worker(client, tasks=[function]):
        for job in jobs:
            assert (await client.wait(job.execution_id)).finished_at
    return [job.execution_id for job in jobs]


async def call(cluster, method, path, body=None):
    url = cluster.url(await cluster.leader()) + path
    async with cluster.session() as session, session.request(method, url, json=body) as response:
        assert response.ok, await response.text()
        return await response.json()


async def test_an_empty_cluster_shows_how_to_submit_a_job(admin):
    await admin.shows("timeball job create")
    assert await admin.serious_findings() == []


async def test_user_can_find_a_failed_job_and_read_its_traceback(admin, client):
    @task(queue="invoices", retry=ONCE)
    def divide(by: int):
        return 100 // by

    await run(client, divide, 5, 0, 4)
    page = admin.page
    await page.get_by_role("navigation").get_by_role("link", name="Executions").click()
    await page.get_by_label("Task", exact=True).fill("divide")
    await page.get_by_label("State").select_option("dead")
    await expect(page).to_have_url(re.compile(r"\?state=dead&task=divide$"))
    await page.reload()  # the address alone repeats the search
    found = page.get_by_role("table").get_by_role("link", name="divide")
    await expect(found).to_have_count(1)
    await found.click()
    traceback = page.get_by_label("Traceback of attempt 1", exact=True)
    await expect(traceback).to_contain_text("return 100 // by")
    await expect(traceback).to_contain_text("ZeroDivisionError")


async def test_user_can_replay_one_group_of_dead_letters(admin, client):
    @task(queue="imports", retry=ONCE)
    def load(kind: str):
        raise {"key": KeyError, "disk": OSError}[kind]

    ids = await run(client, load, "key", "key", "key", "disk")
    await admin.go("dead")
    groups = admin.page.get_by_role("table", name="Dead letters", exact=True).get_by_role("row")
    await expect(groups.filter(has_text="KeyError")).to_contain_text("3")
    await admin.click("Retry load KeyError")
    assert await admin.serious_findings() == []
    await admin.click("Retry 3 dead letters")
    await admin.shows("Retried 3 dead letters.")
    await expect(admin.button("Retry load KeyError")).to_have_count(0)
    states = [(await client.execution(each, consistency="strong")).state for each in ids]
    assert states == ["scheduled"] * 3 + ["dead"]


async def test_replaying_dead_steps_offers_to_retry_their_workflows(admin, client):
    @task(queue="shipping", retry=ONCE)
    def pack(box: int):
        raise OSError(box)

    await run(client, pack, 0)
    workflows = [await Workflow(pack.step(1), pack.step(2)).submit(client) for _ in range(2)]
    async with real_worker(client, tasks=[pack]):
        for workflow in workflows:
            assert (await client.wait_for_workflow(workflow.workflow_id)).state == "failed"
    await admin.go("dead?queue=shipping")
    await admin.shows("5 executions failed for good")
    await admin.click("Retry all")
    await admin.click("Retry 5 dead letters")
    await admin.shows("Retried 1 dead letter.")
    await expect(admin.page.get_by_role("dialog")).to_contain_text("which left 4 dead letters")
    await admin.click("Retry 2 workflows")
    await admin.shows("Retried 2 workflows.")
    for workflow in workflows:
        view = await client.workflow(workflow.workflow_id, consistency="strong")
        assert (view.state, view.retries) == ("running", 1)
        await client.cancel_workflow(workflow.workflow_id)


async def test_a_steps_payload_explains_its_inputs(admin, client):
    @task(queue="doubling")
    def double(number: int) -> int:
        return 2 * number

    workflow = await Workflow(double.step(double.step(1).output)).submit(client)
    async with real_worker(client, tasks=[double]):
        await workflow.result()
    steps = (await client.workflow(workflow.workflow_id, consistency="strong")).steps
    (child,) = (step for step in steps.values() if step.after)
    await admin.go(f"executions/{child.execution_id}")
    await admin.shows("are filled from the results of this step's parents")


async def test_dialogs_do_not_say_that_a_deploy_restores_the_schedule_of_a_user(admin, client):
    @task(queue="reminders")
    def remind() -> None: ...

    with use_client(client):
        job = await remind.aput_schedule("ann", YEARLY)
    await admin.go(f"schedules/{job.job_id}")
    dialog = admin.page.get_by_role("dialog")
    await admin.click("Edit schedule")
    await expect(dialog).to_contain_text("The next put_schedule of its name will undo your change.")
    await admin.page.keyboard.press("Escape")
    await admin.click("Cancel schedule")
    await expect(dialog).to_contain_text("This ends the whole schedule")
    await expect(dialog).not_to_contain_text("deploy")


async def test_user_can_edit_a_schedule_and_see_why_it_did_not_run(admin, client):
    job = await client.put_job("nightly", queue="reports", schedule=YEARLY)
    await admin.go("schedules")
    page = admin.page
    await page.get_by_role("link", name="nightly", exact=True).first.click()
    await admin.click("Edit schedule")
    await page.get_by_label("Expression").fill("30 2 * * MON")
    await page.get_by_label("Time zone").fill("Europe/Berlin")
    await expect(page.get_by_role("dialog")).to_contain_text("At 02:30 on Monday (Europe/Berlin)")
    assert await admin.serious_findings() == []
    await admin.click("Save")
    await admin.shows("Saved schedule nightly.")
    saved = await client.job(job.job_id, consistency="strong")
    assert saved.schedule == Cron("30 2 * * MON", "Europe/Berlin")

    await page.get_by_label("Expected time").fill("2020-01-06T03:00")
    await admin.click("Explain")
    await admin.shows("The schedule did not exist until")


async def test_run_of_an_edited_schedule_shows_what_it_ran_with(admin, client):
    def put(plan, priority):
        job = {"payload": {"plan": plan}, "priority": priority, "tags": [f"on-{plan}"]}
        return client.put_job("plans", queue="ui-plans", schedule=YEARLY, **job)

    job = await put("basic", 2)
    await client.trigger_job(job.job_id)
    (run,) = (await client.claim(worker="w", queue="ui-plans", wait_ms=10_000)).executions
    await put("pro", 8)
    await client.complete([messages.Success(run.execution_id, run.token)])
    await admin.go(f"executions/{run.execution_id}")
    await expect(admin.page.get_by_role("region", name="Arguments")).to_contain_text("basic")
    await expect(admin.page.get_by_role("main")).to_contain_text(re.compile("Priority2.*on-basic"))
    await admin.click("Rerun")
    await expect(admin.page.get_by_role("dialog").get_by_label("Arguments")).to_have_value(
        re.compile("basic")
    )
    await admin.click("Submit job")
    await admin.shows("Submitted a new job.")
    (copy,) = (await client.claim(worker="w", queue="ui-plans", wait_ms=10_000)).executions
    assert copy.payload == {"plan": "basic"}
    await client.complete([messages.Success(copy.execution_id, copy.token)])
    await client.cancel(job.job_id)


async def test_user_can_buffer_all_runs_skip_one_and_pause_for_a_while(admin, client):
    job = await client.put_job("boxes", queue="reports", schedule=YEARLY)
    await admin.go("schedules/boxes")
    await admin.click("Edit schedule")
    await admin.page.get_by_label("If a run is still active").select_option("buffer_all")
    await admin.click("Save")
    await admin.shows("Saved schedule boxes.")
    await admin.shows("Let every run wait")
    await admin.click("Skip next run")
    await admin.click("Skip")
    await admin.shows("skipped on request")
    saved = await client.job(job.job_id, consistency="strong")
    assert (saved.schedule.overlap, saved.schedule.catch_up) == ("buffer_all", "all")
    assert saved.next_fires[0] == job.next_fires[1]
    await admin.click("Pause schedule boxes")
    await admin.page.get_by_label("Until").fill("2090-06-15T12:00")
    await admin.click("Pause")
    await admin.shows("It resumes at")
    saved = await client.job(job.job_id, consistency="strong")
    assert saved.timetable.resumes_at.startswith("2090-06-1")


async def test_schedule_page_opens_by_name_and_shows_why_a_run_failed(admin, client, cluster):
    async def fail(_):
        raise OSError

    job = await client.put_job("audit.yearly", queue="audit", schedule=YEARLY, retry=ONCE)
    await call(cluster, "POST", f"/v1/jobs/{job.job_id}/trigger", {})
    await cluster.caught_up()
    async with real_worker(client, "audit", fail):
        await admin.go("schedules/audit.yearly")
        await admin.shows("Its last attempt failed.")
        await admin.go("schedules?health=unhealthy")
        await admin.shows("Its last run failed: OSError")


async def test_empty_search_result_explains_what_the_filters_excluded(admin):
    await admin.go("executions?task=unheard-of&state=dead")
    await admin.shows("A value or a name must match as a whole. Search in any state")
    await admin.go("dead?task=unheard-of")
    await admin.shows("No dead letters match")


async def test_user_can_pause_and_resume_a_queue_with_the_keyboard(admin, client):
    await client.create(queue="mail")
    await admin.go("queues")
    for verb, state in (("Pause", "paused"), ("Resume", "active")):
        button = admin.button(f"{verb} queue mail")
        await expect(button).to_be_enabled()  # unlike `click`, `press` does not wait for that
        await button.press("Enter")
        await admin.shows(f"Queue mail is {state}.")
        assert (await client.queue("mail", consistency="strong")).state == state


async def test_the_overview_links_to_a_queue_that_needs_attention(admin, client):
    await client.pause_queue("attention")
    await admin.go("queues")
    await admin.go("")
    more = admin.page.get_by_role("button", name=re.compile("^Show .* more"))
    link = admin.page.get_by_role("link", name="Queue attention is paused")
    await expect(link.or_(more).first).to_be_visible()
    if await more.count():
        await more.click()
    await link.click()
    await expect(admin.button("Resume queue attention")).to_be_visible()


async def test_user_can_cancel_and_retry_a_workflow(admin, cluster):
    steps = {"first": {"queue": "flows"}, "second": {"queue": "flows", "after": ["first"]}}
    created = await call(cluster, "POST", "/v1/workflows", {"name": "publish", "steps": steps})

    async def state():
        return (await call(cluster, "GET", f"/v1/workflows/{created['workflow_id']}"))["state"]

    await admin.go("workflows")
    await admin.page.get_by_role("link", name="publish").click()
    await admin.click("Cancel workflow")
    await admin.page.get_by_role("dialog").get_by_role("button", name="Cancel workflow").click()
    await eventually(state, "cancelled")
    await admin.click("Retry workflow")
    await admin.page.get_by_role("dialog").get_by_role("button", name="Retry workflow").click()
    await eventually(state, "running")


async def test_a_read_only_key_sees_its_queues_and_no_controls(open_tab, cluster, client):
    await client.create_many([NewJob("team-a"), NewJob("team-b")])
    job = await client.put_job("team-a.weekly", queue="team-a", schedule=YEARLY)
    key = await client.create_api_key("viewer", ["read"], queues=["team-a"])
    await cluster.caught_up()
    tab = await open_tab(cluster.urls[1])
    await tab.sign_in("tb_wrong")
    await expect(tab.page.get_by_role("alert")).to_contain_text("API key")
    assert await tab.serious_findings() == []
    tab.allow_failed_requests("401")
    await tab.sign_in(key.key)
    await tab.shows("read in team-a")
    controls = re.compile("^(Pause|Resume|Drain|Edit|Run|New|Backfill|Cancel|Retry|Trigger|Purge)")
    for route in ("queues", "queues/team-a", "schedules", f"schedules/{job.job_id}"):
        await tab.go(route)
        await expect(tab.page.get_by_role("main")).to_contain_text("team-a")
        assert "team-b" not in await tab.page.content()
        assert await tab.page.get_by_role("button", name=controls).count() == 0
    await client.revoke_api_key("viewer")
    await expect(tab.button("Sign in")).to_be_visible()
    tab.allow_failed_requests("401")


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def marked_up(cluster, client):
    """Puts markup in every field that accepts it. Returns each route, with the fields it shows."""
    hold = asyncio.Event()
    options = {
        "queue": "markup",
        "retry": ONCE,
        "tags": [markup("tag")],
        "partition_key": markup("partition"),
        "concurrency_key": markup("concurrency"),
    }

    @task(name=markup("task"), **options)
    async def handle(value: dict[str, str]):
        current_execution().progress(markup("progress"))
        logging.getLogger("shop").error(markup("output"))
        if "hold" in value:
            await hold.wait()
        if "fail" in value:
            raise type(markup("type"), (Exception,), {})(markup("message"))
        return markup("result")

    worker = real_worker(client, tasks=[handle], name=markup("worker"))
    handle = handle.with_options(tenant=markup("tenant"))
    async with worker:
        keyed = handle.with_options(idempotency_key=markup("idempotency"))
        good = await keyed.submit(client, {markup("name"): markup("payload")})
        bad = await handle.submit(client, {"fail": ""})
        await handle.submit(client, {"hold": ""})
        waiting = await client.create(queue="markup", requires=[markup("requires")])
        await client.create(queue="markup", payload={"task": markup("unknown"), "args": {}})
        for job in (good, bad):
            await client.wait(job.execution_id)
        schedule = await client.put_job(
            "marked", queue="markup", schedule=YEARLY, tags=["managed-by:" + markup("owner")]
        )
        await client.pause_job(schedule.job_id, reason=markup("reason"))
        step = {
            "queue": "markup",
            "payload": {"task": handle.name, "args": {"value": {"fail": ""}}},
        }
        body = {"name": markup("workflow"), "steps": {"a": {**step, "retry": {"max_attempts": 1}}}}
        workflow = (await call(cluster, "POST", "/v1/workflows", body))["workflow_id"]
        await client.set_limit("marked", max_concurrency=5)
        await client.pause_limit("marked", key=markup("key"))
        body = {"action": "cancel", "filter": {"queue": "markup", "tag": markup("filter")}}
        bulk = (await call(cluster, "POST", "/v1/bulk", body))["bulk_id"]
        await cluster.caught_up()
        yield {
            "workers": "worker host version",
            "": "",
            "queues": "",
            "queues/markup": "unknown",
            "schedules": "",
            f"schedules/{schedule.job_id}": "reason owner",
            "executions": "task worker message",
            f"executions?tag={quote(markup('query'))}": "",
            f"executions/{good.execution_id}": "task payload result tag partition concurrency",
            f"executions/{bad.execution_id}": "type message worker output",
            f"executions/{waiting.execution_id}": "requires",
            f"jobs/{good.job_id}": "name idempotency tenant",
            "dead": "task type message",
            "workflows": "workflow",
            f"workflows/{workflow}?step=a": "workflow task message",
            "limits/marked?overridden=true": "key",
            f"bulk/{bulk}": "filter",
            "cluster": "",
            quote(markup("route")): "",
        }
        hold.set()


async def test_html_in_job_data_is_shown_as_text(admin, cluster, marked_up):
    described = {
        "queues": [{"queue": "other"}],
        "host": markup("host"),
        "version": markup("version"),
    }
    await call(cluster, "PUT", "/v1/workers/other", described)
    for route, fields in marked_up.items():
        await admin.go(route)
        for field in fields.split():
            await admin.shows(markup(field).lstrip("\"'"))  # JSON escapes the quotes
        assert await admin.page.locator("img, #x, [onerror]").count() == 0, route


@pytest.mark.parametrize(("theme", "width"), [("light", 1280), ("dark", 390)])
async def test_every_page_is_accessible_and_fits_the_viewport(
    open_tab, cluster, marked_up, theme, width
):
    viewport = {"width": width, "height": 800}
    tab = await open_tab(cluster.urls[0], cluster.api_key, color_scheme=theme, viewport=viewport)
    findings = []
    for route in (*SECTIONS, *(each for each in marked_up if "/" in each)):
        await tab.go(route)
        findings += await tab.serious_findings()
        if await tab.page.evaluate("document.documentElement.scrollWidth") > width:
            findings.append(f"{route} scrolls sideways")
    assert findings == []


async def test_hidden_browser_tab_sends_no_requests(admin):
    page = admin.page
    await page.clock.install()
    await admin.go("queues")
    hide = """(value) => {
        Object.defineProperty(document, "hidden", {value, configurable: true});
        document.dispatchEvent(new Event("visibilitychange"));
    }"""
    await page.evaluate(hide, True)
    await page.evaluate("fetch('../healthz')")  # earlier requests have been reported by now
    admin.requests.clear()
    await page.clock.run_for(60_000)
    await page.evaluate("fetch('../healthz')")
    assert admin.requests == [f"{admin.base}/healthz"]
    async with page.expect_request(re.compile("/v1/queues")):
        await page.evaluate(hide, False)


async def test_web_ui_works_behind_a_proxy_with_a_path_prefix(open_tab, tmp_path):
    """Like nginx by default, the proxy replaces the Host header and passes redirects on.

    The node has no API keys, so the page must also work without signing in.
    """
    node = RealCluster.in_directory(tmp_path, names=["a"], secure=False)

    async def forward(request):
        target = URL(node.urls[0] + request.raw_path.removeprefix("/ops/jobs"), encoded=True)
        headers = {name: value for name, value in request.headers.items() if name != "Host"}
        async with session.request(
            request.method,
            target,
            headers=headers,
            data=await request.read(),
            allow_redirects=False,
        ) as response:
            body = await response.read()
            return web.Response(status=response.status, headers=response.headers, body=body)

    application = web.Application()
    application.router.add_route("*", "/ops/jobs/{rest:.*}", forward)
    runner = web.AppRunner(application)
    await runner.setup()
    async with node, aiohttp.ClientSession() as session, Client(node.urls) as client:
        try:
            await web.TCPSite(runner, "127.0.0.1", 0).start()
            await client.create(queue="proxied")
            tab = await open_tab(f"http://127.0.0.1:{runner.addresses[0][1]}/ops/jobs")
            assert tab.page.url.startswith(f"{tab.base}/ui/")
            await tab.go("queues/proxied")
            await tab.click("Pause queue proxied")
            await tab.shows("Queue proxied is paused.")
            await tab.go("notifications")
            await tab.shows(f"export TIMEBALL_URLS={tab.base}")
            await tab.page.get_by_role("button", name="New rule").first.click()
            await expect(tab.page.get_by_label("Links begin with")).to_have_value(f"{tab.base}/ui/")
            await tab.page.close()
        finally:
            await runner.cleanup()


async def test_open_pages_survive_the_death_of_the_leader(open_tab, cluster, client):
    leader = await cluster.leader()
    follower = next(name for name in cluster.names if name != leader)
    tabs = [await open_tab(cluster.url(name), cluster.api_key) for name in (follower, leader)]
    for tab in tabs:
        await tab.go("queues")
    await cluster.kill(leader)
    await client.create(queue="afterwards")
    await tabs[0].click("Pause queue afterwards")
    await tabs[0].shows("Queue afterwards is paused.")
    await tabs[1].shows("Disconnected.")
    await expect(tabs[1].page.get_by_role("link", name=f"Open node {follower}")).to_be_visible()
    await cluster.restart(leader)
    await expect(tabs[1].button("Resume queue afterwards")).to_be_visible()
    await expect(tabs[1].page.get_by_text("Disconnected.")).to_have_count(0)
    for tab in tabs:
        await tab.page.close()
        tab.allow_failed_requests("503|504|net::ERR_")
