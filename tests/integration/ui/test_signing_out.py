"""After Sign out, no tab has access. Where a page cannot achieve that, it says what remains."""

import pytest
from playwright.async_api import expect

from support.api_keys import ADMIN, ON_CALL
from support.certificates import shared_ca_file
from timeball.bench.ui.browser import ARGUMENTS, find_chromium
from timeball.client.api.connection import resolve
from timeball.client.cli.ui_proxy import serving

pytestmark = pytest.mark.asyncio(loop_scope="session")

REMAINS = "A sign-in at another address, such as another node's, lasts until you sign out there."
OPEN_COPY = "void open(location.href)"
"""A tab that a page opens gets a copy of its session storage, as a duplicated one does."""


async def signed_in(tab, key, remember=False):
    await tab.page.get_by_label("Remember on this device").set_checked(remember)
    await tab.sign_in(key.secret)
    await tab.button("Sign out").wait_for()
    return tab


async def another_tab(tab):
    other = type(tab)(await tab.page.context.new_page(), tab.base)
    other.page.on("pageerror", lambda error: tab.problems.append(f"exception: {error}"))
    await other.page.goto(f"{tab.base}/ui/")
    return other


async def leave(page):
    await page.goto("about:blank")


async def asks_for_a_key(page):
    await expect(page.get_by_label("API key").or_(page.locator(".shell"))).to_be_visible()
    assert await page.locator(".shell").count() == 0
    stored = await page.evaluate("JSON.stringify([{...sessionStorage}, {...localStorage}])")
    assert ADMIN.secret not in stored


@pytest.mark.parametrize("key", [ADMIN, ON_CALL], ids=["same key", "another key"])
async def test_tab_that_was_away_during_the_sign_out_asks_for_a_key(open_tab, cluster, key):
    away = await signed_in(await open_tab(cluster.urls[0]), ADMIN)
    async with away.page.expect_popup() as popup:
        await away.page.evaluate(OPEN_COPY)
    copy = await popup.value
    await copy.get_by_role("button", name="Sign out").wait_for()
    other = await signed_in(await another_tab(away), key)
    await leave(away.page)
    await leave(copy)
    await other.click("Sign out")
    await signed_in(other, key)  # a later sign-in must not bring the earlier ones back
    for page in (away.page, copy):
        await page.go_back()
        await asks_for_a_key(page)
        await page.reload()
        await asks_for_a_key(page)


async def test_open_tab_with_another_key_is_signed_out_too(open_tab, cluster):
    first = await signed_in(await open_tab(cluster.urls[0]), ADMIN)
    second = await signed_in(await another_tab(first), ON_CALL)
    await second.click("Sign out")
    await expect(first.page.get_by_label("API key")).to_be_visible()
    await asks_for_a_key(first.page)


@pytest.mark.parametrize("gets_message", [True, False])
async def test_page_from_the_browsers_own_cache_asks_for_a_key(browser, cluster, gets_message):
    """Chromium drops a cached page that gets a message. Without one, it usually restores it."""

    async def sign_in(context):
        page = await context.new_page()
        await page.goto(f"{cluster.urls[0]}/ui/#/queues")
        await page.get_by_label("API key").fill(ADMIN.secret)
        await page.keyboard.press("Enter")
        await page.get_by_role("heading", name="Queues").wait_for()
        return page

    async def go_away(page):
        await page.evaluate("window.hasBeenLeft = true")
        await page.goto(f"{cluster.urls[1]}/healthz")

    async def go_back(page):
        async with page.expect_event("framenavigated"):  # a restored page has no `load` event
            await page.evaluate("history.back()")

    async def sign_out_while_away(context):
        """Return whether the page has come from the cache."""
        cached, other = await sign_in(context), await sign_in(context)
        await go_away(cached)
        await go_back(cached)
        await expect(cached.locator(".shell")).to_be_visible()
        await go_away(cached)
        if not gets_message:
            await other.evaluate("void (BroadcastChannel.prototype.postMessage = () => {})")
        await other.get_by_role("button", name="Sign out").click()
        await other.get_by_label("API key").wait_for()
        await go_back(cached)
        await asks_for_a_key(cached)
        return await cached.evaluate("'hasBeenLeft' in window")

    async with await browser.browser_type.launch(
        executable_path=find_chromium(),
        args=ARGUMENTS,
        ignore_default_args=["--disable-back-forward-cache"],
    ) as caching:
        # On a busy machine, Chromium may evict a page by itself. Each round must ask for a key.
        for _ in range(5):
            async with await caching.new_context(ignore_https_errors=True) as context:
                if await sign_out_while_away(context) or gets_message:
                    return
    pytest.fail("Chromium has never restored the page")


