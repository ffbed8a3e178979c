"""Hooks and Sentry in a Django project's worker."""

import json
import sys
from pathlib import Path

PROJECT = Path(__file__).with_name("django_project")
ENQUEUE = """
import django, sentry_sdk
django.setup()
from sentry_tasks import hang, language, of_django
from timeball.client import current_sync_client

sentry_sdk.continue_trace({"sentry-trace": "ab" * 16 + "-" + "1" * 16})
for execution_id in [of_django.enqueue().id, hang.enqueue().execution_id]:
    assert current_sync_client().wait(execution_id, wait_ms=60_000).state == "dead"
assert language.with_options(headers={"language": "de"}).enqueue().result() == "de"
"""


def test_a_django_worker_runs_queries_in_hooks_and_sends_each_failure_once(start, tmp_path):
    variables = {
        "PYTHONPATH": str(PROJECT),
        "DJANGO_SETTINGS_MODULE": "sentry_settings",
        "EVENTS": str(file := tmp_path / "events"),
    }
    worker = start(sys.executable, "-m", "django", "timeball_worker", "sentry_tasks", **variables)
    assert start(sys.executable, "-c", ENQUEUE, **variables).wait() == 0
    worker.terminate()
    assert worker.wait() == 0
    events = [json.loads(line) for line in file.read_text().splitlines()]
    assert [one["contexts"]["trace"]["trace_id"] for one in events] == ["ab" * 16] * 2
    errors = {one["transaction"]: one["exception"]["values"][-1] for one in events}
    assert errors["sentry_tasks.hang"]["type"] == "AttemptTimedOut"
    assert errors["sentry_tasks.of_django"]["type"] == "LookupError"
    assert errors["sentry_tasks.of_django"]["stacktrace"]["frames"][-1]["function"] == "of_django"
