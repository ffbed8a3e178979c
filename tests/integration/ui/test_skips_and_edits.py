"""A schedule's page skips a run once, undoes that, and shows the warnings of an edit."""

import pytest

from timeball.client import Cron

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def test_skip_is_made_once_moves_with_a_warning_and_is_undone(admin, client):
    job = await client.put_job("parcels", queue="reports", schedule=Cron("0 9 29 2 *"))
    await admin.go("schedules/parcels")
    await admin.click("Skip next run")
    await client.skip(job.job_id, job.next_fires[0])  # a colleague is faster
    await admin.click("Skip")
    await admin.shows("That run was skipped already.")
    await admin.shows("It skips 1 run:")

    await admin.click("Edit schedule")
    await admin.page.get_by_label("Expression").fill("0 9 28 2 *")
    await admin.click("Save")
    await admin.shows("keeps its skips, which now leave out")
    assert await admin.serious_findings() == []

    await admin.click("Undo skips")
    await admin.click("Undo 1 skip")
    await admin.shows("parcels no longer skips a run.")
    assert (await client.job(job.job_id, consistency="strong")).timetable.skips == 0
