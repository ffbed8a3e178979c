"""The UI acts only on what was seen, reports what the node did, and forgets with the session."""

import asyncio
import re
import time

import pytest
import pytest_asyncio
from playwright.async_api import expect

from support.api_keys import ADMIN, DEVELOPER, ON_CALL
from support.real_clusters import RealCluster
from support.ui_actions import CONFLICT, DAY_MS

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

SET_HIDDEN = """(hidden) => {
  Object.defineProperty(document, "hidden", { value: hidden, configurable: true });
  document.dispatchEvent(new Event("visibilitychange"));
}"""


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("seen")
    async with RealCluster.in_directory(directory, names=("a",)) as cluster:
        yield cluster


async def confirm(tab, name):
    await tab.page.get_by_role("dialog").get_by_role("button", name=name, exact=True).click()


async def warns(tab, text):
    await expect(tab.page.locator(".toasts .warning").filter(has_text=text)).to_be_visible()
    await expect(tab.page.locator(".toasts .good")).to_have_count(0)


async def submit_many(scene, count, **options):
    for start in range(0, count, 1_000):
        jobs = [{"queue": scene.name, **options}] * min(count - start, 1_000)
        await scene.post("jobs/batch", jobs=jobs)


async def claim_many(scene, count):
    leases = []
    while len(leases) < count:
        body = {"queue": scene.name, "worker": "w", "wait_ms": 20_000, "max_executions": 1_000}
        leases += (await scene.post("claims", **body))["executions"]
    return leases


async def kill(scene, count, **options):
    await submit_many(scene, count, **options)
    leases = await claim_many(scene, count)
    items = [{"execution_id": x["execution_id"], "token": x["token"]} for x in leases]
    for start in range(0, count, 1_000):
        failed = [item | {"non_retryable": True} for item in items[start : start + 1_000]]
        await scene.post("executions/fail", items=failed)


async def dead_count(scene):
    return (await scene.get(f"dead/groups?queue={scene.name}&consistency=strong"))["total"]


@pytest.mark.parametrize("verb", ["Purge", "Retry"])
async def test_dead_letters_that_die_after_the_count_are_spared(admin, scene, verb):
    await kill(scene, 30)
    await admin.go(f"dead?queue={scene.name}")
    await admin.page.clock.set_system_time(time.time() + 3.5)
    await admin.click(f"{verb} all")
    await admin.shows(f"{verb} 30 dead letters?")
    await kill(scene, 4)
    await confirm(admin, f"{verb} 30 dead letters")
    await admin.shows("ed 30 dead letters.")
    assert await dead_count(scene) == 4


@pytest.mark.parametrize("goes_away", [False, True])
async def test_slow_count_opens_no_dialog_once_the_user_has_moved_on(admin, scene, goes_away):
    await kill(scene, 2)
    await admin.go(f"dead?queue={scene.name}")
    held = asyncio.Queue()
    await admin.page.route(re.compile(r"/v1/dead/groups.*died_before"), held.put, times=1)
    await admin.click("Purge all")
    count = await held.get()
    if goes_away:
        await admin.go("queues")
    else:
        await admin.click("Retry all")
        await admin.shows("Retry 2 dead letters?")
    await count.continue_()
    await admin.idle()
    titles = await admin.page.locator("dialog h2").all_inner_texts()
    assert titles == ([] if goes_away else ["Retry 2 dead letters?"])


async def test_bulk_action_leaves_what_came_after_its_count(admin, scene):
    await submit_many(scene, 3)
    await admin.go(f"queues/{scene.name}")
    await admin.click(f"Empty queue {scene.name}")
    await admin.shows("3 matched")
    await submit_many(scene, 2)
    await confirm(admin, "Cancel 3 executions")
    await admin.shows("3 cancelled")
    assert (await scene.get(f"queues/{scene.name}"))["scheduled"] == 2

    await kill(scene, 2)  # and the two that were left
    await admin.go(f"executions?queue={scene.name}&state=dead")
    await admin.click("Retry…")
    await admin.shows("4 matched")
    await kill(scene, 1)
    await confirm(admin, "Retry 4 executions")
    await admin.shows("4 retried")
    assert await dead_count(scene) == 1


