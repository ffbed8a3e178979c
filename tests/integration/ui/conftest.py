"""A browser, and three nodes with TLS and API keys. Every page is watched for errors."""

import re
from contextlib import asynccontextmanager
from pathlib import Path

import pytest_asyncio
from playwright.async_api import expect

from support.api_keys import ADMIN
from support.real_clusters import RealCluster
from support.ui_actions import Scene
from timeball.bench.ui.browser import chromium, until_loaded

AXE = Path(__file__).parents[3] / "node_modules" / "axe-core" / "axe.min.js"
TIMEOUT_MS = 30_000

expect.set_options(timeout=TIMEOUT_MS)


class Tab:
    """One page of the UI. `problems` collects console errors, dialogs and outside requests."""

    def __init__(self, page, base):
        self.page, self.base = page, base
        self.problems = []
        self.requests = []
        self._pending = set()
        page.on("console", self._on_console)
        page.on("pageerror", lambda error: self.problems.append(f"exception: {error}"))
        page.on("dialog", lambda dialog: self.problems.append(f"dialog: {dialog.message}"))
        page.on("request", self._on_request)
        page.on("requestfinished", lambda request: self._pending.discard(request))
        page.on("requestfailed", lambda request: self._pending.discard(request))
        page.on("domcontentloaded", lambda _: self._pending.clear())

    def _on_console(self, message):
        if message.type == "error":
            self.problems.append(f"console: {message.text} ({message.location['url']})")

    def _on_request(self, request):
        self.requests.append(request.url)
        self._pending.add(request)
        if not request.url.startswith(f"{self.base}/"):
            self.problems.append(f"outside request: {request.url}")

    def allow_failed_requests(self, pattern):
        """Chromium logs every response with an error status, even one that the page handles."""
        expected = re.compile(f"console: Failed to load resource: .*({pattern})")
        self.problems[:] = [each for each in self.problems if not expected.match(each)]

    async def sign_in(self, key):
        await self.page.get_by_label("API key").fill(key)
        await self.click("Sign in")

    async def go(self, route):
        await self.page.goto(f"{self.base}/ui/#/{route}")
        await self.page.evaluate("new Promise(requestAnimationFrame)")
        await until_loaded(self.page)

    async def idle(self):
        """Wait until the page has its responses, and they have led to no further request."""
        sent = None
        while self._pending or sent != len(self.requests):
            sent = len(self.requests)
            await self.page.evaluate("new Promise((resolve) => setTimeout(resolve, 50))")

    def button(self, name):
        return self.page.get_by_role("button", name=name, exact=True)

    async def click(self, name):
        await self.button(name).click()

    async def shows(self, text):
        await expect(self.page.get_by_text(text).first).to_be_attached()

    async def serious_findings(self):
        """Return the serious and critical accessibility violations of what is shown now."""
        assert AXE.exists(), "axe-core is not installed: run `make node_modules`"
        if not await self.page.evaluate("'axe' in window"):
            await self.page.evaluate(AXE.read_text("utf-8") + ";0")
        options = {"resultTypes": ["violations"], "preload": False}
        run = "async (options) => (await axe.run(options)).violations"
        return [
            f"{self.page.url}: {violation['id']}: {node['html'][:150]}: {node['failureSummary']}"
            for violation in await self.page.evaluate(run, options)
            if violation["impact"] in ("serious", "critical")
            for node in violation["nodes"][:2]
        ]


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def browser():
    async with chromium() as browser:
        yield browser


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def cluster(tmp_path_factory):
    async with RealCluster.in_directory(tmp_path_factory.mktemp("ui")) as cluster:
        yield cluster


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def client(cluster):
    async with ADMIN.client(cluster.urls) as client:
        yield client


@pytest_asyncio.fixture(loop_scope="session")
async def scene(cluster):
    async with ADMIN.session() as http:
        yield Scene(cluster, http)


@asynccontextmanager
async def tab_opener(browser):
    tabs = []

    async def open_tab(base, key=None, **options):
        context = await browser.new_context(ignore_https_errors=True, timezone_id="UTC", **options)
        context.set_default_timeout(TIMEOUT_MS)
        tabs.append(tab := Tab(await context.new_page(), base))
        await tab.page.goto(f"{base}/")
        if key is not None:
            await tab.sign_in(key)
            await tab.button("Sign out").or_(tab.button("Menu")).first.wait_for(state="attached")
        return tab

    yield open_tab
    problems = [problem for tab in tabs for problem in tab.problems]
    for tab in tabs:
        await tab.page.context.close()
    assert problems == []


@pytest_asyncio.fixture(loop_scope="session")
async def open_tab(browser):
    """Opens a base URL in a new browser profile. The test fails if the page has a problem."""
    async with tab_opener(browser) as open_tab:
        yield open_tab


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def lasting_tabs(browser):
    """Like `open_tab`, for tabs that the tests of a module share."""
    async with tab_opener(browser) as open_tab:
        yield open_tab


@pytest_asyncio.fixture(loop_scope="session")
async def admin(open_tab, cluster):
    return await open_tab(cluster.urls[0], cluster.api_key)
