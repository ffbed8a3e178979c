"""Every page and command gives the node's reason why an execution waits, and its remedy.

Many reasons take minutes or a day to appear, so the table runs on a node in virtual time, which
stands still while the browser and the commands read from that node's HTTP server.
"""

import asyncio
import re
import socket
from contextlib import asynccontextmanager

import pytest
from click.testing import CliRunner
from msgspec.structs import replace
from playwright.async_api import expect

from support import waits
from support.stuck import SECOND, Site
from timeball.client.cli import main
from timeball.client.testing import VirtualCluster
from timeball.cluster.dev import embedded
from timeball.cluster.dispatch.config import PackingSettings
from timeball.cluster.health.wait_causes import Cause
from timeball.cluster.http.server import HttpServer

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

PACK_EARLY = PackingSettings(budget_part=10**15, min_bytes=0, min_line=10, window=40)
CAUSES = {cause.label for cause in Cause}


@pytest.fixture(scope="module")
def port():
    """All nodes have one address, so the browser keeps the UI's files."""
    with socket.create_server(("127.0.0.1", 0)) as bound:
        yield bound


@pytest.fixture(scope="module")
def tabs():
    return []


@pytest.fixture
def standing_still(port, tabs, lasting_tabs):
    @asynccontextmanager
    async def standing_still(site):
        """Stop the time, and yield a tab that shows the node."""
        node = site.node
        server = HttpServer(node.application, "127.0.0.1", 0, wall_clock_ms=node.wall_clock_ms)
        server.bind(port.dup())
        with site.cluster.elsewhere():
            await server.start()
            if not tabs:
                tabs.append(await lasting_tabs(f"http://127.0.0.1:{port.getsockname()[1]}"))
            try:
                yield tabs[0]
            finally:
                await tabs[0].page.goto("about:blank")
                await server.stop()

    return standing_still


async def command(url, *words):
    result = await asyncio.to_thread(CliRunner().invoke, main, words, env={"TIMEBALL_URLS": url})
    assert result.exit_code == 0, result.output
    return result.output


def as_shown(remedy):
    """A page has a control in place of a command."""
    return re.compile(".+".join(map(re.escape, re.split("`[^`]+`", remedy))))


class Witness:
    """Checks that each place has one execution's state and reason."""

    def __init__(self, tab, view, state, reason):
        self.tab, self.view, self.state, self.reason = tab, view, state, reason

    async def in_page(self, place, state=None, *, has_remedy=False):
        await expect(place.locator(".badge").first).to_have_text(state or self.state)
        if self.reason is not None:
            await expect(place).to_contain_text(self.reason.text)
            if self.reason.remedy and (has_remedy or self.reason.stuck):
                await expect(place).to_contain_text(as_shown(self.reason.remedy))
        await expect(place).not_to_contain_text(re.compile("timeball [a-z]|soft_timeout"))

    async def in_table(self, *words, state=None):
        """The row is the line with the execution's id, and the notes below it."""
        output = await command(self.tab.base, *words)
        found = re.search(rf"(?m)^.*(?<![(r] )(?<!\(){self.view.execution_id} .*(\n  .*)*", output)
        assert found, output
        assert f" {state or self.state} " in f"{found[0]} ", output
        if self.reason is not None:
            assert self.reason.text in found[0], output
            assert not self.reason.stuck or self.reason.remedy in found[0], output

    def row_of(self, href):
        rows = self.tab.page.get_by_role("row")
        return rows.filter(has=self.tab.page.locator(f'td:first-child a[href$="{href}"]')).first

    async def own(self):
        execution_id = self.view.execution_id
        await self.tab.go(f"executions/{execution_id}")
        await self.in_page(self.tab.page.get_by_role("main"), has_remedy=True)
        output = await command(self.tab.base, "execution", "get", execution_id)
        assert re.search(rf"(?m)^state +{self.state}\b", output), output
        if self.reason is None:
            assert "why it waits" not in output
        else:
            assert self.reason.text in output
            assert self.reason.remedy in output
        await self.in_table("execution", "list", "--job", self.view.job_id)
        await self.in_table("execution", "search", "--job", self.view.job_id, "--state", "any")

    async def schedule(self):
        await self.tab.go(f"schedules/{self.view.job_id}")
        await self.in_page(self.row_of(self.view.execution_id))
        await self.in_table("job", "explain", self.view.job_id)

    async def workflow(self):
        # A step has fewer states than an execution.
        state = {"retry": "scheduled", "leased": "running"}.get(self.state, self.state)
        await self.tab.go(f"workflows/{self.view.workflow_id}?step=load")
        await self.in_page(self.row_of("step=load"), state)
        await self.in_page(self.tab.page.locator(".chosen-step"), state, has_remedy=True)
        await expect(self.tab.page.get_by_label(f"load: {state}")).to_be_attached()
        if self.view.attempts:
            await expect(self.tab.page.get_by_label(f"{state}, started after")).to_be_attached()
        await self.in_table("workflow", "get", self.view.workflow_id, state=state)

    async def queue(self, queue):
        await self.tab.go(f"queues/{queue.name}")
        if queue.scheduled + queue.leased <= 10:  # the page lists no more
            await self.in_page(self.row_of(self.view.execution_id))
        if self.reason is None or self.reason.cause not in CAUSES or self.reason.execution_id:
            return
        # The queue's reason is about all its jobs, so it has another count.
        same = next(one for one in queue.wait_reasons if one.cause == self.reason.cause)
        assert same.remedy == self.reason.remedy
        notice = self.tab.page.locator(".notice").filter(has_text=same.text).last
        await expect(notice).to_contain_text(as_shown(same.remedy))
        assert same.advice in await command(self.tab.base, "queue", "show", queue.name)


@pytest.mark.parametrize("row", waits.ROWS, ids=lambda row: row.name)
async def test_all_pages_and_commands_agree(row, standing_still, tmp_path, monkeypatch):
    (tmp_path / "store").mkdir()
    monkeypatch.setenv("TIMEBALL_STORE", str(tmp_path / "store"))
    if row.packs:  # which a virtual cluster otherwise never does
        packing = {"packs": True, "packing": PACK_EARLY, "max_sleep_ms": 1_000, "horizon_ms": 5_000}
        monkeypatch.setattr(embedded, "replace", lambda of, **own: replace(of, **own | packing))
    virtual = VirtualCluster(temporary_store=False, check_replays=False, patience_s=300)
    async with virtual as cluster, Site(cluster, tmp_path) as site:
        client = site.client
        ids = await row.arrange(site)
        await cluster.advance(SECOND * 1.5)
        reasons = await client._wait_reasons(ids)
        assert [reasons[one].cause if one in reasons else None for one in ids] == [row.cause] * len(
            ids
        )
        views = [await client.execution(one) for one in ids]
        assert {one.shown_state for one in views} == {row.state}
        queue = await client.queue(views[0].queue)
        async with standing_still(site) as tab:
            witnesses = [Witness(tab, x, row.state, reasons.get(x.execution_id)) for x in views]
            await witnesses[0].own()
            await witnesses[0].queue(queue)
            for witness in witnesses:
                if witness.view.origin:
                    await witness.schedule()
                if witness.view.step:
                    await witness.workflow()
