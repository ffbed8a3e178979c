"""The files of the guides to the client and to workers, against a real cluster."""

import asyncio
import re
import sys
from pathlib import Path

import pytest

from support import samples
from support.api_keys import ADMIN, APP, READER, WORKER, real_worker
from support.building import ROOT
from support.certificates import shared_ca_file
from timeball.client import NonRetryable

CLIENT = ROOT / "docs/guides/client.md"
WORKERS = ROOT / "docs/guides/workers.md"

pytestmark = pytest.mark.usefixtures("_warnings_are_errors")


def test_scripts_print_what_the_guide_shows(start, shared_cluster, tmp_path):
    for action, name, text in samples.steps(CLIENT):
        if action == "save":
            samples.save({name: text}, tmp_path)
        else:
            key = WORKER if "worker" in (tmp_path / name).read_text().lower() else APP
            script = start(sys.executable, name, key=key, PYTHONSAFEPATH="")  # it imports `tasks`
            assert script.wait(100) == 0
            assert re.search(".*".join(map(re.escape, text.split("…"))), script.log.read_text())
    with APP.sync_client(shared_cluster.urls) as client:
        client.cancel(client.job_by_name("newsletter").job_id)


async def test_watcher_prints_dead_letters(start, shared_cluster, tmp_path):
    async def refuse(_context):
        raise NonRetryable("no address")

    samples.save(samples.files_of(CLIENT), tmp_path)
    watcher = start(sys.executable, "-u", "watch.py", key=READER)
    async with ADMIN.client(shared_cluster.urls) as client, real_worker(client, "letters", refuse):
        while " dead\n" not in watcher.log.read_text():  # it misses what dies before it connects
            assert watcher.poll() is None
            job = await client.create(queue="letters")
            await client.wait(job.execution_id, wait_ms=60_000)
            await client.purge(job.execution_id)
            await asyncio.sleep(0.1)


def test_task_uses_the_session_that_its_worker_opens_and_closes(start, shared_cluster, tmp_path):
    samples.save(samples.files_of(WORKERS), tmp_path)
    call = {"task": "tasks.check_link", "args": {"url": f"{shared_cluster.urls[0]}/healthz"}}
    program = Path(sys.executable).with_name("timeball")
    with APP.sync_client(shared_cluster.urls) as client:
        job = client.create(queue="links", payload=call)
        worker = start(
            program, "worker", "tasks", "--until-empty", SSL_CERT_FILE=str(shared_ca_file())
        )
        assert worker.wait(100) == 0
        assert client.wait(job.execution_id, wait_ms=60_000).result == 200
    assert "Unclosed" not in worker.log.read_text()
