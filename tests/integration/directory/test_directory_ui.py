"""The web UI of a directory, whose link has a secret."""

import asyncio
import re
import signal
import urllib.error
import urllib.request
from contextlib import suppress
from pathlib import Path

import pytest
from playwright.async_api import expect

from support.directories import until
from timeball.bench.ui.browser import chromium
from timeball.client import SyncClient
from timeball.client.cli import ui_proxy


def test_browser_gets_a_link_that_works_once(product):
    product.timeball("job", "create", "--payload", "1")
    product.write("browser", '#!/bin/sh\necho "$1" > opened\nexec sleep 100')
    (product.root / "browser").chmod(0o755)
    ui = product.start("-m", "timeball.client.cli", "ui", BROWSER=str(product.root / "browser"))
    (opened,) = until(lambda: product.lines("opened"))
    link, secret = re.search(r"(http://127.0.0.1:\d+/(.+)/ui/)", ui.output()).groups()
    assert opened.startswith("http://127.0.0.1:")
    assert secret not in opened
    for arguments in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):
            assert secret.encode() not in arguments.read_bytes()

    with urllib.request.urlopen(opened) as page:
        assert page.url == link
    assert "works only once" in refusal(opened)
    assert "works only once" in refusal(f"{opened}/v1/jobs")
    with urllib.request.urlopen(link) as page:
        assert page.status == 200
    ui.send_signal(signal.SIGINT)
    product.finish(ui)


async def test_link_that_no_browser_has_opened_expires(product, monkeypatch):
    monkeypatch.setattr(ui_proxy, "TICKET_S", 0)
    ticket = ui_proxy.Ticket()
    async with ui_proxy.serving(product.url, 0, ticket) as link:
        once = f"{link.rsplit('/', 3)[0]}/{ticket.path}"
        assert "works only once" in await asyncio.to_thread(refusal, once)


def refusal(url):
    with pytest.raises(urllib.error.HTTPError) as raised:
        urllib.request.urlopen(url)
    with raised.value as response:
        assert response.status == 403
        return response.read().decode()


async def test_pages_show_the_address_and_never_the_secret(product):
    url = f"dir:{product.root}/ann's jobs"
    export = f"export TIMEBALL_URLS='dir:{product.root}/ann'\\''s jobs'"
    with SyncClient(url) as client:
        client.cluster()
        async with ui_proxy.serving(url, 0) as link, chromium() as browser:
            secret = link.split("/")[3]
            page = await browser.new_page()
            main = page.get_by_role("main")
            for section in ("", "notifications"):
                await page.goto(f"{link}#/{section}")
                await expect(main).to_contain_text(export, timeout=60_000)
                assert secret not in await page.content()

            await page.get_by_role("button", name="New rule").first.click()
            await expect(page.get_by_label("Links begin with")).to_have_value("")
            await page.keyboard.press("Escape")

            await page.goto(f"{link}#/cluster")
            await expect(main).to_contain_text(url, timeout=60_000)
            await expect(main).to_contain_text("None recorded")
            assert not re.search(r"Raft|auth|API key|Voters|7101", await main.inner_text())
            backup = ("cluster", "backup", "jobs.backup", "--url", url)
            await asyncio.to_thread(product.timeball, *backup)
            await expect(main).to_contain_text(re.compile(r"backup\d.* ago"), timeout=60_000)
