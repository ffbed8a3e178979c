"""The examples of the guide for users of Celery run as they are written."""

import re

import pytest

from support.building import ROOT
from timeball.client import TaskFailed, Worker, current_execution

PAGE = (ROOT / "docs/guides/coming-from-celery.md").read_text("utf-8")
TASKS, CALLERS, TESTS = re.findall(r"^```python\n(.*?)^```", PAGE, re.DOTALL | re.MULTILINE)


@pytest.fixture
def names():
    names = {"__name__": __name__}
    exec(TASKS + TESTS, names)
    return names


@pytest.mark.timeball(start="2026-03-02T06:50Z")
def test_callers_and_the_schedule_run_on_a_worker(names, timeball_sync_cluster):
    cluster, app = timeball_sync_cluster, names["app"]
    with cluster.working(
        lambda client: Worker(client, tasks=app, lease_ms=120_000, wait_ms=60_000)
    ):
        exec(CALLERS, names)
        cluster.advance(minutes=11)
    sent = {each.result for each in cluster.client().executions(queue="mail", state="succeeded")}
    assert sent == {"sent to ann", "sent to bob", "sent to ops"}


def test_the_test_of_the_guide_passes(names, timeball_recording):
    names["test_mail_is_sent"](timeball_recording)


@pytest.mark.timeball(raise_errors=False, retry=True)
def test_errors_of_the_app_are_not_retried(names, timeball_immediate):
    @names["app"].task
    def broken() -> None:
        raise OSError(f"attempt {current_execution().attempt}")

    with pytest.raises(TaskFailed, match="OSError: attempt 1"):
        broken.enqueue().result()
