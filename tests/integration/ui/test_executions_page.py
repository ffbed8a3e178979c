"""The list of executions with its counts and selections, and the timeline of a durable run."""

import asyncio
import re

import pytest
import pytest_asyncio
from playwright.async_api import expect

from support.real_clusters import RealCluster
from timeball.client import After, Failure, NewJob, Retry
from timeball.client.messages import CheckpointWrite, Success, Suspension

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

MARKUP = "<img src=x onerror=alert(1)>"
LATER_MS = 3_600_000


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def cluster(tmp_path_factory):
    """One node, so that no read lags behind a write."""
    async with RealCluster.in_directory(tmp_path_factory.mktemp("list"), names=("a",)) as cluster:
        yield cluster


async def claim(client, queue, count=1):
    held = []
    while len(held) < count:
        options = {"max_executions": count - len(held), "wait_ms": 20_000, "lease_ms": 300_000}
        held += (await client.claim(worker="w", queue=queue, **options)).executions
    return [(one.execution_id, one.token) for one in held]


async def test_each_state_has_a_count_and_selected_rows_are_acted_on(admin, client):
    page = admin.page
    jobs = [NewJob(queue="mail", payload={"n": n % 2}, retry=Retry(1)) for n in range(123)]
    await client.create_many(jobs)
    held = await claim(client, "mail", 123)
    await client.complete([Success(*hold) for hold in held[:120]])
    await client.fail([Failure(*hold, "KeyError", "boom") for hold in held[120:]])
    await client.create_many([NewJob(queue="mail", schedule=After(delay_ms=LATER_MS))] * 150)
    waiting = [
        (
            await client.create(queue="mail", payload={"n": 7}, schedule=After(delay_ms=LATER_MS))
        ).execution_id
        for _ in range(3)
    ]

    await admin.go("executions")
    counts = page.get_by_role("navigation", name="Counts")
    await expect(counts).to_contain_text(
        re.compile(r"Scheduled 153.*Running 0.*Succeeded 120.*Dead 3", re.S)
    )
    for execution_id in waiting[:2]:
        await page.get_by_label(f"Select {execution_id}").check()
    await expect(admin.button("Retry…")).to_have_count(0)
    assert await admin.serious_findings() == []
    await admin.click("Cancel…")
    await admin.click("Cancel 2 executions")
    for execution_id in waiting[:2]:
        assert (await client.wait(execution_id)).state == "cancelled"
    assert (await client.queue("mail")).scheduled == 151

    await admin.go("executions?q=n%3D7")
    await expect(counts).to_contain_text(re.compile(r"Scheduled 1W.*Cancelled 2", re.S))
    await admin.go("executions?queue=mail")
    await counts.get_by_role("link", name="Dead 3").click()
    await expect(page.get_by_role("checkbox")).to_have_count(3)
    await admin.click("Select all rows")
    await page.get_by_label(f"Select {held[-1][0]}").uncheck()
    await admin.click("Retry…")
    await admin.click("Retry 2 executions")
    assert {hold[0] for hold in await claim(client, "mail", 2)} == {one[0] for one in held[120:122]}


async def test_the_timeline_of_a_durable_run_names_its_steps_and_waits(admin, client):
    retry = Retry(3, initial_ms=300)
    run = (await client.create(queue="orders", retry=retry)).execution_id
    [hold] = await claim(client, "orders")
    await asyncio.sleep(0.3)
    await client.write_checkpoints([CheckpointWrite(*hold, "charge", value=1)])
    await client.write_checkpoints([CheckpointWrite(*hold, "cool off", "sleep", delay_ms=1_000)])
    await client.suspend([Suspension(*hold, ["cool off"])])
    [hold] = await claim(client, "orders")
    await asyncio.sleep(0.2)
    await client.fail([Failure(*hold, "TimeoutError", "no answer")])
    [hold] = await claim(client, "orders")
    await asyncio.sleep(0.3)
    await client.write_checkpoints([CheckpointWrite(*hold, MARKUP, value=2)])
    await client.write_checkpoints([CheckpointWrite(*hold, "approval", "receive")])
    await client.suspend([Suspension(*hold, ["approval"])])

    await admin.go(f"executions/{run}")
    timeline = admin.page.get_by_role("group", name="Timeline of the steps and waits")
    names = ["charge", "cool off sleep", "failed", MARKUP, "approval receive"]
    await expect(timeline.locator(".name")).to_contain_text(names)
    boxes = [await bar.bounding_box() for bar in await timeline.locator("i").all()]
    assert [box["x"] for box in boxes] == sorted(box["x"] for box in boxes)
    assert await admin.serious_findings() == []
