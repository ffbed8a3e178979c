"""Hooks and middleware that use Django's ORM, in a real worker."""

import sys
import time
from collections import Counter
from pathlib import Path

import psycopg

from support.api_keys import APP
from timeball.client import Retry

PROJECT = Path(__file__).with_name("hooks_project")
TASKS = ("thread", "loop", "process")
OTHER_CONNECTIONS = """
    SELECT query FROM pg_stat_activity
    WHERE datname = current_database() AND backend_type = 'client backend'
        AND pid <> pg_backend_pid()
"""


def test_hooks_and_middleware_leave_no_connection_open(start, database, shared_cluster):
    """One that stayed open would never be replaced after the database has restarted."""
    variables = {"PYTHONPATH": str(PROJECT), "DJANGO_SETTINGS_MODULE": "hook_settings"}
    with (
        psycopg.connect(database, autocommit=True) as sql,
        APP.sync_client(shared_cluster.urls) as client,
    ):
        sql.execute("CREATE TABLE hooks_call (id serial, task text, caller text)")
        command = (sys.executable, "-m", "django", "timeball_worker", "hook_tasks")
        worker = start(*command, DATABASE=database, **variables)
        jobs = [
            client.create(
                queue="django-hooks",
                payload={"task": task, "args": {}},
                retry=Retry(max_attempts=2, initial_ms=1),
            )
            for task in TASKS
        ]
        for job in jobs:
            ended = client.wait(job.execution_id, wait_ms=60_000)
            assert [attempt.error_type for attempt in ended.attempts] == ["KeyError"] * 2

        calls = Counter(sql.execute("SELECT task, caller FROM hooks_call"))
        expected = {"middleware": 2, "plain": 6, "async": 6}  # three hooks in each of two attempts
        assert calls == {(task, caller): n for task in TASKS for caller, n in expected.items()}
        deadline = time.monotonic() + 10
        while still_open := sql.execute(OTHER_CONNECTIONS).fetchall():
            assert time.monotonic() < deadline, still_open
            time.sleep(0.05)
        assert worker.poll() is None
