"""Each action of the UI meets a double click, a colleague, a lost response and lesser roles."""

import asyncio
import json
import re
import time
import uuid
from contextlib import asynccontextmanager

import pytest
import pytest_asyncio
from playwright.async_api import expect

from support.api_keys import ADMIN, DEVELOPER, ON_CALL, READER
from support.real_clusters import RealCluster
from support.ui_actions import ACTIONS, Scene

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400), pytest.mark.asyncio(loop_scope="session")]

REQUEST_ID = "timeball-request-id"
CLEAR_MESSAGES = """async () => {
  const main = document.querySelector("script[type=module]").src;
  const { endedSessions } = await import(new URL("lib/api.js", main));
  endedSessions.set(endedSessions.value + 1);
}"""
"""A reload would do too, but takes most of a second."""
CLICK_TWICE = """async (button) => {
  button.scrollIntoView({ block: "center" });
  const { x, y, width, height } = button.getBoundingClientRect();
  button.click();
  await new Promise((resolve) => setTimeout(resolve, 400));
  document.elementFromPoint(x + width / 2, y + height / 2).closest("button")?.click();
}"""
"""The page times the clicks itself, so that a busy machine cannot stretch the pause."""
AFTER_TYPING = "new Promise((done) => requestAnimationFrame(() => setTimeout(done, 500)))"
"""Fires after a form's own timer, whose lookup may move its button away from under a click."""
IN_CI = ("queues/controls: Edit", "executions/controls: End sleep")


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("actions")
    async with RealCluster.in_directory(directory, names=("a",)) as cluster:
        yield cluster


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def two_tabs(lasting_tabs, cluster):
    """Tabs by the secret of their API key. The admin's is the last."""
    return {key: await lasting_tabs(cluster.urls[0], key) for key in (READER.secret, ADMIN.secret)}


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def tabs(lasting_tabs, two_tabs, cluster, client):
    limited = await client.create_api_key("team", ["admin"], queues=["ui-*"], limits=["ui-*"])
    keys = DEVELOPER.secret, ON_CALL.secret, limited.key
    return {key: await lasting_tabs(cluster.urls[0], key) for key in keys} | two_tabs


def is_write(request):
    return request.method != "GET" and not request.url.endswith("/preview")


class Play:
    """One action, in a scene of its own."""

    def __init__(self, action, scene, subject):
        self.action = action
        self.scene = scene
        self.subject = subject
        *self.opening, self.last = self.text(action.clicks).split(" > ")

    def text(self, template):
        return template.format(n=self.scene.name, id=self.subject)

    async def is_offered(self, tab):
        await tab.go(self.text(self.action.page))
        await tab.idle()
        names = [*self.opening, self.last]
        if names[0] == "Select all rows" and await tab.button(names[0]).count():
            await tab.click(names.pop(0))
        is_offered = await tab.button(names[0]).count() > 0
        await tab.go("nowhere")
        return is_offered

    async def prepare(self, tab):
        """Do all but the last click, and return its button."""
        await tab.go("nowhere")
        await tab.page.evaluate(CLEAR_MESSAGES)
        await tab.go(self.text(self.action.page))
        for name in self.opening:
            await tab.click(name)
        dialog = tab.page.get_by_role("dialog")
        for label, value in self.action.fill.items():
            await dialog.get_by_label(label, exact=True).fill(self.text(value))
        if self.action.fill:
            await tab.page.evaluate(AFTER_TYPING)
        await tab.idle()
        parent = dialog if self.opening else tab.page
        return parent.get_by_role("button", name=self.last, exact=True)

    @asynccontextmanager
    async def once(self, tab, says):
        """Check that the block makes one change, and reports it."""
        request_ids = []

        def note(request):
            if is_write(request):
                request_ids.append(request.headers.get(REQUEST_ID) or uuid.uuid4())

        before = len(await self.scene.executions())
        tab.page.on("request", note)
        try:
            yield
            await tab.shows(self.text(says))
            await tab.idle()
        finally:
            tab.page.remove_listener("request", note)
        assert len(set(request_ids)) == 1
        assert len(await self.scene.executions()) - before == self.action.adds


@asynccontextmanager
async def first_write(tab, handle):
    """Pass the route of the first write in the block to `handle`."""
    handled = asyncio.get_running_loop().create_future()

    async def on_route(route):
        if handled.done() or not is_write(route.request):
            return await route.fallback()
        handled.set_result(asyncio.ensure_future(handle(route)))
        return None

    await tab.page.route("**/v1/**", on_route)
    try:
        yield
        await (await asyncio.wait_for(handled, 30))
    finally:
        await tab.page.unroute("**/v1/**", on_route)


