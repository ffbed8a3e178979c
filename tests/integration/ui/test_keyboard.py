"""The main jobs of a person on call, with key presses alone. No test moves the focus itself."""

import pytest
import pytest_asyncio
from playwright.async_api import expect

from support.api_keys import ADMIN
from support.real_clusters import RealCluster
from support.ui_actions import CONFLICT

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

MAX_TABS = 80
HAS_FOCUS = "(element) => element === document.activeElement"
SHOWS_FOCUS = """(element) => {
  const { x, y, width, height } = element.getBoundingClientRect();
  const label = element.closest("label") ?? element;
  const atFirstLine = document.elementFromPoint(x + width / 2, y + Math.min(height / 2, 10));
  return label.contains(atFirstLine) && getComputedStyle(element).outlineStyle !== "none";
}"""


class Keys:
    """Reaches each control with Tab, and checks that a user can see that it has the focus."""

    def __init__(self, tab):
        self.tab = tab
        self.page = tab.page
        self.dialog = tab.page.get_by_role("dialog")

    async def reach(self, control):
        await expect(control).to_be_enabled()
        for _ in range(MAX_TABS):
            if await control.evaluate(HAS_FOCUS):
                assert await control.evaluate(SHOWS_FOCUS), f"{control} hides its focus"
                return
            await self.page.keyboard.press("Tab")
        pytest.fail(f"Tab does not reach {control}")

    async def press(self, name, role="button"):
        parent = self.dialog if await self.dialog.count() else self.page
        await self.reach(parent.get_by_role(role, name=name, exact=True).first)
        await self.page.keyboard.press("Enter")

    async def open_dialog(self, name):
        await self.press(name)
        await expect(self.dialog).to_be_visible()
        assert await self.tab.serious_findings() == []

    async def type(self, label, text):
        await self.reach(self.page.get_by_label(label, exact=True).last)
        await self.page.keyboard.press("ControlOrMeta+a")
        await self.page.keyboard.type(text)

    async def go(self, key, title):
        await self.page.keyboard.type(f"g{key}")
        await expect(self.page.get_by_role("heading", name=title, level=1)).to_be_visible()
        await self.tab.idle()


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def cluster(tmp_path_factory):
    async with RealCluster.in_directory(tmp_path_factory.mktemp("keys"), names=("a",)) as cluster:
        yield cluster


@pytest_asyncio.fixture(loop_scope="session")
async def keys(open_tab, cluster):
    keys = Keys(await open_tab(cluster.urls[0]))
    await keys.type("API key", ADMIN.secret)
    await keys.page.keyboard.press("Enter")
    await keys.tab.button("Sign out").wait_for()
    return keys


async def test_user_can_find_and_cancel_a_job_and_sign_out(keys, scene):
    run = await scene.due(payload=scene.payload(order=1042))
    await keys.page.keyboard.type("/order=1042\n")
    await keys.press(scene.name, role="link")
    await keys.open_dialog("Cancel")
    await keys.page.keyboard.press("Escape")
    await expect(keys.tab.button("Cancel")).to_be_focused()
    await keys.open_dialog("Cancel")
    await keys.press("Cancel job")
    await keys.tab.shows("Cancelled.")
    assert (await scene.get(f"executions/{run}"))["state"] == "cancelled"
    await keys.press("Sign out")
    await expect(keys.page.get_by_label("API key")).to_be_focused()


async def test_user_can_retry_dead_letters(keys, scene):
    run = await scene.dead()
    await keys.go("d", "Dead letters")
    await keys.open_dialog(f"Retry {scene.name} Boom")
    await keys.press("Retry 1 dead letter")
    await keys.tab.shows("Retried 1 dead letter.")
    assert (await scene.get(f"executions/{run}"))["state"] == "scheduled"


@pytest.mark.parametrize(("kind", "key"), [("queue", "q"), ("tenant", "t")])
async def test_user_can_pause_and_resume_without_losing_the_focus(keys, scene, kind, key):
    await scene.due(tenant=scene.name)
    await keys.go(key, f"{kind.title()}s")
    pause, resume = (keys.tab.button(f"{verb} {kind} {scene.name}") for verb in ("Pause", "Resume"))
    await keys.reach(pause)
    for button, following in ((pause, resume), (resume, pause)):
        await expect(button).to_be_enabled()
        await keys.page.keyboard.press("Enter")
        await expect(following).to_be_focused()


async def test_user_can_edit_a_schedule_through_a_conflict_and_backfill_it(keys, scene):
    job = await scene.schedule()
    await keys.go("s", "Schedules")
    await keys.press(scene.name, role="link")
    await keys.open_dialog("Edit schedule")
    await keys.type("Expression", "0 0 2 1 *")
    theirs = {"type": "cron", "expression": "0 0 1 1 *", "jitter_ms": 5_000}
    await scene.call("PATCH", f"jobs/{job}", {"schedule": theirs})
    await keys.press("Save")
    await keys.tab.shows(CONFLICT)
    keys.tab.allow_failed_requests("412")
    for label in ("Jitter", "Excluded days", "Excluded times"):  # the notice must cover none
        await keys.reach(keys.dialog.get_by_label(label, exact=True))
    await keys.reach(keys.dialog.get_by_role("group", name="Changes"))
    await keys.press("Save")
    await keys.tab.shows("Saved schedule")
    saved = (await scene.get(f"jobs/{job}"))["schedule"]
    assert (saved["expression"], saved["jitter_ms"]) == ("0 0 2 1 *", 5_000)
    await expect(keys.tab.button("Edit schedule")).to_be_focused()

    await keys.open_dialog("Backfill")
    for label, digits in (("From", "01012020"), ("Until", "02022021")):
        await keys.reach(keys.dialog.get_by_label(label, exact=True))
        await keys.page.keyboard.type(digits)
    await keys.tab.shows("This starts 2 runs.")
    await keys.press("Backfill")
    await keys.tab.shows("Started 2 runs.")
    keys.tab.allow_failed_requests("400")  # the count of a year that was half typed


async def test_user_can_run_a_task(keys, scene):
    await keys.go("e", "Executions")
    await keys.open_dialog("Run a task")
    await keys.type("Task", scene.name)
    await keys.type("Queue", scene.name)
    await keys.type("Arguments", '{"order": 7}')
    await keys.press("Submit job")
    await keys.tab.shows("Submitted a new job.")
    [run] = await scene.executions()
    assert (await scene.get(f"jobs/{run['job_id']}"))["payload"]["args"] == {"order": 7}
