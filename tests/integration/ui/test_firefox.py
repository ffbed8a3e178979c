"""The main pages in the system's Firefox, against one node.

Playwright drives only its own build of Firefox, so these tests speak WebDriver to geckodriver.
"""

import asyncio
import email
import email.policy
import shutil
from contextlib import AsyncExitStack

import aiohttp
import pytest
import pytest_asyncio
from aiosmtpd.smtp import SMTP

from support.api_keys import real_worker
from support.programs import program
from support.real_clusters import RealCluster
from timeball.client import Cron, Retry, Workflow, task
from timeball.client.notifications import delivery_tasks
from timeball.cluster.dev.local_cluster import free_ports

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

PREFERENCES = {
    # Without names and proxies, Firefox's own services reach nothing. The node has an IP address.
    "network.dns.disabled": True,
    "network.proxy.type": 0,
    "devtools.console.stdout.content": True,
}


class Firefox:
    """A WebDriver session at `url` that shows the UI of the node at `base`."""

    def __init__(self, http, url, base):
        self.http = http
        self.url = url
        self.base = base

    async def send(self, path, **body):
        async with self.http.post(self.url + path, json=body) as response:
            value = (await response.json())["value"]
        assert response.ok, (body, value["message"])
        return value

    async def find(self, xpath):
        """Wait for an element, and return its path in the session."""
        (element,) = (await self.send("/element", using="xpath", value=xpath)).values()
        return f"/element/{element}"

    async def go(self, route):
        await self.send("/url", url=f"{self.base}/ui/#/{route}")

    async def shows(self, title, text):
        await self.find(f"//main[.//h1[contains(., '{title}')]][contains(., '{text}')]")

    async def click(self, name):
        button = await self.find(f"//button[@aria-label='{name}' or normalize-space()='{name}']")
        await self.send(f"{button}/click")

    async def type(self, name, text):
        await self.send(await self.find(f"//input[@name='{name}']") + "/value", text=text)


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def firefox(cluster, tmp_path_factory):
    """A signed-in admin. An error in a script of the UI fails the module's last test."""
    binary = shutil.which("firefox-esr")
    assert binary, "Firefox is not installed: run `make system-packages`"
    options = {"binary": binary, "args": ["-headless"], "prefs": PREFERENCES}
    wanted = {"acceptInsecureCerts": True, "moz:firefoxOptions": options}
    wanted["timeouts"] = {"implicit": 30_000}
    port, websocket_port = map(str, free_ports(2))
    log = tmp_path_factory.mktemp("geckodriver") / "log"
    command = (program("geckodriver"), "--port", port, "--websocket-port", websocket_port)
    with log.open("w") as output:
        driver = await asyncio.create_subprocess_exec(*command, stdout=output, stderr=output)
    async with AsyncExitStack() as stack:
        stack.push_async_callback(driver.wait)
        stack.callback(driver.terminate)
        http = await stack.enter_async_context(aiohttp.ClientSession())
        while "Listening" not in log.read_text("utf-8"):
            assert driver.returncode is None, log.read_text("utf-8")
            await asyncio.sleep(0.05)
        firefox = Firefox(http, f"http://127.0.0.1:{port}/session", cluster.urls[0])
        session = await firefox.send("", capabilities={"alwaysMatch": wanted})
        firefox.url += f"/{session['sessionId']}"
        stack.push_async_callback(http.delete, firefox.url)
        await firefox.go("")
        await firefox.type("key", cluster.api_key)
        await firefox.click("Sign in")
        await firefox.shows("Overview", "Throughput")
        yield firefox
    lines = log.read_text("utf-8").splitlines()
    assert [line for line in lines if "error" in line.lower() and firefox.base in line] == []


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("firefox")
    async with RealCluster.in_directory(directory, names=("a",)) as cluster:
        yield cluster


@task(name="pack", queue="shop")
async def pack(order: int) -> int:
    return order


@task(name="charge", queue="shop", retry=Retry(max_attempts=1))
async def charge(order: int) -> None:
    raise ValueError("card declined")


async def test_main_pages_show_their_data_and_an_action_works(firefox, client):
    schedule = await client.put_job("nightly", queue="shop", schedule=Cron("0 3 1 1 *"))
    workflow = await Workflow(charge.step(pack.step(7).output)).submit(client)
    async with real_worker(client, tasks=[pack, charge], name="packer"):
        await firefox.go(f"workflows/{workflow.workflow_id}")
        await firefox.find("//*[@class='graph']//a[@aria-label='charge: dead']")
        (dead,) = [one async for one in client.executions(state="dead", consistency="strong")]
        for route, title, text in (
            ("queues", "Queues", "shop"),
            ("queues/shop", "shop", "Fire lag"),
            ("schedules", "Schedules", "nightly"),
            (f"schedules/{schedule.job_id}?at=2020-01-01T00:00Z", "nightly", "did not exist"),
            ("executions", "Executions", "pack"),
            (f"executions/{dead.execution_id}", "charge", "card declined"),
            ("workflows", "Workflows", workflow.workflow_id),
            ("dead", "Dead letters", "card declined"),
            ("workers", "Workers", "packer"),
            ("audit", "Audit log", "nightly"),
            ("cluster", "Cluster", "Commit index"),
        ):
            await firefox.go(route)
            await firefox.shows(title, text)
    await firefox.go("queues")
    await firefox.click("Pause queue shop")
    await firefox.find("//button[@aria-label='Resume queue shop']")
    assert (await client.queue("shop", consistency="strong")).state == "paused"
    await client.resume_queue("shop")


async def test_rule_from_the_form_mails_a_death_through_a_real_smtp_server(firefox, client):
    received = asyncio.Queue()

    class Mailbox:
        async def handle_DATA(self, _server, _session, envelope):
            received.put_nowait(envelope)
            return "250 OK"

    await firefox.go("notifications")
    await firefox.click("New rule")
    await firefox.type("name", "on-call")
    await firefox.type("to", "ops@example.com")
    await firefox.click("Save")
    await firefox.find("//main//td[contains(., 'on-call')]")
    (rule,) = await client.notification_rules(consistency="strong")

    listen = asyncio.get_running_loop().create_server
    async with await listen(lambda: SMTP(Mailbox(), hostname="mail.test"), "127.0.0.1", 0) as smtp:
        environ = {
            "TIMEBALL_SMTP_URL": f"smtp+insecure://127.0.0.1:{smtp.sockets[0].getsockname()[1]}",
            "TIMEBALL_SMTP_FROM": "timeball@example.com",
        }
        async with real_worker(client, tasks=[charge, *delivery_tasks(rule.job.queue, environ)]):
            await client.create(
                queue="shop", task="charge", payload=charge.envelope(8), retry=Retry(max_attempts=1)
            )
            envelope = await asyncio.wait_for(received.get(), 120)
    message = email.message_from_bytes(envelope.content, policy=email.policy.default)
    assert envelope.rcpt_tos == ["ops@example.com"]
    assert "card declined" in message.get_body(("plain",)).get_content()
