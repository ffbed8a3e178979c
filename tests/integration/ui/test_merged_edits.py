"""A conflict shows what differs and loses nobody's change, and a form does what a user expects."""

import asyncio
import json
import re
from datetime import date
from typing import Any

import pytest
import pytest_asyncio
from playwright.async_api import expect

from support.real_clusters import RealCluster
from timeball.client import Cron, DatesExcluded, Worker, task
from timeball.client.messages import MAIL_TASK, TaskDeclarations
from timeball.client.tasks.declarations import task_declarations

pytestmark = pytest.mark.asyncio(loop_scope="session")

ADDRESSES = [f"colleague-{number}@example.com" for number in range(30)]
DAYS = [f"2040-12-{day:02}" for day in range(1, 17)]
BIG = 2**63 + 1


@task(name="digest", queue="digests", sensitive=["pin", "token"])
def digest(to: list[str], pin: str = "", token: str = "", subject: str = ""): ...


@task(name="report", queue="reports", tenant="org")
async def report(org: str | None = None, day: Any = None) -> str:
    return repr(day)


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def cluster(tmp_path_factory):
    async with RealCluster.in_directory(tmp_path_factory.mktemp("merge"), names=("a",)) as cluster:
        yield cluster


@pytest_asyncio.fixture(loop_scope="session")
async def tab(admin, client):
    await client.declare_tasks(TaskDeclarations(tuple(task_declarations([digest, report]))))
    yield admin
    admin.allow_failed_requests("412")


def control(tab, label):
    return tab.page.get_by_role("dialog").get_by_label(label, exact=True)


async def confirm(tab, name):
    await tab.page.get_by_role("dialog").get_by_role("button", name=name, exact=True).click()


async def conflict(tab):
    """Save, and return the changes that the dialog then lists."""
    await confirm(tab, "Save")
    await expect(tab.page.locator(".changes")).to_be_visible()
    assert await tab.serious_findings() == []
    return await tab.page.locator(".changes li").all_inner_texts()


async def save(tab):
    await confirm(tab, "Save")
    await expect(tab.page.get_by_role("dialog")).to_have_count(0)


async def edit_arguments(tab, client, name, payload, queue="digests"):
    job = await client.put_job(name, queue=queue, schedule=Cron("0 0 1 1 *"), payload=payload)
    await tab.go(f"schedules/{job.job_id}")
    await tab.click("Edit arguments")
    await tab.shows("Runs that have started keep their arguments.")
    return job.job_id


async def payload_of(client, job):
    return (await client.job(job, show_sensitive=True)).payload


async def test_edits_of_a_long_list_merge_through_two_conflicts(tab, client, scene):
    job = await edit_arguments(tab, client, scene.name, digest.envelope(ADDRESSES))
    await control(tab, "to").fill(json.dumps([*ADDRESSES[1:], "mine"]))
    await scene.call("PATCH", f"jobs/{job}", {"args": {"to": [*ADDRESSES, "theirs"]}})
    assert await conflict(tab) == ['Arguments, at to: added "theirs"']
    await scene.call("PATCH", f"jobs/{job}", {"args": {"to": ADDRESSES}})
    await confirm(tab, "Save")
    await tab.shows('Arguments, at to: removed "theirs"')
    await save(tab)
    assert (await payload_of(client, job))["args"] == {"to": [*ADDRESSES[1:], "mine"]}


async def test_edits_of_other_keys_of_a_payload_merge_with_exact_numbers(tab, client, scene):
    payload = {"z": {"id": BIG, "10": 1.0, "2": 0, "size": 1}, "a": 1, "old": 1}
    job = await edit_arguments(tab, client, scene.name, payload, queue=scene.name)
    mine = {"z": payload["z"] | {"size": 2}, "a": 1, "old": 1, "new": BIG + 2}
    await control(tab, "Arguments").fill(json.dumps(mine))
    theirs = {"args": {"z": payload["z"] | {"id": BIG + 1}, "a": 2}, "remove": ["old"]}
    await scene.call("PATCH", f"jobs/{job}", theirs)
    assert await conflict(tab) == [
        f"Arguments, at z.id: was {BIG}, is now {BIG + 1}",
        "Arguments, at a: was 1, is now 2",
        "Arguments, at old: was 1, is now none",
    ]
    await save(tab)
    merged = {"z": {"id": BIG + 1, "10": 1.0, "2": 0, "size": 2}, "a": 2, "new": BIG + 2}
    assert json.dumps(await payload_of(client, job)) == json.dumps(merged)


@pytest.mark.parametrize("own_pin", ["", "3333"])
async def test_conflict_names_the_sensitive_argument_that_changed(tab, client, scene, own_pin):
    long = "Dear all, " * 40
    payload = digest.envelope([], pin="1111", token="kept", subject=f"{long}Monday")
    job = await edit_arguments(tab, client, scene.name, payload)
    await control(tab, "to").fill('["mine"]')
    await control(tab, "pin").fill(own_pin)
    await scene.call("PATCH", f"jobs/{job}", {"args": {"pin": "2222", "subject": f"{long}Friday"}})
    subject, pin = await conflict(tab)
    assert re.fullmatch("Arguments, at subject: was ….*Monday., is now ….*Friday.", subject)
    assert pin == "Sensitive argument pin: has a new value, which stays unless you have entered one"
    await save(tab)
    args = (await payload_of(client, job))["args"]
    assert (args["to"], args["pin"], args["token"]) == (["mine"], own_pin or "2222", "kept")


