"""People sign in through a real oauth2-proxy, in front of a follower, in Chromium."""

import asyncio
import os
import re
import shlex
from contextlib import asynccontextmanager
from http import HTTPStatus
from pathlib import Path

import aiohttp
import jwt
import pytest
import pytest_asyncio
from aiohttp import web
from playwright.async_api import expect

from support.api_keys import APP, real_worker
from support.certificates import trusting_context
from support.programs import program
from support.real_clusters import RealCluster
from support.sign_on import OVERAGE, Provider
from timeball.client import Retry, task
from timeball.cluster.dev.local_cluster import free_ports

pytestmark = pytest.mark.asyncio(loop_scope="session")

GUIDE = Path(__file__).parents[3] / "docs/guides/single-sign-on.md"
POST = "async (path) => (await fetch(path, {method: 'POST'})).status"


async def until_ok(url, **headers):
    async with aiohttp.ClientSession(headers=headers) as session, asyncio.timeout(60):
        while True:
            try:
                async with session.get(
                    url, allow_redirects=False, ssl=trusting_context()
                ) as response:
                    if response.status == HTTPStatus.OK:
                        return
            except aiohttp.ClientConnectionError:
                pass
            await asyncio.sleep(0.1)


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def provider():
    [port] = free_ports(1)
    provider = Provider(f"http://localhost:{port}", "RS256")  # another site than 127.0.0.1
    runner = web.AppRunner(provider.application())
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", port).start()
    yield provider
    await runner.cleanup()


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def cluster(tmp_path_factory, provider):
    """Has a dead letter in each of the queues `billing` and `mail`."""
    one = RealCluster.in_directory(tmp_path_factory.mktemp("sso"))
    config = one.config
    provider.publish(config.with_name("keys.json"))
    table = provider.table("keys.json", "sign_out_url = '/oauth2/sign_out'")
    config.write_text(config.read_text() + table)
    async with one, APP.client(one.urls) as client:
        for queue in ("billing", "mail"):

            @task(name=f"{queue}.fail", queue=queue)
            async def fail():
                raise ValueError

            async with real_worker(client, tasks=[fail]):
                job = await client.create(
                    queue=queue,
                    payload={"task": f"{queue}.fail", "args": {}},
                    retry=Retry(max_attempts=1),
                )
                await client.wait(job.execution_id)
        await one.caught_up()
        yield one


def flags_of_the_guide(replaced):
    """Return the flags of the guide's command, with other values for some of them."""
    [command] = re.findall(r"oauth2-proxy (--.*?)```", GUIDE.read_text("utf-8"), re.DOTALL)
    flags = {flag.partition("=")[0]: flag for flag in shlex.split(command.replace("\\\n", ""))}
    assert {name for name in flags if "://" in flags[name]} <= replaced.keys() <= flags.keys()
    return [f"{name}={replaced[name]}" if name in replaced else flags[name] for name in flags]


@asynccontextmanager
async def running_proxy(cluster, provider, refresh):
    base = f"http://127.0.0.1:{free_ports(1)[0]}"
    leader = await cluster.leader()
    follower = next(name for name in cluster.names if name != leader)
    replaced = {
        "--oidc-issuer-url": provider.issuer,
        "--redirect-url": f"{base}/oauth2/callback",
        "--upstream": cluster.url(follower),
        "--cookie-refresh": refresh,
    }
    process = await asyncio.create_subprocess_exec(
        program("oauth2-proxy"),
        *flags_of_the_guide(replaced),
        *("--client-secret=secret", f"--cookie-secret={'c' * 32}", "--cookie-secure=false"),
        *("--skip-provider-button", "--request-logging=false", f"--http-address={base}"),
        env=os.environ | {"SSL_CERT_FILE": str(cluster.ca_file)},
    )
    try:
        await until_ok(f"{base}/ping")
        yield base
    finally:
        process.kill()
        await process.wait()


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def proxy(cluster, provider):
    async with running_proxy(cluster, provider, "4m") as base:
        yield base


async def sign_in(open_tab, proxy, provider, who):
    tab = await open_tab(proxy)
    await tab.page.get_by_label("User").fill(who)
    await tab.page.get_by_label("User").press("Enter")
    await tab.shows(f"{who}@example.com")
    tab.problems[:] = [each for each in tab.problems if provider.issuer not in each]
    return tab


@pytest.mark.parametrize(
    ("who", "shown", "operated"),
    [
        ("reader", "read", ()),
        ("operator", "read; operate in billing", ("billing",)),
        ("admin", "admin", ("billing", "mail")),
    ],
)
async def test_person_sees_and_does_only_what_their_groups_allow(
    open_tab, proxy, provider, who, shown, operated
):
    tab, is_admin = await sign_in(open_tab, proxy, provider, who), who == "admin"
    page = tab.page
    await expect(page.locator(".identity small")).to_have_text(shown)
    await tab.go("dead")
    for queue in ("billing", "mail"):
        row = page.get_by_role("table", name="Dead letters", exact=True).locator(
            "tr", has_text=queue
        )
        await expect(row).to_have_count(1)
        await expect(row.get_by_role("button", name="Retry")).to_have_count(int(queue in operated))
        await expect(row.get_by_role("button", name="Purge")).to_have_count(int(is_admin))
    for queue in ("billing", "mail"):
        await tab.go(f"queues/{queue}")
        if queue in operated:
            await tab.click(f"Pause queue {queue}")
            await tab.click(f"Resume queue {queue}")
            await tab.shows(f"Queue {queue} is active")
        else:
            await expect(tab.button(f"Pause queue {queue}")).to_have_count(0)
            assert await page.evaluate(POST, f"/v1/queues/{queue}/pause") == 403
        await expect(tab.button(f"Edit queue {queue}")).to_have_count(int(is_admin))
    await tab.go("cluster")
    await expect(page.get_by_role("heading", name="API keys")).to_have_count(int(is_admin))
    assert await page.evaluate(POST, "/v1/cluster/snapshot") == (202 if is_admin else 403)
    await expect(page.get_by_role("button", name="Sign out")).to_be_visible()
    tab.allow_failed_requests("403")


