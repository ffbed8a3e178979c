"""A Django project with one shared `App` is deployed by restarting its workers, and nothing else.

Release 2 removes a schedule, 3 moves a task, 4 renames one, and 5 changes a limit.
"""

import asyncio
import json
import subprocess
import sys
from itertools import accumulate, pairwise

import pytest

from support.api_keys import DEVELOPER, WORKER, key_for
from support.real_clusters import RealCluster
from support.tasks.worker_programs import Program
from timeball.bench.harness.runner import Runner

STEP_MS = 2_000
FILES = {
    "manage.py": """
import os, sys
from django.core.management import execute_from_command_line
os.environ.setdefault("DJANGO_SETTINGS_MODULE", "settings")
execute_from_command_line(sys.argv)
""",
    "settings.py": """
INSTALLED_APPS = ["crm", "billing", "timeball.client.django"]
SECRET_KEY = "only for this test"
""",
    "crm/__init__.py": "",
    "crm/jobs.py": f"""
import json, os
from timeball import App, Every, current_execution

RELEASE = int(os.environ["RELEASE"])
OFTEN = Every(interval_ms={STEP_MS}, overlap="buffer_all")
app = App("shop")

def record(*fields):
    with open("runs", "a") as file:
        file.write(json.dumps(fields) + "\\n")

def record_run(name):
    run = current_execution()
    record(name, round(run.scheduled_at.timestamp() * 1_000), run.queue)

@app.task
def ping() -> None: ...
""",
    "crm/tasks.py": """
from crm.jobs import OFTEN, RELEASE, app, record_run

if RELEASE < 2:
    @app.task(schedule=OFTEN, queue="mail")
    def digest() -> None:
        record_run("digest")

if RELEASE < 4:
    @app.task(schedule=OFTEN)
    def sync() -> None:
        record_run("sync")
else:
    @app.task(schedule=OFTEN, aliases=["crm.tasks.sync"])
    def refresh() -> None:
        record_run("sync")
""",
    "billing/__init__.py": "",
    "billing/tasks.py": """
import time
from crm.jobs import OFTEN, RELEASE, app, record, record_run

app.queue("default", max_concurrency=20)
app.queue("exports", max_concurrency=3 if RELEASE < 5 else 1)

@app.task(schedule=OFTEN, queue="slow" if RELEASE < 3 else "fast")
def bill() -> None:
    record_run("bill")

@app.task(queue="exports")
def export() -> None:
    record("export", 1)
    time.sleep(1)
    record("export", -1)
""",
}
DIGEST, SYNC = "mail.crm.tasks.digest", "default.crm.tasks.sync"
SLOW, FAST = "slow.billing.tasks.bill", "fast.billing.tasks.bill"


class Site:
    def __init__(self, root, urls):
        self.root = root
        self.urls = urls
        self.workers = []
        for name, text in FILES.items():
            (root / name).parent.mkdir(exist_ok=True, parents=True)
            (root / name).write_text(text)
        (root / "runs").touch()

    async def _start(self, release, key, *command):
        return Program(
            await asyncio.create_subprocess_exec(
                *(sys.executable, *command),
                cwd=self.root,
                # The Makefile sets PYTHONSAFEPATH, under which manage.py finds no settings.
                env=key.environment(self.urls) | {"RELEASE": str(release), "PYTHONSAFEPATH": ""},
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
            )
        )

    async def timeball(self, release, words):
        command = ("-P", "-m", "timeball.client.cli", *words.split())
        program = await self._start(release, key_for(words), *command)
        assert await program.exit_code() == 0, program.output
        return program.output

    async def check(self, release, module="crm.jobs"):
        """Return what the check predicts for schedules and queues. It must pass."""
        report = json.loads(await self.timeball(release, f"deploy check {module} --json"))
        # The due runs of the deleted task wait for its return.
        findings = {(each["severity"], each["task"]) for each in report["jobs"]["findings"]}
        assert findings <= ({("warning", "crm.tasks.digest")} if release > 1 else set())
        predicted = {}
        for each in report["declarations"]:
            if each.get("beside"):
                predicted[each["beside"]] = f"moves to {each['name']}"
            elif each.get("stopped"):
                predicted[each["name"]] = "stops" if each["status"] == "undeclared" else "returns"
            elif not each["name"].startswith("task "):
                predicted[each["name"]] = each["description"]
        return predicted

    async def restart(self, release):
        """Start a worker, let it run beside the old one, and stop that."""
        self.workers.append(await self._start(release, WORKER, "manage.py", "timeball_worker"))
        await self.workers[-1].ready()
        await self.more_runs("bill")
        await self.stop(keep=1)

    async def stop(self, keep=0):
        while len(self.workers) > keep:
            worker = self.workers.pop(0)
            worker.process.terminate()
            assert await worker.exit_code() == 0, worker.output

    def runs(self, name):
        lines = (self.root / "runs").read_text().split("\n")[:-1]
        return [fields for task, *fields in map(json.loads, lines) if task == name]

    async def more_runs(self, name):
        """Return the queue of the last of two further runs."""
        count = len(self.runs(name)) + 2
        async with asyncio.timeout(60):
            while len(self.runs(name)) < count:  # noqa: ASYNC110 (another process writes)
                await asyncio.sleep(0.2)
        return self.runs(name)[-1][1]

    async def most_exports_at_once(self, client):
        before = len(self.runs("export"))
        jobs = [await client.enqueue_task("billing.tasks.export") for _ in range(6)]
        for job in jobs:
            await client.wait(job.execution_id, wait_ms=60_000)
        return max(accumulate(change for [change] in self.runs("export")[before:]))