@pytest.mark.parametrize("same_name", [False, True])
async def test_second_person_does_not_end_the_next_sleep(admin, scene, same_name):
    run = await scene.sleeping()
    await admin.go(f"executions/{run}")
    await admin.click("End sleep")
    await scene.post(f"executions/{run}/end-sleep")
    lease = await scene.claim()
    if same_name:  # the task restarts, as a loop does
        await scene.report("suspend", lease, restart=True)
        lease = await scene.claim()
    await scene.wait(lease, "nap" if same_name else "grace", kind="sleep", delay_ms=30 * DAY_MS)
    await confirm(admin, "End now")
    await admin.shows(CONFLICT)
    admin.allow_failed_requests("412")
    assert [wait["kind"] for wait in (await scene.get(f"executions/{run}"))["waiting_for"]] == [
        "sleep"
    ]
    assert not (await scene.get(f"executions/{run}"))["due"]


async def test_second_person_does_not_approve_the_next_stage(admin, scene):
    run = await scene.receiving()
    await admin.go(f"executions/{run}")
    await admin.click("Send message")
    await admin.page.get_by_label("Value").fill('"by ann"')
    await scene.post("messages", execution_id=run, name="approval", value="by bob")
    await scene.wait(await scene.claim(), "stage 2", kind="receive", message="approval")
    await confirm(admin, "Send")
    await admin.shows(re.compile("was receive stage 1 .* is now receive stage 2"))
    admin.allow_failed_requests("412")
    assert not (await scene.get(f"executions/{run}"))["due"]
    await expect(admin.page.get_by_label("Value")).to_have_value('"by ann"')
    await confirm(admin, "Send")
    await admin.shows("Sent the message.")


async def test_pause_does_not_replace_that_of_a_colleague(admin, scene):
    job = await scene.schedule()
    await admin.go(f"schedules/{job}")
    await admin.click(f"Pause schedule {scene.name}")
    await admin.page.get_by_label("Until").fill("2040-01-01T00:00")
    await scene.post(f"jobs/{job}/pause", reason="incident")
    await confirm(admin, "Pause")
    await admin.shows("Reason: was none, is now incident")
    admin.allow_failed_requests("412")
    assert (await scene.get(f"jobs/{job}"))["timetable"]["resumes_at"] is None


@pytest.mark.parametrize("verb", ["Pause", "Resume"])
async def test_repeat_of_a_colleagues_pause_or_resume_claims_no_success(admin, scene, verb):
    job = await (scene.schedule() if verb == "Pause" else scene.paused_schedule())
    await admin.go(f"schedules/{job}")
    await admin.click(f"{verb} schedule {scene.name}")
    await scene.post(f"jobs/{job}/{verb.lower()}")
    await confirm(admin, verb)
    await admin.shows(CONFLICT)
    admin.allow_failed_requests("412")
    await confirm(admin, verb)
    await warns(admin, f"Nothing was changed: {scene.name} was already {verb.lower()}d.")


async def test_limit_editor_without_a_change_claims_no_success(admin, scene):
    await scene.limit()
    await admin.go(f"limits/{scene.name}")
    await admin.click(f"Edit limit {scene.name}")
    await confirm(admin, "Save")
    await warns(admin, "Nothing was changed.")