async def test_sign_out_ends_the_proxys_session_and_says_that_the_providers_remains(
    open_tab, proxy, provider
):
    tab = await sign_in(open_tab, proxy, provider, "admin")
    other = await tab.page.context.new_page()
    await other.goto(f"{proxy}/ui/")
    await other.get_by_role("button", name="Sign out").wait_for()
    await tab.click("Sign out")
    dialog = tab.page.get_by_role("dialog")
    await expect(dialog).to_contain_text("until you sign out at the provider")
    assert await tab.serious_findings() == []
    await dialog.get_by_role("button", name="Sign out").press("Enter")
    await tab.page.get_by_label("User").wait_for()
    await expect(other.get_by_role("status")).to_contain_text("until you sign out at the provider")
    await other.reload()
    await other.get_by_label("User").wait_for()
    tab.problems[:] = [each for each in tab.problems if provider.issuer not in each]


async def test_operator_of_one_queue_who_reads_no_other_sees_only_that_one(
    open_tab, proxy, provider
):
    tab = await sign_in(open_tab, proxy, provider, "on-call")
    await expect(tab.page.locator(".identity small")).to_have_text("operate in billing")
    for page in ("queues", "dead", "executions?state=dead"):
        await tab.go(page)
        await expect(tab.page.get_by_role("row").filter(has_text="billing").first).to_be_visible()
        await expect(tab.page.get_by_role("row").filter(has_text="mail")).to_have_count(0)
    await expect(tab.page.get_by_role("button", name="Retry")).to_be_visible()  # a bulk action
    for path, status in (("billing/resume", 200), ("mail/resume", 403)):
        assert await tab.page.evaluate(POST, f"/v1/queues/{path}") == status
    tab.allow_failed_requests("403")


async def test_person_in_200_groups_reads_and_writes_through_a_follower(open_tab, proxy, provider):
    tab = await sign_in(open_tab, proxy, provider, "in-200-groups")
    assert sum(len(cookie["value"]) for cookie in await tab.page.context.cookies()) > 30_000
    assert await tab.page.evaluate(POST, "/v1/queues/mail/resume") == 200


async def test_page_names_the_overage_of_a_person_in_more_groups(open_tab, proxy, provider):
    provider.changes["in-201-groups"] = OVERAGE
    tab = await sign_in(open_tab, proxy, provider, "in-201-groups")
    await tab.shows("Entra's group overage")
    tab.allow_failed_requests("403")


async def test_session_is_refreshed_by_a_provider_that_needs_offline_access(cluster, provider):
    provider.changes["promoted"] = {"groups": ["staff"]}
    async with (
        running_proxy(cluster, provider, "1s") as proxy,
        aiohttp.ClientSession(
            cookie_jar=aiohttp.CookieJar(unsafe=True, quote_cookie=False)
        ) as session,
        session.get(f"{proxy}/v1/apikeys") as form,
        session.post(form.url, data={"who": "promoted"}) as response,
    ):
        assert "has read" in await response.text()
        provider.changes["promoted"] = {"groups": ["platform"]}
        cookies = "; ".join(f"{one.key}={one.value}" for one in session.cookie_jar)
        await until_ok(f"{proxy}/v1/apikeys", Cookie=cookies)


async def test_browser_with_an_expired_unsigned_or_foreign_token_is_refused(
    open_tab, cluster, provider
):
    """The proxy would stop these itself, so the browser sends them straight to a node."""
    refused = {
        "has expired": provider.token("admin", exp=1),
        "is not signed": jwt.encode(provider.claims("admin"), None, "none"),
        "is for another audience": provider.token("admin", aud="wiki"),
        "is from another issuer": provider.token("admin", iss="https://id.example.com"),
    }
    tab = await open_tab(cluster.urls[0])
    for reason, token in refused.items():
        await tab.page.set_extra_http_headers({"Authorization": f"Bearer {token}"})
        await tab.page.reload()
        await expect(tab.page.get_by_role("alert")).to_contain_text(f"sign-on token {reason}")
        assert await tab.page.evaluate(POST, "/v1/queues/mail/pause") == 401
    await tab.page.set_extra_http_headers({"Authorization": f"Bearer {provider.token('admin')}"})
    await tab.page.reload()
    await tab.shows("admin@example.com")
    tab.allow_failed_requests("401")


async def test_page_leads_back_to_the_sign_on_when_the_session_ends(open_tab, proxy, provider):
    tab = await sign_in(open_tab, proxy, provider, "reader")
    await tab.page.context.clear_cookies()
    await tab.page.get_by_role("link", name="Use single sign-on").click()
    await expect(tab.page.get_by_label("User")).to_be_visible()
    tab.problems[:] = [each for each in tab.problems if provider.issuer not in each]
    tab.allow_failed_requests("401")


async def test_running_nodes_load_a_new_signing_key(cluster, provider):
    second = Provider(provider.issuer, key_id="second")
    second.publish(cluster.config.with_name("keys.json"), provider)
    for url in cluster.urls:
        await until_ok(f"{url}/v1/identity", Authorization=f"Bearer {second.token('reader')}")
