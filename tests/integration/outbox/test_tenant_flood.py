"""One tenant floods a Django application, and is paused, cancelled and erased through a failover.

At full size, on a quiet machine:

    FLOOD_JOBS=100000 FLOOD_TENANTS=1000 pytest -s tests/integration/outbox/test_tenant_flood.py
"""

import asyncio
import os
import re
import sys
from bisect import bisect
from collections import Counter
from contextlib import asynccontextmanager
from pathlib import Path

import psycopg
import pytest

from support.api_keys import ADMIN, APP, ON_CALL, WORKER
from support.personal_data import backup_contains, contains
from support.real_clusters import RealCluster

JOBS = int(os.environ.get("FLOOD_JOBS", "20000"))
TENANTS = int(os.environ.get("FLOOD_TENANTS", "30"))
SLOTS = 4
RELAY_S = 3
"""The time that the relay has to find a row. Each slot starts a job of the flood in a second."""
SECRET, KEPT = "Ada1815@example.com", "Bob1900@example.com"
PROJECT = Path(__file__).with_name("project")
SCRIPT = PROJECT / "crm_tasks.py"

pytestmark = pytest.mark.timeout(300 + JOBS // 50)


class Site:
    """Runs the programs of the project, each with the least key that it needs."""

    def __init__(self, cluster, database, directory):
        self.cluster, self.database, self.directory = cluster, database, directory

    async def start(self, key, *words, **streams):
        variables = {
            "PYTHONPATH": str(PROJECT),
            "DJANGO_SETTINGS_MODULE": "crm_settings",
            "DATABASE": self.database,
        }
        environment = key.environment(self.cluster.urls) | variables
        return await asyncio.create_subprocess_exec(
            sys.executable, *map(str, words), cwd=self.directory, env=environment, **streams
        )

    async def run(self, key, *words, codes=(0,)):
        streams = {"stdout": asyncio.subprocess.PIPE, "stderr": asyncio.subprocess.STDOUT}
        process = await self.start(key, *words, **streams)
        output = (await process.communicate())[0].decode()
        assert process.returncode in codes, output
        return output

    async def timeball(self, key, command, codes=(0,)):
        return await self.run(key, "-m", "timeball.client.cli", *command.split(), codes=codes)

    @asynccontextmanager
    async def working(self):
        await self.run(APP, "-m", "django", "migrate")
        command = f"-m django timeball_worker crm_tasks --concurrency {SLOTS} --prefetch 0"
        with (self.directory / "worker.log").open("wb") as log:
            worker = await self.start(WORKER, *command.split(), stdout=log, stderr=log)
        try:
            yield
        finally:
            worker.kill()
            await worker.wait()

    def notes(self, name):
        """Return the lines of a file of `crm_tasks`, each a tenant and numbers."""
        path = self.directory / name
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [(tenant, *map(int, numbers)) for tenant, *numbers in map(str.split, lines)]

    def runs(self):
        return self.notes("runs")

    def rows(self, condition):
        with psycopg.connect(self.database) as connection:
            sql = f"SELECT count(*) FROM timeball_outbox WHERE {condition}"
            return connection.execute(sql).fetchone()[0]


async def until(holds):
    while not holds():  # noqa: ASYNC110 (other processes change it)
        await asyncio.sleep(0.2)


def waits_for_flood(runs, commits):
    """For each job of a sign-up, count the flood's starts between its commit and its own."""
    of_flood = sorted(at for tenant, _, at in runs if tenant == "flood")
    since = dict(commits)
    waits = []
    for tenant, _, at in sorted(runs, key=lambda run: run[2]):
        if tenant in since:
            waits.append(bisect(of_flood, at) - bisect(of_flood, since[tenant]))
            # A tenant's second job waits for its first, which is no wait for the flood.
            since[tenant] = at
    return waits


async def records_of(client, tenant):
    """Memory and the archive list them in different orders."""
    found = await client.erase_jobs(tenant=tenant, dry_run=True)
    return sorted(found.erased), found.unfinished, found.uncertain, found.warnings


async def test_flood_delays_nobody_and_leaves_no_trace(database, tmp_path):
    (tmp_path / "cluster").mkdir()
    cluster = RealCluster.in_directory(tmp_path / "cluster")
    site = Site(cluster, database, tmp_path)
    async with cluster, ADMIN.client(cluster.urls) as client, site.working():
        await site.run(APP, SCRIPT, "upload", "kept", KEPT, 1)
        await until(lambda: len(site.runs()) == 3)
        await site.run(APP, SCRIPT, "upload", "flood", SECRET, JOBS)
        await site.run(APP, SCRIPT, "sign_up", TENANTS - 2)
        expected = 3 * (TENANTS - 1)
        await until(lambda: sum(run[0] != "flood" for run in site.runs()) >= expected)
        left_in_outbox = site.rows("state = 'pending'")
        await client.pause_tenant("flood")
        waits = waits_for_flood(site.runs(), site.notes("commits"))
        print("jobs of the flood that others waited for:", sorted(Counter(waits).items()))
        print("rows of the flood that were still in the outbox:", left_in_outbox)
        assert max(waits) <= 1 + SLOTS * (1 + RELAY_S)
        await until(lambda: not site.rows("state = 'pending'"))
        others = [x for x in site.runs() if x[0] != "flood"]
        kept = await records_of(client, "kept")

        started = await client.start_bulk("cancel", tenant="flood")
        await cluster.kill(former_leader := await cluster.leader())
        cancelled = await client.wait_for_bulk(started.bulk_id)
        assert cancelled.state == "finished"
        assert cancelled.changed > JOBS // 10, "the flood has ended by itself: raise FLOOD_JOBS"
        # Its running jobs may have succeeded, and so have added follow-ups.
        while (await client.preview_bulk("cancel", tenant="flood")).changed:
            await site.timeball(ON_CALL, "job cancel --tenant flood --yes")
        output = await site.timeball(ADMIN, "job erase --tenant flood --yes", codes=(1,))
        assert re.search(r"schedule +\d+ +default\.sync-flood +active", output)
        await site.run(APP, SCRIPT, "close_account", "flood")
        await site.timeball(ADMIN, "job erase --tenant flood --yes")
        await client.resume_tenant("flood")
        await cluster.restart(former_leader, timeout_s=300)  # it applies the whole journal
        await site.timeball(ADMIN, "cluster compact")

        for node in cluster.names:
            async with ADMIN.client(cluster.url(node)) as own:
                found = own.search_executions(tenant="flood", consistency="strong")
                assert [each async for each in found] == []
                await own.backup(backup := tmp_path / "backup", overwrite=True)
            assert (backup_contains(backup, SECRET), backup_contains(backup, KEPT)) == (False, True)
        files = [path for path in (tmp_path / "cluster").rglob("*") if path.is_file()]
        assert [path for path in files if contains(path.read_bytes(), SECRET)] == []
        assert site.rows("body IS NOT NULL") == 0
        assert await records_of(client, "kept") == kept
        left = [each async for each in client.search_executions(state="succeeded")]
        assert {int(each.job_id) for each in left} == {job for _, job, _ in others}


async def test_cancel_of_an_import_fails_while_a_part_is_in_the_outbox(database, tmp_path):
    (tmp_path / "cluster").mkdir()
    cluster = RealCluster.in_directory(tmp_path / "cluster")
    site = Site(cluster, database, tmp_path)
    async with cluster, ADMIN.client(cluster.urls) as client, site.working():
        # The rows wait for room, however fast the relay is.
        await client.update_queue("default", max_pending=100)
        await client.pause_queue("default")
        await site.run(APP, SCRIPT, "upload", "flood", SECRET, 1_000)
        await until(lambda: site.rows("state = 'pending'") <= 901)
        cancel = "job cancel --arg import_id=import-1 --yes"
        assert "901 jobs that may match still wait" in await site.timeball(ON_CALL, cancel, (1,))
        await site.timeball(ON_CALL, "job cancel --tenant other --yes")

        await cluster.kill(await cluster.leader())
        output = await site.timeball(ADMIN, "job erase --tenant flood --yes", codes=(1,))
        assert re.search(r"\d+ pending in ", output)
        await site.timeball(APP, "outbox discard --tenant flood")
        await site.timeball(ON_CALL, cancel)
        await site.timeball(ADMIN, "job erase --tenant flood --yes")
        assert (site.rows("body IS NOT NULL"), site.runs()) == (0, [])