async def test_rule_editor_keeps_a_colleagues_edit_and_deletion(admin, scene):
    async def stored():
        rules = (await scene.get("notification-rules"))["rules"]
        return [(x["job"]["task"], x["group_ms"]) for x in rules if x["name"] == scene.name]

    await scene.rule()
    await admin.go("notifications")
    await admin.click(f"Edit rule {scene.name}")
    await admin.page.get_by_label("Task", exact=True).fill("call")
    await scene.rule(group_ms=7_200_000)
    await confirm(admin, "Save")
    await admin.shows("Group events for: was 1 min, is now 2 h")
    await expect(admin.page.get_by_label("Task", exact=True)).to_have_value("call")
    await confirm(admin, "Save")
    await admin.shows("Saved rule")
    assert await stored() == [("call", 7_200_000)]

    await admin.click(f"Edit rule {scene.name}")
    await admin.shows(f"Edit rule {scene.name}")
    await scene.call("DELETE", f"notification-rules/{scene.name}")
    await confirm(admin, "Save")
    await admin.shows("has been deleted")
    admin.allow_failed_requests("412")
    assert await stored() == []


async def test_conflict_in_the_schedule_editor_keeps_both_changes(admin, scene):
    job = await scene.schedule()
    await admin.go(f"schedules/{job}")
    await admin.click("Edit schedule")
    await admin.page.get_by_label("Jitter", exact=True).fill("5")
    await admin.page.get_by_label("If a run is still active").select_option("skip")
    theirs = {"type": "cron", "expression": "0 6 1 1 *", "jitter_ms": 120_000}
    await scene.call("PATCH", f"jobs/{job}", {"schedule": theirs})
    await confirm(admin, "Save")
    await admin.shows("Expression: was 0 0 1 1 *, is now 0 6 1 1 *")
    admin.allow_failed_requests("412")
    assert await admin.serious_findings() == []
    await confirm(admin, "Save")
    await admin.shows("Saved schedule")
    saved = (await scene.get(f"jobs/{job}"))["schedule"]
    assert (saved["expression"], saved["jitter_ms"], saved["overlap"]) == (
        "0 6 1 1 *",
        5_000,
        "skip",
    )


async def test_conflict_in_the_queue_editor_keeps_both_changes(admin, scene):
    await scene.queue()
    await admin.go(f"queues/{scene.name}")
    await admin.click(f"Edit queue {scene.name}")
    await admin.page.get_by_label("Running per concurrency key").fill("2")
    await scene.call("PATCH", f"queues/{scene.name}", {"max_concurrency": 9})
    await confirm(admin, "Save")
    await admin.shows("Running at once: was 5, is now 9")
    admin.allow_failed_requests("412")
    await confirm(admin, "Save")
    await admin.shows("Saved the limits")
    saved = await scene.get(f"queues/{scene.name}")
    assert (saved["max_concurrency"], saved["max_concurrency_per_key"]) == (9, 2)


async def test_newest_payload_of_a_debounce_key_runs_last_across_pages(admin, scene):
    def debounced(key):
        return {"debounce": {"key": key, "delay_ms": 1}}

    await kill(scene, 1, payload="older", **debounced("k"))
    await kill(scene, 1_098)
    await kill(scene, 1, payload="newer", **debounced("k"))
    await admin.go(f"dead?queue={scene.name}")
    await admin.click("Retry all")
    await confirm(admin, "Retry 1,100 dead letters")
    await admin.shows("Retried 1,100 dead letters.")
    ran = []
    while (await scene.get(f"queues/{scene.name}"))["scheduled"]:
        leases = await claim_many(scene, 1)
        ran += [lease["payload"] for lease in leases if lease.get("payload")]
        items = [{"execution_id": x["execution_id"], "token": x["token"]} for x in leases]
        await scene.post("executions/complete", items=items)
    assert ran[-1] == "newer"


async def test_workflow_confirmations_list_what_runs_again(admin, scene):
    steps = {"render": {}, "clean-up": {"after": ["render"], "when": "always"}}
    steps = {name: step | {"queue": scene.name} for name, step in steps.items()}
    workflow = (await scene.post("workflows", steps=steps))["workflow_id"]
    await scene.wait(await scene.claim(), "nap", kind="sleep", delay_ms=DAY_MS)
    await admin.go(f"workflows/{workflow}")
    await admin.click("Cancel workflow")
    await admin.shows("These steps have begun: render.")
    await confirm(admin, "Cancel workflow")
    await admin.shows("Cancelled the workflow.")
    while (await scene.get(f"workflows/{workflow}"))["state"] == "running":
        await scene.report("complete", await scene.claim())
    await admin.click("Retry workflow")
    await admin.shows("Succeeded, but will run again: clean-up")
    await admin.shows("keep their checkpoints: render")
    assert (await scene.get(f"workflows/{workflow}"))["retries"] == 0
    assert await admin.serious_findings() == []