async def double_click(play, tab):
    button = await play.prepare(tab)
    async with play.once(tab, play.action.says):
        if play.opening:
            await button.dblclick(delay=100)  # the dialog may have closed by the second click
        else:
            await button.evaluate(CLICK_TWICE)


async def lost_response(play, tab):
    async def lose(route):
        await route.fetch()
        await route.abort()

    button = await play.prepare(tab)
    async with play.once(tab, play.action.lost or play.action.says), first_write(tab, lose):
        await button.click()


async def colleagues(play, tabs):
    """All who have the button do the same a moment earlier. None of them may lack the role."""
    *others, tab = tabs.values()
    offered = [
        key for key, other in zip(tabs, others, strict=False) if await play.is_offered(other)
    ]
    assert READER.secret not in offered
    statuses = {}

    async def precede(route):
        request = route.request
        body = request.post_data_json
        try:
            for key in [READER.secret, *(offered or [ADMIN.secret])]:
                own = {"authorization": f"Bearer {key}", REQUEST_ID: uuid.uuid4().hex}
                ids = {"message_id": uuid.uuid4().hex} if "message_id" in body else {}
                data = json.dumps(body | ids)
                response = await route.fetch(headers=request.headers | own, post_data=data)
                statuses[key] = response.status
                if response.status == 202:  # a bulk action
                    await play.scene.get(f"bulk/{(await response.json())['bulk_id']}?wait_ms=5000")
        finally:
            await route.continue_()

    button = await play.prepare(tab)
    async with first_write(tab, precede):
        await button.click()
    assert [key for key, status in statuses.items() if status == 403] == [READER.secret]
    assert list(statuses.values())[1] < 300
    await tab.shows(play.text(play.action.second or play.action.says))
    if play.action.second:
        await expect(tab.page.locator(".toasts .good")).to_have_count(0)


async def still_running(route):
    response = await route.fetch()
    await route.fulfill(response=response, json=await response.json() | {"state": "running"})


async def check(action, cluster, tabs):
    tab = tabs[ADMIN.secret]
    if action.seems_running:
        for one in tabs.values():
            await one.page.route(re.compile(r"/v1/bulk/\d+(\?|$)"), still_running)
    async with ADMIN.session() as http:

        async def play():
            scene = Scene(cluster, http)
            return Play(action, scene, await action.arrange(scene))

        await double_click(await play(), tab)
        await lost_response(await play(), tab)
        await colleagues(await play(), tabs)
    await tab.go("nowhere")
    for one in tabs.values():
        await one.page.unroute_all(behavior="wait")
        one.allow_failed_requests("40[349]|412|ERR_FAILED")
        problems, one.problems[:] = list(one.problems), []
        assert problems == []


def cases(actions):
    return pytest.mark.parametrize("action", actions, ids=lambda action: action.source)


@cases([action for action in ACTIONS if action.source in IN_CI])
async def test_common_action_acts_once_on_what_was_seen(action, cluster, two_tabs):
    await check(action, cluster, two_tabs)


@cases(ACTIONS)
async def test_action_acts_once_on_what_was_seen(action, cluster, tabs):
    await check(action, cluster, tabs)


async def test_second_click_spares_the_row_that_moves_under_the_pointer(tmp_path, open_tab):
    async with RealCluster.in_directory(tmp_path, names=("a",)) as cluster, ADMIN.session() as http:
        scene = Scene(cluster, http)
        for name in ("a-1", "a-2", "a-3"):
            await scene.post(f"workers/{name}/terminate")

        async def blocked():
            return [each["name"] for each in (await scene.get("blocked-workers"))["workers"]]

        admin = await open_tab(cluster.urls[0], ADMIN.secret)
        await admin.page.clock.install(time=time.time())
        await admin.page.reload()
        await admin.go("workers")
        first, second, third = (admin.button(f"Unblock worker a-{n}") for n in (1, 2, 3))
        await expect(third).to_be_visible()
        await admin.page.clock.pause_at(time.time() + 60)
        await first.click()
        await expect(first).to_have_count(0)
        await second.click()  # now in the place of the first, and not counted as a double click
        await third.click()
        await expect(third).to_have_count(0)
        assert await blocked() == ["a-2"]
        await admin.page.clock.resume()
        await admin.page.clock.run_for(600)
        await second.click()
        await expect(second).to_have_count(0)
        assert await blocked() == []
        await admin.page.close()  # before its node stops