async def test_excluded_days_merge_and_an_undone_edit_is_none(tab, client, scene):
    def schedule(days, expression="0 0 1 1 *", **options):
        return Cron(expression, exclude=(DatesExcluded(tuple(days)),), **options)

    job = (await client.put_job(scene.name, schedule=schedule(DAYS))).job_id
    await tab.go(f"schedules/{job}")
    await tab.click("Edit schedule")
    await control(tab, "Excluded days").fill("\n".join([*DAYS[1:], "2040-12-24"]))
    for expression in ("0 9 1 1 *", "0 0 1 1 *"):
        await control(tab, "Expression").fill(expression)
    await control(tab, "Jitter").fill("5")
    theirs = schedule([*DAYS, "2040-12-17"], "0 6 1 1 *", jitter_ms=61_500)
    await client.update_job(job, schedule=theirs)
    assert sorted(await conflict(tab)) == [
        'Excluded days: added "2040-12-17"',
        "Expression: was 0 0 1 1 *, is now 0 6 1 1 *",
        "Jitter: was 0 ms, is now 61,500 ms",
    ]
    await tab.shows("Check what you have both changed: Jitter.")
    await save(tab)
    saved = (await scene.get(f"jobs/{job}"))["schedule"]
    assert saved["exclude"][0]["dates"] == ["2040-12-02/2040-12-17", "2040-12-24"]
    assert (saved["expression"], saved["jitter_ms"]) == ("0 6 1 1 *", 5_000)


@pytest.mark.parametrize("kind", ["queue", "limit"])
async def test_burst_is_listed_and_survives_an_edit_of_the_rate(tab, scene, kind):
    target = f"{kind}s/{scene.name}"
    rate = {"executions": 5, "per_ms": 1_000}
    await scene.call("PATCH", target, {"rate_limit": rate | {"burst": 10}})
    await tab.go(target)
    await tab.click(f"Edit {kind} {scene.name}")
    await control(tab, "Rate limit").fill("7")
    await scene.call("PATCH", target, {"rate_limit": rate | {"burst": 20}})
    assert await conflict(tab) == ["Rate limit: was 5 per s, burst 10, is now 5 per s, burst 20"]
    await save(tab)
    await tab.go(f"{kind}s")
    await tab.shows("7 per s, burst 20")


async def test_lists_of_a_rule_merge_and_input_without_a_field_is_named(tab, scene):
    async def put(queues, to):
        job = {"task": MAIL_TASK, "args": {"to": to}}
        await scene.rule(condition={"kind": "job_died", "queues": queues}, job=job)

    await put(["a"], ADDRESSES[:9])
    await tab.go("notifications")
    await tab.click(f"Edit rule {scene.name}")
    await control(tab, "Queues").fill("a, mine")
    await control(tab, "To").fill(", ".join(ADDRESSES[1:9]))
    await put(["a", "theirs"], ADDRESSES[:10])
    assert await conflict(tab) == [
        'Queues: added "theirs"',
        f'Arguments, at to: added "{ADDRESSES[9]}"',
    ]
    await save(tab)
    [rule] = (await scene.get("notification-rules"))["rules"]
    assert sorted(rule["condition"]["queues"]) == ["a", "mine", "theirs"]
    assert rule["job"]["args"] == {"to": ADDRESSES[1:10]}

    await tab.click(f"Edit rule {scene.name}")
    await control(tab, "To").fill(ADDRESSES[0])
    await scene.rule()
    await conflict(tab)
    await tab.shows("This input of yours no longer applies: To.")


@pytest.mark.parametrize(
    ("label", "text", "tenant", "day"),
    [
        ("org", "", None, date(2040, 1, 2)),
        ("day", '"yesterday"', "acme", "yesterday"),
        ("day", '"2040-01-03"', "acme", date(2040, 1, 3)),
    ],
)
async def test_rerun_treats_an_edited_argument_as_a_new_job_does(
    tab, client, *, label, text, tenant, day
):
    async with Worker(client, tasks=[report]):
        job = await report.submit(client, "acme", date(2040, 1, 2))
        await job.result()
        await tab.go(f"executions/{job.id}")
        await tab.click("Rerun")
        await control(tab, label).fill(text)
        await confirm(tab, "Submit job")
        await tab.shows("Submitted a new job.")
        copy = await client.wait(tab.page.url.rpartition("/")[2])
    assert (copy.tenant, copy.result) == (tenant, repr(day))


async def test_pause_and_drain_ask_before_they_end_each_other(tab, scene):
    await scene.draining_queue()
    await tab.go(f"queues/{scene.name}")
    for verb, says, state in (
        ("Pause", "This ends the drain: the queue will accept new jobs again", "paused"),
        ("Drain", "This ends the pause", "draining"),
    ):
        await tab.click(f"{verb} queue {scene.name}")
        await expect(tab.page.get_by_role("dialog")).to_contain_text(says)
        assert (await scene.get(f"queues/{scene.name}"))["state"] != state
        assert await tab.serious_findings() == []
        await confirm(tab, verb)
        await expect(tab.page.locator("main .badge").filter(has_text=state).first).to_be_visible()


@pytest.mark.parametrize(
    ("name", "then", "steady"),
    [
        ("unknown", "No earlier job shows", ["Submit job", "Options", "Send or start"]),
        ("digest", "subject", ["Submit job"]),
    ],
)
async def test_lookup_of_a_task_moves_no_control_of_its_form(tab, name, then, steady):
    await tab.go("executions")
    await tab.click("Run a task")
    dialog = tab.page.get_by_role("dialog")
    held = asyncio.Queue()
    await tab.page.route(re.compile(r"/v1/tasks\?task="), held.put, times=1)
    await control(tab, "Task").fill(name)
    lookup = await held.get()

    async def places():
        return [await dialog.get_by_text(one, exact=True).bounding_box() for one in steady]

    before = await places()
    await lookup.continue_()
    await expect(dialog).to_contain_text(then)
    assert await places() == before
    assert await tab.serious_findings() == []
