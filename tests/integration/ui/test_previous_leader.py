"""During an upgrade, the UI of an upgraded node works with a leader of the previous release."""

import pytest
import pytest_asyncio

from compatibility.digests.processes import PREVIOUS, extract
from compatibility.upgrades.fleet import NEW, MixedCluster

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400), pytest.mark.asyncio(loop_scope="session")]


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("mixed")
    cluster = MixedCluster.in_directory(directory)
    cluster.code = extract(PREVIOUS, directory / PREVIOUS)
    async with cluster:
        await cluster.replace("a", NEW)
        await cluster.wait_ready()
        assert await cluster.leader() != "a"
        yield cluster


@pytest_asyncio.fixture(loop_scope="session")
async def tab(open_tab, cluster):
    tab = await open_tab(cluster.url("a"))
    yield tab
    tab.allow_failed_requests("412")


async def pause_of(scene, job):
    return (await scene.get(f"jobs/{job}?consistency=strong"))["timetable"]["paused"]


async def test_schedule_can_be_paused_and_resumed(tab, scene):
    job = await scene.schedule()
    await tab.go(f"schedules/{job}")
    for verb in ("Pause", "Resume"):
        await tab.click(f"{verb} schedule {scene.name}")
        await tab.click(verb)
        await tab.shows(f"{verb}d {scene.name}.")
        assert bool(await pause_of(scene, job)) == (verb == "Pause")


async def test_skips_are_undone_and_a_backfill_is_counted(tab, scene):
    job = await scene.skipping_schedule()
    await tab.go(f"schedules/{job}")
    await tab.click("Undo skips")
    await tab.click("Undo 1 skip")
    await tab.shows("no longer skips a run.")
    await tab.click("Backfill")
    await tab.page.get_by_label("Exact times").check()  # whole days need an upgraded leader
    await tab.page.get_by_label("From").fill("2020-01-01T00:00")
    await tab.page.get_by_label("Until").fill("2021-01-01T00:00")
    await tab.shows("This starts 2 runs.")
    await tab.page.get_by_role("dialog").get_by_role("button", name="Backfill").click()
    await tab.shows("Started 2 runs.")


async def test_pause_does_not_replace_that_of_a_colleague(tab, scene):
    job = await scene.schedule()
    await tab.go(f"schedules/{job}")
    await tab.click(f"Pause schedule {scene.name}")
    await tab.page.get_by_label("Until").fill("2040-01-01T00:00")
    await scene.post(f"jobs/{job}/pause", reason="incident")
    await tab.click("Pause")
    await tab.shows("Reason: was none, is now incident")
    assert (await pause_of(scene, job))["reason"] == "incident"
