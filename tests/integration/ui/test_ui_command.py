"""`timeball ui` serves a cluster with its own CA to a browser that does not trust that CA."""

import asyncio
import os
import re
import sys
from contextlib import asynccontextmanager

import aiohttp
import pytest
from playwright.async_api import expect

from support.api_keys import ADMIN
from support.certificates import shared_ca_file, tls_settings
from timeball.client.api.connection import resolve
from timeball.client.cli.ui_proxy import serving
from timeball.cluster.dev.local_cluster import free_ports

pytestmark = pytest.mark.asyncio(loop_scope="session")


@asynccontextmanager
async def command(urls, key=""):
    """Run the command, and yield its link."""
    access = {"TIMEBALL_URLS": ",".join(urls), "TIMEBALL_CA_FILE": str(shared_ca_file())}
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "timeball.client.cli", "ui", "--no-browser"),
        env=os.environ | access | {"TIMEBALL_API_KEY": key},
        stdout=asyncio.subprocess.PIPE,
    )
    try:
        line = (await process.stdout.readline()).decode()
        yield re.fullmatch(r"web UI: (http://127.0.0.1:\d+/.+/ui/)\n", line)[1]
    finally:
        process.terminate()
        assert await process.wait() == 0


async def test_browser_uses_the_commands_key_and_never_shows_the_secret(browser, cluster):
    urls = [f"https://127.0.0.1:{free_ports(1)[0]}", *cluster.urls]  # the first node is down
    async with command(urls, ADMIN.secret) as link, await browser.new_context() as context:
        secret = link.split("/")[3]
        page = await context.new_page()
        await page.goto(f"{link}#/notifications")
        export = f"export TIMEBALL_URLS={','.join(urls)}"
        await expect(page.get_by_role("main")).to_contain_text(export, timeout=60_000)
        await page.get_by_role("button", name="New rule").first.click()
        await expect(page.get_by_label("Links begin with")).to_have_value("")
        content = await page.content()
        assert secret not in content
        assert ADMIN.secret not in content

        post = "{method: 'POST', headers: {'content-type': 'application/json'}, body: '{}'}"
        assert await page.evaluate(f"fetch('../v1/jobs', {post}).then(r => r.status)") == 201
        assert await page.evaluate("fetch('/v1/jobs').then(r => r.status)") == 403


async def test_page_asks_for_a_key_if_the_command_has_none(browser, cluster):
    async with command(cluster.urls) as link, await browser.new_context() as context:
        page = await context.new_page()
        await page.goto(link)
        await page.get_by_label("API key").fill(ADMIN.secret)
        await expect(page.get_by_label("Remember on this device")).to_have_count(0)
        await page.get_by_role("button", name="Sign in").click()
        await expect(page.get_by_role("button", name="Sign out")).to_be_attached(timeout=60_000)


async def test_node_of_another_ca_gets_no_request(cluster, tmp_path):
    other = tls_settings(tmp_path).tls_files("a").ca_file
    connection = resolve(cluster.urls, ADMIN.secret, ca_file=other)
    async with serving(connection, 0) as link, aiohttp.request("GET", link) as response:
        assert response.status == 502
        assert "certificate verify failed" in await response.text()