async def test_background_tab_says_that_its_data_is_old_when_the_majority_is_lost(
    open_tab, tmp_path
):
    async with RealCluster.in_directory(tmp_path) as cluster:
        await cluster.caught_up()
        tab = await open_tab(cluster.url("a"), ON_CALL.secret)
        await tab.go("queues")
        await tab.idle()
        await tab.page.evaluate(SET_HIDDEN, True)
        for name in "bc":
            await cluster.kill(name)
        async with ON_CALL.session() as http:
            while (await http.get(f"{cluster.url('a')}/v1/queues")).ok:  # noqa: ASYNC110
                await asyncio.sleep(0.2)
        await tab.page.evaluate(SET_HIDDEN, False)
        await tab.shows("This data is old.")
        await cluster.start_node("b")
        await expect(tab.page.get_by_text("This data is old.")).to_have_count(0)
        await tab.page.goto("about:blank")
    tab.allow_failed_requests("503")


async def test_extended_list_says_that_it_no_longer_updates(admin, scene):
    await submit_many(scene, 60)
    await admin.go(f"executions?queue={scene.name}&state=unfinished")
    await admin.click("Show more")
    await admin.shows("This list no longer updates.")
    await admin.click("Search again")
    await expect(admin.page.get_by_text("This list no longer updates.")).to_have_count(0)
    await admin.click("Select all rows")
    await admin.click("Cancel…")
    await confirm(admin, "Cancel 50 executions")
    await admin.shows("50 selected rows")


async def test_extended_list_has_both_a_skipped_run_and_its_backfill(admin, scene):
    async def runs(state):
        page = await scene.get(f"history/executions?queue={scene.name}&state={state}&limit=1000")
        return page["executions"]

    every = {"type": "every", "interval_ms": 100, "overlap": "skip"}
    body = {"queue": scene.name, "schedule": every}
    job = (await scene.call("PUT", f"jobs/by-name/{scene.name}", body))["job_id"]
    first = await scene.claim()
    while not (skipped := await runs("skipped")):  # noqa: ASYNC110
        await asyncio.sleep(0.05)
    await scene.post(f"jobs/{job}/pause")
    await scene.report("complete", first)
    # A page of other jobs lies between the two runs.
    await kill(scene, 50)
    missed = skipped[0]["nominal_at"]
    await scene.post(f"jobs/{job}/backfill", start=missed, until=missed)
    run = await scene.report("complete", await scene.claim())
    assert run == skipped[0]["execution_id"]

    await admin.go(f"executions?queue={scene.name}&state=finished")
    await admin.click("Show more")
    rows = admin.page.get_by_role("row").filter(has_text=run)
    await expect(rows).to_contain_text(["succeeded", "skipped"], ignore_case=True)


@pytest.mark.parametrize(
    ("options", "report"),
    [
        ('{"idempotency_key": "NAME"}', "was submitted with this key"),
        ('{"debounce": {"key": "NAME", "delay_ms": 600000}}', "merged into debounced job"),
    ],
)
async def test_run_a_task_says_if_there_is_no_new_job(admin, scene, options, report):
    for _ in range(2):
        await admin.go("executions")
        await admin.page.reload()
        await admin.click("Run a task")
        dialog = admin.page.get_by_role("dialog")
        await dialog.get_by_label("Task", exact=True).fill(scene.name)
        await dialog.get_by_label("Queue", exact=True).fill(scene.name)
        await dialog.get_by_text("Options", exact=True).click()
        await dialog.get_by_label("Job options").fill(options.replace("NAME", scene.name))
        await confirm(admin, "Submit job")
        await expect(dialog).to_have_count(0)
    await warns(admin, report)
    assert len(await scene.executions()) == 1


