"""A job follows Django's transaction also without an outbox; `commit_cases.py` has the cases."""

import asyncio
import json
import subprocess
import sys
from pathlib import Path

from support.api_keys import APP
from support.real_clusters import RealCluster

CASES = Path(__file__).with_name("commit_cases.py")
# Django's async test client leaves the connections of its threads open.
PYTHON = (sys.executable, "-Werror", "-Wignore::ResourceWarning")


async def run_cases(directory, databases):
    async with RealCluster.in_directory(directory / "cluster", names=["a"]) as cluster:
        done = await asyncio.to_thread(
            subprocess.run,
            [*PYTHON, CASES, json.dumps(databases), str(cluster.pid("a"))],
            env=APP.environment(cluster.urls),
            capture_output=True,
            text=True,
            timeout=110,
            check=False,
        )
    assert done.stderr.endswith("\nOK\n"), done.stderr


async def test_jobs_follow_transactions_on_sqlite(tmp_path):
    engine = {"ENGINE": "django.db.backends.sqlite3"}
    names = ("default", "other")
    await run_cases(tmp_path, {name: engine | {"NAME": str(tmp_path / name)} for name in names})


async def test_jobs_follow_transactions_on_mariadb(tmp_path):
    from support.mariadb import running_mariadb  # the other test needs no driver

    with running_mariadb("shop", "other") as socket:
        server = {"ENGINE": "django.db.backends.mysql", "HOST": socket, "USER": "root"}
        databases = {"default": server | {"NAME": "shop"}, "other": server | {"NAME": "other"}}
        await run_cases(tmp_path, databases)
