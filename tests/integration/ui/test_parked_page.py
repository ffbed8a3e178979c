"""Parked runs in Chromium: the attention list, the run's page, and the remedies for one or many."""

import re

import pytest
from playwright.async_api import expect

from timeball.client import NewJob, messages

pytestmark = pytest.mark.asyncio(loop_scope="session")

CARD = "4111-1111-1111-1111"
PHONE = {"color_scheme": "dark", "viewport": {"width": 390, "height": 800}}
MESSAGE = (
    "shop/orders.py:41: step 'bill' comes before the stored step 'charge'. If a deploy has caused"
    " this, roll it back, or guard the change with run.patched"
)


async def park(cluster, client, queue, *differences):
    """Park one run for each difference. Each has charged, and then received a message."""
    payload = {"task": "shop.order", "args": {"card": CARD}, "sensitive": ["card"]}
    jobs = await client.create_many([NewJob(queue, payload, task="shop.order")] * len(differences))
    for job in jobs:
        await client.send_message(job.execution_id, "paid")
    claim = client.claim(worker="w", queue=queue, max_executions=len(jobs), wait_ms=5_000)
    leases = sorted((await claim).executions, key=lambda one: int(one.job_id))
    for lease, difference in zip(leases, differences, strict=True):
        hold = lease.execution_id, lease.token
        await client.write_checkpoints(
            [
                messages.CheckpointWrite(*hold, "charge", value="ch_1"),
                messages.CheckpointWrite(*hold, "paid", "receive"),
            ]
        )
        mismatch = messages.Mismatch(
            message=MESSAGE,
            stored="step 'charge'",
            new=f"step 'bill {CARD}'",
            difference=difference,
        )
        await client.suspend([messages.Suspension(*hold, parked=mismatch)])
    await cluster.caught_up()
    return [job.execution_id for job in jobs]


async def are_parked(client, ids):
    return [bool((await client.execution(one, consistency="strong")).parked) for one in ids]


def outcome(tab):
    """The outcome of a bulk action. Messages about earlier actions have the same role."""
    return tab.page.get_by_role("main").get_by_role("status")


async def confirm(tab, name):
    await tab.page.get_by_role("dialog").get_by_role("button", name=name, exact=True).click()


async def test_attention_list_leads_to_a_run_that_shows_both_calls_and_goes_on(
    cluster, client, admin, open_tab
):
    first, second = await park(cluster, client, "one", "d1", "d1")
    await admin.go("")
    await admin.shows("step 'bill ***' in place of step 'charge'")
    await admin.page.get_by_role("link", name="Queue one has parked runs").click()
    await admin.page.locator(f'a[href$="{first}"]').first.click()
    await admin.shows("Stored call")
    await admin.shows("step 'bill ***'")
    assert CARD not in await admin.page.content()
    assert await admin.serious_findings() == []
    phone = await open_tab(cluster.urls[0], cluster.api_key, **PHONE)
    await phone.go(f"executions/{second}")
    await phone.shows("Stored call")
    await admin.click("Go on")
    await confirm(admin, "Go on")
    await admin.shows("a difference was accepted")
    assert await are_parked(client, [first, second]) == [False, True]


async def test_going_on_is_refused_if_the_difference_has_changed_since(cluster, client, admin):
    (run,) = await park(cluster, client, "changed", "d1")
    await admin.go(f"executions/{run}")
    await admin.click("Go on")
    await client.run_now(run)
    (lease,) = (await client.claim(worker="w", queue="changed", wait_ms=5_000)).executions
    other = messages.Mismatch(message=MESSAGE, difference="d2")
    await client.suspend([messages.Suspension(run, lease.token, parked=other)])
    await confirm(admin, "Go on")
    await admin.shows("now parked for another difference")
    admin.allow_failed_requests("409")
    assert await are_parked(client, [run]) == [True]


async def test_runs_that_differ_alike_go_on_together(cluster, client, admin):
    runs = await park(cluster, client, "alike", "d1", "d1", "d2")
    await admin.go(f"executions/{runs[0]}")
    await admin.click("Go on with all like it…")
    await admin.shows("They are parked for another difference")
    await confirm(admin, "Let 2 executions go on")
    await expect(outcome(admin)).to_have_text("2 let go on, 1 left alone")
    assert await are_parked(client, runs) == [False, False, True]


async def test_one_or_many_are_retried_from_a_checkpoint_or_cancelled(cluster, client, admin):
    runs = await park(cluster, client, "many", "d1", "d1", None, None)
    choice = admin.page.get_by_label("Messages that they have received")
    await admin.go(f"executions/{runs[2]}")
    await admin.shows("Stored call")
    await expect(admin.page.get_by_role("button", name=re.compile("^Go on"))).to_have_count(0)
    await admin.click("Retry from charge")
    await confirm(admin, "Discard and retry")
    await admin.shows("it has received a message after a step")
    admin.allow_failed_requests("409")
    await choice.select_option("keep_messages")
    await confirm(admin, "Discard and retry")
    await admin.shows("It will run again.")
    await admin.go(f"executions/{runs[3]}")
    await admin.click("Cancel")
    await confirm(admin, "Cancel job")
    await admin.shows("Cancelled.")
    await admin.go("executions?queue=many&state=parked")
    await admin.click("Retry from checkpoint…")
    await admin.page.get_by_label("Checkpoint", exact=True).fill("charge")
    await admin.shows("2 left alone.")
    await choice.select_option("drop_messages")
    await confirm(admin, "Retry 2 executions")
    await expect(outcome(admin)).to_have_text("2 retried")
    assert await are_parked(client, runs) == [False] * 4