async def until(client, states, limit=None):
    """Wait for these schedules, for longer than a hold."""
    async with asyncio.timeout(180):
        while True:
            found = {x.name: x.state async for x in client.schedules(consistency="strong")}
            exports = await client.queue("exports", consistency="strong")
            if found == states and limit in (None, exports.max_concurrency):
                return
            await asyncio.sleep(1)


@pytest.mark.timeout(900)
async def test_four_deploys_and_a_rollback_have_the_runs_that_the_check_predicts(tmp_path):
    async with Runner(tmp_path, lambda _: None) as runner:
        cluster = await runner.enter_async_context(RealCluster.in_directory(tmp_path))
        client = await runner.client(cluster.urls, timeout_ms=60_000, **DEVELOPER.options)
        site = Site(tmp_path / "site", cluster.urls)
        runner.push_async_callback(site.stop)
        first = dict.fromkeys([DIGEST, SYNC, SLOW], "active")
        await site.restart(1)
        await until(client, first)
        assert await site.most_exports_at_once(client) == 3

        assert await site.check(2) == {DIGEST: "stops"}
        await site.restart(2)
        await until(client, first | {DIGEST: "paused"})
        digests = site.runs("digest")

        assert await site.check(3) == {SLOW: f"moves to {FAST}"}
        await site.restart(3)
        await until(client, later := {DIGEST: "paused", SYNC: "active", FAST: "active"})
        assert await site.more_runs("bill") == "fast"

        assert await site.check(4) == {}
        await site.restart(4)
        await site.more_runs("sync")
        await until(client, later)

        assert await site.check(5) == {"queue exports": "max_concurrency 3 -> 1"}
        await site.restart(5)
        assert await site.most_exports_at_once(client) == 1
        assert site.runs("digest") == digests

        assert await site.check(1) == {
            DIGEST: "returns",
            FAST: f"moves to {SLOW}",
            "queue exports": "max_concurrency 1 -> 3",
        }
        await site.restart(1)
        await until(client, first, limit=3)
        await site.more_runs("digest")
        assert await site.more_runs("bill") == "slow"
        assert await site.most_exports_at_once(client) == 3
        assert await site.check(1) == {}
        await site.stop()
    gaps = {
        name: [b - a for a, b in pairwise(sorted(at_ms for at_ms, _ in site.runs(name)))]
        for name in ("bill", "sync", "digest")
    }
    assert {name: set(each) for name, each in gaps.items()} == {name: {STEP_MS} for name in gaps}
    assert [runner.logged_errors(name) for name in cluster.names] == [[]] * 3


@pytest.mark.parametrize("module", ["crm.jobs", ""])
async def test_commands_see_what_the_worker_sees(tmp_path, module):
    site = Site(tmp_path / "site", f"dir:{tmp_path / 'jobs'}")
    await site.restart(1)
    await site.stop()
    assert await site.check(1, module) == {}
    shown = await site.timeball(1, f"deploy apply {module} --prune")
    assert "removed" not in shown
    assert "tasks: 5 unchanged" in shown


async def test_in_a_directory_a_schedule_stops_and_returns_when_the_worker_starts(tmp_path):
    site = Site(tmp_path / "site", f"dir:{tmp_path / 'jobs'}")
    for release, count in ((1, 0), (2, 1), (1, 0)):
        await site.restart(release)
        await site.stop()
        listed = await site.timeball(release, "schedule list --json")
        assert listed.count("It has stopped, because shop/crm.tasks no longer declares it") == count
