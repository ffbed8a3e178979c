"""The commands, the web UI and the guide's way to three nodes, with a `dir:` address."""

import asyncio
import os
import re
import shlex
import signal
import subprocess
import urllib.error
import urllib.request

import pytest
from click.testing import CliRunner
from playwright.async_api import expect

from support.building import ROOT
from support.directories import printed_id, until
from support.tasks.worker_programs import free_dev_port
from timeball.bench.ui.browser import chromium
from timeball.client import SyncClient
from timeball.client.cli import main
from timeball.client.cli.ui_proxy import serving

READS = [
    *(f"{noun} list" for noun in ("job", "schedule", "queue", "task", "dead", "workers", "audit")),
    *("cluster", "cluster status", "stats", "execution search", "top --once"),
]
TASKS = """
from timeball import App, Cron, current_execution

app = App("shop")

@app.task(schedule=Cron("0 3 1 1 *"))
def yearly(user: str = "") -> None: ...

@app.task
async def fulfil() -> str:
    run = current_execution()
    await run.checkpoint("charge", lambda: print("charged", flush=True))
    return await run.receive("approval", str)
"""


def invoke(product, command):
    return CliRunner().invoke(main, command, env={"TIMEBALL_URLS": product.url})


def test_command_that_only_reads_creates_no_directory(product):
    for command in (*READS, "ui --no-browser", "job cancel 4096", "events"):
        result = invoke(product, command)
        assert (result.exit_code, "check the path" in result.output) == (1, True), result.output
    assert list(product.root.iterdir()) == []


def test_commands_work_on_a_directory(product):
    backup = f"cluster backup {product.root}/b"
    for command in ("job create --payload 1", *READS, backup, "cluster compact"):
        result = invoke(product, command)
        assert result.exit_code == 0, (command, result.output)
        assert "7001" not in result.output.replace(str(product.root), "").split(":")
    assert "WARNING" not in product.log


async def test_web_ui_opens_only_with_the_secret_of_its_link(product):
    async with serving(product.url, 0) as link:
        origin, secret, _, _ = link.rsplit("/", 3)
        for prefix, status in {
            "": 403,
            "/": 403,
            f"/{secret[:-1]}": 403,
            f"/{secret}": 200,
        }.items():
            assert await asyncio.to_thread(status_of, f"{origin}{prefix}/v1/jobs") == status


async def test_web_ui_works_in_a_browser_and_outlasts_its_node(product):
    with SyncClient(product.url) as client:
        client.create(queue="letters", payload=1)
    product.write("browser", '#!/bin/sh\necho "$1" > opened')
    (product.root / "browser").chmod(0o755)
    ui = product.start("-m", "timeball.client.cli", "ui", BROWSER=str(product.root / "browser"))
    (opened,) = until(lambda: product.lines("opened"))
    origin, secret = re.search(r"(http://127.0.0.1:\d+)/(.+)/ui/", ui.output()).groups()
    assert secret not in opened

    async with chromium() as browser:
        page = await browser.new_page()
        await page.goto(opened)
        await expect(page.get_by_role("main")).to_contain_text("letters", timeout=60_000)
        os.kill(product.node, signal.SIGKILL)
        until(lambda: status_of(f"{origin}/{secret}/readyz") == 200)
        post = "{method: 'POST', headers: {'content-type': 'application/json'}, body: '{}'}"
        assert await page.evaluate(f"fetch('../v1/jobs', {post}).then(r => r.status)") == 201
    ui.send_signal(signal.SIGINT)
    assert "Traceback" not in product.finish(ui)
    product.wait_until_no_process_is_left()


def status_of(url):
    try:
        response = urllib.request.urlopen(url)
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return response.status


def fill(product):
    """Leave two schedules and a waiting run. Return the run's id, and those of all jobs."""
    product.write("tasks.py", TASKS)
    before = "yearly.put_schedule('ann', Cron('0 4 1 1 *'), 'ann'); print(fulfil.enqueue().id)"
    job = printed_id(product.python("-c", f"from tasks import *; {before}"))
    assert "charged" in product.timeball("worker", "tasks", "--until-empty")
    with SyncClient(product.url) as client:
        jobs = {each.job_id for each in client.jobs()}
    assert len(jobs) == 3
    return job, jobs


def commands_of_guide(heading):
    section = (ROOT / "docs/guides/directory-in-production.md").read_text().partition(heading)[2]
    blocks = re.findall(r"```sh\n(.*?)\n *```", section.partition("\n## ")[0], re.DOTALL)
    return "\n".join(blocks)


@pytest.mark.timeout(300)
def test_directory_grows_to_three_nodes_by_the_guide(product):
    job, jobs = fill(product)
    port = free_dev_port()
    guide = commands_of_guide("## Grow").replace("/var/lib", str(product.root))
    for number, name in enumerate("abc"):
        guide = guide.replace(f"tb-{name}:7001", f"127.0.0.1:{port + number}")
        guide = guide.replace(f"tb-{name}:7101", f"127.0.0.1:{port + number + 100}")
    guide = guide.replace("a=tb-a", f"a=127.0.0.1 --base-port {port}")
    nodes = []
    for program, *arguments in map(shlex.split, guide.splitlines()):
        if program == "export":
            product.variables |= dict(each.split("=") for each in arguments)
        elif arguments[0] == "server":
            nodes.append(product.start("-m", "timeball.client.cli", *arguments))
            until(lambda: "is the leader" in nodes[0].output())
        elif "--wait" in arguments:
            adding = product.start("-m", "timeball.client.cli", *arguments)
            printed = until(lambda x=adding: re.search(r"timeball (server .*)\n", x.output()))
            nodes.append(product.start("-m", "timeball.client.cli", *shlex.split(printed[1])))
            product.finish(adding)
        else:
            product.timeball(*arguments)
    assert f"TIMEBALL_URLS={product.variables['TIMEBALL_URLS']}" in adding.output()
    assert sorted(x.parent.name for x in product.root.glob("timeball/*/metadata")) == list("abc")
    assert "moved to a cluster" in product.timeball("job", "list", "--url", product.url, code=1)
    nodes[0].kill()
    nodes[0].wait()
    finish_waiting_run(product, job, jobs)