async def test_page_from_the_back_forward_cache_asks_for_a_key(open_tab, cluster):
    """Playwright switches that cache off. A page in it gets no message, and then `pageshow`."""
    cached = await signed_in(await open_tab(cluster.urls[0]), ADMIN)
    await cached.page.get_by_label("Live updates").uncheck()
    other = await signed_in(await another_tab(cached), ADMIN)
    await other.page.evaluate("void (BroadcastChannel.prototype.postMessage = () => {})")
    await other.click("Sign out")
    await signed_in(other, ON_CALL, remember=True)
    # Each tab sees the storage in the order of its changes, but a moment later.
    while ON_CALL.secret not in await cached.page.evaluate("JSON.stringify({...localStorage})"):
        pass
    await cached.page.evaluate("dispatchEvent(new PageTransitionEvent('pageshow'))")
    await expect(cached.page.get_by_label("API key")).to_be_visible()
    await other.page.reload()
    await expect(other.page.locator(".identity")).to_contain_text(ON_CALL.name)


@pytest.mark.parametrize("remember", [True, False])
async def test_sign_in_after_a_sign_out_outlasts_reload_and_back(open_tab, cluster, remember):
    tab = await signed_in(await open_tab(cluster.urls[0]), ADMIN, remember)
    await tab.click("Sign out")
    await signed_in(tab, ADMIN, remember)
    await tab.page.reload()
    await tab.button("Sign out").wait_for()
    await leave(tab.page)
    await tab.page.go_back()
    await tab.button("Sign out").wait_for()
    other = await another_tab(tab)
    await other.button("Sign out" if remember else "Sign in").wait_for()


async def test_revoked_key_ends_no_session_of_another_key(open_tab, cluster, client):
    reader = await client.create_api_key("leaver", roles=["read"])
    await cluster.caught_up()
    revoked = await open_tab(cluster.urls[0], reader.key)
    other = await signed_in(await another_tab(revoked), ADMIN)
    await client.revoke_api_key("leaver")
    await revoked.shows("has been revoked")
    await other.page.reload()
    await other.button("Sign out").wait_for()
    revoked.allow_failed_requests("401")


async def test_sign_out_says_that_a_sign_in_at_another_node_remains(open_tab, cluster):
    tab = await signed_in(await open_tab(cluster.urls[0]), ADMIN)
    await tab.page.context.new_page()
    at_other_node = type(tab)(tab.page.context.pages[-1], cluster.urls[1])
    await at_other_node.page.goto(f"{cluster.urls[1]}/ui/")
    await signed_in(at_other_node, ADMIN)
    await at_other_node.button("Sign out").press("Enter")
    await expect(at_other_node.page.get_by_role("status")).to_contain_text(REMAINS)
    assert await at_other_node.serious_findings() == []
    await tab.page.reload()
    await tab.button("Sign out").wait_for()


async def test_page_with_the_key_of_timeball_ui_offers_no_sign_out_and_no_sign_in(
    open_tab, cluster, client
):
    given = await client.create_api_key("given", roles=["admin"])
    await cluster.caught_up()
    async with serving(resolve(cluster.urls, given.key, ca_file=shared_ca_file()), 0) as link:
        tab = await open_tab(link.removesuffix("/ui/"))
        await expect(tab.page.locator(".identity")).to_contain_text("given")
        assert await tab.button("Sign out").count() == 0
        await tab.shows("Stop timeball ui to end this access.")
        assert await tab.serious_findings() == []
        await client.revoke_api_key("given")
        for _ in range(2):
            await expect(tab.page.get_by_role("alert")).to_contain_text("has been revoked")
            await tab.shows("Run timeball ui again")
            assert await tab.page.get_by_label("API key").count() == 0
            assert await tab.serious_findings() == []
            await tab.page.reload()
        await leave(tab.page)
    tab.allow_failed_requests("401")