async def test_limits_and_backfills_claim_no_success_that_they_lack(admin, scene):
    await scene.limit(paused=True)
    await scene.limit(key="acme", paused=True)
    await admin.go(f"limits/{scene.name}?key=acme")
    await admin.click(f"Resume key acme of limit {scene.name}")
    await warns(admin, "the whole limit is paused")
    await admin.click(f"Hold limit {scene.name}")
    await admin.page.get_by_label("Start nothing for", exact=True).fill("0")
    await confirm(admin, "Hold")
    await expect(admin.page.get_by_role("dialog").locator(".bad")).to_be_visible()
    await admin.go(f"schedules/{await scene.schedule()}")
    await admin.click("Backfill")
    await admin.page.get_by_label("From").fill("2020-06-01")
    await admin.page.get_by_label("Until").fill("2020-06-02")
    await confirm(admin, "Backfill")
    await warns(admin, "Started nothing.")


async def test_only_an_admin_is_offered_to_edit_a_command(open_tab, cluster, scene):
    async def schedule(name, **fields):
        body = {"queue": scene.name, "schedule": {"type": "every", "interval_ms": DAY_MS}} | fields
        return (await scene.call("PUT", f"jobs/by-name/{scene.name}-{name}", body))["job_id"]

    async def buttons(tab, job):
        await tab.go(f"schedules/{job}")
        return set(await tab.page.locator("main button").all_inner_texts())

    plain = await schedule("plain")
    command = await schedule("command", payload={"task": "timeball.command", "args": {}})
    developer = await open_tab(cluster.urls[0], DEVELOPER.secret)
    assert await buttons(developer, plain) - await buttons(developer, command) == {"Edit"}


@pytest.mark.parametrize("remember", [True, False])
async def test_signing_out_ends_the_session_in_every_tab(open_tab, cluster, scene, remember):
    await scene.queue()
    first = await open_tab(cluster.urls[0])
    await first.page.get_by_label("Remember on this device").set_checked(remember)
    await first.sign_in(ADMIN.secret)
    await first.button("Sign out").wait_for()
    second = type(first)(await first.page.context.new_page(), first.base)
    await second.page.goto(f"{second.base}/ui/#/queues/{scene.name}")
    if not remember:
        await second.sign_in(ADMIN.secret)
    await second.click(f"Edit queue {scene.name}")
    await first.click("Sign out")
    await expect(second.page.get_by_label("API key")).to_be_visible()
    assert scene.name not in await second.page.content() + second.page.url
    await second.page.reload()
    await expect(second.page.get_by_label("API key")).to_be_visible()


@pytest.mark.parametrize("is_response_late", [False, True])
async def test_next_session_does_not_see_the_new_key_of_the_last(
    open_tab, cluster, scene, is_response_late
):
    own = await scene.post("apikeys", name=scene.name, roles=["admin"])
    tab = await open_tab(cluster.urls[0], own["key"])
    await tab.go("cluster")
    held = asyncio.Queue()

    async def hold(route):
        await held.put((route, await route.fetch()))

    await tab.page.route(re.compile("/v1/apikeys$"), hold)
    await tab.click("Create key")
    await tab.page.get_by_label("Name", exact=True).fill(f"{scene.name}-new")
    await confirm(tab, "Create")
    route, response = await held.get()
    secret = (await response.json())["key"]
    if not is_response_late:
        await route.fulfill(response=response)
        await tab.shows(secret)
    await scene.post(f"apikeys/{scene.name}/revoke")
    await tab.shows("has been revoked")
    await tab.sign_in(ON_CALL.secret)
    await tab.button("Sign out").wait_for()
    if is_response_late:
        await route.fulfill(response=response)
    await tab.idle()
    assert secret not in await tab.page.content()
    await expect(tab.page.get_by_role("dialog")).to_have_count(0)
    tab.allow_failed_requests("401")