@pytest.mark.timeout(300)
def test_directory_grows_in_place_by_the_steps_of_0_21(product):
    job, jobs = fill(product)
    port, data = free_dev_port(), product.jobs / "{node}"
    init = ("init", "prod", "--node", "a=127.0.0.1", "--data-dir", data)
    server = ["timeball", "server", "--config", "prod/timeball.toml", "--node", "a"]
    printed = product.timeball(*init, "--base-port", port)
    subprocess.run(["flock", product.jobs / "node.lock", "true"], check=True)
    first = product.start("-m", "timeball.client.cli", *server[1:])
    until(lambda: "is the leader" in first.output())
    assert "use its URL" in product.timeball("job", "list", code=1)
    product.variables |= dict(re.findall(r"export (\w+)=(\S+)", printed))
    for name, http in (("b", port + 1), ("c", port + 2)):
        addresses = ("--http", f"127.0.0.1:{http}", "--raft", f"127.0.0.1:{http + 100}")
        product.timeball("cluster", "add", name, *addresses)
        product.start("-m", "timeball.client.cli", *server[1:-1], name)
        product.timeball("cluster", "add", name, "--wait")
    first.kill()
    first.wait()
    assert "one of a cluster" in product.timeball("job", "list", "--url", product.url, code=1)
    product.variables["TIMEBALL_URLS"] = f"https://127.0.0.1:{port + 1}"
    finish_waiting_run(product, job, jobs)


def finish_waiting_run(product, job, jobs):
    after = f"""
from tasks import *
from timeball.client import SyncClient
assert {{each.job_id for each in SyncClient().jobs()}} == {jobs!r}
with app.running():
    fulfil.job({job!r}).send_message("approval", "approved")
    print(fulfil.job({job!r}).result())
"""
    output = product.python("-c", after)
    assert ("approved" in output, "charged" in output) == (True, False)


def test_restore_by_the_guide_waits_keeps_the_old_data_and_can_be_repeated(product):
    restore = shlex.split(commands_of_guide("## Back up"))[1:]
    with SyncClient(product.url) as client:
        kept = client.create(payload=1).job_id
        product.timeball("cluster", "backup", "FILE")
        ids = [client.create(payload=2).job_id]
        assert "add --replace" in product.timeball("restore", "FILE", code=3)
        restoring = product.start("-m", "timeball.client.cli", *restore)
        until(lambda: "Stop the programs" in restoring.output())
        ids.append(client.create(payload=3).job_id)
    place = re.search(r"old data is in (\S+)\.", product.finish(restoring))[1]
    with SyncClient(f"dir:{place}") as client:
        assert {each.job_id for each in client.jobs()} == {kept, *ids}
    for _ in range(2):
        with SyncClient(product.url) as client:
            assert [each.job_id for each in client.jobs()] == [kept]
            ids.append(client.create(payload=4).job_id)
        product.timeball(*restore)
    assert ids == sorted(set(ids), key=int)
    product.write("FILE", "damaged")
    assert "Nothing was written" in product.timeball(*restore, code=3)
    assert len(list((product.jobs / "backups").iterdir())) == 3


def test_restore_by_the_steps_of_0_21_keeps_the_settings(product):
    product.write("data/jobs/settings.toml", "[archive]\nkeep_ms = 7_776_000_000")
    with SyncClient(product.url) as client:
        kept = client.create(payload=1).job_id
        product.timeball("cluster", "backup", "FILE")
        client.create(payload=2)
        assert "not empty" in product.timeball("restore", "FILE", code=3)

    move = "flock data/jobs/node.lock mv data/jobs/a data/jobs.old"
    subprocess.run(move.split(), cwd=product.root, check=True)
    for wrong in ("--into=http://127.0.0.1:21999", "--into=dir:", "--node=a", "--config=prod.toml"):
        assert "dir:" in product.timeball("restore", "FILE", wrong, code=2)
    product.timeball("restore", "FILE", "--into", "dir:data/jobs", TIMEBALL_URLS="")
    with SyncClient(product.url) as client:
        assert [each.job_id for each in client.jobs()] == [kept]
    assert product.lines("data/jobs/settings.toml")


def test_notification_has_no_dead_links(product):
    source = """
import queue
from timeball import App
from timeball.client import Notification
from timeball.client.notifications import formats

app, received = App("shop", retry_on=()), queue.Queue()

@app.task(name="page", queue="notifications")
def page(notification: Notification) -> None: received.put(notification)

@app.task(name="charge")
def charge() -> None: raise ValueError("declined")

with app.running():
    job, sent = charge.enqueue(), received.get()
for text in (formats.plain_text(sent), formats.html(sent), formats.slack_text(sent)):
    assert job.id in text and not any(x in text for x in ("href", "<|", "Open in")), text
assert sent.url == sent.examples[0].url == ""
"""
    with SyncClient(product.url) as client:
        client.cluster()
        assert invoke(product, "notify put failures --on job-died --call page").exit_code == 0
        product.python("-c", source)
